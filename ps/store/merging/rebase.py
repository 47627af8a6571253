"""Merge checkpoint files into one new base snapshot in bounded memory, for compaction or resharding.

The incremental blocks' changes are first collected by feature ID (ps.block.merge), and then applied to each
section of the old snapshots in turn. A section that grows too large is split by hash bucket. If the changes
do not fit in memory, the blocks are read in several passes, but the snapshot is still written once,
sequentially.

A *section* holds one table's rows for a range of buckets. A `_Piece` is the plan for one new section, and a *window* is
the list of those that one pass writes. If there are several passes, the first scan collects only the changed IDs, in
change sets of width 0, to size the windows.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import ShapeError
from trilith.ps.block.codec import PIECE_BYTES
from trilith.ps.block.header import merge_into_base_header
from trilith.ps.block.merge import ChangeSet, allocate_hash_index, changed_row_bytes
from trilith.ps.kernels import merge
from trilith.ps.store.changes.reset_filter import NO_RESET, ResetFilter
from trilith.ps.store.description import row_bytes
from trilith.ps.store.formats.base_format import section_ends
from trilith.ps.store.formats.base_writer import BaseWriter
from trilith.ps.store.formats.rows import (
    BUCKETS,
    BucketRange,
    empty_delta,
    first_rows,
    row_buckets,
    select_rows,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.arrays import F32, I64, U32, U64
    from trilith.ps.block.block import Block, Cursor, TableDelta
    from trilith.ps.store.location import Location
    from trilith.ps.store.reading.checkpoint_reader import ChainReader

# Hash slots per entry in the overlay's index. A sparse index finds an unchanged row, the common case, at the
# first probe.
_SLOTS_PER_ENTRY = 4


class Overlay:
    """A set of changes that is applied to a base snapshot's rows, one range of hash buckets at a time."""

    def __init__(self, changes: ChangeSet) -> None:
        self._changes = changes
        # The changes of bucket b are the entries _order[_starts[b] : _starts[b + 1]]. The arrays after that are scratch
        # space.
        self._order, self._starts = changes.group_by_bucket()
        self._new = empty_delta(changes.width, changes.state_width)
        self._matched = np.empty((2, 1), dtype=np.int64)
        self._index = allocate_hash_index(_SLOTS_PER_ENTRY)

    def count_changed(self, buckets: BucketRange) -> int:
        """Return the number of changed feature IDs in a bucket range."""
        return int(self._starts[buckets.end] - self._starts[buckets.first])

    def apply_to(self, rows: TableDelta, buckets: BucketRange) -> tuple[TableDelta, TableDelta]:
        """Apply the changes in these hash buckets to a base snapshot's rows, modifying `rows` in place.

        Returns the rows that remain, and the new rows to append, which the next call overwrites.
        """
        n = self.count_changed(buckets)
        if n > self._new.fids.size:
            size = max(n, 2 * self._new.fids.size)
            self._new = empty_delta(self._changes.width, self._changes.state_width, size)
        if n > self._matched.shape[1]:
            self._matched = np.empty((2, n), dtype=np.int64)
            self._index = allocate_hash_index(_SLOTS_PER_ENTRY * n)
        index = allocate_hash_index(_SLOTS_PER_ENTRY * n, self._index)

        changes = self._changes
        entries = (
            changes.fids,
            changes.kinds,
            changes.last_seen_s,
            changes.weights,
            changes.state,
            self._order,
            self._starts[buckets.first],
            self._starts[buckets.end],
            changes.width,
            changes.state_width,
        )
        kept = merge.overlay_changes(
            index, self._matched[0], self._matched[1], *entries, *_flat_arrays(rows)
        )
        appended = merge.gather_new_rows(*entries, *_flat_arrays(self._new))
        return first_rows(rows, int(kept)), first_rows(self._new, int(appended))


def _flat_arrays(rows: TableDelta) -> tuple[U64, U32, F32, F32]:
    return rows.fids, rows.last_seen_s, rows.weights.reshape(-1), rows.state.reshape(-1)


# The number of weights and of optimizer state values in a row, by table.
Shapes = dict[str, tuple[int, int]]


@dataclass(slots=True)
class RebaseSource:
    """An old shard's checkpoint files, and the hash buckets [first_bucket, end_bucket) to copy from them.

    _scan_blocks() fills in `header`, the merged header of the files, and `changes`, the changed rows by table.
    """

    chain: ChainReader
    first_bucket: int = 0
    end_bucket: int = BUCKETS
    header: Block | None = None
    changes: dict[str, ChangeSet] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Piece:
    """A range of hash buckets to write to the new snapshot, and where to read it in the old snapshot.

    source: The index of the old shard.
    old_first: The first bucket of the old section that contains the range.
    is_whole: Whether the range is all of that section.
    changed: An upper bound on the number of changed feature IDs.
    """

    table: str
    source: int
    old_first: int
    is_whole: bool
    first_bucket: int
    end_bucket: int
    changed: int

    @property
    def buckets(self) -> BucketRange:
        return BucketRange(self.first_bucket, self.end_bucket)


