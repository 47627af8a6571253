"""The description of a predicted label that each checkpoint stores."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

# The running statistics of a label are at most a count, a mean and a spread.
STATISTICS_PER_LABEL = 3
# A feed's click regression has an input with this prefix for each label of its scorer.
SCORER_LOGIT = "feed: logit of "

_STATISTICS = "labels."
_BINARY_LOSSES = ("logistic", "fake_negative_weighted", "fake_negative_calibration")
_NUMERIC_LOSSES = ("weighted_logistic", "poisson", "squared")
_ANY_LOSS = "|".join(_BINARY_LOSSES + _NUMERIC_LOSSES)
# One label in the name of a statistics variable: NAME:LOSS, and then the chain of labels that it is conditional on.
# For example, "labels.click:logistic,buy:logistic:click" has two entries, and `buy` is conditional on `click`.
_ENTRY = re.compile(rf"(?P<name>.+?):(?P<loss>{_ANY_LOSS})(:(?P<conditions>[^,]+))?(,|$)")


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

    It is "base_rate" for one binary label, and "labels.LOSS" for one numeric label. Several labels are listed in the
    format of _ENTRY.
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


def parse_statistics_variable(variable: str) -> dict[str, LabelTarget]:
    """Return the labels that the statistics variable of a multi-task model names, or {} for another variable."""
    if not variable.startswith(_STATISTICS):
        return {}

    labels = {}
    for entry in _ENTRY.finditer(variable.removeprefix(_STATISTICS)):
        # The chain starts with the label's direct condition.
        conditions = entry["conditions"] or ""
        given = conditions.split(":")[0] or None
        labels[entry["name"]] = LabelTarget(
            column=None, positive_if=None, loss=entry["loss"], given=given
        )

    are_conditions_known = all(target.given in (None, *labels) for target in labels.values())
    return labels if len(labels) > 1 and are_conditions_known else {}
