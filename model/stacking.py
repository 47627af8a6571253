"""Stacking: a logistic regression on the statistics corrects the logit of the job's model (ADR 0097).

Statistics are many and strongly correlated, so gradient steps learn their weights slowly and noisily. The
regression (ps.optimizers.stacking) knows their covariance. The model beneath it trains on its own errors, and
only its hidden layers read a few statistics.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.batch import Gradients
from trilith.model.candidates import forward_candidates
from trilith.model.features.statistic import VIEW
from trilith.model.loss import loss_of, sigmoid
from trilith.model.model import DenseShape, LayeredModel
from trilith.model.models.linear import LINEAR
from trilith.model.normalised import initial_logit_of
from trilith.model.scratch import SavedForward
from trilith.ps.optimizers.kernels import stacking as terms
from trilith.ps.optimizers.stacking import StackedRegression, examples_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch, Inputs
    from trilith.model.candidates import Candidates
    from trilith.model.features import FeatureLayout
    from trilith.model.features.statistic import Statistic
    from trilith.model.features.statistics import Statistics
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Layered, Model

STACKING = "stacking"
# The cost of the regression grows with the square of its terms.
MOST_STATISTICS = 256
# The number of stumps per linear term, and its bounds.
_PER_TERM, _FEWEST_STUMPS, _MOST_STUMPS = 4 / 3, 32, 128


@dataclass(frozen=True)
class Stacking:
    """The division of a job's numeric inputs between its model and the regression.

    layout: The job's layout. has_layers: Whether the model has hidden layers.
    shift: The logit correction for negative sampling, which the model adds to batches without labels.
    """

    layout: FeatureLayout
    statistics: Statistics
    has_layers: bool
    shift: float = 0.0

    def _is_for_model(self, one: Statistic) -> bool:
        if one.measure == "mean":
            return True
        if self.has_layers and self.statistics.depend_on_slate:
            return True
        longest = self.statistics.windows_s[-1]
        chosen = (one.measure, one.window_s) == ("rate", longest)
        return self.has_layers and (chosen or (one.measure, one.outcome) == ("since", VIEW))

    @cached_property
    def inner_layout(self) -> FeatureLayout:
        """The layout of the model beneath the regression."""
        hidden = {one.name for one in self.statistics.inputs if not self._is_for_model(one)}
        return replace(
            self.layout,
            numbers=tuple(name for name in self.layout.numbers if name not in hidden),
            normalised=tuple(name for name in self.layout.normalised if name not in hidden),
            counted=self.layout.counted - len(hidden),
        )

    @cached_property
    def kept(self) -> I64:
        """The columns of the numeric inputs that the model reads."""
        return np.flatnonzero(np.isin(self.layout.numbers, self.inner_layout.numbers))

    @cached_property
    def _linear(self) -> list[str]:
        # A mean can have any scale. The age of a frequent ID grows with time, so a slope would extrapolate.
        return [one.name for one in self.statistics.inputs if one.measure not in ("mean", "age")]

    @cached_property
    def taken_over(self) -> I64:
        """The indexes of the model's numeric inputs whose linear weights only the regression learns."""
        return np.flatnonzero(np.isin(self.inner_layout.numbers, self._linear))

    @cached_property
    def _columns(self) -> I64:
        spans = self.layout.spans.items()
        return np.array([one.start for name, one in spans if name not in self.layout.vectors])

    def dense_shape(self) -> DenseShape:
        """Return the shape of the regression's variable."""
        names = [self.layout.numbers[at] for at in self._columns]
        linear = tuple(np.flatnonzero(np.isin(names, self._linear)).tolist())
        stumps = min(max(int(_PER_TERM * len(linear)), _FEWEST_STUMPS), _MOST_STUMPS)
        optimizer = StackedRegression(len(names), linear, stumps)
        parts = (("", terms.INPUTS), *((name, 1) for name in names), ("stumps\t", optimizer.stumps))
        return DenseShape(optimizer.shape, parts=(parts, None), optimizer=optimizer)

    def corrected(self, numbers: F32, logits: F32, known: F32, shift: float = 0.0) -> F32:
        """Return new logits with the regression's terms. `shift` is the offset that `logits` include."""
        found: F32 = logits - np.float32(shift)
        add = terms.add_terms_to_few if numbers.size <= BRIEF else terms.add_terms
        add(np.ascontiguousarray(numbers), self._columns, known, found)
        if shift:
            found += np.float32(shift)
        return found

    def observed(self, batch: Batch, logits: F32) -> dict[str, F32]:
        """Return the regression's update for a training batch, given the model's logits before it trained."""
        if batch.labels is None or not batch.size:
            return {}
        return {
            STACKING: examples_of(batch.dense, self._columns, logits, batch.labels, batch.weights)
        }

    def graph(self, numbers: Value, logits: Value, known: F32) -> Value:
        """Add corrected() to an ONNX graph."""
        first = terms.INPUTS + len(self._columns)
        (intercept, *_), (slope, center, *_) = known[: terms.INPUTS]
        bounded = (logits - self.shift).then("Clip", -terms.LARGEST_LOGIT, terms.LARGEST_LOGIT)
        found: Value = logits + (bounded - center).scaled(slope, intercept)
        plain = numbers.then("Gather", self._columns, axis=1)
        used = np.maximum(known[first:, terms.INPUT].astype(np.int64) - terms.INPUTS, 0)
        split = plain.then("Gather", used, axis=1)
        for given, values, rows in (
            (
                plain,
                plain.then("Clip", -terms.LARGEST_INPUT, terms.LARGEST_INPUT),
                known[terms.INPUTS : first],
            ),
            (split, split.then("Greater", known[first:, terms.THRESHOLD]).floats(), known[first:]),
        ):
            centered = given.then("IsNaN").then("Where", 0.0, values - rows[:, terms.MEAN])
            found += centered @ rows[:, terms.WEIGHT, None]
        return found


