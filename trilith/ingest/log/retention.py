"""Log retention, which decides the segments to delete and tracks the records that consumers need.

A consumer is a reader that must reread after a crash, such as a job from its oldest checkpoint or a joiner
from its state. It stores its offset in a file in the log's folder, so it can run in any process.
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
    """The retention limits of a stream. Records that a consumer still needs are always kept."""

    schema_name = "KeepEventsSection"
    age_s: Duration | None = key(
        "How long a record is kept after it was appended. null means no limit.",
        "30d",
        name="age",
        default=7 * 86_400.0,
    )
    size_bytes: Size | None = key(
        "A stream's maximum size. null means no limit.", "50GiB", name="bytes", default=None
    )


@dataclass(frozen=True, slots=True)
class FullSegment:
    """A closed segment. `end` is the offset after its last record, and `newest_us` its last write time."""

    first: int
    end: int
    size: int
    newest_us: int


def removable_segments(
    full: Sequence[FullSegment], active_bytes: int, retention: Retention, needed: int, now_us: int
) -> list[FullSegment]:
    """Return the oldest segments that exceed a retention limit and hold only offsets below `needed`."""
    removable = []
    size = active_bytes + sum(segment.size for segment in full)
    for segment in full:
        is_old = retention.age_s is not None and now_us - segment.newest_us > retention.age_s * 1e6
        is_too_large = retention.size_bytes is not None and size > retention.size_bytes
        if segment.end > needed or not (is_old or is_too_large):
            break
        removable.append(segment)
        size -= segment.size
    return removable


def commit_offset(folder: Path, consumer: str, offset: int) -> None:
    """Make a log retain its records from `offset` on, until this consumer commits a later offset.

    consumer: A name of letters, digits, dots, dashes and underscores. Raises ConsumerNameError or OSError.
    """
    if not _NAME.fullmatch(consumer):
        raise ConsumerNameError(consumer)
    consumers = folder / _FOLDER
    consumers.mkdir(parents=True, exist_ok=True)
    draft = consumers / f".{consumer}.{os.getpid()}.{threading.get_ident()}"
    draft.write_text(str(offset))
    draft.replace(consumers / consumer)


def committed_offsets(folder: Path) -> Mapping[str, int]:
    """Return each consumer's committed offset, or 0 if its file is invalid. Raises OSError."""
    consumers = folder / _FOLDER
    if not consumers.is_dir():
        return {}

    offsets = {}
    for path in sorted(consumers.iterdir()):
        if not path.name.startswith("."):
            text = path.read_text(errors="replace")
            offsets[path.name] = int(text) if text.isdecimal() else 0
    return offsets
