"""Ranking metrics, which measure the order within each impression (the items shown to a user at once).

- GAUC: The AUC within each impression, averaged with its example count as the weight (Zhou et al. 2018, Deep
  Interest Network, section 5.3). It covers impressions that have both clicks and non-clicks.
- NDCG@k and MRR: The normalized discounted gain of the top k, and the reciprocal rank of the first click.
  Both are averaged over impressions with a click.

Tied scores count as the average over all their orders.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.worker.errors import MetricsError
from trilith.worker.kernels.ranking import (
    compare_impressions,
    number_impressions,
    rank_impressions,
)
from trilith.worker.metrics.closed_windows import check_ascending, exact_sum, sorted_union
from trilith.worker.metrics.groups import NONE
from trilith.worker.metrics.summary import RankingSummary
from trilith.worker.metrics.sums import SUM_UNIT, pack_counts, unpack_counts

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64, Bool

# The window number of a late example, and of all examples if there are no windows.
NO_WINDOW = int(np.iinfo(np.int64).min)
# The key of an example that belongs to no impression, and is ignored.
NO_IMPRESSION = np.uint64(np.iinfo(np.uint64).max)
# Each impression adds a row of *terms* to the sums. The first _SUMS terms are:
#
# - Four counts: impressions, those with a click, those with both a click and a non-click (*mixed*), and the examples of
#   the mixed ones.
# - Three metrics in units of 1 / SUM_UNIT, whose sums do not depend on the order: AUC × examples, NDCG and
#   reciprocal rank.
#
# If there are baselines, their terms follow: the number of compared examples, and AUC × examples for each baseline.
_SUMS = 7
# The index of the examples of mixed impressions.
_MIXED_EXAMPLES = 3
# A saved state keeps this many low bits of each sum in one field, and any higher bits in another.
_LOW_BITS = 63


class _Examples(NamedTuple):
    """Scored examples as parallel arrays."""

    keys: U64  # [n] the impression of each example
    places: I64  # [n] its position in the stream
    scores: F32  # [n]
    clicked: Bool  # [n]
    windows: I64  # [n] its time window number, or NO_WINDOW
    others: F32  # [n, baselines] the baselines' scores

    def take(self, rows: I64 | Bool) -> _Examples:
        return _Examples(
            keys=self.keys[rows],
            places=self.places[rows],
            scores=self.scores[rows],
            clicked=self.clicked[rows],
            windows=self.windows[rows],
            others=self.others[rows],
        )

    def concat(self, other: _Examples) -> _Examples:
        return _Examples(
            keys=np.concatenate([self.keys, other.keys]),
            places=np.concatenate([self.places, other.places]),
            scores=np.concatenate([self.scores, other.scores]),
            clicked=np.concatenate([self.clicked, other.clicked]),
            windows=np.concatenate([self.windows, other.windows]),
            others=np.concatenate([self.others, other.others]),
        )


def _empty_examples(others: int) -> _Examples:
    return _Examples(
        keys=np.empty(0, np.uint64),
        places=np.empty(0, np.int64),
        scores=np.empty(0, np.float32),
        clicked=np.empty(0, np.bool_),
        windows=np.empty(0, np.int64),
        others=np.empty((0, others), np.float32),
    )


class _Sums(NamedTuple):
    """Immutable sums for the ranking metrics, in total and per time window.

    Sums that exceed an int64 are Python integers.
    """

    total: I64  # [terms]
    numbers: I64  # [windows] the window numbers, ascending
    windows: I64  # [windows, terms]

    @classmethod
    def from_impressions(cls, sums: I64, windows: I64) -> _Sums:
        """Add up m impressions' metric terms, in total and per time window (`windows`, int64[m])."""
        numbers = np.unique(windows[windows != NO_WINDOW])
        by_window = [sums[windows == number].sum(axis=0) for number in numbers]
        shape = len(numbers), sums.shape[1]
        return cls(sums.sum(axis=0), numbers, np.array(by_window, np.int64).reshape(shape))

    def merged_with(self, other: _Sums) -> _Sums:
        numbers = sorted_union(self.numbers, other.numbers)
        windows = exact_sum(self._reindex_windows(numbers), other._reindex_windows(numbers))
        return _Sums(exact_sum(self.total, other.total), numbers, windows)

    def last_windows(self, most: int) -> _Sums:
        return _Sums(self.total, self.numbers[-most:], self.windows[-most:])

    def _reindex_windows(self, numbers: I64) -> I64:
        """Return the per-window metric sums for the time windows `numbers`, with zeros for new windows."""
        if len(numbers) == len(self.numbers):
            return self.windows
        windows = np.zeros((len(numbers), len(self.total)), self.windows.dtype)
        windows[numbers.searchsorted(self.numbers)] = self.windows
        return windows


def impression_keys(names: Sequence[str], codes: I64) -> U64:
    """Hash the impression column's values into uint64 keys. Example i has the value names[codes[i]].

    A missing value, which has the name NONE, gets the key NO_IMPRESSION.
    """
    hashes = [xxh3_64_intdigest(name.encode("utf-8", "surrogatepass")) for name in names]
    keys = np.array(hashes, np.uint64)
    keys[[index for index, name in enumerate(names) if name == NONE]] = NO_IMPRESSION
    return keys[codes]


