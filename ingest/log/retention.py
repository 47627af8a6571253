"""Retention: which segments of a log may go, and what consumers still need.

A consumer is whoever would read again after a crash: a job from its oldest checkpoint, a joiner from its
state. It says so in a file of the log's folder, so that it may run in any process.
"""

from __future__ import annotations

import os
import re
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.section import Duration, Size, key, section
from trilith.ingest.errors import ConsumerNameError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

_FOLDER = "consumers"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")


@section
class Retention:
    """Which records of a stream stay. Those that a consumer still needs stay in any case."""

    schema_name = "KeepEventsSection"
    age_s: Duration | None = key(
        "How long a record stays after it was appended. null: no limit.",
        "30d",
        name="age",
        default=7 * 86_400.0,
    )
    size_bytes: Size | None = key(
        "Bytes that a stream may take. null: no limit.", "50GiB", name="bytes", default=None
    )


@dataclass(frozen=True, slots=True)
class FullSegment:
    """A segment that gets no more records. end: the offset after its last; newest_us: when that was appended."""

    first: int
    end: int
    size: int
    newest_us: int


def removable(
    full: Sequence[FullSegment], active_bytes: int, retention: Retention, needed: int, now_us: int
) -> list[FullSegment]:
    """The oldest segments that are beyond a limit, up to the first that holds an offset from `needed` on."""
    found = []
    size = active_bytes + sum(one.size for one in full)
    for one in full:
        is_old = retention.age_s is not None and now_us - one.newest_us > retention.age_s * 1e6
        is_beyond = retention.size_bytes is not None and size > retention.size_bytes
        if one.end > needed or not (is_old or is_beyond):
            break
        found.append(one)
        size -= one.size
    return found


def commit_offset(folder: Path, consumer: str, offset: int) -> None:
    """Have a log keep its records from an offset on, until this consumer commits a later one.

    consumer: letters, digits, dots, dashes and underscores. Raises ConsumerNameError, OSError.
    """
    if not _NAME.fullmatch(consumer):
        raise ConsumerNameError(consumer)
    consumers = folder / _FOLDER
    consumers.mkdir(parents=True, exist_ok=True)
    draft = consumers / f".{consumer}.{os.getpid()}.{threading.get_ident()}"
    draft.write_text(str(offset))
    draft.replace(consumers / consumer)


def forget_consumer(folder: Path, consumer: str) -> None:
    """A consumer that will not come back; no effect if there is none of this name. Raises OSError."""
    if _NAME.fullmatch(consumer):
        (folder / _FOLDER / consumer).unlink(missing_ok=True)


def committed_offsets(folder: Path) -> Mapping[str, int]:
    """What each consumer still needs; one whose file makes no sense needs everything. Raises OSError."""
    found = {}
    consumers = folder / _FOLDER
    for path in sorted(consumers.iterdir()) if consumers.is_dir() else ():
        if not path.name.startswith("."):
            text = path.read_text(errors="replace")
            found[path.name] = int(text) if text.isdecimal() else 0
    return found
