"""The AUC within each user (GAUC; Zhou et al. 2018, section 6.2), from a sample of the users of bounded size."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.fids import is_anonymous
from trilith.worker.errors import MetricsError
from trilith.worker.kernels.cells import merge_cells
from trilith.worker.metrics.scored_examples import ScoredExamples
from trilith.worker.metrics.sums import LOGIT_LIMIT, pack_counts, unpack_counts

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64, I64, U64

# A cell's key holds the user's hash in its high 48 bits, then the bin of the logit, and the label in its lowest bit.
_USER_SHIFT = np.uint64(16)
_ALL_USERS = 1 << 48
# A bin is 1/256 of a logit wide.
_BINS = 8_192
# The cells of one user always fit into a sample of this capacity.
LEAST_CAPACITY = 2 * _BINS
# Examples are buffered and added this many at a time, because each addition copies the sample.
_ADDED_TOGETHER = 16_384
# This is 2^48 divided by the golden ratio. It is odd, so different users have different hashes.
_MULTIPLIER = np.uint64(0x9E37_79B9_7F4B)
# A normal variable is within this many standard deviations of its mean with a probability of 95%.
_DEVIATIONS = 1.96


class UserAuc(NamedTuple):
    """The mean of the users' AUCs, weighted by their examples.

    error: The most that binning can change `auc`, plus half the width of the sample's 95% confidence interval.
        It is None if a single user was sampled.
    users: The number of sampled users that have both a positive and a negative example.
    """

    auc: float
    error: float | None
    users: int


class UserSample:
    """The score histograms of the users with the lowest hashes, in at most `capacity` nonempty cells.

    A user is in the sample with all examples or with none. The sample depends only on the set of examples, and not on
    their order or on how they are split among workers.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        # The users whose hashes are below this number are in the sample.
        self._cutoff = _ALL_USERS
        # The cells' keys in ascending order, and their weights in fixed point.
        self._keys: U64 = np.empty(0, np.uint64)
        self._weights: I64 = np.empty(0, np.int64)
        self._pending: list[ScoredExamples] = []
        self._pending_size = 0

    def add(self, examples: ScoredExamples) -> None:
        """Add those examples of a binary label that have a user. Their arrays must not change afterward."""
        if len(examples.logits):
            self._pending.append(examples._replace(groups={}))
            self._pending_size += len(examples.logits)
        if self._pending_size >= _ADDED_TOGETHER:
            self._flush()

    def merge(self, other: UserSample) -> None:
        other._flush()
        self._cutoff = min(self._cutoff, other._cutoff)
        self._insert_cells(other._keys, other._weights)
        self._trim()

    def forget(self, identities: U64) -> bool:
        """Remove the examples of deleted users, and return whether there were any."""
        self._flush()
        is_kept = ~np.isin(self._keys >> _USER_SHIFT, _hash_users(identities))
        self._keys = self._keys[is_kept]
        self._weights = self._weights[is_kept]
        return not is_kept.all()

    def summary(self) -> UserAuc | None:
        """Return the AUC within each user, or None if no sampled user has examples of both classes."""
        self._flush()
        aucs, tie_bounds, weights = _score_users(self._keys, self._weights)
        users = len(aucs)
        if not users:
            return None

        shares = weights / weights.sum()
        auc = float(shares @ aucs)
        tie_bound = float(shares @ tie_bounds)
        if self._cutoff == _ALL_USERS:
            return UserAuc(auc, tie_bound, users)
        if users == 1:
            return UserAuc(auc, None, users)

        # This is the variance of a ratio estimator (Cochran 1977, section 6.4).
        unsampled_share = 1 - self._cutoff / _ALL_USERS
        squares = float(np.square(shares * (aucs - auc)).sum())
        variance = unsampled_share * squares * users / (users - 1)
        return UserAuc(auc, tie_bound + _DEVIATIONS * math.sqrt(variance), users)

    def to_dict(self) -> dict[str, Any]:
        self._flush()
        return {
            "cutoff": self._cutoff,
            "keys": self._keys.astype("<u8", copy=False).tobytes(),
            "weights": pack_counts(self._weights),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the result of to_dict() into this empty sample."""
        self._cutoff = int(state["cutoff"])
        self._keys = np.frombuffer(state["keys"], "<u8").copy()
        self._weights = unpack_counts(state["weights"])
        if len(self._keys) != len(self._weights):
            raise MetricsError("invalid metrics state: the arrays of its users differ in length")

    def _flush(self) -> None:
        if not self._pending:
            return
        examples = ScoredExamples.concatenate(self._pending)
        self._pending = []
        self._pending_size = 0
        if examples.users is None:
            return

        hashes = _hash_users(examples.users)
        rows = np.flatnonzero(hashes < self._cutoff)
        rows = rows[~is_anonymous(examples.users[rows])]
        positions = (examples.logits[rows] + LOGIT_LIMIT) * (_BINS / (2 * LOGIT_LIMIT))
        bins = np.minimum(positions, _BINS - 1).astype(np.uint64)
        keys = hashes[rows] << _USER_SHIFT | bins << np.uint64(1) | examples.targets[rows]
        self._insert_cells(keys, examples.explicit_weights()[rows])
        self._trim()

    def _trim(self) -> None:
        """Lower the cutoff until the sample fits, and drop the users beyond it."""
        if len(self._keys) > self._capacity:
            self._cutoff = min(self._cutoff, int(self._keys[self._capacity] >> _USER_SHIFT))
        if self._cutoff < _ALL_USERS:
            end = self._keys.searchsorted(np.uint64(self._cutoff) << _USER_SHIFT)
            self._keys = self._keys[:end]
            self._weights = self._weights[:end]

    def _insert_cells(self, keys: U64, weights: I64) -> None:
        """Add cells in any order. Only these are sorted, because they are usually far fewer than the sample's."""
        order = np.argsort(keys)
        most_cells = len(self._keys) + len(keys)
        merged_keys = np.empty(most_cells, np.uint64)
        merged_weights = np.empty(most_cells, np.int64)
        count = merge_cells(
            self._keys, self._weights, keys[order], weights[order], merged_keys, merged_weights
        )
        self._keys = merged_keys[:count]
        self._weights = merged_weights[:count]


def _hash_users(users: U64) -> U64:
    """Return a 48-bit hash of each feature ID's identity. The slot in the high bits has no effect."""
    # Without the increment, the user 0 would be in every sample.
    return (users + np.uint64(1)) * _MULTIPLIER << _USER_SHIFT >> _USER_SHIFT


def _run_starts(values: U64) -> I64:
    """Return the index at which each run of equal values starts."""
    is_first = np.ones(len(values), np.bool_)
    is_first[1:] = values[1:] != values[:-1]
    return np.flatnonzero(is_first)


def _score_users(keys: U64, weights: I64) -> tuple[F64, F64, F64]:
    """Return the AUC, a bound on its error and the weight of each user that has both classes, from sorted cells."""
    is_positive = (keys & np.uint64(1)).astype(np.bool_)
    bin_starts = _run_starts(keys >> np.uint64(1))
    positives = np.add.reduceat(np.where(is_positive, weights, 0), bin_starts)
    negatives = np.add.reduceat(np.where(is_positive, 0, weights), bin_starts)

    # For each bin, find the weight of the same user's negatives in lower bins.
    user_starts = _run_starts(keys[bin_starts] >> _USER_SHIFT)
    bins_per_user = np.diff(user_starts, append=len(bin_starts))
    below = np.cumsum(negatives) - negatives
    below -= np.repeat(below[user_starts], bins_per_user)

    def sum_by_user(values: F64 | I64) -> F64:
        return np.add.reduceat(values.astype(np.float64), user_starts)

    user_positives = sum_by_user(positives)
    user_negatives = sum_by_user(negatives)
    is_mixed = (user_positives > 0) & (user_negatives > 0)
    pairs = (user_positives * user_negatives)[is_mixed]
    won = sum_by_user(positives.astype(np.float64) * below)[is_mixed]
    tied = sum_by_user(positives.astype(np.float64) * negatives)[is_mixed]
    return (won + tied / 2) / pairs, tied / 2 / pairs, (user_positives + user_negatives)[is_mixed]
