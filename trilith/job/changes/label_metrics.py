"""The metrics by which the predictions of one label are compared before and after a change."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.job.changes import losses
from trilith.job.changes.memorization import Recorded, without_learning, without_memory

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64
    from trilith.job.changes.losses import LabelLosses
    from trilith.job.changes.memorization import IdCounts

# With fewer examples, the correction for memorization would mostly fit noise.
_LEAST_CORRECTED_EXAMPLES = 100
# Without its memory, the stored model has about the loss of training. If it has this many times as much, the correction
# does not fit the model.
_MOST_CORRECTED_RATIO = 1.1


@dataclass(frozen=True)
class LabelMetric(ABC):
    """A loss on the recent examples. It is computed from scores, which are logits or numeric predictions.

    takes_logits: Whether compare() needs the models' logits instead of their predictions.
    """

    name: ClassVar[str]
    takes_logits: ClassVar[bool] = False

    label: str
    labels: F32
    weights: F32

    def compare(self, recorded: F32, before: F32, after: F32, ids: IdCounts) -> LabelLosses | None:
        """Compare two models' outputs, without their memory. Return None if no example has a loss.

        recorded: The predictions of training.
        """
        old = self._scores(before)
        new = self._scores(after)
        in_sample = self._compare_scores(old, new)
        seen = self._recorded(recorded)
        if in_sample is None or seen is None or not np.isfinite(in_sample.after):
            return in_sample

        rows = np.flatnonzero(np.isfinite(seen.errors + old + new) & (seen.curvatures > 0))
        if len(rows) < _LEAST_CORRECTED_EXAMPLES:
            return in_sample

        usable = Recorded(*(values[rows] for values in seen))

        def compare_with(corrected: tuple[F64, F64]) -> LabelLosses:
            scores = np.stack([old, new])
            scores[:, rows] = corrected
            return self._compare_scores(*scores) or in_sample

        fair = compare_with(without_memory(usable, old[rows], new[rows], ids))
        in_training = compare_with((usable.scores, usable.scores)).before
        if in_sample.before < in_training < fair.before / _MOST_CORRECTED_RATIO:
            fair = compare_with(without_learning(usable, old[rows], new[rows]))
        return replace(fair, has_risen_in_sample=in_sample.has_clearly_risen)

    @property
    def _relative_weights(self) -> F64:
        relative: F64 = self.weights.astype(np.float64) / self.weights.mean()
        return relative

    def _compare_scores(self, before: F64, after: F64) -> LabelLosses | None:
        return losses.compare_losses(
            self.label, self.name, self._losses(before), self._losses(after), self.weights
        )

    def _scores(self, outputs: F32) -> F64:
        return outputs.astype(np.float64)

    def _recorded(self, predictions: F32) -> Recorded | None:
        """Return the scores of training, from its probabilities. Return None if they cannot be used."""
        scores = losses.log_odds(predictions)
        probabilities = losses.sigmoid(scores)
        curvatures = self._relative_weights * probabilities * (1 - probabilities)
        return Recorded(scores, self.labels - probabilities, curvatures)

    @abstractmethod
    def _losses(self, scores: F64) -> F64:
        """Return each example's loss, or NaN if it has none."""


class LogLoss(LabelMetric):
    name = "log loss"

    def _scores(self, outputs: F32) -> F64:
        return losses.log_odds(outputs)

    def _losses(self, scores: F64) -> F64:
        return losses.log_losses(losses.sigmoid(scores), self.labels)


class SquaredError(LabelMetric):
    name = "squared error"

    def _recorded(self, predictions: F32) -> Recorded:
        scores = predictions.astype(np.float64)
        return Recorded(scores, self.labels - scores, self._relative_weights)

    def _losses(self, scores: F64) -> F64:
        return losses.squared_errors(scores, self.labels)


@dataclass(frozen=True)
class PairwiseLoss(LabelMetric):
    """The metric of logits that are not calibrated, of which only the differences within a slate have a meaning."""

    name = "pairwise loss"
    takes_logits = True

    slates: I64
    is_numeric: bool

    @cached_property
    def _pairs(self) -> losses.Pairs:
        return losses.pairs_in_slates(self.labels, self.slates)

    def _recorded(self, predictions: F32) -> Recorded | None:
        return None if self.is_numeric else super()._recorded(predictions)

    def _losses(self, scores: F64) -> F64:
        return losses.pairwise_losses(scores, self._pairs)


class RetrievalLoss(LabelMetric):
    """The metric of examples that may all be positive. Of 2n scores, score i + n is example i with another item."""

    name = "pairwise loss"
    takes_logits = True

    def _recorded(self, predictions: F32) -> None:
        del predictions  # training has not predicted the other items

    def _losses(self, scores: F64) -> F64:
        size = len(self.labels)
        positives = np.flatnonzero(self.labels > 0)
        pairs = losses.Pairs(better=positives, worse=positives + size)
        return losses.pairwise_losses(scores, pairs)[:size]
