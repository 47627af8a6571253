"""The row storage of one table, with its event clock, expiry and list of removed feature IDs.

A row has `layout.stride` 32-bit words, and starts with its feature ID (fid). `words`, `meta` and `keys` are float32,
uint32 and uint64 views of the same rows. The word at `layout.epoch_at` is the row's *stamp*, which records when the
row last changed. It is 0 for a loaded row that has not changed since, and FREE_EPOCH for a free row.

The kernels keep their scalars in `arrays.counters`. For example, counters[REMOVED] is the number of entries in
`removed`. A table without optimizer state (`with_state=False`) discards that list after each removal.

The hash index from IDs to row numbers consists of 64-byte *lines*, followed by a *stash* of the entries that fit in no
line (ps.kernels.index). `arrays.rows` is a view of that index, and not of the rows.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.base.errors import TableFullError
from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.kernels import admit, delta, expire, index, layout, sketch
from trilith.ps.pages import populate_pages
from trilith.ps.table.arrays import arrays_for_readers, as_fids, reserve_arrays, scratch
from trilith.ps.table.kernels.keep import ensure_and_touch_rows
from trilith.ps.table.memory import rows_to_reserve

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U64, Bool, Int
    from trilith.ps.kernels.policy import SlotPolicies
    from trilith.ps.table.spec import TableSpec

_LINE_BYTES = 64
_WORD_BYTES = 4
_ROWS_PER_BITMAP_WORD = 64
# The initial capacity of the list of removed IDs.
_FIRST_REMOVALS = 1024
# last_seen_s is an unsigned 32-bit integer, so the clock saturates instead of wrapping.
_LAST_SECOND = (1 << 32) - 1
# Before the stamps run out, they are all lowered by this even number.
_STAMP_REDUCTION = 1 << 31
_HIGHEST_STAMP = int(layout.FREE_EPOCH) - 1
# The admission arrays of a closed table. The first gives every slot the policy 1. The second has the kind and the
# parameter of the policies 0 and 1, of which the latter admits with the probability 0.
_ALL_SLOTS = np.ones(1 << 16, np.uint8)
_NEVER = np.array([0, 0, admit.ADMIT_WITH_PROBABILITY, 0.0])
_NO_FIDS: U64 = np.empty(0, np.uint64)
_contains = bypass_dispatch(delta.contains)
_expire = bypass_dispatch(expire.sweep_expired_rows)
_ensure_and_touch_rows = bypass_dispatch(ensure_and_touch_rows)


@dataclass(frozen=True, slots=True)
class Row:
    """A copy of one row for inspection, with float32 weights and optimizer state."""

    fid: int
    last_seen_s: int
    weights: F32
    state: F32


class RowsImage(NamedTuple):
    """The parts of a table's memory that are in use, without the address space reserved for growth."""

    counters: I64
    parts: list[npt.NDArray[Any]]
    removed: U64
    epoch: np.uint32


