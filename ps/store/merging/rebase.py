"""Merge checkpoint files into one new base snapshot in bounded memory, for compaction or resharding.

The incremental blocks' changes are first collected by feature ID (ps.block.merge), and then applied to each
section of the old snapshots in turn. A section that grows too large is split by hash bucket. If the changes
do not fit in memory, the blocks are read in several passes, but the snapshot is still written once,
sequentially.

A *section* holds one table's rows for a range of buckets. A *source* is an old shard, and a *window* is the list of new
sections that one pass writes. A *piece* is a part of a block's rows that is read at once. If there are several passes, the
first scan collects only the changed IDs, in change sets of width 0, to size the windows.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import TYPE_CHECKING, NamedTuple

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
        # The changes of bucket b are the entries _order[_starts[b] : _starts[b + 1]].
        self._order, self._starts = changes.group_by_bucket()

        # These are scratch space for the kernels, and grow on demand. `_new` receives the rows to append. `_matched`
        # receives pairs of an old row and its change, and `_index` is a hash table of the changes.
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
        index = allocate_hash_index(_SLOTS_PER_ENTRY * n, memory=self._index)

        changes = self._changes
        # Both kernels take these arguments, in this order.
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
        # The first kernel marks the changes that replace an old row, and the second gathers the unmarked rows.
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


class _OldSection(NamedTuple):
    """The bucket range and the row count of a section of an old snapshot."""

    first_bucket: int
    end_bucket: int
    rows: int


@dataclass(frozen=True, slots=True)
class _NewSection:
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
    header: Builds the new header from the sources' headers.
    reset_filter: Converts the rows, and selects those to drop.
    memory_bytes: The memory for changed rows, not counting a piece of a block and two snapshot sections.
    on_section: Called with the bytes written so far.
    Raises the errors of ChainReader, or ShapeError if a table changed shape. No file appears after an error.
    """
    fits_in_memory = sum(source.chain.block_bytes() for source in sources) <= memory_bytes
    shapes = _scan_blocks(sources, reset_filter, keep_rows=fits_in_memory)
    planned = list(_plan_sections(sources, shapes))
    windows = (
        [planned] if fits_in_memory else _group_by_memory_budget(planned, shapes, memory_bytes)
    )

    with BaseWriter(location, shard, at) as writer:
        current_table = ""
        for window in windows:
            if not fits_in_memory:
                _load_changed_rows(sources, shapes, window, reset_filter)
            for (table, number), group in groupby(window, _table_and_source):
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


def _table_and_source(section: _NewSection) -> tuple[str, int]:
    return section.table, section.source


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


def _plan_sections(sources: Sequence[RebaseSource], shapes: Shapes) -> Iterator[_NewSection]:
    """Yield the sections of the new snapshot, ordered by table name and then by hash bucket."""
    for table, shape in shapes.items():
        for number, source in enumerate(sources):
            yield from _plan_source_sections(source, number, table, shape)


def _plan_source_sections(
    source: RebaseSource, number: int, table: str, shape: tuple[int, int]
) -> Iterator[_NewSection]:
    """Yield the new sections for one table of the source `number`. Old sections may be split, but are never joined."""
    # For each bucket, the number of changed IDs in all earlier buckets.
    changes_before = np.zeros(BUCKETS + 1, dtype=np.int64)
    if table in source.changes:
        _, changes_before = source.changes[table].group_by_bucket()

    for old in _old_sections(source, table):
        first = max(old.first_bucket, source.first_bucket)
        end = min(old.end_bucket, source.end_bucket)
        if first >= end:
            continue

        # Every change counts as a new row. Within a section, hashing spreads the old rows evenly over the buckets.
        expected_rows = np.diff(changes_before).astype(np.float64)
        expected_rows += old.rows / (old.end_bucket - old.first_bucket)
        ends = section_ends(expected_rows, row_bytes(*shape), first, end)
        is_whole = first == old.first_bucket and ends[0] == old.end_bucket

        for new_first, new_end in pairwise([first, *ends]):
            yield _NewSection(
                table=table,
                source=number,
                old_first=old.first_bucket,
                is_whole=is_whole,
                first_bucket=new_first,
                end_bucket=new_end,
                changed=int(changes_before[new_end] - changes_before[new_first]),
            )


