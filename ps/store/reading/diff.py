"""Compare the embedding rows, dense variables and stream offsets of two checkpoints."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.ps.store.formats.rows import BUCKETS, empty_delta
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader, split_bucket_ranges
from trilith.ps.store.records.retired import load_retired_offsets

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.ps.block.block import DenseDelta, TableDelta
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions

_DEFAULT_MEMORY_BYTES = 256 << 20


@dataclass(frozen=True, slots=True)
class TableDiff:
    """The differences in one embedding table between two checkpoints.

    changed: Shared rows whose weights, state or last_seen_s differ, or all shared rows if the width differs.
    largest_change: The largest absolute weight change, or None if widths differ or the table holds state such
        as counts, whose rows are not weights.
    largest_fid: The feature ID with that change, or None if there is no such change.
    """

    table: str
    rows_before: int = 0
    rows_after: int = 0
    added: int = 0
    removed: int = 0
    changed: int = 0
    largest_change: float | None = 0.0
    largest_fid: int | None = None


@dataclass(frozen=True, slots=True)
class DenseDiff:
    """The difference in one dense variable between two checkpoints.

    largest_change: The largest weight change. It is 0 if only optimizer state differs, None if not
        comparable.
    """

    variable: str
    how: Literal["same", "changed", "added", "removed"]
    largest_change: float | None


@dataclass(frozen=True, slots=True)
class CheckpointDiff:
    """The differences between two checkpoints.

    positions: The (before, after) offsets of each partition that differs, with None for a missing partition.
    """

    before_epoch: int
    after_epoch: int
    event_ts_us_before: int
    event_ts_us_after: int
    tables: tuple[TableDiff, ...]
    dense: tuple[DenseDiff, ...]
    positions: Mapping[str, tuple[int | None, int | None]]


def diff_checkpoints(
    location: Location,
    before: Manifest,
    after: Manifest,
    *,
    memory_bytes: int = _DEFAULT_MEMORY_BYTES,
    on_progress: Callable[[int, int], None] | None = None,
) -> CheckpointDiff:
    """Compare two checkpoints, which may have different numbers of shards. Deleted IDs are left out of both.

    memory_bytes: The approximate budget for the rows compared in one pass. Each pass reads all blocks.
    on_progress: Called with the buckets compared so far and the total. Raises the errors of CheckpointReader.
    """
    readers = [CheckpointReader.without_deleted(location, manifest) for manifest in (before, after)]
    tables: dict[str, TableDiff] = {}
    state_tables = {*before.description.state_tables, *after.description.state_tables}

    # Rows are held three times: as read, merged and sorted.
    memory_needed = 3 * sum(reader.size_bytes() for reader in readers)
    for window in split_bucket_ranges(memory_needed, memory_bytes):
        old, new = (reader.read_rows(*window) for reader in readers)
        for name in {**old, **new}:
            so_far = tables.get(
                name, TableDiff(name, largest_change=None if name in state_tables else 0.0)
            )
            tables[name] = _add_table_diff(so_far, old.get(name), new.get(name))
        if on_progress is not None:
            on_progress(window.end, BUCKETS)

    old_dense, new_dense = (reader.dense() for reader in readers)
    return CheckpointDiff(
        before_epoch=before.at.epoch,
        after_epoch=after.at.epoch,
        event_ts_us_before=before.event_ts_us,
        event_ts_us_after=after.event_ts_us,
        tables=tuple(tables[name] for name in sorted(tables)),
        dense=tuple(
            _dense_diff(name, old_dense.get(name), new_dense.get(name))
            for name in sorted({**old_dense, **new_dense})
        ),
        positions=_changed_offsets(
            *(load_retired_offsets(location, manifest.positions) for manifest in (before, after))
        ),
    )


def _add_table_diff(totals: TableDiff, old: TableDelta | None, new: TableDelta | None) -> TableDiff:
    """Add the differences between two sorted sets of rows to a table's running totals."""
    old = _rows_or_empty(old, new)
    new = _rows_or_empty(new, old)
    shared_fids, in_old, in_new = np.intersect1d(
        old.fids, new.fids, assume_unique=True, return_indices=True
    )
    totals = replace(
        totals,
        rows_before=totals.rows_before + old.fids.size,
        rows_after=totals.rows_after + new.fids.size,
        added=totals.added + new.fids.size - shared_fids.size,
        removed=totals.removed + old.fids.size - shared_fids.size,
    )

    if shared_fids.size == 0:
        return totals
    if old.weights.shape[1] != new.weights.shape[1] or old.state.shape[1] != new.state.shape[1]:
        return replace(
            totals, changed=totals.changed + shared_fids.size, largest_change=None, largest_fid=None
        )

    # Compare bits, so that NaN equals itself.
    differs = (old.last_seen_s[in_old] != new.last_seen_s[in_new]).copy()
    for left, right in ((old.weights, new.weights), (old.state, new.state)):
        differs |= (left[in_old].view(np.uint32) != right[in_new].view(np.uint32)).any(axis=1)
    totals = replace(totals, changed=totals.changed + int(np.count_nonzero(differs)))

    if totals.largest_change is None:
        return totals
    row_changes = _abs_difference(old.weights[in_old], new.weights[in_new]).max(axis=1)
    largest = int(row_changes.argmax())
    if row_changes[largest] <= totals.largest_change:
        return totals
    return replace(
        totals, largest_change=float(row_changes[largest]), largest_fid=int(shared_fids[largest])
    )


def _rows_or_empty(rows: TableDelta | None, other: TableDelta | None) -> TableDelta:
    if rows is not None:
        return rows
    if other is None:
        return empty_delta(0, 0)
    return empty_delta(other.weights.shape[1], other.state.shape[1])


def _abs_difference(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """Return the absolute differences, with 0 for equal bits, and otherwise with infinity for a NaN."""
    with np.errstate(invalid="ignore", over="ignore"):
        distances: np.ndarray = np.abs(left.astype(np.float64) - right)
    distances[np.isnan(distances)] = np.inf
    distances[left.view(np.uint32) == right.view(np.uint32)] = 0.0
    return distances


def _dense_diff(name: str, old: DenseDelta | None, new: DenseDelta | None) -> DenseDiff:
    if old is None or new is None:
        return DenseDiff(name, "added" if old is None else "removed", largest_change=None)
    if old.weights.shape != new.weights.shape:
        return DenseDiff(name, "changed", largest_change=None)
    left, right = (np.ascontiguousarray(value.weights).reshape(-1) for value in (old, new))
    largest = float(_abs_difference(left, right).max(initial=0.0))
    is_same = left.tobytes() == right.tobytes() and old.state.tobytes() == new.state.tobytes()
    return DenseDiff(name, "same" if is_same else "changed", largest)


def _changed_offsets(
    before: Positions, after: Positions
) -> dict[str, tuple[int | None, int | None]]:
    pairs = {name: (before.get(name), after.get(name)) for name in sorted({**before, **after})}
    return {name: (old, new) for name, (old, new) in pairs.items() if old != new}
