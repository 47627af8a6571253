"""Job file keys shared by several source formats."""

from typing import Annotated, Any

from pydantic import BeforeValidator

from trilith.base.section import Duration, Text, at_most, key
from trilith.job.schema.section import PydanticSection


class UniqueSection(PydanticSection):
    """Deduplication of events, for streams with at-least-once delivery."""

    column: Text = key(
        "Column with a unique ID for each event. Events without a value are never treated as duplicates.",
        "messageId",
    )
    within: Annotated[Duration, at_most("3650d")] = key(
        "Deduplication window: how long each event ID is remembered, in event time. If events have no "
        "time, IDs are remembered forever.",
        "1h",
        default=86_400.0,
    )


def _expand_shorthand(value: object) -> object:
    return {"column": value} if isinstance(value, str) else value


class EventSource(PydanticSection):
    """Keys shared by all sources of recorded events."""

    lateness: Duration | None = key(
        "How far an event may lag the newest event so far before it is counted as late. Late events "
        "are still trained on. If null, no event counts as late.",
        "10m",
        scope="model",
        default=3_600.0,
    )
    unique: Annotated[
        UniqueSection | None,
        BeforeValidator(_expand_shorthand, json_schema_input_type=UniqueSection | Text | None),
    ] = key(
        "Column that identifies an event, or a mapping with a column and a window. Duplicates are "
        "skipped and counted as repeated. If null, records are not deduplicated.",
        "messageId",
        scope="model",
        default=None,
    )


def unique_section(source: object) -> UniqueSection | None:
    unique: UniqueSection | None = getattr(source, "unique", None)
    return unique


def deduplication_column(source: object) -> str | None:
    unique = unique_section(source)
    return None if unique is None else unique.column


def path_field() -> Any:
    return key(
        "File, folder, glob or URL to read, relative to the job file. Each file is one partition of "
        "the stream.",
        "data/clicks.csv",
        "s3://bucket/clicks/*.csv.gz",
        min_length=1,
        repr=False,
    )


def envelope_field() -> Any:
    return key(
        "Envelope of a change stream, whose deletes are skipped (docs/reference/input-data.md#change-streams). "
        "maxwell also covers Canal. If null, a record is skipped only if it has a whole envelope that marks a delete.",
        "debezium",
        default=None,
    )


def order_by_field(default: str | None = None) -> Any:
    return key(
        "Column to sort each file by, in memory. If null, the records must already be in time order.",
        "shown_at",
        default=default,
    )


class FilesSource(EventSource):
    """Keys shared by all file sources. Files are read in time order."""

    path: str = path_field()
    order_by: str | None = order_by_field()
    shuffle: bool | None = key(
        "Whether to train on records with equal event times, or none, in a random order. null: if they "
        "are sorted or grouped (docs/reference/input-data.md#shuffling).",
        False,
        default=None,
    )
    follow: bool = key(
        "Whether to keep reading as lines are appended, files are rotated and new files appear, "
        "instead of stopping at the end. Only complete lines are read.",
        True,
        default=False,
    )
