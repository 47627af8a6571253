"""Running sums for binary classification metrics, kept for many groups of examples at once."""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.worker.errors import MetricsError
from trilith.worker.kernels.scores import add_scores
from trilith.worker.metrics.auc import binned_auc
from trilith.worker.metrics.summary import summarize

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, Bool
    from trilith.worker.metrics.summary import MetricSummary

# Logits are clipped to this magnitude, probabilities to 1.1e-7 from 0 and 1, which is about the
# resolution of a float32 near 1. An example adds at most 16 to the log loss.
LOGIT_LIMIT = 16.0
_PROBABILITY_LIMIT = 1.0 / (1.0 + np.exp(LOGIT_LIMIT))
# Losses and predictions are summed as integer multiples of 2^-30, so that a sum is the same to the
# last bit in any order and over any split. The error per example is at most 5e-10. An int64 holds
# the losses of only 2e10 ordinary examples, so sums beyond _CARRY_FROM are split into a whole part and a fraction.
SUM_UNIT = float(1 << 30)
_SUM_BITS = 30
_CARRY_FROM = float(1 << 61)
# Weights are whole multiples of 2^-16, for the same reason. An int64 holds the sum of 1e14.
WEIGHT_ONE = 1 << 16
# The rows of ScoreSums._weighted.
_WHOLE_LOSSES, _WHOLE_PREDICTIONS, _POSITIVES = range(3)
# The integer widths of pack_counts(), in bytes.
_SIZES = (1, 2, 4, 8)
# The kernel takes this empty array in place of None.
_NONE: I64 = np.empty(0, np.int64)


def clipped_logits(probabilities: F32) -> F64:
    """Return log(p / (1 - p)) as float64[n], clipped to LOGIT_LIMIT, or NaN if p is not in [0, 1]."""
    p = probabilities.astype(np.float64)
    with np.errstate(invalid="ignore"):
        if not (p.min(initial=0.0) >= 0.0 and p.max(initial=1.0) <= 1.0):
            p[(p < 0.0) | (p > 1.0)] = np.nan
        np.clip(p, _PROBABILITY_LIMIT, 1.0 - _PROBABILITY_LIMIT, out=p)
        # A float32 leaves 1 - p exact in float64, so one logarithm loses nothing.
        z: F64 = np.log(p / (1.0 - p))
    return np.clip(z, -LOGIT_LIMIT, LOGIT_LIMIT, out=z)


def to_fixed_point_weights(weights: F32) -> I64:
    """Convert non-negative float32 weights to int64 in units of 1 / WEIGHT_ONE."""
    return np.rint(weights.astype(np.float64) * WEIGHT_ONE).astype(np.int64)


class SettledSums(NamedTuple):
    """The sums from which the classification metrics of a group of examples are computed.

    `losses` and `predictions` are weighted, in units of 2^-30. The weights are in units of 1 / WEIGHT_ONE.
    """

    examples: int
    positives: int
    losses: int
    predictions: int
    auc: float | None
    auc_error: float | None
    weight: int
    positive_weight: int

    def summary(self) -> MetricSummary:
        return summarize(
            examples=self.examples,
            positives=self.positives,
            loss_sum=self.losses / SUM_UNIT,
            prediction_sum=self.predictions / SUM_UNIT,
            auc=self.auc,
            auc_error=self.auc_error,
            weights=(self.weight / WEIGHT_ONE, self.positive_weight / WEIGHT_ONE),
        )

    def merged_with(self, other: SettledSums) -> SettledSums:
        """Return the combined sums of two groups of examples. The AUC is approximated by a weighted mean."""
        if not other.examples:
            return self
        if not self.examples:
            return other

        return SettledSums(
            examples=self.examples + other.examples,
            positives=self.positives + other.positives,
            losses=self.losses + other.losses,
            predictions=self.predictions + other.predictions,
            auc=self._mean_auc(other),
            auc_error=None,
            weight=self.weight + other.weight,
            positive_weight=self.positive_weight + other.positive_weight,
        )

    def _mean_auc(self, other: SettledSums) -> float | None:
        known = [
            (sums.auc, sums.positive_weight * (sums.weight - sums.positive_weight))
            for sums in (self, other)
            if sums.auc is not None
        ]
        pairs = sum(pairs for _, pairs in known)
        return sum(auc * pairs for auc, pairs in known) / pairs if pairs else None


