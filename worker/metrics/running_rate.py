"""Compare a model with the running base rate, which predicts from earlier labels alone (docs/design/models.md#metrics)."""

import math
from typing import NamedTuple, Self

import numpy as np

from trilith.base.arrays import F32, I64
from trilith.worker.kernels.scores import add_running_rate

# With fewer examples, the labels may be in order by chance.
_LEAST_EXAMPLES = 50


class MeanLosses(NamedTuple):
    """The mean losses of the model and the baseline, and the 95 % margin of their difference."""

    examples: int
    model: float
    baseline: float
    margin: float


class RunningRate:
    """The baseline's state and sums, which do not depend on the batching.

    The sums are the number of examples, and then the weighted sums of: 1, the weight, the baseline's loss, the
    model's loss, their weighted squared difference, and the squared errors of the baseline and of the mean.
    """

    def __init__(self, saved: bytes | None = None) -> None:
        values = np.zeros(33) if saved is None else np.frombuffer(saved).reshape(33).copy()
        self._state = values[:25]
        self._sums = values[25:]

    def add(self, predictions: F32, labels: F32, weights: F32, slates: I64, binary: bool) -> None:
        """Add valid examples with positive weights, in stream order. All arrays have shape [n]."""
        p, y, w = (array.astype(np.float64) for array in (predictions, labels, weights))
        add_running_rate(p, y, w, slates.astype(np.int64), int(binary), self._state, self._sums)

    def mean_label(self) -> float:
        return float(self._state[21] / (self._state[20] or 1))

    def final_shift(self, mean: float) -> float:
        """Return how far the last 64 or 512 labels lie from `mean`, times the share of such offsets that persists."""
        # The state has one row for each horizon. products / squares is the slope of the next label on the offset.
        weights, totals, _, products, squares = self._state.reshape(5, 5)[2:4].T + 1e-300
        offsets = np.abs(totals / weights - mean)
        # Ignore up to three standard errors. The effective sample of a moving average is twice its horizon.
        noise = 3 * np.sqrt(self._sums[7] / (self._sums[1] or 1) / np.array([128, 1_024]))
        return float(np.max((products / squares).clip(0, 1) * offsets * (offsets > noise)))

    def losses(self) -> MeanLosses:
        n, weight, _, loss, own, squares = self._sums[:6].tolist()
        spread = math.sqrt(max(squares - (loss - own) ** 2 / (n + 1), 0.0))
        weight = weight or 1
        return MeanLosses(int(n), own / weight, loss / weight, 1.96 * spread / weight)

    def explained_variance(self) -> float:
        """Return the share of the labels' variance that their order explains."""
        _, weight, squares, *_, error, variance = self._sums.tolist()
        return 1 - error / variance if variance and weight**2 >= _LEAST_EXAMPLES * squares else 0.0

    def merge(self, other: Self) -> None:
        self._state += other._state
        self._sums += other._sums

    def to_bytes(self) -> bytes:
        return self._state.tobytes() + self._sums.tobytes()
