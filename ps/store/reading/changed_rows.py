"""Read a checkpoint's embeddings, or only their changes, in bounded memory (docs/design/checkpoints.md#following-changes)."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.state.names import filter_name_tables, read_checkpoint_names
from trilith.ps.store.formats.block_file import read_in_pieces
from trilith.ps.store.formats.rows import (
    empty_delta,
    merge_newest,
    row_buckets,
    rows_in_buckets,
    select_rows,
)
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader, split_bucket_ranges
from trilith.ps.store.reading.deleted_rows import NO_KEYS, without_keys
from trilith.ps.store.reading.expiry_schedule import ExpirySchedule, ScheduleBuilder
from trilith.ps.store.reading.inspection import NEVER_S, expiry_times_s, table_ttls_s

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import U64, Bool
    from trilith.ps.block.block import TableDelta
    from trilith.ps.store.formats.rows import BucketRange
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reading.change_path import PathBlock

# The slots to read in each table. None stands for all of a table's slots.
type Selection = Mapping[str, Sequence[int] | None]

_SLOT_SHIFT = np.uint64(48)
_NONE = np.empty(0, np.int64)
_MEMORY_BYTES = 256 << 20
# Rows are held three times: as read, merged and selected.
_ROW_COPIES = 3


class RowChange(NamedTuple):
    """Some of a table's rows and removed IDs. `names` has the rows that were read from the tables of names."""

    table: str
    rows: TableDelta
    names: Mapping[str, TableDelta]


class Since(NamedTuple):
    """The difference between an earlier read and this one.

    path: The blocks since the checkpoint of that read.
    deleted: By table, the keys that may have been deleted since that read.
    next_expiry_s: A time before which none of its rows expires.
    schedules: Its schedules, if they are still known. The next read modifies them.
    """

    path: Sequence[PathBlock]
    deleted: Mapping[str, U64]
    next_expiry_s: int
    schedules: Mapping[str, ExpirySchedule]