class TableRows:
    """The row storage and hash index behind a Table.

    arrays: The table's memory. The tuple is replaced at every model version, so do not cache it.
    counters: A view of `arrays.counters` whose elements are Python integers, which are several times faster to read.
    reading: A stable view of the arrays for lookups.
    epoch: The stamp of changed rows (advance_change_stamp()).
    removed: The feature IDs removed since the last model version, followed by spare capacity.
    recent: The cache of row numbers for per-example training (ps.kernels.example_rows), once that has begun.
    is_closed: Whether training refuses new IDs (ps.table.budget).
    may_lose_rows: Whether rows can expire, or remove() has freed any.
    """

    __slots__ = (
        "_reported",
        "arrays",
        "capacity_rows",
        "counters",
        "epoch",
        "is_closed",
        "layout",
        "may_lose_rows",
        "policies",
        "reading",
        "recent",
        "removed",
        "spec",
        "with_state",
    )

    def __init__(self, spec: TableSpec, policies: SlotPolicies, *, with_state: bool) -> None:
        self.spec = spec
        self.policies = policies
        self.with_state = with_state
        self.capacity_rows = rows_to_reserve(spec)
        self.layout = layout.row_layout(
            spec.width, spec.state_width if with_state else 0, expires=spec.has_ttl
        )
        self.arrays = reserve_arrays(self.layout.stride, self.capacity_rows)
        self.counters = self.arrays.counters.data
        self.reading = arrays_for_readers(self.arrays)
        self.removed: U64 = np.empty(_FIRST_REMOVALS, dtype=np.uint64)
        self.epoch = np.uint32(2)  # the first stamp of tick 1
        self.recent: U64 | None = None
        self.is_closed = False
        self.may_lose_rows = spec.has_ttl
        # The number of entries of `removed` that take_new_removals() has returned.
        self._reported = 0

    def __len__(self) -> int:
        return self.counters[index.LIVE]

    def memory_views(self) -> RowsImage:
        """Return views of the memory in use. No model update may be in progress."""
        return RowsImage(self.arrays.counters, self._used_views(), self.removed_fids(), self.epoch)

    def restore(self, image: RowsImage) -> None:
        """Copy an image into a new table with the same spec. Rows keep their numbers, so eviction repeats."""
        # The parts are in the order of _used_views().
        _rows, index_entries, _stash, _touched, _cells, filter_clock, _changes = image.parts

        # The image may come from a process that reserved more or less address space.
        stash_at = self.arrays.counters[index.STASH_AT]
        if image.counters[index.NEXT_ROW] > self.capacity_rows or index_entries.size > stash_at:
            raise TableFullError.while_loading(self.spec.name, self.capacity_rows)

        # The counters and the filter's clock determine the sizes of the parts.
        self.arrays.counters[:] = image.counters
        self.policies.admit_clock[:] = filter_clock
        self.arrays.counters[index.STASH_AT] = stash_at
        for part, saved in zip(self._used_views(), image.parts, strict=True):
            part[:] = saved

        self.reserve_removals(0)[: image.removed.size] = image.removed
        self.epoch = image.epoch

    def _used_views(self) -> list[npt.NDArray[Any]]:
        """Return the rows, the index, its stash, the change bitmap, and the filter's cells, clock and changes."""
        arrays = self.arrays
        counters = self.arrays.counters
        # The admission filter keeps its size in `admit_clock`, as a mask for its number of lines.
        filter_lines = self.policies.admit_clock[sketch.LINE_MASK] + 1
        bitmap_words = -(-self.used_rows // _ROWS_PER_BITMAP_WORD)  # rounded up
        return [
            arrays.meta[: self.used_rows * self.layout.stride],
            arrays.rows[: counters[index.N_LINES] * index.ROWS_PER_LINE],
            arrays.rows[counters[index.STASH_AT] :][: counters[index.STASHED]],
            arrays.touched[:bitmap_words],
            self.policies.admit_cells[: filter_lines * sketch.LINE_BYTES],
            self.policies.admit_clock,
            self.policies.admit_changed,
        ]

    @property
    def used_rows(self) -> int:
        """The number of row positions that have ever been used, which form a prefix of the memory."""
        return self.counters[index.NEXT_ROW]

    @property
    def clock_s(self) -> int:
        return self.counters[index.CLOCK_S]

    def advance_clock(self, now_s: int) -> None:
        if now_s > self.counters[index.CLOCK_S]:
            self.set_clock(now_s)

    def set_clock(self, now_s: int) -> None:
        self.arrays.counters[index.CLOCK_S] = min(max(now_s, 0), _LAST_SECOND)

    @property
    def ticks(self) -> int:
        """The time on the clock by which eviction measures the age of rows. See advance_ticks()."""
        return int(self.epoch) // 2

    def advance_ticks(self, ticks: int) -> None:
        """Advance the clock of eviction by at least one tick, after a push.

        Each tick has two stamps. A model version between two pushes takes the second one, and so changes no row's age.
        """
        self._raise_stamp(2 * (int(self.epoch) // 2 + ticks))

    def advance_change_stamp(self) -> None:
        """Give later changes another stamp than all earlier ones, so that the next model version has them."""
        self._raise_stamp(int(self.epoch) + 1)

    def _raise_stamp(self, stamp: int) -> None:
        if stamp > _HIGHEST_STAMP:
            stride = self.layout.stride
            stamps = self.arrays.meta[self.layout.epoch_at : self.used_rows * stride : stride]
            # Only the rows that are older than the reduction lose their exact age, and count as loaded.
            is_live = stamps != layout.FREE_EPOCH
            np.maximum(stamps, _STAMP_REDUCTION, out=stamps)
            np.subtract(stamps, _STAMP_REDUCTION, out=stamps, where=is_live)
            stamp -= _STAMP_REDUCTION
        self.epoch = np.uint32(stamp)

    def contains(self, fids: U64, clock_s: int) -> Bool:
        """Return a mask of the feature IDs that have an unexpired row at clock_s."""
        fids = as_fids(fids)
        present = np.empty(fids.size, dtype=np.bool_)
        _contains(self.reading, self.layout, self.policies, fids, int(clock_s), present)
        return present

    def count_expired(self, clock_s: int) -> int:
        """Count the rows that have expired by clock_s but are not yet freed."""
        if not self.policies.expires:
            return 0
        return int(expire.count_expired(self.arrays, self.layout, self.policies, clock_s))

    def inspect(self, fid: int) -> Row | None:
        row = delta.find_live_row(self.reading, self.layout, self.policies, np.uint64(fid))
        if row < 0:
            return None
        base = row * self.layout.stride
        weights_at = base + self.layout.weights_at
        state_at = base + self.layout.state_at
        return Row(
            fid=fid,
            last_seen_s=int(self.arrays.meta[base + self.layout.last_seen_at]),
            weights=self.arrays.words[weights_at : weights_at + self.spec.width].copy(),
            state=self.arrays.words[state_at : state_at + self.layout.state_width].copy(),
        )

    def expire(self, budget_rows: int) -> int:
        """Scan up to budget_rows rows, free the expired ones, and return their number."""
        if not self.policies.expires:
            return 0
        expired_before = self.counters[index.EXPIRED]
        reserved = self.reserve_removals(min(budget_rows, self.counters[index.NEXT_ROW]))
        _expire(self.arrays, self.layout, self.policies, int(budget_rows), reserved)
        if not self.with_state:
            self.arrays.counters[index.REMOVED] = 0
        return self.counters[index.EXPIRED] - expired_before

    def excess_rows(self, fids: U64, clock_s: int) -> int:
        """Return the number of expired rows that must be freed before all feature IDs can have a row.

        Raises TableFullError if too few rows have expired.
        """
        if len(self) + fids.size <= self.capacity_rows:
            return 0
        missing = np.unique(fids[~self.contains(fids, clock_s)]).size
        excess = len(self) + missing - self.capacity_rows
        if excess > 0 and excess > self.count_expired(clock_s):
            raise TableFullError(self.spec.name, self.capacity_rows)
        return max(excess, 0)

    def free_capacity_for(self, fids: U64) -> None:
        """Free expired rows if the feature IDs would not fit otherwise. Raises TableFullError."""
        may_not_fit = self.counters[index.LIVE] + fids.size > self.capacity_rows
        if may_not_fit and self.excess_rows(fids, self.clock_s) > 0:
            self.expire(self.used_rows)

    def touch(self, fids: U64, seen_s: int) -> None:
        """Mark rows as seen at this time. An ID without a row gets one, for which the table must have capacity."""
        fids = as_fids(fids)
        removed = self.reserve_replacements(fids.size)
        table = self.arrays, self.layout, self.policies
        _ensure_and_touch_rows(*table, fids, seen_s, self.epoch, removed, *scratch())

    def remove(self, fids: U64) -> int:
        """Free the rows of these feature IDs, and return the number freed."""
        fids = as_fids(fids)
        if not fids.size:
            return 0
        before = len(self)
        reserved = self.reserve_removals(fids.size)
        expire.remove_rows(self.arrays, self.layout, fids, reserved)
        if not self.with_state:
            self.arrays.counters[index.REMOVED] = 0
        self.may_lose_rows |= len(self) < before
        return before - len(self)

    def admission_policies(self) -> SlotPolicies:
        """Return the policies for kernels that admit new IDs."""
        if not self.is_closed:
            return self.policies
        return self.policies._replace(admit_slot_policy=_ALL_SLOTS, admit_policies=_NEVER)

    def filter_writable(self, fids: U64) -> Bool | slice:
        """Return the index of the IDs that a state update may write, and count the others as refused.

        An open table may write all IDs. A closed one gives a mask of the IDs that already have a row.
        """
        if not self.is_closed:
            return slice(None)
        has_row = self.contains(fids, self.clock_s)
        self.arrays.counters[index.REJECTED] += fids.size - np.count_nonzero(has_row)
        return has_row

    def max_removals(self, missing: Int) -> int:
        """Return an upper bound on the rows that expire when `missing` new rows are inserted."""
        # Each ID may replace its own expired row. `expires` is 0 or 1.
        return int(missing * self.policies.expires)

    def reserve_replacements(self, count: int) -> U64:
        """Return reserve_removals() for a kernel that writes the rows of `count` IDs, and frees their expired ones."""
        return self.reserve_removals(count) if self.policies.expires else self.removed

    def reserve_removals(self, more: Int) -> U64:
        """Return the array of removed feature IDs, grown to hold `more` further entries."""
        needed = self.counters[index.REMOVED] + int(more)
        if needed > self.removed.size:
            # The new part stays untouched, because most of a reservation is never used.
            used = self.removed[: self.counters[index.REMOVED]]
            grown = np.empty(max(needed, 2 * self.removed.size), dtype=np.uint64)
            grown[: used.size] = used
            self.removed = grown
        return self.removed

    def removed_fids(self) -> U64:
        """Return a copy of the feature IDs removed since the last model version."""
        return self.removed[: self.counters[index.REMOVED]].copy()

    def take_new_removals(self) -> U64:
        """Return the part of removed_fids() that no earlier call has returned."""
        begin = self._reported
        self._reported = self.counters[index.REMOVED]
        return _NO_FIDS if begin == self._reported else self.removed[begin : self._reported].copy()

    def drain_removals(self) -> U64:
        """Return the feature IDs removed since the last model version, and clear that list."""
        drained = self.removed_fids()
        self.arrays.counters[index.REMOVED] = self._reported = 0
        self.removed = np.empty(_FIRST_REMOVALS, dtype=np.uint64)
        return drained

    def reserve_rows(self, count: int) -> None:
        """Size the index for `count` rows. Only an empty index can be resized without moving entries."""
        counters = self.arrays.counters
        if len(self) > 0:
            return
        lines, low_mask = index.index_size_for_rows(min(count, self.capacity_rows))
        if lines > counters[index.N_LINES]:
            counters[index.N_LINES] = lines
            counters[index.LOW_MASK] = low_mask

    def commit_memory(self, count: int) -> None:
        """Allocate physical memory for this many rows in advance. Loading may run concurrently."""
        lines = self.counters[index.N_LINES]
        populate_pages(self.arrays.tags, lines * _LINE_BYTES)
        count = min(count, self.capacity_rows)
        populate_pages(self.arrays.words, count * self.layout.stride * _WORD_BYTES)

    @property
    def allocated_bytes(self) -> int:
        """The bytes used by all rows ever allocated, the index and the change bitmaps."""
        lines = self.counters[index.N_LINES]
        rows_bytes = self.used_rows * self.layout.stride * _WORD_BYTES
        # `touched` has one bit per row, and `cut` has three.
        bitmap_bytes = self.used_rows // 2
        return rows_bytes + lines * _LINE_BYTES + bitmap_bytes
