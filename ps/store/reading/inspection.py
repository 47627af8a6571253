"""Inspect a feature ID or a slot in a checkpoint, without a running job or any kernels.

A feature ID's top 16 bits are its *slot*, the number of its feature. A *place* is an index into an array of rows or cells.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import UnknownTableError
from trilith.ps.block.row_order import row_sort_key, top_row_indexes
from trilith.ps.features import prefix_feature_names
from trilith.ps.state.counters import WindowedCounters, decode_counters, outcome_names
from trilith.ps.state.names import filter_name_tables, read_checkpoint_names
from trilith.ps.status import InspectedRow, InspectedSlot
from trilith.ps.store.description import parse_slot_ttl
from trilith.ps.store.formats.rows import mix64, row_buckets
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader, split_bucket_ranges
from trilith.ps.store.reading.deleted_rows import as_never_seen

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import I64, Bool
    from trilith.ps.block.block import FilterDelta, TableDelta
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.store.description import TableDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

# Copied from ps.kernels.sketch. A test checks that they match.
_APART = 0xD6E8FEB86659FD93  # makes the sketch's hash differ from the one that selects a bucket
_LOW_32 = 0xFFFFFFFF
_HEADER_BYTES = 8
_HALF_BYTES = 28
_GROUPS = 4
# The number of cells in a group, if they have one byte or two.
_NARROW_GROUP = 7
_WIDE_GROUP = 3


def estimate_occurrences(state: FilterDelta, fid: int) -> int:
    """Estimate a feature ID's recent occurrences from a saved admission filter, as the kernel sketch_count() does.

    The filter is a count-min sketch, and `state.lines` holds the sorted numbers of its saved lines. A line consists of
    its period (int64), a half with the counts of that period, and a half with those of the period before. A half has
    _GROUPS groups of cells, and a cell has two bytes if the filter is `wide`, or else one.
    """
    # The low half of the hash selects a line of the sketch. The number of lines is a power of two.
    mixed = int(mix64(np.array([fid ^ _APART], dtype=np.uint64))[0])
    line = mixed & _LOW_32 & (state.total_lines - 1)
    position = int(np.searchsorted(state.lines, line))
    if position == state.lines.size or state.lines[position] != line:
        return 0

    cells = np.ascontiguousarray(state.cells[position])
    periods_behind = state.period - int(cells[:_HEADER_BYTES].view("<i8")[0])
    if periods_behind > 1:
        return 0

    counts: list[int] = cells[_HEADER_BYTES:].view("<u2" if state.wide else "u1").tolist()
    cells_per_half = _HALF_BYTES // (2 if state.wide else 1)
    group_size = _WIDE_GROUP if state.wide else _NARROW_GROUP

    # Each byte of the hash's high half selects one cell of a group. The count is the smallest of those cells.
    hash_bytes = (mixed >> 32).to_bytes(_GROUPS, "little")
    places = [
        number * group_size + byte * group_size // 256 for number, byte in enumerate(hash_bytes)
    ]
    latest = min(counts[place] for place in places)
    # The count covers the filter's current and previous period. If the line is one period behind, its first half is
    # that previous period, and its second half is too old.
    if periods_behind == 1:
        return latest
    return latest + min(counts[cells_per_half + place] for place in places)


# The expiry time of a row without a TTL.
NEVER_S = (1 << 63) - 1
_SLOT_BITS = 48
_MICROSECONDS = 1_000_000
_DEFAULT_MEMORY_BYTES = 256 << 20
# Rows are held three times: as read, merged and sorted.
_ROW_COPIES = 3
# A manifest stores a slot's settings as text (ps.store.description), which these patterns parse.
_COUNTS = re.compile(r"\badmitted after \d+ occurrences\b")
_ADMITS_ALL = "all admitted"


def inspect_fid(
    location: Location, manifest: Manifest, fid: int, table: str | None = None
) -> list[InspectedRow]:
    """Look up a feature ID in a checkpoint, in the named table or else in all tables that hold its feature.

    Only the relevant part of the base snapshot and the later changes are read. An expired or deleted row counts as
    absent. An absent row is reported with zero weights, or with none if they would be initialized randomly.
    Raises UnknownTableError, and the errors of CheckpointReader.
    """
    reader = CheckpointReader.without_deleted(location, manifest)
    bucket = int(row_buckets(np.array([fid], dtype=np.uint64))[0])
    names = _matching_tables(manifest, fid >> _SLOT_BITS, table)
    rows = reader.read_rows(bucket, bucket + 1, (*names, *inspectable_state_tables(manifest)))
    inspected = []
    for name in names:
        places = np.flatnonzero(rows[name].fids == fid).tolist() if name in rows else []
        place = places[0] if places else None
        inspected.append(_inspect_row(reader, manifest, name, fid, rows.get(name), place))
    if fid in reader.omitted:  # the admission filter still counts it
        return [*map(as_never_seen, inspected)]
    return _add_names_and_counters(manifest, inspected, rows)


def inspect_slot(
    location: Location,
    manifest: Manifest,
    slot: int,
    table: str | None = None,
    *,
    rows: int = 10,
    order: RowOrder = "seen",
    memory_bytes: int = _DEFAULT_MEMORY_BYTES,
) -> list[InspectedSlot]:
    """Summarize a slot and list its first rows, in the named table or else in every table that has it.

    This reads the whole checkpoint in passes of about memory_bytes. Raises the same errors as inspect_fid().

    rows, order: The number of rows to list for each table, and the order that decides which are first.
    """
    reader = CheckpointReader.without_deleted(location, manifest)
    names = _matching_tables(manifest, slot, table)
    state_tables = inspectable_state_tables(manifest)

    # These accumulate over the passes, by table. `seen_s` gets the earliest and the latest time of each pass.
    counts = dict.fromkeys(names, 0)
    seen_s: dict[str, list[int]] = {name: [] for name in names}
    top_rows: dict[str, list[InspectedRow]] = {name: [] for name in names}
    for window in split_bucket_ranges(_ROW_COPIES * reader.size_bytes(), memory_bytes):
        window_rows = reader.read_rows(*window, (*names, *state_tables))
        state = {name: window_rows.pop(name) for name in state_tables if name in window_rows}
        for name, stored in window_rows.items():
            places = np.flatnonzero(stored.fids >> np.uint64(_SLOT_BITS) == slot)
            alive = places[unexpired_mask(reader, manifest, name, stored)[places]]
            if alive.size == 0:
                continue

            counts[name] += alive.size
            last_seen_s = stored.last_seen_s[alive]
            seen_s[name] += [int(last_seen_s.min()), int(last_seen_s.max())]

            candidates = [
                _inspect_row(reader, manifest, name, int(stored.fids[place]), stored, int(place))
                for place in top_row_indexes(stored, alive, order, rows).tolist()
            ]
            top_rows[name] += _add_names_and_counters(manifest, candidates, state)
            top_rows[name].sort(key=lambda row: row_sort_key(row, order))
            del top_rows[name][rows:]

    return [
        InspectedSlot(
            table=name,
            slot=slot,
            settings=_describe_slot(manifest, name, slot),
            rows=counts[name],
            oldest_seen_s=min(seen_s[name], default=None),
            newest_seen_s=max(seen_s[name], default=None),
            examples=top_rows[name],
        )
        for name in names
    ]


def count_expired(
    location: Location, manifest: Manifest, *, memory_bytes: int = _DEFAULT_MEMORY_BYTES
) -> dict[str, int]:
    """Count each table's expired rows by reading the whole checkpoint. Raises as CheckpointReader does."""
    reader = CheckpointReader(location, manifest)
    counts = dict.fromkeys(embedding_tables(manifest), 0)
    for window in split_bucket_ranges(_ROW_COPIES * reader.size_bytes(), memory_bytes):
        for name, stored in reader.read_rows(*window, tuple(counts)).items():
            counts[name] += int(np.count_nonzero(~unexpired_mask(reader, manifest, name, stored)))
    return counts


