"""Recover the labels of a checkpoint from a release up to 2d85291, whose description does not list them."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.ps.labels import SCORER_LOGIT, LabelTarget, parse_statistics_variable
from trilith.ps.store.formats.worker_fields import read_worker_fields

if TYPE_CHECKING:
    from trilith.ps.store.description import ModelDescription

# Only a feed with several labels has this table. Its metrics cover only its first label.
_FEED_LABELS = "@label_sums"
# Without label statistics, a checkpoint does not show the loss of a label, so it is assumed.
_BINARY = LabelTarget(column=None, positive_if=None, loss="logistic", given=None)
_NUMERIC = LabelTarget(column=None, positive_if=None, loss="squared", given=None)


def with_recovered_labels(description: ModelDescription, worker: bytes) -> ModelDescription:
    """Return the description with the labels that the rest of its checkpoint shows, if it has none.

    worker: The checkpoint's serialized worker state, which includes the metrics.
    """
    if description.labels is not None:
        return description

    labels = _find_labels(description, worker)
    if not labels:
        return description
    return replace(description, labels=tuple(labels), label_targets=tuple(labels.values()))


def _find_labels(description: ModelDescription, worker: bytes) -> dict[str, LabelTarget]:
    """Look for the labels in the names of variables, a feed's inputs, the saved metrics, and then the recipe."""
    for name in description.dense:
        if labels := parse_statistics_variable(name):
            return labels
    if _FEED_LABELS in description.tables:
        return _labels_of_scorer(description)

    # A module with raw logits has no label statistics, whatever its number of labels.
    if any(name.startswith("module.") for name in description.dense):
        measured = _labels_in_metrics(worker)
        if measured is None:  # it may have several labels, so the recipe's one label could be wrong
            return {}
        if measured:
            return measured

    # The recipe has the encoding of a binary label, by its column.
    recipe = json.loads(description.recipe or "{}")
    encodings = recipe.get("labels", {}).get("value") or {}
    return dict.fromkeys(encodings, _BINARY) if len(encodings) == 1 else {}


def _labels_of_scorer(description: ModelDescription) -> dict[str, LabelTarget]:
    """Return the labels of a feed's multi-task scorer, whose logits are inputs of the click regression."""
    # A variable lists, for each axis, the (name, size) of the inputs along it, if they are known.
    axes = (parts for variable in description.dense.values() for parts in variable.parts if parts)
    inputs = (name for parts in axes for name, _ in parts)
    names = [name.removeprefix(SCORER_LOGIT) for name in inputs if name.startswith(SCORER_LOGIT)]
    return dict.fromkeys(names, _BINARY) if len(names) > 1 else {}


def _labels_in_metrics(worker: bytes) -> dict[str, LabelTarget] | None:
    """Return the labels of a multi-task model, {} for a single label, or None if the state is unreadable."""
    try:
        heads = read_worker_fields(worker)["metrics"]["spec"].get("heads", ())
    except KeyError, TypeError:
        return None
    return {name: _NUMERIC if is_numeric else _BINARY for name, is_numeric in heads}
