"""Warn about duplicate events in the first records, as caused by at-least-once delivery."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.memory import MemorySource
from trilith.ingest.stream.events import row_text
from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.data_notes.preview import first_chunk
from trilith.job.schema.event_source import FilesSource, deduplication_column
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.values import to_identifiers
from trilith.model.fids import column_fids, missing_fid

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ingest.stream.events import EventChunk
    from trilith.job.data_notes.preview import DataPreview

# Common names of event ID columns, in lowercase and without punctuation.
_EVENT_ID_NAMES = frozenset(
    {"messageid", "eventid", "eventuuid", "insertid", "deliveryid", "recordid"}
)
# These generic names count as event IDs only if the records have timestamps.
_GENERIC_NAMES = frozenset({"id", "uuid"})
# IDs are compared by their hashes within one column, so any slot will do.
_NO_SLOT = np.uint64(0)


def check_duplicate_events(preview: DataPreview) -> Iterator[Note]:
    """Yield a warning if the first records contain duplicate events and source.unique is not set."""
    source = preview.job.settings.source
    if not isinstance(source, FilesSource) or deduplication_column(source) is not None:
        return
    if isinstance(preview.source, MemorySource):
        return  # before the imports below, which trilith.Model does not need
    from trilith.ingest.sources.file_source import FileSource
    from trilith.job.opening.formats import ReadOptions, make_reader

    # Check only plain files. The transaction log of a Delta or Iceberg table already prevents duplicate files.
    if not isinstance(preview.source, FileSource) or not preview.source.files:
        return

    is_timed = not isinstance(preview.examples.event_time, OffsetClock)
    id_names = (_EVENT_ID_NAMES | _GENERIC_NAMES) if is_timed else _EVENT_ID_NAMES
    file = preview.source.files[0]
    try:
        columns = make_reader(source, ReadOptions([])).columns(file)
    except SourceError:
        return

    id_columns = [name for name in columns if re.sub("[^a-z]", "", name.lower()) in id_names]
    for name in id_columns:
        wanted = [column for column in columns if column in (name, *preview.examples.columns)]
        head = first_chunk(make_reader(source, ReadOptions(wanted)).read(file, 0))
        if head is not None and (repeated := _count_duplicate_ids(head, name)):
            yield Note(
                NoteKind.DUPLICATE_EVENTS,
                f"{repeated:,} of the first {head.columns.num_rows:,} records have the {name} of an "
                "earlier record, and are trained on again; to skip duplicates, set source.unique: "
                f"{name}",
                name,
            )
            return


def _count_duplicate_ids(head: EventChunk, name: str) -> int:
    """Count the records that repeat an earlier value of column `name`.

    Returns 0 if the column is not an event ID, because most values repeat or records with the same value differ.
    """
    column, _ = to_identifiers(head.columns.column(name))
    fids = column_fids(_NO_SLOT, column)
    distinct, first_rows, codes = np.unique(fids, return_index=True, return_inverse=True)
    if 2 * len(distinct) < len(fids):
        return 0

    # A row's original is the first row with the same value. Missing values are not duplicates of each other.
    originals = first_rows[codes]
    is_repeat = (originals != np.arange(len(fids))) & (fids != missing_fid(_NO_SLOT))
    repeat_rows = np.flatnonzero(is_repeat)
    are_copies = all(
        row_text(head.columns, row) == row_text(head.columns, int(originals[row]))
        for row in repeat_rows.tolist()
    )
    return len(repeat_rows) if are_copies else 0