def embedding_tables(manifest: Manifest) -> list[str]:
    """Return the names of a checkpoint's embedding tables, sorted."""
    return sorted(manifest.description.tables.keys() - manifest.description.state_tables)


def counter_tables(manifest: Manifest) -> dict[str, WindowedCounters]:
    """Return the merge rule of each table of statistics in a checkpoint."""
    tables = manifest.description.tables.items()
    return {
        name: rule
        for name, table in tables
        if (rule := WindowedCounters.from_stored(table.optimizer))
    }


def inspectable_state_tables(manifest: Manifest) -> list[str]:
    """Return the state tables that inspection and export show: original ID strings and counters."""
    return [*filter_name_tables(manifest.description.tables), *counter_tables(manifest)]


def _add_names_and_counters(
    manifest: Manifest, rows: list[InspectedRow], tables: Mapping[str, TableDelta]
) -> list[InspectedRow]:
    """Add each feature ID's original string and statistics, read from `tables`, to the inspected rows."""
    names = read_checkpoint_names(np.array([row.fid for row in rows], dtype=np.uint64), tables)
    rows = [replace(row, name=name) for row, name in zip(rows, names, strict=True)]

    now_s = manifest.event_ts_us // _MICROSECONDS
    described = manifest.description
    for table, rule in counter_tables(manifest).items():
        if table not in tables:
            continue
        stored = tables[table]
        outcomes = outcome_names(rule, described.labels, described.features)
        for position, row in enumerate(rows):
            counter_rows = stored.weights[stored.fids == row.fid]
            if len(counter_rows):
                counters = decode_counters(rule, counter_rows, outcomes, now_s)
                rows[position] = replace(row, counted=counters.describe_row(0, now_s))
    return rows


