"""The description of a predicted label that each checkpoint stores."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

# The running statistics of a label are at most a count, a mean and a spread.
STATISTICS_PER_LABEL = 3
# A feed's click regression has an input with this prefix for each label of its scorer.
SCORER_LOGIT = "feed: logit of "

_STATISTICS = "labels."
_NUMERIC_LOSSES = ("weighted_logistic", "poisson", "squared")


class LabelTarget(NamedTuple):
    """The quantity that a label predicts. It tells a renamed label from a replaced one.

    column: The label's column, or None if a checkpoint of an earlier release does not record it.
    positive_if: The rule that selects the column's positive values, if any.
    loss: The name of the loss.
    given: The name of the label that this one is conditional on, if any.
    """

    column: str | None
    positive_if: str | None
    loss: str
    given: str | None

    @property
    def is_numeric(self) -> bool:
        return self.loss in _NUMERIC_LOSSES


def statistics_variable(labels: Mapping[str, LabelTarget]) -> str:
    """Return the name of the dense variable with these labels' running statistics, as in Loss.variable.

    It is "base_rate" for one binary label, and "labels.LOSS" for one numeric label. Several labels are listed as
    NAME:LOSS, each with the chain of labels that it is conditional on: "labels.click:logistic,buy:logistic:click".
    """
    if len(labels) == 1:
        [target] = labels.values()
        return _STATISTICS + target.loss if target.is_numeric else "base_rate"

    entries = []
    for name, target in labels.items():
        words = [name, target.loss]
        condition = target.given
        while condition is not None:
            words.append(condition)
            condition = labels[condition].given
        entries.append(":".join(words))
    return _STATISTICS + ",".join(entries)