def write_merged_snapshot(
    location: Location,
    sources: Sequence[RebaseSource],
    shard: int,
    at: Cursor,
    header: Callable[[Sequence[RebaseSource]], Block],
    *,
    memory_bytes: int,
    reset_filter: ResetFilter = NO_RESET,
    on_section: Callable[[int], None],
) -> int:
    """Merge the old shards' checkpoint files into one full snapshot at version `at`, and return its size.

    sources: The old shards, ordered by hash bucket.
    header: Builds the new header from the sources' headers. reset_filter: Selects the rows to drop.
    memory_bytes: The memory for changed rows, not counting a piece of a block and two snapshot sections.
    on_section: Called with the bytes written so far.
    Raises the errors of ChainReader, or ShapeError if a table changed shape. No file appears after an error.
    """
    fits_in_memory = sum(source.chain.block_bytes() for source in sources) <= memory_bytes
    shapes = _scan_blocks(sources, reset_filter, keep_rows=fits_in_memory)
    pieces = list(_plan_sections(sources, shapes))
    windows = [pieces] if fits_in_memory else _group_by_memory_budget(pieces, shapes, memory_bytes)

    with BaseWriter(location, shard, at) as writer:
        current_table = ""
        for window in windows:
            if not fits_in_memory:
                _load_changed_rows(sources, shapes, window, reset_filter)
            for (table, number), group in groupby(
                window, lambda piece: (piece.table, piece.source)
            ):
                if table != current_table:
                    writer.begin_table(table, *shapes[table])
                    current_table = table
                _write_sections(
                    writer,
                    sources[number],
                    table,
                    shapes[table],
                    list(group),
                    reset_filter,
                    on_section,
                )
        return writer.finish(header(sources))


def _scan_blocks(
    sources: Sequence[RebaseSource], reset_filter: ResetFilter, *, keep_rows: bool
) -> Shapes:
    """Read every block once to collect headers, table shapes, changed feature IDs and, optionally, rows."""
    shapes: Shapes = {}
    for source in sources:
        base = source.chain.base
        source.header = None if base is None else base.header
        if base is not None:
            for name, table in base.tables.items():
                if name not in reset_filter:
                    shape = reset_filter.converted_widths(name, table.width, table.state_width)
                    _record_shape(shapes, name, shape)

        for block, pieces in source.chain.iter_pieces():
            source.header = merge_into_base_header(source.header, block)
            for name, rows in reset_filter.filter_pieces(pieces):
                shape = (rows.weights.shape[1], rows.state.shape[1])
                _record_shape(shapes, name, shape)
                if name not in source.changes:
                    width, state_width = shape if keep_rows else (0, 0)
                    expected = source.chain.block_bytes() // row_bytes(*shape)
                    source.changes[name] = ChangeSet(
                        width, state_width, source.first_bucket, source.end_bucket, expected
                    )
                source.changes[name].merge_newer(rows)
    return dict(sorted(shapes.items()))


def _record_shape(shapes: Shapes, table: str, shape: tuple[int, int]) -> None:
    known = shapes.setdefault(table, shape)
    if known != shape:
        raise ShapeError(
            f"the rows of table {table!r} change from {known[0]} weights and {known[1]} state values to "
            f"{shape[0]} and {shape[1]} within one checkpoint's files; a table that was reset needs a "
            "new base snapshot"
        )


def _plan_sections(sources: Sequence[RebaseSource], shapes: Shapes) -> Iterator[_Piece]:
    """Yield the sections of the new snapshot, ordered by table name and then by hash bucket."""
    for table, shape in shapes.items():
        for number, source in enumerate(sources):
            base = source.chain.base
            # For each bucket, the number of changed IDs in all earlier buckets.
            changes_before = np.zeros(BUCKETS + 1, dtype=np.int64)
            if table in source.changes:
                changes_before = source.changes[table].group_by_bucket()[1]
            # Each entry is (first bucket, end bucket, rows). A table without a base snapshot counts as one empty
            # section.
            old_sections = [(0, BUCKETS, 0)]
            if base is not None and table in base.tables:
                old_sections = [
                    (section.first_bucket, section.end_bucket, section.rows)
                    for section in base.tables[table].sections
                ]

            for old_first, old_end, rows in old_sections:
                first = max(old_first, source.first_bucket)
                end = min(old_end, source.end_bucket)
                if first >= end:
                    continue

                expected_rows = np.diff(changes_before).astype(np.float64)
                # Within a section hashing spreads rows evenly over the buckets.
                expected_rows += rows / (old_end - old_first)
                ends = section_ends(expected_rows, row_bytes(*shape), first, end)
                is_whole = (first, ends[0]) == (old_first, old_end)
                for begin, piece_end in zip([first, *ends], ends, strict=False):
                    changed = int(changes_before[piece_end] - changes_before[begin])
                    yield _Piece(table, number, old_first, is_whole, begin, piece_end, changed)