def _matching_tables(manifest: Manifest, slot: int, table: str | None) -> list[str]:
    tables = manifest.description.tables
    if table is None:
        return [name for name in embedding_tables(manifest) if slot in tables[name].slots]
    if table not in tables:
        raise UnknownTableError(table, sorted(tables))
    return [table]


def _slot_settings(manifest: Manifest, table: str, slot: int) -> str:
    return manifest.description.tables[table].slots.get(slot, "")


def _describe_slot(manifest: Manifest, table: str, slot: int) -> str:
    """Return a slot's settings as text for the user, with the name of its feature."""
    settings = _slot_settings(manifest, table, slot) or "default settings"
    return prefix_feature_names(manifest.description.features, table, {slot: settings})[slot]


def _ttl_s(manifest: Manifest, table: str, slot: int) -> int | None:
    return parse_slot_ttl(_slot_settings(manifest, table, slot))


def table_ttls_s(manifest: Manifest, table: str) -> dict[int, int]:
    """Return the TTL of each of a table's slots whose rows expire."""
    slots = manifest.description.tables[table].slots
    return {slot: ttl_s for slot in slots if (ttl_s := _ttl_s(manifest, table, slot)) is not None}


def expiry_times_s(manifest: Manifest, table: str, rows: TableDelta) -> I64:
    """Return the last second of the event clock in which each row is alive, or NEVER_S if it has no TTL."""
    expiry_s = np.full(rows.fids.size, NEVER_S, np.int64)
    slots = rows.fids >> np.uint64(_SLOT_BITS)
    for slot, ttl_s in table_ttls_s(manifest, table).items():
        in_slot = slots == slot
        expiry_s[in_slot] = rows.last_seen_s[in_slot].astype(np.int64) + ttl_s
    return expiry_s


def unexpired_mask(
    reader: CheckpointReader, manifest: Manifest, table: str, rows: TableDelta
) -> Bool:
    """Return a mask of the rows whose TTL has not passed, by each shard's latest event time."""
    return expiry_times_s(manifest, table, rows) >= reader.clocks_s(rows.fids)


def _inspect_row(
    reader: CheckpointReader,
    manifest: Manifest,
    table: str,
    fid: int,
    rows: TableDelta | None,
    place: int | None,
) -> InspectedRow:
    """Describe the row of `fid`, which is at `place` in `rows`. It is absent if either is None, or if it has expired."""
    slot = fid >> _SLOT_BITS
    bucket = int(row_buckets(np.array([fid], dtype=np.uint64))[0])
    shard = reader.shard_of(bucket)
    header = reader.header(shard)

    occurrences = None
    counts_occurrences = _COUNTS.search(_slot_settings(manifest, table, slot)) is not None
    if counts_occurrences and header is not None and table in header.filters:
        occurrences = estimate_occurrences(header.filters[table], fid)

    absent = InspectedRow(
        table=table,
        fid=fid,
        slot=slot,
        shard=shard,
        bucket=bucket,
        present=False,
        last_seen_s=None,
        expires_s=None,
        weights=_initial_weights(manifest.description.tables[table], slot),
        state=[],
        occurrences=occurrences,
    )
    if rows is None or place is None:
        return absent

    ttl_s = _ttl_s(manifest, table, slot)
    last_seen_s = int(rows.last_seen_s[place])
    expires_s = None if ttl_s is None else last_seen_s + ttl_s
    if expires_s is not None and expires_s < reader.clock_s(shard):
        return absent
    return replace(
        absent,
        present=True,
        last_seen_s=last_seen_s,
        expires_s=expires_s,
        weights=rows.weights[place].tolist(),
        state=rows.state[place].tolist(),
    )


def _initial_weights(described: TableDescription, slot: int) -> list[float]:
    """Return the default weights of a feature ID that has no row, or [] if they would be random."""
    # An ID reads as zeros until it is admitted. A slot without stored settings admits all IDs.
    admits_all = slot not in described.slots or _ADMITS_ALL in described.slots[slot]
    reads_zero = described.initializer == "zeros" or not admits_all
    return [0.0] * described.width if reads_zero else []
