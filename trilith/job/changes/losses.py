"""Compare the losses of two models on the same examples."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64

# A change may raise a label's loss by this share without consent.
ALLOWED_RISE = 0.01
# Chance exceeds two standard errors in about one of 40 comparisons.
_STANDARD_ERRORS = 2
# An estimate of half the allowed rise is within its usual error of the whole, so it is worth reporting.
_NOTABLE_SHARE = ALLOWED_RISE / 2
# float32 cannot tell a probability that is closer to 1 from certainty.
_LEAST_PROBABILITY = 1e-7
# In a long slate, each example is paired only with this many neighbors on each side, which bounds the work.
_NEIGHBORS = 32


@dataclass(frozen=True, slots=True)
class LabelLosses:
    """One label's mean loss before and after a change.

    error: The standard error of their difference.
    has_risen_in_sample: Whether the loss rises clearly without the correction for memorization.
    """

    label: str
    metric: str
    before: float
    after: float
    error: float
    has_risen_in_sample: bool = False

    @property
    def rise(self) -> float:
        return self.after - self.before

    @property
    def has_clearly_risen(self) -> bool:
        """Whether the rise is neither allowed nor explained by chance."""
        if not np.isfinite(self.after):
            return bool(np.isfinite(self.before))
        # The correction for memorization also removes some real harm, so it excuses only a rise that it explains fully.
        if self.has_risen_in_sample and self.rise > 0 and not self.is_similar:
            return True
        return self.rise > max(ALLOWED_RISE * self.before, _STANDARD_ERRORS * self.error)

    @property
    def is_similar(self) -> bool:
        return abs(self.rise) <= _NOTABLE_SHARE * self.before

    @property
    def has_risen(self) -> bool:
        return self.has_clearly_risen or (self.rise > 0 and not self.is_similar)

    def __str__(self) -> str:
        return f"{self.metric} of {self.label} {self.before:#.4g} -> {self.after:#.4g}"


class Pairs(NamedTuple):
    """The indexes of pairs of examples. A ranking should put each `better` example above its `worse` one."""

    better: I64
    worse: I64


def compare_losses(
    label: str, metric: str, before: F64, after: F64, weights: F32
) -> LabelLosses | None:
    """Average the losses of each example. Return None if no example has a weight and a loss from before."""
    is_known = np.isfinite(before) & (weights > 0)
    if not is_known.any():
        return None

    before = before[is_known]
    after = after[is_known]
    shares = weights[is_known] / weights[is_known].sum(dtype=np.float64)
    if not np.isfinite(after).all():
        return LabelLosses(label, metric, float(shares @ before), np.inf, 0.0)

    rises = after - before
    # The standard error of a weighted mean is sqrt(sum((share * deviation from the mean)^2)).
    error = np.linalg.norm(shares * (rises - shares @ rises))
    return LabelLosses(label, metric, float(shares @ before), float(shares @ after), float(error))


def log_losses(probabilities: F64, labels: F32) -> F64:
    clipped = probabilities.clip(_LEAST_PROBABILITY, 1 - _LEAST_PROBABILITY)
    losses = -(labels * np.log(clipped) + (1 - labels) * np.log1p(-clipped))
    return cast("F64", losses)  # NumPy's stubs do not know that float32 * float64 is float64


def log_odds(probabilities: F32) -> F64:
    clipped = probabilities.astype(np.float64).clip(_LEAST_PROBABILITY, 1 - _LEAST_PROBABILITY)
    logits: F64 = np.log(clipped) - np.log1p(-clipped)
    return logits


def sigmoid(logits: F64) -> F64:
    probabilities: F64 = 0.5 + 0.5 * np.tanh(0.5 * logits)
    return probabilities


def squared_errors(predictions: F64, labels: F32) -> F64:
    errors: F64 = np.square(predictions - labels)
    return errors


def pairwise_losses(logits: F64, pairs: Pairs) -> F64:
    """Return each example's mean logistic loss against its worse examples, or NaN if it has none."""
    with np.errstate(invalid="ignore"):
        losses = np.logaddexp(0, logits[pairs.worse] - logits[pairs.better])
        sums = np.bincount(pairs.better, losses, minlength=len(logits))
        means: F64 = sums / np.bincount(pairs.better, minlength=len(logits))
    return means


def pairs_in_slates(labels: F32, slates: I64) -> Pairs:
    """Pair the examples of each slate whose labels differ. Without such slates, pair any neighbors."""
    order = np.argsort(slates, kind="stable")
    distances = range(1, _NEIGHBORS + 1)
    earlier = np.concatenate([order[:-distance] for distance in distances])
    later = np.concatenate([order[distance:] for distance in distances])

    first = np.concatenate([earlier, later])
    second = np.concatenate([later, earlier])
    is_pair = labels[first] > labels[second]
    is_in_slate = is_pair & (slates[first] == slates[second])
    if is_in_slate.any():
        is_pair = is_in_slate
    return Pairs(first[is_pair], second[is_pair])
