"""Recover the labels of a checkpoint from a release up to 2d85291, whose description does not list them."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

# Only a feed with several labels has this table. Its metrics cover only its first label.
_FEED_LABELS = "@label_sums"
# A feed's click regression has an input with this prefix for each label of its scorer.
_SCORER_LOGIT = "feed: logit of "

_STATISTICS = "labels."
_LOSS = (
    "logistic|fake_negative_weighted|fake_negative_calibration|weighted_logistic|poisson|squared"
)
# One label in the name of a statistics variable: NAME:LOSS, and then the chain of labels that it is conditional on.
# For example, "labels.click:logistic,buy:logistic:click" has two entries, and `buy` is conditional on `click`.
_ENTRY = re.compile(rf"(?P<name>.+?):(?P<loss>{_LOSS})(:(?P<conditions>[^,]+))?(,|$)")


class Label(NamedTuple):
    """The name of a label's loss, and that of the label on which it is conditional, if any."""

    loss: str
    given: str | None = None


# Without label statistics, a checkpoint does not show the loss of a label, so it is assumed.
_BINARY = Label("logistic")
_NUMERIC = Label("squared")


def find_labels(
    variables: Collection[str],
    tables: Collection[str],
    inputs: Iterable[str],
    read_worker: Callable[[], Mapping[str, Any]],
    recipe: str | None,
) -> dict[str, Label]:
    """Look for the labels in the names of variables, a feed's inputs, the saved metrics, and then the recipe.

    inputs: The names of the inputs of all dense variables.
    read_worker: Returns the members of the checkpoint's worker state, which includes the metrics.
    """
    for name in variables:
        if labels := parse_statistics_variable(name):
            return labels
    if _FEED_LABELS in tables:
        names = [
            name.removeprefix(_SCORER_LOGIT) for name in inputs if name.startswith(_SCORER_LOGIT)
        ]
        return dict.fromkeys(names, _BINARY) if len(names) > 1 else {}

    # A module with raw logits has no label statistics, whatever its number of labels.
    if any(name.startswith("module.") for name in variables):
        try:
            heads = read_worker()["metrics"]["spec"].get("heads", ())
        except KeyError, TypeError:
            return {}  # it may have several labels, so the recipe's one label could be wrong
        if heads:
            return {name: _NUMERIC if is_numeric else _BINARY for name, is_numeric in heads}

    # The recipe has the encoding of a binary label, by its column.
    encodings = json.loads(recipe or "{}").get("labels", {}).get("value") or {}
    return dict.fromkeys(encodings, _BINARY) if len(encodings) == 1 else {}


def parse_statistics_variable(variable: str) -> dict[str, Label]:
    """Return the labels that the statistics variable of a multi-task model names, or {} for another variable."""
    if not variable.startswith(_STATISTICS):
        return {}

    labels = {}
    for entry in _ENTRY.finditer(variable.removeprefix(_STATISTICS)):
        # The chain starts with the label's direct condition.
        conditions = entry["conditions"] or ""
        labels[entry["name"]] = Label(entry["loss"], given=conditions.split(":")[0] or None)

    are_conditions_known = all(label.given in (None, *labels) for label in labels.values())
    return labels if len(labels) > 1 and are_conditions_known else {}
