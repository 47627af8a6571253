"""Remove the effect of each example's own label from two models' scores (docs/design/checkpoints.md#memorization).

A model has partly memorized its recent examples, so an edit that disturbs this memory seems to raise the loss, even if
it only removes noise. Training recorded each example's prediction from before it saw the label. No model could know the
error of that prediction, so the part of a score that follows this error is memory.

A score is a logit, or the prediction of a numeric label. All arrays are float64[examples].
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64

# An ID memorizes about as much as this many free parameters: its weight, and a little through its embedding.
_PARAMETERS_PER_ID = 2


class Recorded(NamedTuple):
    """The examples as training saw them.

    scores: The scores from before each example was trained on.
    errors: The labels minus the predictions of that time.
    curvatures: The second derivative of each example's loss, times its weight. The weights have a mean of 1.
    """

    scores: F64
    errors: F64
    curvatures: F64

    def regress(self, target: F64, *inputs: F64) -> F64:
        """Return the coefficients of a least-squares fit, in which each example counts by its curvature."""
        roots = np.sqrt(self.curvatures)
        matrix = np.column_stack(inputs) * roots[:, None]
        return np.linalg.lstsq(matrix, target * roots, rcond=None)[0].astype(np.float64)

    def surprise(self) -> F64:
        """Return the errors without the part that follows the scores, which a calibration could predict."""
        offset, slope = self.regress(self.errors, np.ones(len(self.scores)), self.scores)
        surprise: F64 = self.errors - offset - slope * self.scores
        return surprise


class IdCounts(NamedTuple):
    """The numbers of distinct IDs and numeric inputs that the examples lose in a change, and that they keep."""

    lost: int
    kept: int


def without_memory(recorded: Recorded, before: F64, after: F64, ids: IdCounts) -> tuple[F64, F64]:
    """Return the scores of the stored and the changed model, as if neither had trained on each example."""
    regress = recorded.regress
    surprise = recorded.surprise()

    # A checkpoint from before these examples has no memory of them.
    memory = max(regress(before - recorded.scores, surprise)[0], 0)

    # The effect of an edit follows the errors for other reasons too: if it removes a feature that the model had not
    # finished learning, or noise that caused some errors. So the change of the memory is kept within what is possible.
    # It may grow with the scores, the lost IDs hold only so much of it, and so do the kept ones.
    effect = after - before
    _, scaling = regress(effect, np.ones(len(before)), before)
    memory_per_id = _PARAMETERS_PER_ID / recorded.curvatures.sum()
    least = -min(ids.lost * memory_per_id, memory)
    most = max(scaling, 0) * memory
    if ids.lost:
        most = max(least, min(most, ids.kept * memory_per_id - memory))
    change = np.clip(regress(effect, surprise)[0], least, most)

    return before - memory * surprise, after - (memory + change) * surprise


def without_learning(recorded: Recorded, before: F64, after: F64) -> tuple[F64, F64]:
    """Return the scores of both models without anything that they learned from these examples.

    This understates the harm to a young model. It serves if the memory outweighs all else, and is not in proportion to
    the errors, as when a network gets an ID that is unique to each example.
    """
    learned = before - recorded.scores
    surprise = recorded.surprise()
    effect = after - before
    # An effect that agrees with the labels is no loss of memory, so it stays.
    of_learned, of_surprise = np.minimum(recorded.regress(effect, learned, surprise), 0)
    return recorded.scores, recorded.scores + effect - of_learned * learned - of_surprise * surprise