class RankingMetrics:
    """Ranking metrics, in total and for the latest `windows` event-time windows.

    k: The cutoff of NDCG.
    reach: All examples of one impression lie within a stretch of fewer than `reach` consecutive examples. Up
        to twice as many are buffered. 0 means that each impression arrives in a single update() call.
    others: The number of baseline scores per example, whose GAUC is also measured.
    An impression counts in the latest window of any of its examples.
    """

    def __init__(self, k: int, reach: int, windows: int, others: int = 0) -> None:
        self._others = others
        # Baselines add one term for the number of compared examples, and one each for AUC × examples.
        self._width = _SUMS + (1 + others if others else 0)
        self._k = k
        self._reach = reach
        self._max_windows = windows

        # The number of examples so far, the examples whose impressions may be incomplete, and the sums of all others.
        self._seen = 0
        self._pending = _empty_examples(others)
        self._settled = _Sums.from_impressions(
            np.empty((0, self._width), np.int64), np.empty(0, np.int64)
        )
        self._all: _Sums | None = None  # the cached result of _current_sums()
        # Entry c is the best possible discounted gain of an impression with c clicks, for c up to k.
        self._ideal_dcg = np.append(0.0, np.cumsum(1.0 / np.log2(np.arange(2, k + 2))))

    def update(
        self, keys: U64, scores: F32, clicked: Bool, windows: I64, others: F32 | None = None
    ) -> None:
        """Add scored examples in stream order. Scores must be non-negative.

        keys: Each example's impression key.
        windows: Each example's time window number, or NO_WINDOW.
        others: The scores of baseline models, float32[n, baselines], if known.
        """
        if others is None:
            others = np.full((len(keys), self._others), np.nan, np.float32)
        places = np.arange(self._seen, self._seen + len(keys))
        self._seen += len(keys)
        self._all = None
        new = _Examples(keys, places, scores, clicked, windows, others).take(keys != NO_IMPRESSION)
        self._pending = self._pending.concat(new)

        # Move the impressions that can get no more examples from the buffer to the sums.
        if len(self._pending.keys) > 2 * self._reach:
            examples, numbers, begins = self._group_by_impression()
            # Impression i has the examples from begins[i] to begins[i + 1], and the first of them is its oldest.
            first_places = examples.places[begins[:-1]]
            has_ended = self._seen - first_places >= self._reach
            terms, impression_windows = self._ranking_terms(examples, numbers, begins)
            ended = _Sums.from_impressions(terms[has_ended], impression_windows[has_ended])
            self._settled = self._settled.merged_with(ended).last_windows(self._max_windows)
            self._pending = examples.take(~has_ended[numbers])

    def total(self) -> RankingSummary:
        """Return the metrics so far, including impressions that may still be incomplete."""
        return self._build_summary(self._current_sums().total)

    def window(self, number: int) -> RankingSummary:
        known = self._current_sums()
        return self._build_summary(known.windows[known.numbers == number].sum(axis=0))

    def second_half_summary(self) -> RankingSummary | None:
        """Return the ranking metrics of about the latest half of the stream, or None if it is too short."""
        windows = self._current_sums().windows[::-1]
        # Take the newest windows until they hold half of the examples behind GAUC.
        running_examples = windows[:, _MIXED_EXAMPLES].cumsum()
        half = running_examples.max(initial=0) / 2
        taken = 1 + int(running_examples.searchsorted(half))
        if taken >= len(windows):
            return None
        return self._build_summary(windows[:taken].sum(axis=0, dtype=object))

    def merge(self, other: RankingMetrics) -> None:
        """Add another object's sums, treating the pending impressions of both as complete."""
        self._settled = (
            self._current_sums().merged_with(other._current_sums()).last_windows(self._max_windows)
        )
        self._pending = _empty_examples(self._others)
        self._all = None

    def to_dict(self) -> dict[str, Any]:
        total, numbers, by_window = self._settled
        # The saved sums have the total in row 0, and then one row per window.
        sums = np.vstack([total, by_window])
        high = {}
        if sums.dtype == object:
            high = {"high": pack_counts((sums >> _LOW_BITS).astype(np.int64).reshape(-1))}
            sums = (sums & ((1 << _LOW_BITS) - 1)).astype(np.int64)

        keys, places, scores, clicked, windows, others = self._pending
        state: dict[str, Any] = {
            "seen": self._seen,
            "windows": numbers.astype("<i8").tobytes(),
            "sums": [pack_counts(column) for column in sums.T[:_SUMS]],
            "pending": [
                keys.astype("<u8").tobytes(),
                pack_counts(places),
                scores.astype("<f4").tobytes(),
                clicked.tobytes(),
                windows.astype("<i8").tobytes(),
            ],
            **high,
        }

        if self._others:
            state["others"] = others.astype("<f4").tobytes()
            state["compared"] = [pack_counts(column) for column in sums.T[_SUMS:]]
        return state

    def load(self, state: Mapping[str, Any], *, others: bool = True) -> None:
        """Restore from to_dict() output, including the baselines' sums if `others`. Raises if it is invalid."""
        numbers = np.frombuffer(state["windows"], "<i8")
        check_ascending(numbers)
        sums = np.array([unpack_counts(column) for column in state["sums"]], np.int64).T
        if sums.shape != (len(numbers) + 1, _SUMS):
            raise MetricsError("invalid metrics state: the sums over impressions are incomplete")
        sums = np.hstack([sums, np.zeros((len(sums), self._width - _SUMS), np.int64)])

        # States of older releases, and of jobs without a baseline, have no baseline scores.
        has_baselines = others and self._others > 0 and "others" in state
        if has_baselines:
            sums[:, _SUMS:] = np.array([unpack_counts(column) for column in state["compared"]]).T
        if "high" in state:
            high = unpack_counts(state["high"]).reshape(len(sums), -1).astype(object) << _LOW_BITS
            width = self._width if has_baselines else _SUMS
            sums = sums.astype(object)
            sums[:, :width] += high[:, :width]

        keys, places, scores, clicked, windows = state["pending"]
        n_pending = len(keys) // 8  # a key takes 8 bytes
        compared = np.full((n_pending, self._others), np.nan, np.float32)
        if has_baselines:
            compared[:] = np.frombuffer(state["others"], "<f4").reshape(compared.shape)
        pending = _Examples(
            keys=np.frombuffer(keys, "<u8").astype(np.uint64),
            places=unpack_counts(places),
            scores=np.frombuffer(scores, "<f4").astype(np.float32),
            clicked=np.frombuffer(clicked, np.uint8).astype(np.bool_),
            windows=np.frombuffer(windows, "<i8").astype(np.int64),
            others=compared,
        )
        if len({len(column) for column in pending}) > 1:
            raise MetricsError("invalid metrics state: an impression lacks some of its examples")

        self._seen = int(state["seen"])
        self._pending = pending
        self._all = None
        self._settled = _Sums(sums[0], numbers, sums[1:])

    def _current_sums(self) -> _Sums:
        """Return the cached metric sums, including unfinished impressions. Do not modify the result."""
        if self._all is None:
            self._all = self._settled
            if len(self._pending.keys):
                terms, windows = self._ranking_terms(*self._group_by_impression())
                self._all = self._settled.merged_with(_Sums.from_impressions(terms, windows))
        return self._all

    def _group_by_impression(self) -> tuple[_Examples, I64, I64]:
        """Return the pending examples sorted by impression, their impression numbers, and the boundaries.

        The m impressions are numbered from 0. Impression i has the examples from boundary i up to boundary i + 1.
        """
        examples = self._pending
        if (examples.keys[1:] < examples.keys[:-1]).any():
            # A stable sort keeps the stream order within an impression.
            examples = examples.take(np.argsort(examples.keys, kind="stable"))
        numbers = np.empty(len(examples.keys), np.int64)
        reach = self._reach or np.iinfo(np.int64).max
        number_impressions(examples.keys, examples.places, reach, numbers)
        begins = np.flatnonzero(numbers[1:] != numbers[:-1]) + 1
        return examples, numbers, np.concatenate([[0], begins, [len(numbers)]])

    def _ranking_terms(self, examples: _Examples, numbers: I64, begins: I64) -> tuple[I64, I64]:
        """Return the ranking metric terms of m impressions, int64[m, terms], and their time windows."""
        # Sort by impression, and then by descending score. One combined key sorts faster than two, and the bits of
        # non-negative floats sort like their values. Adding 0 turns -0.0 into 0.0.
        bits = (examples.scores + np.float32(0)).view(np.uint32)
        order = np.argsort((numbers << 32) | ~bits)
        sums = np.zeros((len(begins) - 1, _SUMS), np.int64)
        rank_impressions(
            examples.scores[order], examples.clicked[order], begins, self._ideal_dcg, SUM_UNIT, sums
        )
        if self._others:
            compared = np.zeros((len(sums), 1 + self._others), np.int64)
            compare_impressions(examples.others, examples.clicked, begins, SUM_UNIT, compared)
            sums = np.concatenate([sums, compared], axis=1)
        return sums, np.maximum.reduceat(examples.windows, begins[:-1])

    def _build_summary(self, sums: I64) -> RankingSummary:
        impressions, clicked, mixed, examples, aucs, ndcgs, reciprocal_ranks = sums[:_SUMS].tolist()
        compared, *others = sums[_SUMS:].tolist() if self._others else (0,)
        return RankingSummary(
            impressions,
            clicked,
            mixed,
            gauc=aucs / SUM_UNIT / examples if mixed else None,
            ndcg=ndcgs / SUM_UNIT / clicked if clicked else None,
            mrr=reciprocal_ranks / SUM_UNIT / clicked if clicked else None,
            k=self._k,
            others=tuple(total / SUM_UNIT / compared if compared else None for total in others),
        )