class StackedModel:
    """A model wrapper that adds the regression's terms to the logits. The wrapped model trains without them."""

    def __init__(self, model: Model, stacking: Stacking) -> None:
        self.inner = model
        self.stacking = stacking
        self.loss = loss_of(model)
        self.initial_logit = initial_logit_of(model)
        self._pending: SavedForward[F32] = SavedForward()

    @property
    def row_width(self) -> int:
        return self.inner.row_width

    @property
    def leading_zeros(self) -> int:
        return self.inner.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the shapes of the wrapped model's dense variables and of the regression."""
        return {**self.inner.dense_shapes(), STACKING: self.stacking.dense_shape()}

    def _narrowed(self, inputs: Inputs) -> Inputs:
        dense = inputs.batch.dense.take(self.stacking.kept, axis=1)
        return replace(inputs, batch=replace(inputs.batch, dense=dense))

    def forward(self, inputs: Inputs) -> F32:
        logits, batch = self.inner.forward(self._narrowed(inputs)), inputs.batch
        self._pending.put(inputs, logits)
        shift = self.stacking.shift if batch.labels is None else 0.0
        return self.stacking.corrected(batch.dense, logits, inputs.dense[STACKING], shift)

    def forward_candidates(self, candidates: Candidates) -> F32:
        stacking, numbers = self.stacking, candidates.numbers
        own = candidates._replace(
            layout=stacking.inner_layout, numbers=numbers.take(stacking.kept, axis=1)
        )
        logits = forward_candidates(self.inner, own)
        return stacking.corrected(numbers, logits, candidates.dense[STACKING], stacking.shift)

    def graph(self, given: GraphInputs) -> Value:
        numbers = given.numbers.then("Gather", self.stacking.kept, axis=1)
        logits = given._replace(numbers=numbers).through(self.inner)
        return self.stacking.graph(given.numbers, logits, given.dense[STACKING])

    def backward(self, dlogits: F32) -> Gradients:
        """Return the gradients of the wrapped model's own loss, and the regression's update.

        `dlogits` only selects the examples: those with a zero are left out.
        """
        inputs, logits = self._pending.take()
        batch, weights = inputs.batch, (dlogits != 0).astype(np.float32)
        assert batch.labels is not None  # noqa: S101  # training batches have labels
        if batch.weights is not None:
            weights *= batch.weights
        found = self.inner.backward((sigmoid(logits) - batch.labels) * weights)
        found.dense[LINEAR][1 + self.stacking.taken_over] = 0
        observed = self.stacking.observed(replace(batch, weights=weights), logits)
        return Gradients(found.rows, {**found.dense, **observed})


class StackedLayers(StackedModel):
    """Stacking on a factorization machine with layers. Its per-example learner applies the regression."""

    def __init__(self, model: LayeredModel, stacking: Stacking) -> None:
        super().__init__(model, stacking)
        self._layered = model

    def forward_layered(self, inputs: Inputs) -> Layered:
        found = self._layered.forward_layered(self._narrowed(inputs))
        self._pending.put(inputs, found.logits)
        found.inputs[:, self.stacking.taken_over] = 0
        return found

    def backward_layers(self, dlogits: F32) -> Gradients:
        """Return the layers' gradients and, if the labels were delayed, the regression's update.

        The logits of per-example training already know the batch's earlier labels, which a served one did not.
        """
        inputs, logits = self._pending.take()
        found = self._layered.backward_layers(dlogits)
        if inputs.batch.served is None:
            return found
        return Gradients(
            found.rows, {**found.dense, **self.stacking.observed(inputs.batch, logits)}
        )


def stacked(make_model: Callable[[], Model], stacking: Stacking) -> StackedModel:
    """Create a model for `stacking.inner_layout`, and wrap it. If it is a LayeredModel, so is the wrapper."""
    model = make_model()
    if isinstance(model, LayeredModel):
        return StackedLayers(model, stacking)
    return StackedModel(model, stacking)


def stacking_of(model: object) -> Stacking | None:
    """Return the stacking of a model or of a model that it wraps, or None if there is none."""
    while model is not None and not isinstance(model, StackedModel):
        model = getattr(model, "inner", None)
    return None if model is None else model.stacking
