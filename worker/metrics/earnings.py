"""Measure the clicks and value that a closed loop's served traffic earns, from the records that its joiner writes.

An *arm* says whether the model's policy or a random choice served a request. Requests are also hashed into GROUPS
groups, from which margins of error are estimated. A *correction* is a record that reports a late action on an
impression that was already written. A *key* is the hash of a request's ID. worker.metrics.traffic describes the counts.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.ingest.arrow import arrow_array, concat_batches, filter_rows
from trilith.ingest.joiner.keys import hash_column
from trilith.ingest.joiner.records import AFTER_ALL, event_times
from trilith.ingest.joiner.spec import CORRECTS, ITEM, REQUEST, TIME
from trilith.ingest.stream.joiner_marks import FINAL_LABEL, tally_kinds
from trilith.model.columns.arrow import dictionary_encode
from trilith.model.columns.values import to_identifiers
from trilith.model.fids import column_fids
from trilith.model.logged_columns import AB_ARM, AB_GROUP, CATALOG, SOURCE, WAIT
from trilith.model.record_kinds import Kind, is_kind
from trilith.worker.metrics import traffic
from trilith.worker.metrics.distinct import DistinctCount
from trilith.worker.metrics.outcomes import ArmOutcomes, label_due_times, realized_labels
from trilith.worker.metrics.reach import Reach, numeric_column
from trilith.worker.metrics.traffic import GROUPS, SHAPE, Lift, Traffic, combine_traffic

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.worker.metrics.spec import LoopSpec

# Columns that serving.server.impressions logs. `greedy` is set only if the server chose a slate for the request.
_LOGGED = ("position", "propensity", "greedy", "served_randomly")
# The "recent" metrics cover at least this many requests and this many seconds.
_RECENT_REQUESTS = 1_000
_RECENT_S = 10
# The whole time range is divided into at least _LEAST_PERIODS periods. Each keeps counts for up to _MOST_ITEMS items.
_LEAST_PERIODS = 24
_MOST_ITEMS = 128
# A request's impressions may be split across two update() calls or a restart. To count each request once, the latest
# _REMEMBERED request IDs stay in memory, and the latest _SAVED go into checkpoints.
_REMEMBERED = 4_096
_SAVED = 32
# The shape of a value of Traffic.labels: requests and label sums, by arm and group.
_LABEL_SHAPE = (2, traffic.ARMS, GROUPS)


def loop_traffic_columns(spec: LoopSpec | None) -> tuple[str, ...]:
    """Return the columns that Earnings reads if the records have them.

    The result omits the `tally` column, which holds each record's kind, because streams always include it.
    """
    if spec is None:
        return ()
    logged = (*_LOGGED, SOURCE, WAIT, CATALOG, AB_ARM, AB_GROUP)
    labels = (*(label.column for label in spec.labels), FINAL_LABEL) if spec.labels else ()
    return (spec.label, REQUEST, ITEM, TIME, CORRECTS, *logged, *labels)


class Earnings:
    """Counts a closed loop's requests and clicks in periods, by the time of their impressions. Not thread-safe.

    The newest periods last a second, and older ones are merged, so about a hundred periods cover years.

    catalog: Estimates the number of distinct items in the logged impressions.
    reach: The additional counts of a feed (worker.metrics.reach).
    """

    def __init__(self, spec: LoopSpec) -> None:
        self.spec = spec
        self.catalog = DistinctCount()
        self.reach = Reach()
        self.arms = ArmOutcomes()
        self._periods: dict[int, Traffic] = {}  # keyed by start time in Unix seconds, oldest first
        # The keys of the latest counted requests, oldest first: those to check against, and those that to_dict() saves.
        self._seen_keys = self._saved_keys = np.zeros(0, np.uint64)

    def update(self, batches: Sequence[pa.RecordBatch]) -> None:
        """Count records of the examples stream, including any that are not trained on."""
        records = concat_batches(batches)
        # The joiner sends each view and action again as part of an example.
        is_repeated = np.isin(tally_kinds(records), (Kind.VIEW, Kind.ACTION))
        if is_repeated.any():
            records = filter_rows(records, ~is_repeated)

        hashes, has_request = hash_column(records, REQUEST)
        shown_us, is_timed = event_times(records, AFTER_ALL - 1)
        is_usable = has_request & is_timed
        if not is_usable.any():
            return
        if not is_usable.all():
            records = filter_rows(records, is_usable)

        # Combine both halves of the hash. Either half may have been used to assign requests to partitions, and would
        # then not be uniform within this worker's records.
        keys = (hashes[:, 0] ^ hashes[:, 1])[is_usable]
        shown_s = shown_us[is_usable] // 1_000_000

        # Find the period of each distinct second, and from that the index in `starts` of each record's period.
        seconds, second_of_record = dictionary_encode(arrow_array(shown_s))
        start_of_second = self._period_starts(seconds.to_numpy().tolist())
        starts, period_of_second = np.unique(start_of_second, return_inverse=True)
        period_of_record = period_of_second[second_of_record]
        counted = self._count_traffic(records, keys, period_of_record, shown_s)
        self._add_periods(zip(starts.tolist(), counted, strict=True))

    def _count_traffic(
        self, records: pa.RecordBatch, keys: U64, period: I64, shown_s: I64
    ) -> list[Traffic]:
        """Return the traffic of each period. Also add the records to `reach`, `arms` and `catalog`.

        keys, period, shown_s: Each record's request, the index of its period, and the second of its impression.
        """
        position, propensity, greedy, randomly = (numeric_column(records, name) for name in _LOGGED)
        is_correction = numeric_column(records, CORRECTS) == 1
        is_impression = ~(is_correction | is_kind(tally_kinds(records), Kind.FINAL_LABEL))
        clicks = numeric_column(records, self.spec.label)
        has_clicks = is_impression | (is_correction & self.spec.adds_late)
        clicks = np.where(np.isfinite(clicks) & has_clicks, clicks, 0)
        self.reach.update(records, is_impression, clicks, self.spec)

        # A request is counted at its first impression. `randomly` is 0 (POLICY), 1 (RANDOM) or missing.
        is_first = self._first_impression_mask(keys, position, is_impression)
        is_ranked = is_first & (randomly != traffic.RANDOM)
        was_drawn = (randomly == traffic.POLICY) | (randomly == traffic.RANDOM)
        arm = np.where(was_drawn, randomly, traffic.UNASSIGNED).astype(int)
        group = (keys % np.uint64(GROUPS)).astype(int)
        depth = np.searchsorted(traffic.DEPTHS, position, side="right")
        is_without_slate = np.isnan(greedy) & (position >= 0)

        # `sums` is [period, part, row, column]. The part is COUNTS or CLICKS. A row is an arm or EXPLORED, with a
        # column per group, or else POSITIONS, with a column per range of positions (`depth`).
        sums = np.zeros((period.max() + 1, *SHAPE))

        def add(part: int, row: int | I64, column: I64, amounts: F64 | Bool) -> None:
            """Add each record's amount to sums[period, part, row, column]."""
            # These are flat indices into `sums`.
            cells = period * sums[0].size + (part * SHAPE[1] + row) * GROUPS + column
            counted = np.flatnonzero(amounts)
            sums[:] += np.bincount(cells[counted], amounts[counted], sums.size).reshape(sums.shape)

        add(traffic.COUNTS, arm, group, is_first)
        add(traffic.CLICKS, arm, group, clicks)
        add(traffic.COUNTS, traffic.EXPLORED, group, is_ranked & (propensity < 1))
        add(traffic.COUNTS, traffic.POSITIONS, depth, is_without_slate & is_impression)
        add(traffic.CLICKS, traffic.POSITIONS, depth, is_without_slate & (clicks != 0))

        # For a job with several labels or an A/B test, also sum each label. `labels` has Traffic.labels for each period.
        labels: list[dict[str, F64]] = [{} for _ in sums]
        if self.spec.labels or AB_ARM in records.schema.names:
            realized = realized_labels(
                records, self.spec.summed_labels, is_impression, is_correction
            )
            self.arms.update(records, is_first, realized, label_due_times(self.spec, shown_s))
            for label in self.spec.labels:
                counts = np.zeros((len(sums), *_LABEL_SHAPE))
                # `counts` is [period, (requests, the label's sum), arm, group].
                np.add.at(counts[:, 0], (period, arm, group), is_first)
                np.add.at(counts[:, 1], (period, arm, group), realized[label.name])
                for period_labels, period_counts in zip(labels, counts, strict=True):
                    period_labels[label.name] = period_counts

        periods = [Traffic(totals, labels=labels[index]) for index, totals in enumerate(sums)]
        if not self.spec.names_items or ITEM not in records.schema.names:
            return periods

        # Count the item that came first in each request that did not get a random slate.
        items = column_fids(np.uint64(0), to_identifiers(records[ITEM])[0])
        self.catalog.add(items)
        is_ranked &= records[ITEM].is_valid().to_numpy(zero_copy_only=False)
        top_items = items[is_ranked]
        top_periods = period[is_ranked]
        return [
            _with_top_items(counted, top_items[top_periods == index])
            for index, counted in enumerate(periods)
        ]

    def _first_impression_mask(self, keys: U64, position: F64, is_impression: Bool) -> Bool:
        """Mark the top impression of each request that is not yet counted. Positions may start anywhere, or be NaN."""
        rows = np.flatnonzero(is_impression)
        # To make the sort cheaper, drop each row whose previous row has the same request and a lower position.
        has_same_request = np.diff(keys[rows]) == 0
        is_below_previous = has_same_request & (position[rows[1:]] > position[rows[:-1]])
        rows = np.append(rows[:1], rows[1:][~is_below_previous])

        # After the sort, a request's first occurrence, which np.unique finds, is its top impression.
        rows = rows[np.argsort(position[rows], kind="stable")]
        _, first_of_request = np.unique(keys[rows], return_index=True)
        rows = np.sort(rows[first_of_request])
        rows = rows[~np.isin(keys[rows], self._seen_keys, assume_unique=True)]

        self._seen_keys = np.append(self._seen_keys, keys[rows])[-_REMEMBERED:]
        self._saved_keys = self._seen_keys[-_SAVED:]
        return np.bincount(rows, minlength=len(keys)) > 0

    def _period_starts(self, seconds: list[int]) -> list[int]:
        """Return the start of the period that contains each of these seconds.

        A period lasts 2**k seconds, at most half the time since it ended. It starts at a multiple of its length.
        Each second gets the longest such period that is at most 1 / _LEAST_PERIODS of the whole time range.
        """
        known = [*seconds, *self._periods]
        latest = max(known, default=0)
        longest = (latest - min(known, default=0)) // _LEAST_PERIODS

        starts = times = np.array(seconds, np.int64)
        for bits in range(1, longest.bit_length()):
            length_s = 1 << bits
            aligned = (times >> bits) << bits  # rounded down to a multiple of length_s
            is_old_enough = aligned + 3 * length_s <= latest  # it ended two lengths ago
            starts = np.where(is_old_enough, aligned, starts)
        return list(starts.tolist())

    def _add_periods(self, periods: Iterable[tuple[int, Traffic]]) -> None:
        """Add traffic by its start time, and merge the periods that have become old enough."""
        all_periods = [*self._periods.items(), *periods]
        new_starts = self._period_starts([start for start, _ in all_periods])
        parts = defaultdict(list)
        for start, (_, period) in zip(new_starts, all_periods, strict=True):
            parts[start].append(period)

        self._periods = {
            start: merging[0] if len(merging) == 1 else combine_traffic(merging, _MOST_ITEMS)
            for start, merging in sorted(parts.items())
        }
        self.arms.settle(max(self._periods, default=0))

    def total(self, pending_s: float = 0.0) -> Traffic:
        """Return the traffic of all periods. See periods() for `pending_s`."""
        return combine_traffic(period for _, period in self.periods(pending_s))

    def periods(self, pending_s: float = 0.0) -> list[tuple[int, Traffic]]:
        """Return each period's first Unix second and its traffic, oldest first.

        pending_s: Leave out the periods that may still get a label that takes this long to arrive.
        """
        periods = list(self._periods.items())
        if not pending_s or not periods:
            return periods
        newest_start_s, _ = periods[-1]
        [open_from_s] = self._period_starts([int(newest_start_s - pending_s)])
        return [(start, period) for start, period in periods if start < open_from_s]

    def recent(self, pending_s: float = 0.0, *, clicks: float = -np.inf) -> Traffic:
        """Return the traffic of the latest periods.

        The result goes back until it covers _RECENT_REQUESTS requests, _RECENT_S seconds and `clicks` clicks.
        """
        periods = self.periods(pending_s)
        requests = 0
        missing_clicks = clicks
        latest = []
        for start, period in reversed(periods):
            newest_start_s, _ = periods[-1]
            has_enough_traffic = requests >= _RECENT_REQUESTS and missing_clicks <= 0
            if has_enough_traffic and start < newest_start_s - _RECENT_S:
                break
            latest.append(period)
            requests += period.requests
            missing_clicks -= period.clicks
        return combine_traffic(latest)

    def lift(self, *, is_recent: bool) -> Lift | None:
        """Return the model's relative gain per request over random slates, or None if there is too little data.

        A job that ranks by value may give up clicks on purpose, so its gain is in value. Other jobs compare clicks.
        """
        traffic_without_pending = self.recent if is_recent else self.total
        pending_s = self.spec.value_pending_s
        if any(label.weight for label in self.spec.labels):
            return traffic_without_pending(pending_s).value_lift(self.spec.value_weights)

        # Include requests whose clicks may still arrive only if they are the majority. The job is then so new that an
        # untrained model served the older requests. Missing clicks lower the model's rate and the random rate alike.
        is_young = 2 * self.total(self.spec.pending_s).requests <= self.total().requests
        return traffic_without_pending(0.0 if is_young else self.spec.pending_s).lift

    def metrics(self) -> dict[str, float | None]:
        """Return the metrics of all traffic as loop_NAME, and those of recent traffic as loop_recent_NAME."""
        total = self.total()
        items = float(round(self.catalog.estimate()))
        has_random_traffic = total.ranked_requests < total.requests

        metrics: dict[str, float | None] = {}
        # `settled` leaves out the requests whose clicks may still arrive, and `shown` includes them.
        for prefix, settled, shown in (
            ("loop", self.total(self.spec.pending_s), total),
            ("loop_recent", self.recent(self.spec.pending_s), self.recent()),
        ):
            metrics[f"{prefix}_clicks_per_request"] = settled.clicks_per_request
            metrics[f"{prefix}_top_item_share"] = shown.top_item_share
            effective = shown.effective_items
            metrics[f"{prefix}_effective_items"] = min(effective, items) if effective else effective
            if has_random_traffic:
                lift = self.lift(is_recent=prefix == "loop_recent")
                metrics[f"{prefix}_lift"] = None if lift is None else lift.value
                metrics[f"{prefix}_lift_low"] = None if lift is None else lift.low
                metrics[f"{prefix}_lift_high"] = None if lift is None else lift.high

        if pending_s := max(self.spec.pending_s, self.spec.value_pending_s):
            metrics["loop_pending_requests"] = total.requests - self.total(pending_s).requests
        metrics |= self.reach.metrics() | self._value_metrics()
        return {**metrics, "loop_requests": total.requests, "loop_clicks": total.clicks}

    def _value_metrics(self) -> dict[str, float | None]:
        """Return the value per request, if the job defines a value as a weighted sum of labels.

        Each label is averaged only over the requests that are old enough for that label to have arrived.
        """
        values: dict[str, float] = defaultdict(float)
        for label in self.spec.labels:
            if label.weight:
                for prefix, counted in (("loop", self.total), ("loop_recent", self.recent)):
                    rate = counted(label.pending_s).per_request(label.name)
                    values[f"{prefix}_value_per_request"] += label.weight * rate
        return {name: None if np.isnan(value) else value for name, value in values.items()}

    def merge(self, other: Earnings) -> None:
        self.arms.add_state(other.arms.to_dict())
        self._add_periods(other._periods.items())
        self.catalog = self.catalog.union(other.catalog)
        self.reach.merge(other.reach)
        # Keep the saved keys of every worker, so the limit is _REMEMBERED and not _SAVED.
        self._saved_keys = np.append(self._saved_keys, other._saved_keys)[-_REMEMBERED:]
        self._seen_keys = self._saved_keys

    def to_dict(self) -> dict[str, Any]:
        """Return the counts as a dictionary, which ProgressiveMetrics adds to its own saved state."""
        periods = {}
        labels = {}
        for start, period in self._periods.items():
            arrays = (period.sums, period.items, period.firsts)
            periods[str(start)] = [array.tobytes() for array in arrays]
            if period.labels:
                labels[str(start)] = {name: pair.tobytes() for name, pair in period.labels.items()}

        state: dict[str, Any] = {
            "label": self.spec.label,
            "catalog": self.catalog.to_bytes(),
            "periods": periods,
        }
        if self.reach:
            state["reach"] = self.reach.to_dict()
        if labels:
            state["labels"] = labels
        state |= {name: part for name, part in self.arms.to_dict().items() if part}
        return {"earnings": state, "latest_requests": self._saved_keys.tobytes()}

    def reset_after(self, state: Mapping[str, Any]) -> None:
        """Remember the latest requests of a saved state, so that they are not counted again."""
        self._seen_keys = np.frombuffer(state.get("latest_requests", b""), np.uint64)

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore a result of to_dict(). Raises KeyError, TypeError or ValueError."""
        self.reset_after(state)
        self._saved_keys = self._seen_keys
        self.catalog = DistinctCount(state["earnings"]["catalog"])

        for start, (sums, items, firsts) in state["earnings"]["periods"].items():
            ids = np.frombuffer(items, np.uint64)
            labels = state["earnings"].get("labels", {}).get(start, {})
            self._periods[int(start)] = Traffic(
                np.frombuffer(sums).reshape(SHAPE),
                ids,
                np.frombuffer(firsts).reshape(ids.shape),
                {name: np.frombuffer(pair).reshape(_LABEL_SHAPE) for name, pair in labels.items()},
            )
        self._periods = dict(sorted(self._periods.items()))

        self.arms.add_state(state["earnings"])
        if "reach" in state["earnings"]:
            self.reach.load(state["earnings"]["reach"])


def _with_top_items(period: Traffic, items: U64) -> Traffic:
    """Return a period's traffic with the counts of `items`, which has the top item of each ranked request."""
    return combine_traffic([period._replace(items=items, firsts=np.ones(len(items)))], _MOST_ITEMS)
