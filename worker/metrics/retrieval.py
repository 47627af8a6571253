"""Progressive top-k metrics over all items: hit rate, NDCG and coverage (docs/design/retrieval.md#metrics)."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.worker.metrics.distinct import DistinctCount

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.base.arrays import F64, I64, U64

# The recent metrics pool the latest closed windows until they have this many requests.
_LEAST_RECENT = 200
# The half-width of a 95 % interval, in standard errors.
_Z = 1.96


class RetrievalSample(NamedTuple):
    """Top-k results for a sample of a batch's events, computed before training on them."""

    rows: I64  # [m] the sampled examples' indices in the batch
    wanted: U64  # [m] the feature ID of the item that each event had
    top: U64  # [m, k] the model's top k feature IDs, best first, padded with 0
    popular: U64  # [m, k] the same for the "recently popular" baseline
    weight: float  # how many events each sampled event stands for
    items: U64  # the items of all the batch's events, for the denominator of coverage
    own: U64 | None = None  # [m, k] each user's most frequent items, if users repeat items

    def subset(self, kept: I64) -> RetrievalSample:
        """Return the sample of a batch that has only the examples with the ascending indices `kept`."""
        is_kept = np.isin(self.rows, kept)
        return self._replace(
            rows=np.searchsorted(kept, self.rows[is_kept]),
            wanted=self.wanted[is_kept],
            top=self.top[is_kept],
            popular=self.popular[is_kept],
            own=None if self.own is None else self.own[is_kept],
        )


class _Sums(NamedTuple):
    """The sums of some requests. All but `requests` are weighted by the events that a request stands for.

    The requests of one batch are correlated, so the `batch_` fields add products of each batch's sums: of its
    events (e), its hits (h), and its hits minus the baseline's (d).
    """

    requests: float
    events: float
    squared_weights: float
    hits: float
    gains: float
    popular_hits: float
    popular_gains: float
    batch_ee: float
    batch_eh: float
    batch_hh: float
    batch_ed: float
    batch_dd: float


_WIDTH = len(_Sums._fields)
_REQUESTS = _Sums._fields.index("requests")


@dataclass(frozen=True, slots=True)
class RetrievalSummary:
    """The top-k metrics of `requests` sampled events, which stand for `events` events.

    The metrics are None without requests. Coverage is measured only in total.
    margin, difference_margin: Half the 95 % interval of the hit rate, and of its difference from the baseline.
    """

    k: int
    requests: int = 0
    events: float = 0.0
    hit_rate: float | None = None
    ndcg: float | None = None
    popular_hit_rate: float | None = None
    popular_ndcg: float | None = None
    margin: float | None = None
    difference_margin: float | None = None
    coverage: float | None = None
    popular_coverage: float | None = None

    def metrics(self, *, coverage: bool = True) -> dict[str, float | None]:
        """Return the metrics of the model and of the baseline by name."""
        pairs = {
            "hr": (self.hit_rate, self.popular_hit_rate),
            "retrieval_ndcg": (self.ndcg, self.popular_ndcg),
        }
        if coverage:
            pairs["coverage"] = (self.coverage, self.popular_coverage)
        return {
            f"{name}@{self.k}{suffix}": value
            for name, pair in pairs.items()
            for suffix, value in zip(("", "_popular"), pair, strict=True)
        }

    def to_dict(self, *, coverage: bool = True) -> dict[str, float | None]:
        return {
            **self.metrics(coverage=coverage),
            f"hr@{self.k}_margin": self.margin,
            "retrieval_requests": self.requests,
        }


class RetrievalWindow(NamedTuple):
    """The top-k metrics of the events with begin_us <= event time < end_us."""

    begin_us: int
    end_us: int
    summary: RetrievalSummary