def _group_by_memory_budget(
    pieces: list[_Piece], shapes: Shapes, memory_bytes: int
) -> Iterator[list[_Piece]]:
    """Split the snapshot's sections into consecutive groups whose changed rows fit in memory_bytes."""
    window: list[_Piece] = []
    used = 0
    for piece in pieces:
        needed = piece.changed * changed_row_bytes(*shapes[piece.table])
        if window and used + needed > memory_bytes:
            yield window
            window = []
            used = 0
        window.append(piece)
        used += needed
    if window:
        yield window


def _load_changed_rows(
    sources: Sequence[RebaseSource], shapes: Shapes, window: list[_Piece], reset_filter: ResetFilter
) -> None:
    """Load from the update files the changed rows for the snapshot sections in `window`."""
    for source in sources:
        source.changes = {}
    for (table, number), group in groupby(window, lambda piece: (piece.table, piece.source)):
        run = list(group)
        # A set makes room for a whole piece of a block before it selects its own buckets.
        expected = sum(piece.changed for piece in run) + PIECE_BYTES // row_bytes(*shapes[table])
        sources[number].changes[table] = ChangeSet(
            *shapes[table], run[0].first_bucket, run[-1].end_bucket, expected + 1
        )

    if not any(piece.changed for piece in window):
        return
    for source in sources:
        if source.changes:
            for _, pieces in source.chain.iter_pieces():
                for table, rows in reset_filter.filter_pieces(pieces):
                    if table in source.changes:
                        source.changes[table].merge_newer(rows)


def _write_sections(
    writer: BaseWriter,
    source: RebaseSource,
    table: str,
    shape: tuple[int, int],
    pieces: list[_Piece],
    reset_filter: ResetFilter,
    on_section: Callable[[int], None],
) -> None:
    """Write consecutive sections of one table, applying the changes to the old snapshot's rows."""
    first = pieces[0].first_bucket
    end = pieces[-1].end_bucket
    overlay = Overlay(source.changes.get(table) or ChangeSet(*shape, first, end))
    base = source.chain.base
    old_sections = iter(() if base is None else base.sections(first, end, {table}))
    next_section = next(old_sections, None)

    for old_first, group in groupby(pieces, lambda piece: piece.old_first):
        # The reader skips empty sections, so the next one that it has loaded may belong to a later group.
        section = None
        if next_section is not None and next_section.section.first_bucket == old_first:
            section = next_section
        old_rows = (
            empty_delta(*shape) if section is None else reset_filter.convert(table, section.rows)
        )

        by_bucket = None
        for piece in group:
            # The raw bytes can be copied if no row has changed. convert() returns its argument if it has nothing to
            # convert.
            can_copy = piece.is_whole and not overlay.count_changed(piece.buckets)
            if can_copy and section is not None and old_rows is section.rows:
                writer.copy_section(piece.end_bucket, section)
            elif section is None or piece.is_whole:
                writer.write_section(piece.end_bucket, *overlay.apply_to(old_rows, piece.buckets))
            else:
                # The old section is split, so select this piece's rows.
                by_bucket = by_bucket or _sort_by_bucket(old_rows)
                order, starts = by_bucket
                places = order[starts[piece.first_bucket] : starts[piece.end_bucket]]
                part = select_rows(old_rows, places, places[:0])
                writer.write_section(piece.end_bucket, *overlay.apply_to(part, piece.buckets))
            on_section(writer.written_bytes)

        # Advance only now, because the reader then reuses this section's buffer.
        if section is not None:
            next_section = next(old_sections, None)


def _sort_by_bucket(rows: TableDelta) -> tuple[I64, I64]:
    """Return the row indexes sorted by bucket, int64[n], and each bucket's start, int64[1025]."""
    buckets = row_buckets(rows.fids)
    starts = np.zeros(BUCKETS + 1, dtype=np.int64)
    np.cumsum(np.bincount(buckets, minlength=BUCKETS), out=starts[1:])
    return np.argsort(buckets, kind="stable"), starts
