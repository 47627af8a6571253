"""Losses and labels for multi-task models, which have one output head per label.

Labels, logits, predictions and errors are float32[n, heads]. A missing label is NaN and has error 0, so it
affects neither its head nor the shared parameters.
"""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.reasons import Reason, ReasonCode
from trilith.model.errors import ModelError
from trilith.model.graph import concat_tensors
from trilith.model.labeling.target import Target
from trilith.model.loss import LOGISTIC, Loss
from trilith.model.model import DenseShape
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, Bool
    from trilith.model.batch import Inputs
    from trilith.model.features.rows import InputRows
    from trilith.model.graph import Value
    from trilith.model.labeling.labels import LabelSpec
    from trilith.model.model import Model

# The label statistics are running means over about this many labels.
_HORIZON = 1e6
# The number of label statistics kept per head: the most that any loss needs.
_STATS_WIDTH = 3


class Head(NamedTuple):
    """One label of a multi-task model, with its name in responses, its loss and the weight of that loss.

    conditions: The indices of the label that it is `given`, of the label which that one is given, and so on.
    """

    name: str
    loss: Loss = LOGISTIC
    weight: float = 1.0
    conditions: tuple[int, ...] = ()


class HeadsLoss(Loss):
    """The weighted sum of the losses of several heads. `kind` and `name` are those of the first head."""

    def __init__(self, heads: Sequence[Head]) -> None:
        self._heads = tuple(heads)
        self.heads = tuple(head.name for head in heads)
        first = heads[0].loss
        self.kind = first.kind
        self.name = first.name
        self.of_numbers = first.of_numbers
        # The name encodes the heads, so a checkpoint only resumes with the same heads.
        self.variable = "labels." + ",".join(
            ":".join([head.name, head.loss.name, *(heads[index].name for index in head.conditions)])
            for head in heads
        )

    @property
    def logistic_labels(self) -> list[str]:
        return [head.name for head in self._heads if head.loss.logistic_labels]

    @property
    def numeric_labels(self) -> list[str]:
        return [head.name for head in self._heads if head.loss.of_numbers]

    def head_loss(self, place: int) -> Loss:
        return self._heads[place].loss

    def predictions(self, logits: F32) -> F32:
        return _stack_columns(
            [h.loss.predictions(z) for h, z in zip(self._heads, logits.T, strict=True)]
        )

    def to_onnx(self, logits: Value) -> Value:
        return concat_tensors(
            [
                h.loss.to_onnx(logits.columns(index, index + 1))
                for index, h in enumerate(self._heads)
            ]
        )

    def logit_gradients(self, logits: F32, predictions: F32, labels: F32) -> F32:
        gradients = np.zeros_like(logits)
        for index, head in enumerate(self._heads):
            has_label = ~np.isnan(labels[:, index])
            gradients[has_label, index] = np.float32(head.weight) * head.loss.logit_gradients(
                logits[has_label, index], predictions[has_label, index], labels[has_label, index]
            )
        return gradients

    def label_weights(self, predictions: F32, labels: F32) -> F32:
        columns = zip(self._heads, predictions.T, labels.T, strict=True)
        weights = np.column_stack([h.weight * h.loss.label_weights(p, y) for h, p, y in columns])
        return np.where(np.isnan(labels), np.float32(0), weights)

    def label_stats_shape(self) -> DenseShape:
        """Return the shape of the label statistics, which have one row per head."""
        optimizer = RunningMean(group=_STATS_WIDTH, horizon=_HORIZON)
        return DenseShape((len(self._heads), _STATS_WIDTH), optimizer=optimizer)

    def label_stats(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:
        """Return the batch's label statistics by head. A head with no labels in the batch gets zeros."""
        stats = np.zeros((len(self._heads), _STATS_WIDTH), np.float32)
        for index, head in enumerate(self._heads):
            has_label = ~np.isnan(labels[:, index])
            if has_label.any():
                head_weights = None if weights is None else weights[has_label]
                head_stats = head.loss.label_stats(
                    labels[has_label, index], head_weights, logits[has_label, index], known[index]
                )
                stats[index, : len(head_stats)] = head_stats
        return stats

    def logits(self, scores: F32, known: F32) -> F32:
        """Turn the model's scores into logits, in place. `known` has each head's stored label statistics."""
        for index, head in enumerate(self._heads):
            head_stats = known[index]
            if not head.loss.of_numbers:
                # Use a prior of one label with the value 0.5.
                count, mean = head_stats[:2].tolist()
                head_stats = np.array([count, (count * mean + 0.5) / (count + 1)], np.float32)
            scores[:, index] = head.loss.logits(scores[:, index].copy(), head_stats)
        return scores

    def score_gradients(self, errors: F32, known: F32) -> F32:
        per_head = zip(self._heads, errors.T, known, strict=True)
        return _stack_columns(
            [
                head.loss.score_gradients(head_errors, head_stats)
                for head, head_errors, head_stats in per_head
            ]
        )


class SingleHeadView:
    """An inference-only view of a multi-task model that predicts a single label."""

    def __init__(self, model: Model, several: Loss, name: str) -> None:
        """Select the label `name`, or the first if it is empty. Raises ModelError for an unknown name."""
        if name and name not in several.heads:
            known = ", ".join(several.heads) or "only one label"
            raise ModelError(f"unknown label {name!r}; the model has {known}")
        self._model = model
        self._head_index = several.heads.index(name) if name else 0
        self._is_multi_head = bool(several.heads)
        self.loss = (
            several.head_loss(self._head_index) if isinstance(several, HeadsLoss) else several
        )

    def forward(self, inputs: Inputs) -> F32:
        logits = self._model.forward(inputs)
        return logits[:, self._head_index] if self._is_multi_head else logits


class HeadLabels(Target):
    """The label specifications of a multi-task model, usable in place of a single LabelSpec."""

    def __init__(self, heads: Sequence[Head], labels: Sequence[LabelSpec]) -> None:
        self.loss: Loss = HeadsLoss(heads)
        self._labels = tuple(labels)
        self._conditions = tuple(head.conditions for head in heads)

    @property
    def columns(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(label.column for label in self._labels))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, HeadLabels) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash((self.loss, self._labels))

    def without_conditions(self) -> HeadLabels:
        """Return a reader for the records of single actions, which do not show whether a condition was met."""
        other = copy(self)
        other._conditions = ((),) * len(self._labels)  # noqa: SLF001  # of this class
        return other

    def extract(self, rows: InputRows) -> F32:
        """Return the labels as float32[n, heads], with NaN if a label is missing or its condition is not met.

        Rejects a row if a label that counts is invalid, or if all are missing. Raises FeatureError if a column
        is missing.
        """
        labels = np.empty((rows.size, len(self._labels)), np.float32)
        # A condition has a shorter chain than the labels that depend on it, so it is read before them.
        by_chain_length = sorted(enumerate(self._conditions), key=lambda pair: len(pair[1]))
        for index, conditions in by_chain_length:
            view = rows.isolated_view()
            labels[:, index] = self._labels[index].extract(view)
            if conditions:
                # The nearest condition suffices, because it is NaN if one of its own conditions is not met.
                is_unmet = labels[:, conditions[0]] != 1
                drop_unmet_labels(rows, self.loss.heads[index], labels[:, index], is_unmet)
            # A missing label, or an invalid one whose condition is not met (NaN by now), does not reject its row.
            for row, rejection in view.rejections.items():
                if rejection.is_missing or np.isnan(labels[row, index]):
                    labels[row, index] = np.nan
                else:
                    rows.rejections.setdefault(row, rejection)

        has_no_label: Bool = np.isnan(labels).sum(axis=1) == len(self._labels)
        problem = Reason("is missing, as are all others", ReasonCode.NO_LABEL)
        rows.reject(has_no_label, "label", self._labels[0].column, problem)
        return labels


def drop_unmet_labels(rows: InputRows, name: str, labels: F32, is_unmet: Bool) -> None:
    """Set `labels` to NaN in place if their condition is not met, and warn if any of those were positive."""
    if (labels[is_unmet] > 0).any():
        rows.notes.add(
            f"label {name} has positive values that are ignored, because their `given` condition is not "
            "met; remove `given` if predictions should include them"
        )
    labels[is_unmet] = np.nan


def _stack_columns(arrays: Sequence[F32]) -> F32:
    return np.ascontiguousarray(np.stack(arrays, axis=1), np.float32)