class RetrievalMetrics:
    """Mergeable top-k metrics, in total and for the latest `keep` event-time windows. Not thread-safe.

    against_own: The metrics of the samples that have each user's most frequent items, with those items as the
        baseline in place of the popular ones. It is None until there is such a sample.
    """

    def __init__(self, k: int, window_us: int | None, keep: int) -> None:
        self.k = k
        self._window_us = window_us
        self._max_windows = keep
        self._gains = 1 / np.log2(np.arange(k) + 2)  # the discount of each rank
        # The total and each window hold the fields of _Sums. The windows are keyed by event time // window_us.
        self._total: F64 = np.zeros(_WIDTH)
        self._windows: dict[int, F64] = {}
        self._distinct = {name: DistinctCount() for name in ("items", "top", "popular")}
        self.against_own: RetrievalMetrics | None = None

    def update(self, sample: RetrievalSample, event_ts_us: I64) -> None:
        """Add a batch's sample. `event_ts_us` has the times of all the batch's examples."""
        if sample.own is not None:
            self._own_metrics().update(sample._replace(popular=sample.own, own=None), event_ts_us)

        self._distinct["items"].add(sample.items)
        if not len(sample.rows):
            return
        self._distinct["top"].add(sample.top[sample.top != 0])
        self._distinct["popular"].add(sample.popular[sample.popular != 0])

        # A request's gain is the discount at the rank of the wanted item, or 0 for a miss.
        gains = (sample.top == sample.wanted[:, None]) @ self._gains
        popular_gains = (sample.popular == sample.wanted[:, None]) @ self._gains
        self._total += _batch_sums(gains, popular_gains, sample.weight)
        if self._window_us is None:
            return

        numbers = event_ts_us[sample.rows] // self._window_us
        for number in set(numbers.tolist()):
            rows = numbers == number
            self._add_to_window(
                number, _batch_sums(gains[rows], popular_gains[rows], sample.weight)
            )
        self._drop_old_windows()

    def total(self) -> RetrievalSummary:
        """Return the metrics of all requests."""
        summary = self._build_summary([self._total])
        if not summary.requests:
            return summary

        items = self._distinct["items"]
        top = self._distinct["top"]
        popular = self._distinct["popular"]
        # A restored model can recommend items that no counted event had.
        known = max(items.union(top).union(popular).estimate(), 1.0)
        return replace(
            summary,
            coverage=min(top.estimate() / known, 1.0),
            popular_coverage=min(popular.estimate() / known, 1.0),
        )

    def recent(self, since_s: float = -math.inf) -> RetrievalSummary:
        """Return the metrics of the latest windows that have a few hundred requests, without the newest one.

        Windows that end by the event time `since_s` are left out.
        """
        window_us = self._window_us or 0
        finished = sorted(self._windows)[:-1]
        numbers = [number for number in finished if (number + 1) * window_us > since_s * 1e6]

        requests = 0.0
        first = len(numbers)
        while first and requests < _LEAST_RECENT:
            first -= 1
            requests += self._windows[numbers[first]][_REQUESTS]
        return self._build_summary(self._windows[number] for number in numbers[first:])

    def second_half_summary(self) -> RetrievalSummary | None:
        """Return the metrics of as many of the latest kept windows as it takes to cover half of the events.

        Returns None if those windows have no requests, or all of them.
        """
        windows = []
        events = 0.0
        total = _Sums(*self._total)
        for number in sorted(self._windows, reverse=True):
            if events >= total.events / 2:
                break
            windows.append(self._windows[number])
            events += _Sums(*windows[-1]).events
        latest = self._build_summary(windows)
        return latest if 0 < latest.requests < total.requests else None

    def windows(self, least: float = 1) -> list[RetrievalWindow]:
        """Return the kept windows in time order, joining adjacent ones until each has `least` requests."""
        groups: list[list[int]] = []
        # The requests of the last group. The initial value makes the first window begin a group.
        requests = least
        for number in sorted(self._windows):
            if requests >= least:
                groups.append([])
                requests = 0
            groups[-1].append(number)
            requests += self._windows[number][_REQUESTS]
        if requests < least and len(groups) > 1:  # join a short last group to the one before it
            groups[-2:] = [groups[-2] + groups[-1]]

        length_us = self._window_us or 0
        return [
            RetrievalWindow(
                group[0] * length_us,
                (group[-1] + 1) * length_us,
                self._build_summary(self._windows[number] for number in group),
            )
            for group in groups
        ]

    def merge(self, other: RetrievalMetrics) -> None:
        """Add the metrics of other events, which have the same settings."""
        self._total += other._total
        for number, sums in other._windows.items():
            self._add_to_window(number, sums)
        self._drop_old_windows()
        for name, count in other._distinct.items():
            self._distinct[name] = self._distinct[name].union(count)
        if other.against_own is not None:
            self._own_metrics().merge(other.against_own)

    def to_dict(self) -> dict[str, Any]:
        numbers = sorted(self._windows)
        return {
            "total": self._total.astype("<f8").tobytes(),
            "numbers": np.array(numbers, "<i8").tobytes(),
            "windows": np.array([self._windows[number] for number in numbers], "<f8").tobytes(),
            **{name: count.to_bytes() for name, count in self._distinct.items()},
            **({} if self.against_own is None else {"own": self.against_own.to_dict()}),
        }

    def load(self, state: Mapping[str, Any], *, windows: bool) -> None:
        """Restore a result of to_dict(), with its windows or without. Raises KeyError or ValueError."""
        self._total = np.frombuffer(state["total"], "<f8").reshape(_WIDTH).astype(np.float64)
        self._distinct = {name: DistinctCount(state[name]) for name in self._distinct}
        if windows:
            numbers = np.frombuffer(state["numbers"], "<i8").tolist()
            sums = np.frombuffer(state["windows"], "<f8").reshape(-1, _WIDTH)
            self._windows = dict(zip(numbers, sums, strict=True))
            self._drop_old_windows()
        if "own" in state:
            self._own_metrics().load(state["own"], windows=windows)

    def _own_metrics(self) -> RetrievalMetrics:
        if self.against_own is None:
            self.against_own = RetrievalMetrics(self.k, self._window_us, self._max_windows)
        return self.against_own

    def _add_to_window(self, number: int, sums: F64) -> None:
        self._windows[number] = self._windows.get(number, 0.0) + sums

    def _drop_old_windows(self) -> None:
        if len(self._windows) > self._max_windows:
            for number in sorted(self._windows)[: -self._max_windows]:
                del self._windows[number]

    def _build_summary(self, parts: Iterable[F64]) -> RetrievalSummary:
        sums = _Sums(*sum(parts, np.zeros(_WIDTH)).tolist())
        if not sums.events > 0:
            return RetrievalSummary(self.k)

        hit_rate = sums.hits / sums.events
        popular = sums.popular_hits / sums.events

        # Few batches say little about their variance, so that of independent requests is the minimum. It uses the
        # effective sample size (Kish), and a rate with two more hits and two more misses (Agresti and Coull).
        size = sums.events**2 / sums.squared_weights
        smoothed = (hit_rate * size + 2) / (size + 4)

        def margin(mean: float, products: float, squares: float, least_variance: float) -> float:
            # This expands the sum over the batches of (x - mean * events)^2, where x is h or d (see _Sums).
            spread = squares - 2 * mean * products + mean * mean * sums.batch_ee
            return _Z * math.sqrt(max(spread / sums.events**2, least_variance / size))

        # A request's difference is -1, 0 or 1, so its mean square is at least abs(difference). That gives the minimum.
        difference = hit_rate - popular
        return RetrievalSummary(
            k=self.k,
            requests=round(sums.requests),
            events=sums.events,
            hit_rate=hit_rate,
            ndcg=sums.gains / sums.events,
            popular_hit_rate=popular,
            popular_ndcg=sums.popular_gains / sums.events,
            margin=margin(hit_rate, sums.batch_eh, sums.batch_hh, smoothed * (1 - smoothed)),
            difference_margin=margin(
                difference, sums.batch_ed, sums.batch_dd, abs(difference) + 1 / size
            ),
        )


def _batch_sums(gains: F64, popular: F64, weight: float) -> F64:
    """Return the _Sums of one batch, given each request's discounted gain for the model and the baseline."""
    events = weight * len(gains)
    hits = weight * int(np.count_nonzero(gains))
    popular_hits = weight * int(np.count_nonzero(popular))
    difference = hits - popular_hits

    sums = _Sums(
        requests=len(gains),
        events=events,
        squared_weights=weight * events,
        hits=hits,
        gains=weight * gains.sum(),
        popular_hits=popular_hits,
        popular_gains=weight * popular.sum(),
        batch_ee=events * events,
        batch_eh=events * hits,
        batch_hh=hits * hits,
        batch_ed=events * difference,
        batch_dd=difference * difference,
    )
    return np.array(sums)
