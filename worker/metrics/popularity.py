"""The popularity baseline that a ranking model has to beat, evaluated on the same examples.

Items are scored by their clicks and by their CTR in the hour before the slate was shown.

The counts are in a hash table: `_index` maps an item to its row in `_keys` and `_rows`. `_previous_rows` has the
restored counts of the same rows, or is empty if there are none. Times are *ticks* of TICK_S seconds, counted from 1. A
row's word LAST holds the tick of its latest event, or 0 if it has none. `groups` identifies each example's slate.
"""

from __future__ import annotations

from functools import reduce
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.features.slates import are_slates_contiguous, equal_run_bounds, slate_starts
from trilith.ps.kernels.counters import LAST, TICK_S, add_counters, counter_layout
from trilith.worker.errors import MetricsError
from trilith.worker.kernels.popularity import BINS, find_rows, score_by_clicks
from trilith.worker.metrics.auc import binned_auc
from trilith.worker.metrics.sums import WEIGHT_ONE, pack_counts, unpack_counts

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I32, I64, U32, U64, Bool, Int

# The display names of the scores, in order.
RULES = ("clicks of the last hour", "click rate of the last hour")
# The maximum number of tracked items, which take 0.5 MB. Beyond it, the least clicked are dropped.
_CAPACITY = 1 << 14
# An item's row counts views and clicks (ps.kernels.counters), in the current and the previous pane of one hour.
_LAYOUT = counter_layout(outcomes=2, windows=1)
_PANES: I64 = np.array([3_600 // TICK_S], np.int64)
_VIEWS = slice(_LAYOUT.counts_at, _LAYOUT.counts_at + 2)
_CLICKS = slice(_LAYOUT.counts_at + 2, _LAYOUT.counts_at + 4)
# Later times are clamped to this tick.
_LAST_TICK = np.int64((1 << 30) - 1)
_SCORES = len(RULES)
# The key of the first row, which counts all items.
_ALL = np.uint64(np.iinfo(np.uint64).max)
# This type views a whole row of 4-byte words as one array element.
_ROW = np.dtype((np.void, 4 * _LAYOUT.width))
_NO_ROWS: U32 = np.empty((0, _LAYOUT.width), np.uint32)


class Popularity:
    """The popularity baseline: recent clicks and views per item, and the AUC of ranking by them.

    A worker scores by its own counts plus those it started with. Counts merge exactly. Not thread-safe.
    """

    def __init__(self) -> None:
        # The weight of the examples by [score, label, bin], from which the AUCs are computed.
        self._histogram: I64 = np.zeros((_SCORES, 2, BINS), np.int64)
        self._rebuild_table(np.array([_ALL]), np.zeros((1, _LAYOUT.width), np.uint32), before=None)

    def update(
        self,
        shown: U64,
        groups: U64,
        clicked: Bool,
        event_ts_us: I64,
        weights: I64 | None,
    ) -> F32:
        """Return each shown item's recent clicks and CTR (float32[2, n]), then update the counts."""
        starts = slate_starts(groups, np.arange(len(groups)))
        if are_slates_contiguous(starts):
            return self._score_then_count_clicks(shown, starts, clicked, event_ts_us, weights)

        # The kernel needs each slate's examples together. Sort them, and put the scores back into the original order.
        order = np.argsort(starts, kind="stable")
        sorted_weights = None if weights is None else weights[order]
        scores = self._score_then_count_clicks(
            shown[order], starts[order], clicked[order], event_ts_us[order], sorted_weights
        )
        return scores[:, np.argsort(order)]

    def _score_then_count_clicks(
        self, shown: U64, groups: I64, clicked: Bool, event_ts_us: I64, weights: I64 | None
    ) -> F32:
        n = len(shown)
        scores = np.empty((_SCORES, n), np.float32)
        if not n:
            return scores

        # Reserve at most a quarter of the table. An item that finds no row is scored as if it had no counts.
        self._ensure_capacity(min(n, _CAPACITY // 4))
        places = self._find_or_add_rows(shown)
        ticks = event_ts_us // (1_000_000 * TICK_S) + 1
        score_by_clicks(
            places,
            equal_run_bounds(groups),
            np.clip(ticks, 1, _LAST_TICK),
            clicked,
            np.full(n, WEIGHT_ONE) if weights is None else weights,
            self._rows.reshape(-1),
            self._previous_rows.reshape(-1),
            _LAYOUT,
            _PANES,
            scores,
            self._histogram,
        )
        return scores

    def aucs(self) -> tuple[float | None, ...]:
        """Return the AUC of each popularity score (recent clicks, recent CTR) over all examples so far."""
        return tuple(binned_auc(*counts)[0] for counts in self._histogram)

    def merge(self, other: Popularity) -> None:
        self._histogram += other._histogram
        keys, rows = other._recent_counts()
        self._add_counts(keys, rows)

    def reset_after(self, state: Mapping[str, Any]) -> None:
        """Start from restored click counts, which are used to score items but left out of to_dict()."""
        known = Popularity()
        known.load(state)
        keys, rows = known._recent_counts()
        self._rebuild_table(keys, np.zeros_like(rows), before=rows)

    def to_dict(self) -> dict[str, Any]:
        keys, rows = self._recent_counts()
        return {
            "keys": keys.astype("<u8").tobytes(),
            "rows": [pack_counts(column.astype(np.int64)) for column in rows.T],
            "histogram": pack_counts(self._histogram.reshape(-1)),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the counts from to_dict() output. Invalid input raises MetricsError or a built-in error."""
        keys = np.frombuffer(state["keys"], "<u8").astype(np.uint64)
        rows = np.array([unpack_counts(column) for column in state["rows"]], np.uint32).T
        histogram = unpack_counts(state["histogram"])
        if (
            rows.shape != (len(keys), _LAYOUT.width)
            or not 0 < len(keys) <= _CAPACITY
            or keys[0] != _ALL
            or histogram.size != self._histogram.size
        ):
            raise MetricsError("invalid metrics state: the recent click counts are incomplete")

        self._histogram = histogram.reshape(self._histogram.shape)
        self._rebuild_table(keys, rows, before=None)

    def _rebuild_table(self, keys: U64, rows: U32, before: U32 | None, more: int = 0) -> None:
        """Replace the table by one with these items, and with capacity for `more` others.

        before: The items' restored counts, which are used for scoring but not saved again, or None.
        """
        # Allocate little, because merging the workers' reports creates many of these objects.
        # The capacity is a power of two, as the hash table requires.
        capacity = min(1 << max(len(keys) + more, 2).bit_length(), _CAPACITY)
        self._keys: U64 = np.zeros(capacity, np.uint64)
        self._index: I32 = np.full(2 * capacity, -1, np.int32)
        self._item_count: Int = 0
        self._find_or_add_rows(keys)  # the keys are distinct, so key i gets row i
        self._rows: U32 = _pad_to_capacity(rows, capacity)
        self._previous_rows: U32 = (
            _NO_ROWS if before is None else _pad_to_capacity(before, capacity)
        )

    def _ensure_capacity(self, more: int) -> None:
        """Make room for `more` items, by growing the table or by dropping the least clicked items."""
        known = int(self._item_count)
        if known + more > _CAPACITY:
            self._evict_least_clicked()
        elif known + more > len(self._keys):
            before = self._previous_rows[:known] if len(self._previous_rows) else None
            self._rebuild_table(self._keys[:known], self._rows[:known], before, more)

    def _find_or_add_rows(self, keys: U64) -> I64:
        """Return each item's row in the click count table (int64[n]), adding new items; -1 if it is full."""
        places = np.empty(len(keys), np.int64)
        self._item_count = find_rows(keys, self._keys, self._index, self._item_count, places)
        return places

    def _recent_counts(self) -> tuple[U64, U32]:
        """Return the item IDs that have recent counts, and those counts. The first row is the overall total."""
        rows = self._rows[: self._item_count]
        kept = _is_recent(rows, int(rows[0, LAST]))
        kept[0] = True
        return self._keys[: self._item_count][kept], rows.compress(kept, axis=0)

    def _add_counts(self, keys: U64, rows: U32) -> None:
        self._ensure_capacity(len(keys))
        places = self._find_or_add_rows(keys)
        has_room = places >= 0
        if not has_room.all():
            places = places[has_room]
            rows = rows[has_room]

        sums = self._rows.take(places, axis=0)
        add_counters(sums.reshape(-1), rows.reshape(-1), _LAYOUT, _PANES)
        # Viewing each row as one item makes the copy several times faster.
        self._rows.view(_ROW)[:, 0][places] = sums.view(_ROW)[:, 0]

    def _evict_least_clicked(self) -> None:
        """Keep only the most clicked items with recent views, which fill at most half of _CAPACITY."""
        rows = self._rows[: self._item_count]
        tables = [rows]
        if len(self._previous_rows):
            tables.append(self._previous_rows[: self._item_count])
        now = max(int(table[0, LAST]) for table in tables)
        clicks = reduce(
            np.add, (table[:, _CLICKS].sum(axis=1) * _is_recent(table, now) for table in tables)
        )
        views = reduce(
            np.add, (table[:, _VIEWS].sum(axis=1) * _is_recent(table, now) for table in tables)
        )

        # Row 0 has the total, and always stays. The items are ranked by clicks, then by views, and then by ID.
        keys = self._keys[: self._item_count]
        order = np.lexsort((keys[1:], -views[1:].astype(np.int64), -clicks[1:].astype(np.int64)))
        best_rows = order[: _CAPACITY // 2] + 1  # `order` counts from row 1
        kept = np.append(0, best_rows)
        kept = kept[(views[kept] > 0) | (kept == 0)]

        before = self._previous_rows[kept] if len(self._previous_rows) else None
        self._rebuild_table(keys[kept], rows[kept], before, more=_CAPACITY)


def _is_recent(rows: U32, now: int) -> Bool:
    """Return a mask of the rows with counts in the current or the previous hour."""
    pane = int(_PANES[0])
    last = rows[:, LAST].astype(np.int64)
    panes_since_last = (now - 1) // pane - (last - 1) // pane  # ticks count from 1
    recent: Bool = (last > 0) & (panes_since_last <= 1)
    return recent


def _pad_to_capacity(rows: U32, capacity: int) -> U32:
    padded = np.zeros((capacity, _LAYOUT.width), np.uint32)
    padded[: len(rows)] = rows
    return padded
