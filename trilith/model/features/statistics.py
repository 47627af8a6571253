"""Statistics features: counts, rates and ages of IDs in windows of event time.

A training example gets the statistics from just before its slate was shown. Serving reads the same
counters (ps.state.counters) with the same kernels, but does not update them.

A tick is TICK_S seconds of event time. Ticks count from 1, because 0 means never. Examples.ticks is None in serving.

places[k, i] is the index of the counter row for key k of example i, or -1 if it has none. Key 0 is the global row,
which counts all examples. The keys of IDs and pairs follow. The last key may be (the user's last item, the shown item),
whose rows need a second pull, because the last item is stored in the user's row.

The kernels work in two steps. They first write each distinct _CounterRead to a row of `measured`. They then derive each
statistic from one of those rows, as its plain value or by comparing the items of a slate.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.base.reasons import Reason, ReasonCode
from trilith.base.section import Duration, Name, Text, key, section
from trilith.model.features.counted import SUBJECT, CountingEnricher
from trilith.model.features.enricher import Enriched, Keys
from trilith.model.features.rows import NOT_A_NUMBER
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
    from collections.abc import Mapping, Sequence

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
ALL_SLOT = 65_533
PAIR_SLOT = 65_534
AFTER_SLOT = 65_535
_IDENTITY = np.uint64((1 << 48) - 1)
EVERY_ID = np.uint64(ALL_SLOT << 48 | 1)
_TICK_US = 1_000_000 * TICK_S
# A row matters for two time buckets of the longest window after its last event. A third allows for late
# records.
_WINDOWS_KEPT = 3
_FLOATS_PER_CACHE_LINE = 16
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


class _CounterInputs(NamedTuple):
    """A batch of n examples, as arguments of the counter kernels."""

    slates: I64  # where each slate begins, and the end
    ticks: I64  # the event times
    orders: I64  # sort keys that order the events of one tick
    happened: U8  # [1 + labels, n]: marks impressions and positive labels
    parts: U32  # the averaged numbers, from encode_count_and_sum()
    items: I64  # the shown items, if a key depends on the user's last item


class _CounterRead(NamedTuple):
    """One value that the kernels read from the counters. Key 0 is the global row."""

    key: int
    measure: int
    outcome: int
    window: int


@dataclass(frozen=True)
class Statistics(CountingEnricher):
    """A component that keeps per-ID counters over time windows and derives statistics from them.

    counted: The keys by which events are counted. At most one has `after` set.
    inputs: The statistics that the model gets.
    labels, numbers: The names of the labels that are counted, and of the numeric columns that are averaged.
    """

    counted: tuple[CounterKey, ...]
    inputs: tuple[Statistic, ...]
    labels: tuple[str, ...]
    windows_s: tuple[int, ...]
    numbers: tuple[str, ...] = ()

    table = "@statistics"
    expires = False
    served_column_names = ()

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

    @cached_property
    def key_owners(self) -> Sequence[tuple[str, ...]]:
        owners = [(), *(counter.of for counter in self._unconditioned_keys)]
        if self._last_action_key is not None:
            _, item = self._last_action_key.of
            owners.append((item,))
        return owners

    def table_spec(
        self, slots: Mapping[str, int], id_ttl_s: Mapping[int, int | None] | None = None
    ) -> TableSpec:
        """Return the specification of the state table for the counters.

        slots: The slot of each feature.
        id_ttl_s: The TTLs of the IDs by slot, if these shorten the TTL of their counters. All pairs share a slot, which
            gets the longest TTL that any of them needs.
        """
        longest_s = _WINDOWS_KEPT * max(self.windows_s)
        id_ttl_s = id_ttl_s or {}
        needed_s: dict[int, int] = {}
        for counter in self.counted:
            if counter.after:
                slot = AFTER_SLOT
                owners = counter.of[1:]  # both IDs of a transition are items
            else:
                slot = slots[counter.of[0]] if len(counter.of) == 1 else PAIR_SLOT
                owners = counter.of
            ttl_s = min(longest_s, *(id_ttl_s.get(slots[name]) or longest_s for name in owners))
            needed_s[slot] = max(ttl_s, needed_s.get(slot, 0))

        ttls = dict.fromkeys((ALL_SLOT, PAIR_SLOT, AFTER_SLOT), longest_s) | needed_s
        return state_table_spec(self.table, self.width, self.rule, ttls)

    @cached_property
    def has_slate_statistics(self) -> bool:
        """Whether any statistic, such as a rank, compares an item with the other items in its slate."""
        return any(statistic.context for statistic in self.inputs)

    def read_averaged_columns(self, rows: InputRows) -> F64:
        """Read the averaged columns as float64[n, columns], NaN if missing. Rejects invalid rows."""
        values = np.empty((rows.size, len(self.numbers)))
        for index, name in enumerate(self.numbers):
            numbers = rows.numeric_column(SUBJECT, name)
            values[:, index] = numbers.values
            if numbers.unreadable is not None:
                rows.reject(numbers.unreadable, SUBJECT, name, NOT_A_NUMBER)
            beyond = np.abs(numbers.values) > LARGEST_NUMBER
            problem = Reason(f"is beyond {LARGEST_NUMBER:g}", ReasonCode.OUT_OF_RANGE)
            rows.reject(beyond, SUBJECT, name, problem)
        return values

    def keys(self, examples: Examples) -> Keys:
        fids = np.empty((1 + len(self._unconditioned_keys), examples.batch.size), np.uint64)
        fids[0] = EVERY_ID
        for index, counter in enumerate(self._unconditioned_keys, 1):
            out = fids[index]
            # In serving, a column may have a single ID for all candidates.
            out[:] = examples.columns[counter.of[0]].fids
            for name in counter.of[1:]:
                other = np.empty_like(out)
                other[:] = examples.columns[name].fids
                cross_fids(out, other, np.uint64(PAIR_SLOT << 48), out)

        unique, places = examples.lookups.unique(fids.reshape(-1))
        return Keys(unique, places.reshape(fids.shape))

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched | None:
        # The kernel inputs are built here only if the keys need them. A small request otherwise needs none.
        events = None
        if self._last_action_key is not None:
            events = self._counter_inputs(examples)
            keys, new_keys = self._add_last_item_keys(
                examples, self._last_action_key, events, keys, rows
            )
            rows = np.concatenate([rows, pull({self.table: new_keys})[self.table]])

        updates = _NOTHING_COUNTED if examples.ticks is None else np.zeros_like(rows)
        inputs = self._compute_statistics(examples, events, keys.places, as_uint32(rows), updates)
        is_written_in_place = inputs is examples.dense
        if examples.needs_inputs and not is_written_in_place:
            # Values that a record or request provides take precedence. Scratch memory holds no such values.
            provided = self.dense_input_slice(examples.writable_dense())
            is_unknown = np.isnan(provided)
            if examples.is_scratch or is_unknown.all():
                np.copyto(provided, inputs)
            else:
                np.copyto(provided, inputs, where=is_unknown)

        if examples.ticks is None:
            return None
        # Advance the event clock to the start of the newest tick that was counted.
        newest = int(updates.view(np.uint32)[:, LAST].max())
        return Enriched(keys.fids, rows, updates, (newest - 1) * _TICK_US, keys.places)

    def _compute_statistics(
        self,
        examples: Examples,
        events: _CounterInputs | None,
        places: I64,
        words: U32,
        updates: F32,
    ) -> F32:
        """Return an array whose last columns are the statistics. In training, also update the counts.

        The result is examples.dense itself for a request in scratch memory, and otherwise a new array.
        events: The result of _counter_inputs(), or None if it has not been computed.
        words: The counter rows that `places` indexes.
        updates: Gets only this batch's counts. If it is empty, nothing is counted.
        """
        n = examples.batch.size
        measures = self._counter_read_array if examples.needs_inputs else _NO_MEASURES

        # Rows have an odd number of cache lines. Otherwise, an example's values would compete for one cache set.
        cache_lines = ((n + _FLOATS_PER_CACHE_LINE - 1) // _FLOATS_PER_CACHE_LINE) | 1
        measured = np.empty((len(measures), _FLOATS_PER_CACHE_LINE * cache_lines), np.float32)
        # `ordered` and `global_means` are scratch memory for the kernels.
        ordered = np.empty(n, np.float32)
        global_means = np.zeros(1 + len(self.labels) + len(self.numbers))
        settings = self.rule.layout, self.rule.window_ticks, measures, global_means, measured

        # Without slates, the batch is one request. A small one takes both steps in a single kernel call.
        is_small = examples.slates is None and examples.dense.size <= BRIEF
        in_place = examples.slates is None and examples.is_scratch
        out = examples.dense if in_place else np.empty((n, len(self.inputs)), np.float32)
        if is_small:
            tick = _time_to_tick(examples.now_us)
            counter_kernels.compute_request_statistics(
                places, tick, words, *settings, self._slate_comparison_array, ordered, out
            )
            return out

        events = events or self._counter_inputs(examples)
        counter_kernels.measure_and_count(places, *events, words, as_uint32(updates), *settings)
        if len(measures):
            slates = events.slates if self.has_slate_statistics else np.array([0, n])
            slate_kernels.slates_to_inputs(
                measured, slates, self._slate_comparison_array, ordered, out
            )
        return out

    @cached_property
    def _unconditioned_keys(self) -> list[CounterKey]:
        """The keys that do not depend on the user's last item. They are numbered from 1, after the global row."""
        return [counter for counter in self.counted if not counter.after]

    @cached_property
    def _last_action_key(self) -> CounterKey | None:
        return next((counter for counter in self.counted if counter.after), None)

    def _counter_inputs(self, examples: Examples) -> _CounterInputs:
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
            return _CounterInputs(slates, ticks, orders, happened, parts=_NO_PARTS, items=items)

        happened[0] = 1 if examples.views is None else examples.views
        if batch.labels is not None:
            happened[1:] = (batch.labels.reshape(n, -1) > 0).T
        if examples.outside is not None:
            happened[:, examples.outside] = 0
        if after is not None:
            orders = event_sort_keys(batch.event_ts_us, batch.ranks)

        parts = _NO_PARTS
        if examples.numbers is not None:
            parts = encode_count_and_sum(examples.numbers).reshape(-1)
        return _CounterInputs(slates, examples.ticks, orders, happened, parts, items)

    def _add_last_item_keys(
        self, examples: Examples, after: CounterKey, events: _CounterInputs, keys: Keys, rows: F32
    ) -> tuple[Keys, U64]:
        """Add keys for (user's last acted-on item, shown item) pairs. Return all keys and the new keys."""
        user, item = after.of
        n = examples.batch.size

        user_places = keys.places[1 + self._unconditioned_keys.index(CounterKey((user,)))]
        acted = events.happened[1]  # an action is a positive first label
        # The kernel copies four values of each row: its last item, that action's time and sort key, and its last time.
        scratch = np.empty((4, len(rows)), np.int64)
        last_items = np.empty(n, np.int64)
        counter_kernels.last_acted_items(
            user_places,
            events.slates,
            events.ticks,
            events.orders,
            acted,
            events.items,
            as_uint32(rows),
            self.rule.layout,
            self.rule.window_ticks[-1],
            scratch[0],
            scratch[1],
            scratch[2],
            scratch[3],
            last_items,
        )

        shown, pairs = np.empty((2, n), np.uint64)
        shown[:] = examples.columns[item].fids
        cross_fids(last_items.view(np.uint64), shown, np.uint64(AFTER_SLOT << 48), pairs)

        # The new rows follow `rows`. An example whose user has not acted yet has none.
        new_keys, places = examples.lookups.unique(pairs)
        places += len(rows)
        places[last_items == 0] = -1
        all_keys = Keys(np.append(keys.fids, new_keys), np.concatenate([keys.places, places[None]]))
        return all_keys, new_keys

    def dense_input_slice(self, dense: F32) -> F32:
        """Return a view (float32[n, k]) of the statistics, the last columns of `dense`."""
        return dense[:, dense.shape[1] - len(self.inputs) :]

    @cached_property
    def _distinct_counter_reads(self) -> list[_CounterRead]:
        # The kernel is fastest if the counts and rates of one window are adjacent.
        reads = set(map(self._counter_read_spec, self.inputs))
        return sorted(reads, key=lambda read: (read.key, read.window, read.measure, read.outcome))

    @cached_property
    def _counter_read_array(self) -> I64:
        return np.array(self._distinct_counter_reads, np.int64).reshape(-1, 4)

    @cached_property
    def _slate_comparison_array(self) -> I64:
        """For each statistic, its row in `measured` and the code of its context, as int64[statistics, 2]."""
        index_of = {read: index for index, read in enumerate(self._distinct_counter_reads)}
        pairs = [
            (index_of[self._counter_read_spec(statistic)], _CONTEXTS[statistic.context])
            for statistic in self.inputs
        ]
        return np.array(pairs, np.int64).reshape(-1, 2)

    def _counter_read_spec(self, statistic: Statistic) -> _CounterRead:
        """Return the value of the counters from which a statistic is derived.

        The outcomes are numbered as views, then labels, and then averaged columns.
        """
        ordered = [*self._unconditioned_keys, *(c for c in self.counted if c.after)]
        outcomes = (VIEW, *self.labels)
        if statistic.measure == "mean":
            outcome = len(outcomes) + self.numbers.index(statistic.outcome)
        else:
            outcome = outcomes.index(statistic.outcome or VIEW)

        is_global = not statistic.of.of
        return _CounterRead(
            key=0 if is_global else 1 + ordered.index(statistic.of),
            measure=_MEASURES[statistic.measure],
            outcome=outcome,
            window=self.windows_s.index(statistic.window_s) if statistic.window_s else 0,
        )


def _time_to_tick(now_us: int) -> int:
    return min(max(now_us // _TICK_US + 1, 1), MOST_TICK)
