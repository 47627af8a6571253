"""Statistics features: counts, rates and ages of IDs in windows of event time.

A training example gets the statistics from just before its slate was shown. Serving reads the same
counters (ps.state.counters) with the same kernels, but does not update them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.base.section import Duration, Name, Text, key, section
from trilith.model.features.counted import SUBJECT, CountingEnricher
from trilith.model.features.enricher import Enriched, Keys
from trilith.model.features.statistic import VIEW, CounterKey, Statistic
from trilith.model.kernels import counters as counter_kernels
from trilith.model.kernels import slates as slate_kernels
from trilith.model.kernels.fids import cross_fids
from trilith.ps.kernels.counters import MOST_TICK, TICK_S
from trilith.ps.merge_rules import as_uint32
from trilith.ps.state.counters import LARGEST_NUMBER, LAST, WindowedCounters, encode_count_and_sum
from trilith.ps.state.event_order import event_sort_keys
from trilith.ps.state.tables import state_table_spec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, U8, U32, U64
    from trilith.model.features.enricher import Examples, Pull
    from trilith.model.features.rows import InputRows
    from trilith.ps.table.spec import TableSpec

# The job-file name of the view outcome.
VIEWS = "views"

_MEASURES = {
    "count": counter_kernels.COUNT,
    "rate": counter_kernels.RATE,
    "age": counter_kernels.AGE,
    "since": counter_kernels.SINCE,
    "mean": counter_kernels.MEAN,
}
_CONTEXTS = {
    "": slate_kernels.PLAIN,
    "lead": slate_kernels.LEAD,
    "rank": slate_kernels.RANK,
    "size": slate_kernels.SIZE,
}
# Reserved slots: the global row, ID pairs, and pairs of (last item acted on, item shown).
ALL_SLOT, PAIR_SLOT, AFTER_SLOT = 65_533, 65_534, 65_535
_IDENTITY = np.uint64((1 << 48) - 1)
EVERY_ID = np.uint64(ALL_SLOT << 48 | 1)
_TICK_US = 1_000_000 * TICK_S
# A row matters for two time buckets of the longest window after its last event. A third allows for late
# records.
_WINDOWS_KEPT = 3
_NO_PARTS = np.empty(0, np.uint32)
_NO_MEASURES = np.empty((0, 4), np.int64)
_NOTHING_COUNTED = np.empty((0, 0), np.float32)


@section
class StatisticsSection:
    """Per-ID counts and rates that are computed from the stream and given to the model as extra inputs."""

    of: tuple[Name, ...] | None = key(
        "Features to compute statistics for. Use a cross to count pairs. If null, all single-valued ID "
        "features and user-item pairs are counted.",
        ["user", "item"],
        min_length=1,
        default=None,
    )
    windows: tuple[Duration, ...] = key(
        "Event-time windows to count over. Each must be an even number of seconds.",
        ["1h", "1d"],
        min_length=1,
        max_length=8,
        default=(600.0, 3_600.0, 86_400.0, 604_800.0),
    )
    count: tuple[Text, ...] | None = key(
        "Outcomes to give to the model for each ID: `views` (count and recency of impressions) or a "
        "label name (its count, recency and rate). All outcomes are always counted, so this can change "
        "without a reset. If null, views and all labels are used.",
        ["views", "click"],
        min_length=1,
        default=None,
    )
    mean: tuple[Text, ...] = key(
        "Numeric columns, such as ratings, to average per ID over each window. IDs with few values are "
        "smoothed toward the global mean. Requests do not need these columns, and missing values are "
        "skipped.",
        ["rating"],
        max_length=8,
        default=(),
    )
    stacking: bool | None = key(
        "Whether a regression on the statistics corrects the model. If null, a new model has the "
        "regression, and a store keeps its choice.",
        False,
        default=None,
    )


class _Seen(NamedTuple):
    """A batch as arrays for the counter kernels. `happened` marks impressions and positive labels."""

    slates: I64
    ticks: I64
    orders: I64
    happened: U8
    parts: U32
    items: I64


@dataclass(frozen=True)
class Statistics(CountingEnricher):
    """A component that keeps per-ID counters over time windows and derives statistics from them.

    `labels` names the labels that are counted, and `numbers` names the numeric columns that are averaged.
    """

    counted: tuple[CounterKey, ...]
    inputs: tuple[Statistic, ...]
    labels: tuple[str, ...]
    windows_s: tuple[int, ...]
    numbers: tuple[str, ...] = ()

    table, expires, served_column_names = "@statistics", False, ()

    @cached_property
    def rule(self) -> WindowedCounters:
        return WindowedCounters(1 + len(self.labels), self.windows_s, self.numbers)

    @property
    def width(self) -> int:
        return self.rule.width

    @property
    def features(self) -> tuple[Statistic, ...]:
        return self.inputs

    @cached_property
    def key_features(self) -> list[str]:
        return [*dict.fromkeys(name for counter in self.counted for name in counter.of)]

    def table_spec(self, slots: Mapping[str, int]) -> TableSpec:
        """Return the specification of the state table for the counters. `slots` maps features to slots."""
        own = {slots[counter.of[0]] for counter in self.counted if len(counter.of) == 1}
        ttl_s = _WINDOWS_KEPT * max(self.windows_s)
        ttls = dict.fromkeys({*own, ALL_SLOT, PAIR_SLOT, AFTER_SLOT}, ttl_s)
        return state_table_spec(self.table, self.width, self.rule, ttls)

    @cached_property
    def has_slate_statistics(self) -> bool:
        """Whether any statistic, such as a rank, compares an item with the other items in its slate."""
        return any(statistic.context for statistic in self.inputs)

    def read_averaged_columns(self, rows: InputRows) -> F64:
        """Read the averaged columns as float64[n, columns], NaN if missing. Rejects invalid rows."""
        found = np.empty((rows.size, len(self.numbers)))
        for at, name in enumerate(self.numbers):
            numbers = rows.numeric_column(SUBJECT, name)
            found[:, at] = numbers.values
            if numbers.unreadable is not None:
                rows.reject(numbers.unreadable, SUBJECT, name, "is not a number")
            beyond = np.abs(numbers.values) > LARGEST_NUMBER
            rows.reject(beyond, SUBJECT, name, f"is beyond {LARGEST_NUMBER:g}")
        return found

    def keys(self, examples: Examples) -> Keys:
        fids = np.empty((1 + len(self._unconditioned_keys), examples.batch.size), np.uint64)
        fids[0] = EVERY_ID
        for at, counter in enumerate(self._unconditioned_keys, 1):
            out = fids[at]
            # In serving, a column may have a single ID for all candidates.
            out[:] = examples.columns[counter.of[0]].fids
            for name in counter.of[1:]:
                other = np.empty_like(out)
                other[:] = examples.columns[name].fids
                cross_fids(out, other, np.uint64(PAIR_SLOT << 48), out)
        unique, places = examples.lookups.unique(fids.reshape(-1))
        return Keys(unique, places.reshape(fids.shape))

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched | None:
        seen = None
        if self._last_action_key is not None:
            seen = self._counter_inputs(examples)
            keys, more = self._add_last_item_keys(examples, self._last_action_key, seen, keys, rows)
            rows = np.concatenate([rows, pull({self.table: more})[self.table]])
        updates = _NOTHING_COUNTED if examples.ticks is None else np.zeros_like(rows)
        inputs = self._compute_statistics(examples, seen, keys.places, as_uint32(rows), updates)
        if examples.needs_inputs and inputs is not examples.dense:
            # Values that a record or request provides take precedence.
            own = self.dense_input_slice(examples.writable_dense())
            unknown = np.isnan(own)
            np.copyto(own, inputs, where=examples.is_scratch or bool(unknown.all()) or unknown)
        if examples.ticks is None:
            return None
        newest = int(updates.view(np.uint32)[:, LAST].max())
        return Enriched(keys.fids, rows, updates, (newest - 1) * _TICK_US)

    def _compute_statistics(
        self, examples: Examples, seen: _Seen | None, places: I64, words: U32, updates: F32
    ) -> F32:
        """Return an array whose last columns are the statistics. In training, also update the counts."""
        n = examples.batch.size
        measures = self._counter_read_array if examples.needs_inputs else _NO_MEASURES
        # Rows of an odd number of cache lines, or an example's values would all compete for one cache set.
        measured = np.empty((len(measures), 16 * ((n + 15) // 16 | 1)), np.float32)
        ordered = np.empty(n, np.float32)
        outcomes = np.zeros(1 + len(self.labels) + len(self.numbers))
        settings = self.rule.layout, self.rule.window_ticks, measures, outcomes, measured
        is_small = examples.slates is None and examples.dense.size <= BRIEF
        in_place = examples.slates is None and examples.is_scratch
        out = examples.dense if in_place else np.empty((n, len(self.inputs)), np.float32)
        if is_small:
            tick = _time_to_tick(examples.now_us)
            counter_kernels.compute_request_statistics(
                places, tick, words, *settings, self._slate_comparison_array, ordered, out
            )
            return out
        seen = seen or self._counter_inputs(examples)
        counter_kernels.measure_and_count(places, *seen, words, as_uint32(updates), *settings)
        if len(measures):
            slates = seen.slates if self.has_slate_statistics else np.array([0, n])
            slate_kernels.slates_to_inputs(
                measured, slates, self._slate_comparison_array, ordered, out
            )
        return out

    @cached_property
    def _unconditioned_keys(self) -> list[CounterKey]:
        return [counter for counter in self.counted if not counter.after]

    @cached_property
    def _last_action_key(self) -> CounterKey | None:
        return next((counter for counter in self.counted if counter.after), None)

    def _counter_inputs(self, examples: Examples) -> _Seen:
        batch = examples.batch
        n = examples.batch.size
        after = self._last_action_key
        slates = np.array([0, n]) if examples.slates is None else examples.slates
        happened = np.zeros((1 + len(self.labels), n), np.uint8)
        orders, items = np.zeros((2, n), np.int64)
        if after is not None:
            items[:] = (examples.columns[after.of[1]].fids & _IDENTITY).view(np.int64)
        if examples.ticks is None:
            ticks = np.full(n, _time_to_tick(examples.now_us))
            return _Seen(slates, ticks, orders, happened, parts=_NO_PARTS, items=items)
        happened[0] = 1 if examples.views is None else examples.views
        if batch.labels is not None:
            happened[1:] = (batch.labels.reshape(n, -1) > 0).T
        if examples.outside is not None:
            happened[:, examples.outside] = 0
        if after is not None:
            orders = event_sort_keys(batch.event_ts_us, batch.ranks)
        parts = (
            _NO_PARTS
            if examples.numbers is None
            else encode_count_and_sum(examples.numbers).reshape(-1)
        )
        return _Seen(slates, examples.ticks, orders, happened, parts, items)

    def _add_last_item_keys(
        self, examples: Examples, after: CounterKey, seen: _Seen, keys: Keys, rows: F32
    ) -> tuple[Keys, U64]:
        """Add keys for (user's last acted-on item, shown item) pairs. Return all keys and the new keys."""
        (user, item), n = after.of, examples.batch.size
        last = np.empty(n, np.int64)
        (shown, pairs) = np.empty((2, n), np.uint64)
        shown[:] = examples.columns[item].fids
        users = keys.places[1 + self._unconditioned_keys.index(CounterKey((user,)))]
        events = seen.slates, seen.ticks, seen.orders, seen.happened[1], seen.items
        counters = as_uint32(rows), self.rule.layout, self.rule.window_ticks[-1]
        marks, times, orders, lasts = np.empty((4, len(rows)), np.int64)
        counter_kernels.last_acted_items(
            users, *events, *counters, marks, times, orders, lasts, last
        )
        cross_fids(last.view(np.uint64), shown, np.uint64(AFTER_SLOT << 48), pairs)
        more, own = examples.lookups.unique(pairs)
        own += len(rows)
        own[last == 0] = -1
        return Keys(np.append(keys.fids, more), np.concatenate([keys.places, own[None]])), more

    def dense_input_slice(self, dense: F32) -> F32:
        """Return a view (float32[n, k]) of the statistics, the last columns of `dense`."""
        return dense[:, dense.shape[1] - len(self.inputs) :]

    @cached_property
    def _distinct_counter_reads(self) -> list[tuple[int, int, int, int]]:
        """The distinct values to read from the counters, each as (key index, kind, outcome, window)."""
        # The kernel is fastest if the counts and rates of one window are adjacent.
        measures = set(map(self._counter_read_spec, self.inputs))
        return sorted(
            measures, key=lambda measure: (measure[0], measure[3], measure[1], measure[2])
        )

    @cached_property
    def _counter_read_array(self) -> I64:
        return np.array(self._distinct_counter_reads, np.int64).reshape(-1, 4)

    @cached_property
    def _slate_comparison_array(self) -> I64:
        number = {measure: at for at, measure in enumerate(self._distinct_counter_reads)}
        pairs = [
            (number[self._counter_read_spec(statistic)], _CONTEXTS[statistic.context])
            for statistic in self.inputs
        ]
        return np.array(pairs, np.int64).reshape(-1, 2)

    def _counter_read_spec(self, statistic: Statistic) -> tuple[int, int, int, int]:
        ordered = [*self._unconditioned_keys, *(c for c in self.counted if c.after)]
        outcomes = (VIEW, *self.labels)
        if statistic.measure == "mean":
            outcome = len(outcomes) + self.numbers.index(statistic.outcome)
        else:
            outcome = outcomes.index(statistic.outcome or VIEW)
        return (
            1 + ordered.index(statistic.of) if statistic.of.of else 0,
            _MEASURES[statistic.measure],
            outcome,
            self.windows_s.index(statistic.window_s) if statistic.window_s else 0,
        )


def _time_to_tick(now_us: int) -> int:
    return min(max(now_us // _TICK_US + 1, 1), MOST_TICK)