class ScoreSums:
    """Running sums and score histograms for classification metrics, for `n_rows` groups of examples.

    The sums have two modes. At first the histograms count examples, and `_losses` and `_predictions` hold the whole
    sums. In the *weighted* mode, the histograms hold fixed-point weights, and each of the two sums is split: its value
    is the whole part in `_weighted` plus the fixed-point remainder. The first weighted example switches to that mode,
    in which earlier examples weigh 1. So does a sum that comes close to overflowing.
    """

    def __init__(self, n_rows: int, n_bins: int) -> None:
        self.n_bins = n_bins
        self.examples: I64 = np.zeros(n_rows, np.int64)
        self._losses: I64 = np.zeros(n_rows, np.int64)
        self._predictions: I64 = np.zeros(n_rows, np.int64)
        # Indexed by row, label (0 or 1) and bin.
        self._histogram: I64 = np.zeros((n_rows, 2, n_bins), np.int64)
        # int64[3, n_rows]: the whole parts of the losses and of the predictions, and the number of positives, which a
        # weighted histogram does not show. None while the sums are unweighted.
        self._weighted: I64 | None = None

    def add(
        self, logits: F64, labels: Bool, rows: I64 | None = None, weights: I64 | None = None
    ) -> None:
        """Add examples. The logits must be clipped and not NaN. All arrays have shape [n].

        `rows` gives each example's group (default: 0). `weights` must be positive and from to_fixed_point_weights().
        """
        if weights is not None:
            self.enable_weights()
        elif self._weighted is not None:
            weights = np.full(len(logits), WEIGHT_ONE)

        add_scores(
            np.ascontiguousarray(logits),
            labels,
            _NONE if rows is None else rows,
            _NONE if weights is None else weights,
            SUM_UNIT,
            float(WEIGHT_ONE),
            LOGIT_LIMIT,
            self.n_bins,
            self.examples,
            self._losses,
            self._predictions,
            self._histogram.reshape(-1),
            _NONE if self._weighted is None else self._weighted.reshape(-1),
        )
        self._carry_integer_parts()

    def _carry_integer_parts(self) -> None:
        """Move the integer parts of the fixed-point sums to separate counters, to prevent int64 overflow."""
        if max(self._losses.sum(dtype=float), self._predictions.sum(dtype=float)) < _CARRY_FROM:
            return
        self.enable_weights()
        assert self._weighted is not None  # noqa: S101  # set by enable_weights()
        for row, sums in ((_WHOLE_LOSSES, self._losses), (_WHOLE_PREDICTIONS, self._predictions)):
            self._weighted[row] += sums >> _SUM_BITS
            sums &= (1 << _SUM_BITS) - 1

    def enable_weights(self) -> None:
        """Switch to the weighted mode, unless the sums are in it already."""
        if self._weighted is None:
            self._weighted = np.zeros((3, len(self.examples)), np.int64)
            self._weighted[_POSITIVES] = self._histogram[:, 1].sum(axis=1)
            self._histogram *= WEIGHT_ONE

    @property
    def histograms(self) -> I64:
        """The count or weight in each bin, as int64[n_rows, 2, n_bins] by label and score."""
        return self._histogram

    def summary(self, row: int = 0) -> MetricSummary:
        return self.to_totals(row).summary()

    def to_totals(self, row: int = 0, *, auc: float | None = None) -> SettledSums:
        """Return one group's sums and AUC. Pass `auc` if the exact value is known."""
        negatives, positives = self._histogram[row]
        error: float | None = 0.0
        if auc is None:
            auc, error = binned_auc(negatives, positives)

        examples = int(self.examples[row])
        positive = int(positives.sum())  # a count, or a weight in the weighted mode
        losses = int(self._losses[row])
        predictions = int(self._predictions[row])
        if self._weighted is None:
            weights = examples * WEIGHT_ONE, positive * WEIGHT_ONE
            return SettledSums(examples, positive, losses, predictions, auc, error, *weights)

        # The histogram holds weights here, so the number of positives is stored separately.
        weights = int(negatives.sum()) + positive, positive
        whole_losses, whole_predictions, positive_count = self._weighted[:, row].tolist()
        losses += whole_losses << _SUM_BITS
        predictions += whole_predictions << _SUM_BITS
        return SettledSums(examples, positive_count, losses, predictions, auc, error, *weights)

    def add_rows(self, other: ScoreSums, rows: I64, into: I64) -> None:
        """Add the sums of the groups `rows` in `other` (which may be self) to this object's groups `into`."""
        if other.n_bins != self.n_bins:
            raise MetricsError(
                f"cannot merge histograms of {self.n_bins} and {other.n_bins} bins; use the same "
                "MetricsSpec"
            )

        # If either side is weighted, both must be.
        if other._weighted is not None:
            self.enable_weights()
        elif self._weighted is not None:
            weighted = deepcopy(other)
            weighted.enable_weights()
            self.add_rows(weighted, rows, into)
            return

        if self._weighted is not None and other._weighted is not None:
            np.add.at(self._weighted.T, into, other._weighted.T[rows])
        np.add.at(self.examples, into, other.examples[rows])
        np.add.at(self._losses, into, other._losses[rows])
        np.add.at(self._predictions, into, other._predictions[rows])

        # One addition per row is ten times faster than add.at.
        for row, target in zip(rows.tolist(), into.tolist(), strict=True):
            self._histogram[target] += other._histogram[row]
        self._carry_integer_parts()

    def compact_rows(self, rows: I64) -> None:
        """Move the sums of group rows[i] to group i, and zero all other groups. `rows` must be unique."""
        for values in self._arrays_by_row():
            kept = values[rows]
            values[:] = 0
            values[: len(rows)] = kept

    def clear_rows(self, rows: I64) -> None:
        for values in self._arrays_by_row():
            values[rows] = 0

    def _arrays_by_row(self) -> tuple[I64, ...]:
        weighted = () if self._weighted is None else (self._weighted.T,)
        return self.examples, self._losses, self._predictions, self._histogram, *weighted

    def to_dict(self, n_rows: int | None = None) -> dict[str, Any]:
        """Serialize the sums of the first `n_rows` groups (default: all), with sparse histograms.

        "counts" has the nonzero cells of the flattened histograms, and "gaps" the differences between their indices.
        """
        rows = slice(0, n_rows)
        cells = self._histogram[rows].reshape(-1)
        filled = np.flatnonzero(cells != 0)  # a mask is scanned several times faster
        weighted = (
            {} if self._weighted is None else {"weighted": pack_counts(self._weighted[:, rows])}
        )
        return {
            "examples": pack_counts(self.examples[rows]),
            "losses": pack_counts(self._losses[rows]),
            "predictions": pack_counts(self._predictions[rows]),
            "gaps": pack_counts(np.diff(filled, prepend=0)),
            "counts": pack_counts(cells[filled]),
            **weighted,
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the sums from to_dict() output, zeroing any further groups. Raises MetricsError if invalid."""
        try:
            sums = [unpack_counts(state[name]) for name in ("examples", "losses", "predictions")]
            filled = np.cumsum(unpack_counts(state["gaps"]))
            counts = unpack_counts(state["counts"])
            n_rows = len(sums[0])
            if len({len(values) for values in sums}) > 1 or len(filled) != len(counts):
                raise MetricsError("invalid metrics state: its arrays differ in length")
            if n_rows > len(self.examples) or filled.max(initial=-1) >= 2 * n_rows * self.n_bins:
                raise MetricsError(
                    "invalid metrics state: it has more sums than these settings allow"
                )

            for target, values in zip(
                (self.examples, self._losses, self._predictions), sums, strict=True
            ):
                target[:] = 0
                target[:n_rows] = values
            self._histogram[:] = 0
            self._histogram.reshape(-1)[filled] = counts

            self._weighted = None
            if "weighted" in state:
                self._weighted = np.zeros((3, len(self.examples)), np.int64)
                self._weighted[:, :n_rows] = unpack_counts(state["weighted"]).reshape(3, n_rows)
            self._carry_integer_parts()
        except (KeyError, TypeError, ValueError) as error:
            raise MetricsError(f"invalid metrics state: {error!r}") from error


def pack_counts(counts: I64) -> bytes:
    """Serialize non-negative counts as one byte for the integer width, followed by the integers."""
    largest = int(counts.max(initial=0))
    size = next(size for size in _SIZES if largest < (1 << (8 * size)))
    return bytes([size]) + counts.astype(f"<u{size}").tobytes()


def unpack_counts(data: bytes) -> I64:
    """Deserialize packed counts into a new int64 array. Raises ValueError for invalid data."""
    if not data or data[0] not in _SIZES:
        raise ValueError("invalid packed counts: the first byte is not a valid integer width")
    values = np.frombuffer(data, f"<u{data[0]}", offset=1).astype(np.int64)
    if data[0] == _SIZES[-1] and values.min(initial=0) < 0:
        raise ValueError("a packed count exceeds 63 bits")
    return values
