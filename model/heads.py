"""Several labels of one model: each a head with a loss of its own; an example may lack some of them.

Labels, logits, predictions and errors are float32[n, heads]. A missing label is NaN, and its error 0: the example says
nothing to that head, and what heads share hears nothing of it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.errors import ModelError
from trilith.model.graph import joined
from trilith.model.loss import LOGISTIC, Loss, loss_of
from trilith.model.model import DenseShape
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, Bool
    from trilith.model.batch import Inputs
    from trilith.model.features.rows import Rows
    from trilith.model.graph import Value
    from trilith.model.labels import LabelSpec
    from trilith.model.model import Model

_HORIZON = 1e6
# How many floats are known of the labels of each head: what the loss that wants most does.
_KNOWN = 3


class Head(NamedTuple):
    """One label. name: as answers call it. weight: what its loss counts for beside the others."""

    name: str
    loss: Loss = LOGISTIC
    weight: float = 1.0


class HeadsLoss(Loss):
    """The sum of the losses of several heads, by weight. Where one name or loss is wanted, it is the first head's."""

    def __init__(self, heads: Sequence[Head]) -> None:
        self._heads = tuple(heads)
        self.heads = tuple(head.name for head in heads)
        first = heads[0].loss
        self.kind, self.name, self.of_numbers = first.kind, first.name, first.of_numbers
        # A store goes on with the same heads alone.
        self.variable = "labels." + ",".join(f"{head.name}:{head.loss.name}" for head in heads)

    def of_head(self, place: int) -> Loss:
        return self._heads[place].loss

    def predictions(self, logits: F32) -> F32:
        return _columns([h.loss.predictions(z) for h, z in zip(self._heads, logits.T, strict=True)])

    def graph(self, logits: Value) -> Value:
        return joined(
            [h.loss.graph(logits.columns(at, at + 1)) for at, h in enumerate(self._heads)]
        )

    def errors(self, logits: F32, predictions: F32, labels: F32) -> F32:
        found = np.zeros_like(logits)
        for at, head in enumerate(self._heads):
            given = ~np.isnan(labels[:, at])
            found[given, at] = np.float32(head.weight) * head.loss.errors(
                logits[given, at], predictions[given, at], labels[given, at]
            )
        return found

    def known_shape(self) -> DenseShape:
        """A row for each head."""
        optimizer = RunningMean(group=_KNOWN, horizon=_HORIZON)
        return DenseShape((len(self._heads), _KNOWN), optimizer=optimizer)

    def observed(self, labels: F32, weights: F32 | None, logits: F32, known: F32) -> F32:
        """A head without a label in the batch adds nothing."""
        found = np.zeros((len(self._heads), _KNOWN), np.float32)
        for at, head in enumerate(self._heads):
            given = ~np.isnan(labels[:, at])
            if given.any():
                own = None if weights is None else weights[given]
                seen = head.loss.observed(labels[given, at], own, logits[given, at], known[at])
                found[at, : len(seen)] = seen
        return found

    def logits(self, scores: F32, known: F32) -> F32:
        for at, head in enumerate(self._heads):
            own = known[at]
            if not head.loss.of_numbers:
                # As if one half had been seen before.
                count, mean = own[:2].tolist()
                own = np.array([count, (count * mean + 0.5) / (count + 1)], np.float32)
            scores[:, at] = head.loss.logits(scores[:, at].copy(), own)
        return scores

    def by_score(self, errors: F32, known: F32) -> F32:
        each = zip(self._heads, errors.T, known, strict=True)
        return _columns([head.loss.by_score(own, seen) for head, own, seen in each])


class OneHead:
    """A model of several labels as one of a single label, for predictions."""

    def __init__(self, model: Model, name: str) -> None:
        """name: of the label; "": the first. Raises ModelError for a name that is none of the model's."""
        several = loss_of(model)
        if name and name not in several.heads:
            known = ", ".join(several.heads) or "a single one"
            raise ModelError(f"there is no label {name!r}; the model has {known}")
        self._model = model
        self._place = several.heads.index(name) if name else 0
        self._of_several = bool(several.heads)
        self.loss = several.of_head(self._place) if isinstance(several, HeadsLoss) else several

    def forward(self, inputs: Inputs) -> F32:
        logits = self._model.forward(inputs)
        return logits[:, self._place] if self._of_several else logits


class HeadLabels:
    """The labels of several heads, in the place of one LabelSpec."""

    def __init__(self, heads: Sequence[Head], labels: Sequence[LabelSpec]) -> None:
        """labels: of each head."""
        self.loss: Loss = HeadsLoss(heads)
        self.columns = tuple(dict.fromkeys(label.column for label in labels))
        self._labels = tuple(labels)

    def extract(self, rows: Rows) -> F32:
        """Labels, float32[n, heads], NaN where one is missing.

        A row is rejected for a label that is there and cannot be used, and where all are missing. Raises FeatureError
        for a missing column.
        """
        found = np.empty((rows.size, len(self._labels)), np.float32)
        for at, label in enumerate(self._labels):
            own = rows.aside()
            found[:, at] = label.extract(own)
            for row, rejection in own.rejections.items():
                if rejection.is_missing:
                    found[row, at] = np.nan
                else:
                    rows.rejections.setdefault(row, rejection)
        without: Bool = np.isnan(found).sum(axis=1) == len(self._labels)
        rows.reject(without, "label", self._labels[0].column, "is missing, as are all others")
        return found


def _columns(each: Sequence[F32]) -> F32:
    return np.ascontiguousarray(np.stack(each, axis=1), np.float32)
