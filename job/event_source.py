"""Keys that the sections of several sources have."""

from typing import Annotated, Any

from pydantic import BeforeValidator

from trilith.base.section import Duration, Text, at_most, key
from trilith.job.section import Section


class UniqueSection(Section):
    """How an event is known that comes again, as streams deliver it that lose none."""

    column: Text = key(
        "Column with a value of its own for each event. An event without one is learned from.",
        "messageId",
    )
    within: Annotated[Duration, at_most("3650d")] = key(
        "How far the times of two events with the same value may be apart. As long is each remembered, "
        "in event time; for good where events have none.",
        "1h",
        default=86_400.0,
    )


def _named(value: object) -> object:
    return {"column": value} if isinstance(value, str) else value


class EventSource(Section):
    """Keys of all sources whose events have been."""

    lateness: Duration | None = key(
        "How far an event's time may be behind the newest before it; one that is further is "
        "learned from, and counted as late. null: none is late.",
        "10m",
        default=3_600.0,
    )
    unique: Annotated[
        UniqueSection | None,
        BeforeValidator(_named, json_schema_input_type=UniqueSection | Text | None),
    ] = key(
        "What makes an event unique: a column, or a column and a window. Each event is then learned from "
        "once, and counted as repeated when it comes again. null: every record is an event of its own.",
        "messageId",
        default=None,
    )


def unique_column(source: object) -> str | None:
    """The column that makes events unique; None: every record is an event of its own."""
    unique: UniqueSection | None = getattr(source, "unique", None)
    return None if unique is None else unique.column


def path_key() -> Any:
    """Of files, of type str."""
    return key(
        "A file, a folder or a glob; relative to the job file, or a URL. Each file is a partition "
        "of the stream.",
        "data/clicks.csv",
        "s3://bucket/clicks/*.csv.gz",
        min_length=1,
        repr=False,
    )


def order_by_key(default: str | None = None) -> Any:
    """Of files, of type str | None."""
    return key(
        "Column that each partition is sorted by, in memory. null: records are in the order of "
        "time already.",
        "shown_at",
        default=default,
    )


class FilesSource(EventSource):
    """Keys of all sources that read files. Files are read in the order of time."""

    path: str = path_key()
    order_by: str | None = order_by_key()
    follow: bool = key(
        "Whether to go on as lines are appended, files are rotated and new ones come, instead "
        "of ending with the files that are there. A line counts once it has ended.",
        True,
        default=False,
    )
