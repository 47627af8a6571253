"""Compare a model with the running base rate, which predicts from earlier labels alone (docs/design/models.md#metrics)."""

import math
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np

from trilith.worker.kernels.scores import add_running_rate

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64

# With fewer examples, the labels may be in order by chance.
_LEAST_EXAMPLES = 50
# The half-width of a 95 % interval, in standard errors.
_Z = 1.96
# A shift of the last labels by up to this many standard errors counts as noise.
_NOISE_ERRORS = 3
# Adding this number prevents a division by zero.
_TINY = 1e-300


class _MovingAverage(NamedTuple):
    """The state of one moving average of the labels, in the order in which add_running_rate() keeps it."""

    weight: float
    label_sum: float
    offset: float  # from the mean of all labels
    # products / squares is the least-squares slope of the next label on the offset.
    products: float
    squares: float


class _Sums(NamedTuple):
    """The sums that add_running_rate() keeps, in its order. Losses and errors are weighted."""

    examples: float
    weight: float
    squared_weights: float
    baseline_loss: float
    model_loss: float
    squared_gains: float  # a gain is the baseline's loss minus the model's
    baseline_squared_errors: float
    squared_deviations: float  # from the mean label


# The number of examples that each moving average spans.
_HORIZONS = (1, 8, 64, 512, math.inf)
_STATE_SIZE = len(_HORIZONS) * len(_MovingAverage._fields)
_SAVED_SIZE = _STATE_SIZE + len(_Sums._fields)


class MeanLosses(NamedTuple):
    """The mean losses of the model and the baseline, and the 95 % margin of their difference."""

    examples: int
    model: float
    baseline: float
    margin: float


class RunningRate:
    """The baseline's moving averages and sums, which do not depend on the batching."""

    def __init__(self, saved: bytes | None = None) -> None:
        values = np.zeros(_SAVED_SIZE)
        if saved is not None:
            values[:] = np.frombuffer(saved).reshape(_SAVED_SIZE)
        self._state = values[:_STATE_SIZE]
        self._sums = values[_STATE_SIZE:]

    def add(self, predictions: F32, labels: F32, weights: F32, slates: I64, binary: bool) -> None:
        """Add valid examples with positive weights, in stream order. All arrays have shape [n]."""
        p, y, w = (array.astype(np.float64) for array in (predictions, labels, weights))
        add_running_rate(p, y, w, slates.astype(np.int64), int(binary), self._state, self._sums)

    def _moving_average(self, horizon: float, *, plus: float = 0.0) -> _MovingAverage:
        """Return the state of the average over `horizon` examples, with `plus` added to each field."""
        rows = self._state.reshape(len(_HORIZONS), -1)
        return _MovingAverage(*(rows[_HORIZONS.index(horizon)] + plus))

    def mean_label(self) -> float:
        overall = self._moving_average(math.inf)
        return float(overall.label_sum / (overall.weight or 1))

    def final_shift(self, mean: float) -> float:
        """Return how far the last 64 or 512 labels lie from `mean`, times the share of such offsets that persists.

        The result is the larger of the two shifts. An offset that is within the sampling noise counts as 0.
        """
        sums = _Sums(*self._sums.tolist())
        variance = sums.squared_deviations / (sums.weight or 1)

        shifts = []
        for horizon in (64, 512):
            average = self._moving_average(horizon, plus=_TINY)
            offset = abs(average.label_sum / average.weight - mean)
            persisting_share = np.clip(average.products / average.squares, 0, 1)
            # The effective sample of a moving average is twice its horizon.
            noise = _NOISE_ERRORS * np.sqrt(variance / (2 * horizon))
            shifts.append(persisting_share * offset if offset > noise else 0.0)
        return float(np.max(shifts))

    def losses(self) -> MeanLosses:
        sums = _Sums(*self._sums.tolist())
        gain = sums.baseline_loss - sums.model_loss
        gain_variance = max(sums.squared_gains - gain**2 / (sums.examples + 1), 0.0)
        weight = sums.weight or 1
        return MeanLosses(
            examples=int(sums.examples),
            model=sums.model_loss / weight,
            baseline=sums.baseline_loss / weight,
            margin=_Z * math.sqrt(gain_variance) / weight,
        )

    def explained_variance(self) -> float:
        """Return the share of the labels' variance that their order explains."""
        sums = _Sums(*self._sums.tolist())
        # The effective number of examples is weight^2 / squared_weights.
        has_enough_examples = sums.weight**2 >= _LEAST_EXAMPLES * sums.squared_weights
        if not sums.squared_deviations or not has_enough_examples:
            return 0.0
        return 1 - sums.baseline_squared_errors / sums.squared_deviations

    def merge(self, other: Self) -> None:
        self._state += other._state
        self._sums += other._sums

    def to_bytes(self) -> bytes:
        return self._state.tobytes() + self._sums.tobytes()
