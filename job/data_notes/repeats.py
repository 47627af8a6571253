"""Whether the first records hold an event twice, as streams deliver it that lose none."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.stream.events import close_stream, row_text
from trilith.job.event_source import FilesSource, unique_column
from trilith.job.open_reader import reader_of
from trilith.model.event_time import OffsetClock
from trilith.model.fids import column_fids, missing_fid
from trilith.model.values import identifiers

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.stream.events import EventChunk
    from trilith.job.data_notes.glance import Glance

# How pipelines call the column that names an event, without case and signs.
_NAMES = frozenset({"messageid", "eventid", "eventuuid", "insertid", "deliveryid", "recordid"})
# These name an event only among others of the same time.
_GENERAL = frozenset({"id", "uuid"})
_NO_SLOT = np.uint64(0)


def check(glance: Glance) -> Iterator[str]:
    """Records of a file that have the id of one before them, and all else that the job reads as well."""
    source = glance.job.settings.source
    if not isinstance(source, FilesSource) or unique_column(source) is not None:
        return
    # Of a table, its log sees to it that no file counts twice.
    if not isinstance(glance.source, FileSource) or not glance.source.files:
        return
    is_timed = not isinstance(glance.examples.event_time, OffsetClock)
    names = _NAMES | _GENERAL if is_timed else _NAMES
    try:
        head, found = _head(glance, source, glance.source.files[0], names)
    except SourceError:
        return  # it is met again, and told, by whoever learns from it
    if head is None:
        return
    for name in found:
        repeated = _repeated(head, name)
        if repeated:
            yield (
                f"{repeated:,} of the first {head.columns.num_rows:,} records have the {name} of one before them, and are "
                f"learned from again; where a stream may deliver an event twice, set source.unique: {name}"
            )
            return


def _head(
    glance: Glance, section: Any, file: DataFile, names: frozenset[str]
) -> tuple[EventChunk | None, Sequence[str]]:
    """The first records of a file, and its columns that may name events."""
    known = reader_of(section, []).columns(file)
    found = [name for name in known if re.sub("[^a-z]", "", name.lower()) in names]
    if not found:
        return None, ()
    wanted = [name for name in glance.examples.columns if name in known]
    chunks = reader_of(section, list(dict.fromkeys([*wanted, *found]))).read(file, 0)
    try:
        return next(chunks, None), found
    finally:
        close_stream(chunks)


def _repeated(head: EventChunk, name: str) -> int:
    """How many records are another one again by this column; 0 where any two that share a value differ."""
    column, _ = identifiers(head.columns.column(name))
    fids = column_fids(_NO_SLOT, column)
    distinct, first, numbers = np.unique(fids, return_index=True, return_inverse=True)
    again = np.flatnonzero(first[numbers] != np.arange(len(fids)))
    again = again[fids[again] != missing_fid(_NO_SLOT)]
    # Where most values are there many times, they name something else.
    if 2 * len(distinct) < len(fids):
        return 0
    before = first[numbers[again]]
    if any(
        row_text(head.columns, one) != row_text(head.columns, other)
        for one, other in zip(again.tolist(), before.tolist(), strict=True)
    ):
        return 0
    return len(again)