class ChangedRows:
    """A reader of the unexpired embeddings of one checkpoint. Methods raise the errors of CheckpointReader.

    omitted: The sorted keys of the rows to leave out.
    schedules: The rows that expire next, in each table with a TTL. They are valid once a read has ended.
    """

    def __init__(
        self, location: Location, manifest: Manifest, selection: Selection, omitted: U64
    ) -> None:
        self._location = location
        self._manifest = manifest
        self._selection = selection
        self._reader = CheckpointReader(location, manifest, omitted)
        self._name_tables = filter_name_tables(manifest.description.tables)
        self._expiring = [
            table
            for table, slots in selection.items()
            if any(slots is None or slot in slots for slot in table_ttls_s(manifest, table))
        ]
        self.schedules: dict[str, ExpirySchedule] = {}

    @property
    def next_expiry_s(self) -> int:
        """A time before which no row expires. It is valid once a read has ended."""
        times_s = (schedule.next_expiry_s for schedule in self.schedules.values())
        return min(times_s, default=NEVER_S)

    def read_all(self) -> Iterator[RowChange]:
        """Yield every row."""
        for table, rows, is_alive, names in self._scan([*self._selection], self._name_tables):
            yield RowChange(table, select_rows(rows, is_alive, removed=_NONE), names)

    def read_changes(self, since: Since) -> Iterator[RowChange]:
        """Yield the rows that have changed since an earlier read, and the IDs that are gone. No ID occurs twice."""
        for table, rows, names in self._changed_or_expired(since):
            deleted = since.deleted.get(table, NO_KEYS)
            removed = np.setdiff1d(rows.removed, deleted, assume_unique=True)
            yield RowChange(table, replace(rows, removed=removed), names)
        for table, fids in since.deleted.items():
            yield self._removal(table, fids)

    def _changed_or_expired(self, since: Since) -> Iterator[RowChange]:
        self.schedules = {
            table: since.schedules.get(table) or ExpirySchedule(since.next_expiry_s)
            for table in self._expiring
        }
        # Once the clock has passed the end of a schedule, only the table itself shows which rows have expired.
        scanned = [
            table
            for table, schedule in self.schedules.items()
            if self._latest_clock_s() > schedule.horizon_s
        ]

        for buckets in _passes(sum(block.size_bytes for block in since.path)):
            tables = self._merge_blocks(since.path, buckets)
            names = {name: tables.pop(name) for name in filter_name_tables(tables)}
            for table, rows in tables.items():
                if table in self.schedules:
                    scanned_from_s = since.next_expiry_s if table in scanned else NEVER_S
                    rows = self._with_expired_as_removed(table, rows, scanned_from_s)
                yield RowChange(table, rows, names)

        for table, schedule in self.schedules.items():
            if table not in scanned:
                expired = schedule.take_expired(self._reader.clocks_s, self._latest_clock_s())
                yield self._removal(table, expired)
        if scanned:
            for table, rows, is_alive, _ in self._scan(scanned):
                was_alive = expiry_times_s(self._manifest, table, rows) >= since.next_expiry_s
                yield self._removal(table, rows.fids[was_alive & ~is_alive])

    def _latest_clock_s(self) -> int:
        return max(map(self._reader.clock_s, range(len(self._manifest.shards))))

    def _removal(self, table: str, fids: U64) -> RowChange:
        no_rows = empty_delta(self._manifest.description.tables[table].width, state_width=0)
        return RowChange(table, replace(no_rows, removed=fids), {})

    def _merge_blocks(
        self, path: Sequence[PathBlock], buckets: BucketRange
    ) -> dict[str, TableDelta]:
        """Return the newest row or removal of each selected ID in a range of hash buckets, sorted by ID."""
        parts: dict[str, list[TableDelta]] = defaultdict(list)
        for block in path:
            if not block.buckets.overlaps(buckets):
                continue
            _, pieces = read_in_pieces(
                self._location, block.shard, block.at, lambda _: None, block.size_bytes
            )
            for table, piece in pieces:
                if table in self._selection or table in self._name_tables:
                    parts[table].append(rows_in_buckets(self._select(table, piece), *buckets))

        omitted = self._reader.omitted
        return {table: without_keys(merge_newest(parts[table]), omitted) for table in sorted(parts)}

    def _with_expired_as_removed(
        self, table: str, rows: TableDelta, scanned_from_s: int
    ) -> TableDelta:
        """Turn the changed rows that have already expired into removals, and update the table's schedule.

        scanned_from_s: The expiry time from which a scan of the table reports the rows instead.
        """
        expiry_s = expiry_times_s(self._manifest, table, rows)
        is_alive = expiry_s >= self._reader.clocks_s(rows.fids)
        removed = np.append(rows.removed, rows.fids[~is_alive & (expiry_s < scanned_from_s)])
        self.schedules[table].remove(removed)
        self.schedules[table].update(rows.fids[is_alive], expiry_s[is_alive])
        return replace(select_rows(rows, is_alive, removed=_NONE), removed=removed)

    def _scan(
        self, tables: Collection[str], name_tables: Collection[str] = ()
    ) -> Iterator[tuple[str, TableDelta, Bool, Mapping[str, TableDelta]]]:
        """Yield all selected rows of some tables in parts, and then replace the tables' schedules.

        Each part comes with its table, a mask of its unexpired rows, and the rows of `name_tables`.
        """
        builders = {table: ScheduleBuilder() for table in tables if table in self._expiring}
        for buckets in _passes(self._reader.size_bytes()):
            stored = self._reader.read_rows(*buckets, [*tables, *name_tables])
            names = {name: stored.pop(name) for name in filter_name_tables(stored)}
            for table in [*stored]:
                rows = self._select(table, stored.pop(table))
                expiry_s = expiry_times_s(self._manifest, table, rows)
                is_alive = expiry_s >= self._reader.clocks_s(rows.fids)
                if table in builders:
                    builders[table].add(rows.fids[is_alive], expiry_s[is_alive])
                yield table, rows, is_alive, names
        self.schedules |= {table: builder.build() for table, builder in builders.items()}

    def _select(self, table: str, rows: TableDelta) -> TableDelta:
        """Copy the selected rows and removals, without their optimizer state."""
        rows = replace(rows, state=rows.state[:, :0])
        is_selected = self._is_selected(table, rows.fids)
        return select_rows(rows, is_selected, removed=self._is_selected(table, rows.removed))

    def _is_selected(self, table: str, fids: U64) -> Bool:
        slots = self._selection.get(table)
        if slots is None:
            return np.ones(fids.size, np.bool_)
        return np.isin(fids >> _SLOT_SHIFT, slots)


def look_up_names(
    location: Location, manifest: Manifest, fids: U64, omitted: U64
) -> list[str | None]:
    """Return the original strings that a checkpoint has for some IDs. This reads most of its tables of names."""
    names = np.full(fids.size, None, np.object_)
    tables = filter_name_tables(manifest.description.tables)
    if not tables:
        return [*names]

    reader = CheckpointReader(location, manifest, omitted)
    buckets = row_buckets(fids)
    for first, end in _passes(reader.size_bytes()):
        is_inside = (buckets >= first) & (buckets < end)
        if is_inside.any():
            stored = reader.read_rows(first, end, tables)
            names[is_inside] = read_checkpoint_names(fids[is_inside], stored)
    return [*names]


def _passes(size_bytes: int) -> Iterator[BucketRange]:
    """Split the hash buckets into ranges whose share of some files fits into memory."""
    return split_bucket_ranges(_ROW_COPIES * size_bytes, _MEMORY_BYTES)