def _old_sections(source: RebaseSource, table: str) -> list[_OldSection]:
    """Return a table's sections in the old snapshot. A table that is in no snapshot counts as one empty section."""
    base = source.chain.base
    if base is None or table not in base.tables:
        return [_OldSection(first_bucket=0, end_bucket=BUCKETS, rows=0)]
    return [
        _OldSection(section.first_bucket, section.end_bucket, section.rows)
        for section in base.tables[table].sections
    ]


def _group_by_memory_budget(
    planned: list[_NewSection], shapes: Shapes, memory_bytes: int
) -> Iterator[list[_NewSection]]:
    """Split the snapshot's sections into windows whose changed rows fit in memory_bytes, or that have one section."""
    window: list[_NewSection] = []
    used_bytes = 0
    for section in planned:
        needed_bytes = section.changed * changed_row_bytes(*shapes[section.table])
        if window and used_bytes + needed_bytes > memory_bytes:
            yield window
            window = []
            used_bytes = 0
        window.append(section)
        used_bytes += needed_bytes
    if window:
        yield window


def _load_changed_rows(
    sources: Sequence[RebaseSource],
    shapes: Shapes,
    window: list[_NewSection],
    reset_filter: ResetFilter,
) -> None:
    """Replace the sources' changes with the changed rows for the sections in `window`, by reading the blocks again."""
    for source in sources:
        source.changes = {}
    for (table, number), group in groupby(window, _table_and_source):
        sections = list(group)
        changed = sum(section.changed for section in sections)
        # A set makes room for a whole piece of a block before it selects its own buckets.
        piece_rows = PIECE_BYTES // row_bytes(*shapes[table]) + 1
        sources[number].changes[table] = ChangeSet(
            *shapes[table], sections[0].first_bucket, sections[-1].end_bucket, changed + piece_rows
        )

    if not any(section.changed for section in window):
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
    planned: list[_NewSection],
    reset_filter: ResetFilter,
    on_section: Callable[[int], None],
) -> None:
    """Write consecutive sections of one table, applying the changes to the old snapshot's rows."""
    first = planned[0].first_bucket
    end = planned[-1].end_bucket
    overlay = Overlay(source.changes.get(table) or ChangeSet(*shape, first, end))
    base = source.chain.base
    old_sections = iter(() if base is None else base.sections(first, end, {table}))
    next_old = next(old_sections, None)

    # Each group has the new sections that come from one old section, `old`, which is None if it has no rows.
    for old_first, group in groupby(planned, lambda new: new.old_first):
        # The reader skips empty sections, so the next one that it has loaded may belong to a later group.
        old = None
        if next_old is not None and next_old.section.first_bucket == old_first:
            old = next_old
        old_rows = empty_delta(*shape) if old is None else reset_filter.convert(table, old.rows)

        by_bucket = None  # computed only if the old section is split
        for new in group:
            # The raw bytes can be copied if no row has changed. convert() returns its argument if it has nothing to
            # convert.
            is_unchanged = new.is_whole and not overlay.count_changed(new.buckets)
            if is_unchanged and old is not None and old_rows is old.rows:
                writer.copy_section(new.end_bucket, old)
            elif old is None or new.is_whole:
                writer.write_section(new.end_bucket, *overlay.apply_to(old_rows, new.buckets))
            else:
                # The old section is split, so select the new section's rows.
                by_bucket = by_bucket or _sort_by_bucket(old_rows)
                order, starts = by_bucket
                places = order[starts[new.first_bucket] : starts[new.end_bucket]]
                part = select_rows(old_rows, places, removed=places[:0])
                writer.write_section(new.end_bucket, *overlay.apply_to(part, new.buckets))
            on_section(writer.written_bytes)

        # Advance only now, because the reader then reuses this section's buffer.
        if old is not None:
            next_old = next(old_sections, None)


def _sort_by_bucket(rows: TableDelta) -> tuple[I64, I64]:
    """Return the row indexes sorted by bucket, int64[n], and each bucket's start, int64[1025]."""
    buckets = row_buckets(rows.fids)
    starts = np.zeros(BUCKETS + 1, dtype=np.int64)
    np.cumsum(np.bincount(buckets, minlength=BUCKETS), out=starts[1:])
    return np.argsort(buckets, kind="stable"), starts
