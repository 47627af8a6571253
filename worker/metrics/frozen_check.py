"""Check that a model keeps its gain when it is frozen (docs/design/models.md#frozen-check).

worker.lookahead predicts some examples early. When training reaches them, those frozen predictions are compared with
the live model's and with a constant.
"""

from __future__ import annotations

import math
import operator
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.worker.metrics.slate_ranks import ranking_errors, renumber_slates

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, F64, I64

# With fewer examples, the margins of the frozen check mean little.
_LEAST_CHECKED = 25
# The half-width of a 95 % interval, in standard errors.
_Z = 1.96
# This lower bound keeps the log loss finite.
_LEAST_PROBABILITY = 1e-7


class FrozenCheck(NamedTuple):
    """Mean losses (MetricsSpec.loss_name) on one sample, and the 95 % margins of their differences from `frozen_loss`."""

    examples: int
    frozen_loss: float
    live_loss: float
    constant_loss: float
    live_margin: float
    constant_margin: float


class _LossSums(NamedTuple):
    """Sums of weighted losses, and of their squared differences from the frozen loss. Checkpoints keep this order."""

    examples: float = 0.0
    frozen_loss: float = 0.0
    live_loss: float = 0.0
    constant_loss: float = 0.0
    live_squares: float = 0.0
    constant_squares: float = 0.0
    weight: float = 0.0

    def plus(self, other: _LossSums) -> _LossSums:
        return _LossSums(*map(operator.add, self, other, strict=True))


class FrozenSums:
    """The running state of a FrozenCheck.

    pending: The frozen predictions, by key, that wait for their examples. Checkpoints keep them.
    constant: The mean label when those predictions were made.
    """

    def __init__(self, saved: bytes | None = None) -> None:
        """Create empty sums, or restore a result of to_bytes(). Raises ValueError."""
        self._sums = _LossSums()
        self.constant = 0.0
        self.pending: dict[int, float] = {}
        if saved is None:
            return

        # The bytes hold the sums, the constant, all pending keys (as the bits of floats), and then their predictions.
        n_sums = len(_LossSums._fields)
        sums, constant, pending = np.split(np.frombuffer(saved), [n_sums, n_sums + 1])
        keys, predictions = pending.reshape(2, -1)
        self._sums = _LossSums(*sums.tolist())
        self.constant = constant.item()
        self.pending = dict(zip(keys.view(np.int64).tolist(), predictions.tolist(), strict=True))

    def score(
        self,
        keys: Sequence[int],
        live: F32,
        labels: F32,
        weights: F64,
        *,
        of_numbers: bool,
        slates: I64 | None = None,
    ) -> None:
        """Add the examples that have a pending prediction and a known label. All arrays have shape [n].

        The loss is the ranking error if `slates` is given, the squared error if `of_numbers`, and else the log loss.
        """
        if self.pending.keys().isdisjoint(keys):
            return

        # Predictions, errors and losses have three rows: frozen, live and constant.
        frozen = [self.pending.pop(key, np.nan) for key in keys]
        predictions = np.array([frozen, live, np.full(len(keys), self.constant)])
        if slates is None:
            errors = np.abs(predictions - labels)
        else:
            # Rank all three on the same examples, which are those with a frozen prediction.
            labels = np.where(np.isnan(frozen), np.nan, labels)
            errors = np.array([ranking_errors(row, labels, slates) for row in predictions])

        is_known = np.isfinite(errors).all(axis=0) & (weights > 0)
        errors = errors[:, is_known]
        weights = weights[is_known]

        examples_per_slate = 1.0
        if slates is not None:
            n_slates = len(np.unique(renumber_slates(slates)[is_known]))
            examples_per_slate = len(weights) / max(n_slates, 1)
            losses = weights * errors
        elif of_numbers:
            losses = weights * errors**2
        else:
            # For a binary label, 1 - error is the probability that the prediction gave to that label.
            losses = weights * -np.log((1 - errors).clip(_LEAST_PROBABILITY))

        # The examples of a slate share one error, which widens the margins.
        squares = examples_per_slate * np.square(losses[1:] - losses[0])
        frozen_loss, live_loss, constant_loss = losses.sum(axis=1).tolist()
        live_squares, constant_squares = squares.sum(axis=1).tolist()
        added = _LossSums(
            examples=len(weights),
            frozen_loss=frozen_loss,
            live_loss=live_loss,
            constant_loss=constant_loss,
            live_squares=live_squares,
            constant_squares=constant_squares,
            weight=float(weights.sum()),
        )
        self._sums = self._sums.plus(added)

    def summary(self) -> FrozenCheck | None:
        """Return the check, or None if it has too few examples."""
        sums = self._sums
        if sums.examples < _LEAST_CHECKED:
            return None
        return FrozenCheck(
            examples=int(sums.examples),
            frozen_loss=sums.frozen_loss / sums.weight,
            live_loss=sums.live_loss / sums.weight,
            constant_loss=sums.constant_loss / sums.weight,
            live_margin=_Z * math.sqrt(sums.live_squares) / sums.weight,
            constant_margin=_Z * math.sqrt(sums.constant_squares) / sums.weight,
        )

    def merge(self, other: FrozenSums) -> None:
        """Add the sums of `other`. Its pending predictions and their constant are taken only if this object has none."""
        self._sums = self._sums.plus(other._sums)
        if not self.pending:
            self.constant = other.constant
            self.pending = dict(other.pending)

    def to_bytes(self) -> bytes:
        """Serialize the sums, the constant, the pending keys and their predictions, as 8 bytes each."""
        keys = np.fromiter(self.pending, np.int64).view(np.float64)
        return np.hstack([self._sums, self.constant, keys, [*self.pending.values()]]).tobytes()
