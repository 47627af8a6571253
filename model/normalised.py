"""What a model knows of its stream beside its weights: the rate of positives, and the spread of numbers.

Both are dense variables of the shard, moved by the same pushes as the weights, so that a resume, a replica and
a checkpoint have them as they were. A number is given to the model as its normal score: where its place among
all numbers of its column would be in a normal distribution. That is the usual (x - mean) / deviation for
numbers that are normal, its logarithm's for those whose logarithm is, and bounded for all others, so that
outliers, ids and timestamps do no harm and the unit does not matter.
"""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import NormalDist
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.batch import Gradients
from trilith.model.candidates import forward_candidates
from trilith.model.kernels.scores import normal_scores, normal_scores_of_few
from trilith.model.loss import LOGISTIC
from trilith.model.model import DenseShape, LayeredModel
from trilith.model.scratch import Pending
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.candidates import Candidates
    from trilith.model.features import FeatureLayout
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.loss import Loss
    from trilith.model.model import Layered, Model

QUANTILES = "quantiles"
# Denser in the middle, where most numbers are; beyond the last, one in 120, differences are noise.
SCORES: F32 = np.array(
    [-2.4, -2, -1.6, -1.2, -0.9, -0.6, -0.3, 0, 0.3, 0.6, 0.9, 1.2, 1.6, 2, 2.4], np.float32
)
_SHARES = np.array([NormalDist().cdf(float(score)) for score in SCORES])
# Quantiles of a batch are taken from so many of its rows: more say no more.
_SAMPLE_ROWS = 1_024
# Evenly spread (multiples of the golden ratio), and in step with no period that a log may have.
_PLACES = np.arange(_SAMPLE_ROWS) * (math.sqrt(5) - 1) / 2 % 1
# A log-normal number of deviation 3 has quantiles that grow like this.
_STRETCH = np.float32(4.0)
# Examples after which the past fades: numbers drift with prices and habits.
_HORIZON = 1e5
# A score beside which no offset costs precision.
_FAR = 2.0**40


class Normaliser:
    """Turns dense inputs into normal scores, and keeps the quantiles that this takes.

    layout.normalised says which. One thread's own.
    """

    def __init__(self, layout: FeatureLayout) -> None:
        self.names = layout.normalised
        self._width = layout.dense_width
        self._columns = np.array([layout.numbers.index(name) for name in self.names], np.int64)
        self._level: F32 = np.empty(len(SCORES), np.float32)

    def dense_shapes(self) -> dict[str, DenseShape]:
        """quantiles: for each normalised feature, how many numbers are in it, and the quantiles.

        The first row is no feature's, so that the variable stays when features come and go.
        """
        width = 1 + len(SCORES)
        parts = ((("", 1), *((name, 1) for name in self.names)), None)
        return {
            QUANTILES: DenseShape(
                (1 + len(self.names), width),
                parts=parts,
                optimizer=RunningMean(group=width, horizon=_HORIZON),
            )
        }

    def gradient(self, dense: F32) -> dict[str, F32]:
        """What a batch adds to the quantiles, in the form of RunningMean. dense: float32[n, k]."""
        if not self.names:
            return {}
        n = len(dense)
        sample = dense[:, self._columns]
        if n > _SAMPLE_ROWS:
            sample = sample[(_PLACES * n).astype(np.int64)]
        ranked = np.sort(sample, axis=0)  # NaN last
        counts = len(sample) - np.isnan(sample).sum(axis=0)
        whole = np.zeros((1 + len(self.names), 1 + len(SCORES)), np.float32)
        out = whole[1:]
        # Between the two nearest, unbiased in the median (Hyndman and Fan 1996, definition 8).
        last = np.maximum(counts - 1, 0)[:, None]
        at = np.clip(_SHARES * (counts[:, None] + 1 / 3) - 2 / 3, 0, last)
        low = at.astype(np.int64)
        high = np.minimum(low + 1, last)
        if len(sample):
            each = np.arange(len(self.names))[:, None]
            below, above = ranked[low, each], ranked[high, each]
            found = below + (at - low).astype(np.float32) * (above - below)
            out[:, 1:] = np.where(counts[:, None] > 0, _without_outliers(found), 0)
            out[:, 0] = counts * (n / len(sample))
        return {QUANTILES: whole}

    def scores(self, dense: F32, known: F32 | None, own: Mapping[str, F32]) -> F32:
        """dense (float32[n, k]) with the scores of normalised columns, a new array; the same if there are none.

        known: the quantiles as the shard has them. own: those of this very batch, by gradient(), which count
        where nothing is known; without any, a column is 0.
        """
        if not self.names or known is None:
            return dense
        unknown = known[:, 0] <= 0
        if own and unknown.any():
            known = np.where(unknown[:, None], own[QUANTILES], known)
        out = np.empty_like(dense)
        write = normal_scores_of_few if dense.size <= BRIEF else normal_scores
        write(
            np.ascontiguousarray(dense),
            self._columns,
            np.ascontiguousarray(known[1:]),
            SCORES,
            self._level,
            out,
        )
        return out

    def graph(self, numbers: Value, known: F32) -> Value:
        """What scores() gives: from the first level on, each stretch between two quantiles adds the share that lies below."""
        if not self.names:
            return numbers
        quantiles = np.zeros((self._width, len(SCORES)), np.float32)
        quantiles[self._columns] = np.maximum.accumulate(known[1:, 1:], axis=1)
        levels = self.scores(quantiles.T.copy(), known, {}).T
        least, most = self.scores(
            np.outer([-np.inf, np.inf], np.ones(self._width)).astype(np.float32), known, {}
        )
        gaps = np.diff(quantiles)
        shares = (numbers.expanded(2) - quantiles[:, :-1]).then("Div", np.where(gaps > 0, gaps, 1))
        found = (shares.then("Clip", 0.0, 1.0) * np.diff(levels)).sum(2) + levels[:, 0]
        found = numbers.then("Less", quantiles[:, 0]).then("Where", least, found)
        found = numbers.then("Greater", quantiles[:, -1]).then("Where", most, found)
        found = numbers.then("IsNaN").then("Where", 0.0, found)
        is_scored = np.isin(np.arange(self._width), self._columns)
        return numbers.graph.node("Where", is_scored, found, numbers)


def _without_outliers(quantiles: F32) -> F32:
    """The quantiles of small batches (float32[c, q]) with none that a single absurd number has moved far.

    From the middle outwards, each is at most _STRETCH times as far from the median as the one before.
    """
    middle = quantiles.shape[1] // 2
    distances = quantiles - quantiles[:, middle, None]
    for step in (1, -1):
        for at in range(middle + 2 * step, middle + (middle + 1) * step, step):
            limit = _STRETCH * np.abs(distances[:, at - step])
            bounded = np.clip(distances[:, at], -limit, limit)
            distances[:, at] = np.where(limit > 0, bounded, distances[:, at])
    return quantiles[:, middle, None] + distances


class Normalised:
    """A Model that another model is given normal scores by, and that begins at the mean of the labels observed.

    initial_bias: log-odds to begin at instead; None: what is observed. loss: what its logits are for. shift:
    added to logits that are no part of learning (model.calibration). Training and serving call the same forward;
    a batch with labels is one to learn from. initial_logit: what whoever learns without forward() has to add.
    """

    def __init__(
        self,
        model: Model,
        layout: FeatureLayout,
        initial_bias: float | None,
        loss: Loss = LOGISTIC,
        shift: float = 0.0,
    ) -> None:
        self.loss = loss
        self._shift = np.float32(shift)
        self.inner = model
        self._normaliser = Normaliser(layout)
        self._initial_bias = initial_bias
        self.initial_logit = initial_bias or 0.0
        self._quantiles: Mapping[str, F32] = {}
        self._pending: Pending[F32] = Pending()

    @property
    def row_width(self) -> int:
        return self.inner.row_width

    @property
    def leading_zeros(self) -> int:
        return self.inner.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Those of the model, quantiles, and what is known of all labels unless the bias is given."""
        shapes = {**self.inner.dense_shapes(), **self._normaliser.dense_shapes()}
        if self._initial_bias is None:
            shapes[self.loss.variable] = self.loss.known_shape()
        return shapes

    def forward(self, inputs: Inputs) -> F32:
        logits = self._logits(self.inner.forward(self._scored(inputs)), inputs.dense)
        self._pending.put(inputs, logits)
        if inputs.batch.labels is None:
            logits += self._shift
        return logits

    def forward_candidates(self, candidates: Candidates) -> F32:
        known = candidates.dense.get(QUANTILES)
        numbers = self._normaliser.scores(candidates.numbers, known, {})
        found = forward_candidates(self.inner, candidates.with_numbers(numbers))
        logits = self._logits(found, candidates.dense)
        if self._shift:
            logits += self._shift
        return logits

    def graph(self, given: GraphInputs) -> Value:
        numbers = self._normaliser.graph(given.numbers, given.dense[QUANTILES])
        scores = given._replace(numbers=numbers).through(self.inner)
        # Logits are a straight line of scores: two points say which.
        points = np.outer([0, _FAR], np.ones(max(len(self.loss.heads), 1))).astype(np.float32)
        offsets, far = self._logits(points, given.dense)
        return scores.scaled((far - offsets) / _FAR, offsets + self._shift)

    def _scored(self, inputs: Inputs) -> Inputs:
        """With normal scores in place of numbers."""
        batch = inputs.batch
        learning = batch.labels is not None
        self._quantiles = self._normaliser.gradient(batch.dense) if learning else {}
        dense = self._normaliser.scores(batch.dense, inputs.dense.get(QUANTILES), self._quantiles)
        if dense is batch.dense:
            return inputs
        return replace(inputs, batch=replace(batch, dense=dense))

    def _logits(self, found: F32, dense: Mapping[str, F32]) -> F32:
        """The logits, of what the model within says; in its place."""
        if self._initial_bias is None:
            return self.loss.logits(found, dense[self.loss.variable])
        found += np.float32(self._initial_bias)
        return found

    def _within(self, dlogits: F32, inputs: Inputs) -> F32:
        """The derivative by what the model within says."""
        if self._initial_bias is None:
            return self.loss.by_score(dlogits, inputs.dense[self.loss.variable])
        return dlogits

    def backward(self, dlogits: F32) -> Gradients:
        """Row and dense gradients of the last forward pass; for statistics, the batch's own."""
        inputs, logits = self._pending.take()
        found = self.inner.backward(self._within(dlogits, inputs))
        dense = {**found.dense, **self._quantiles}
        batch = inputs.batch
        if self._initial_bias is None and batch.labels is not None and len(batch.labels):
            known = inputs.dense[self.loss.variable]
            dense[self.loss.variable] = self.loss.observed(
                batch.labels, batch.weights, logits, known
            )
        return Gradients(found.rows, dense)


class NormalisedLayers(Normalised):
    """The same of a model with layers; whoever learns its linear part by example takes the labels down."""

    def __init__(
        self,
        model: LayeredModel,
        layout: FeatureLayout,
        initial_bias: float | None,
        loss: Loss = LOGISTIC,
        shift: float = 0.0,
    ) -> None:
        super().__init__(model, layout, initial_bias, loss, shift)
        self._layered = model

    def forward_layered(self, inputs: Inputs) -> Layered:
        found = self._layered.forward_layered(self._scored(inputs))
        logits = self._logits(found.logits, inputs.dense)
        self._pending.put(inputs, logits)
        return found._replace(logits=logits)

    def backward_layers(self, dlogits: F32) -> Gradients:
        """With the quantiles of the batch."""
        inputs, _ = self._pending.take()
        found = self._layered.backward_layers(self._within(dlogits, inputs))
        return Gradients(found.rows, {**found.dense, **self._quantiles})


def normalised(
    model: Model,
    layout: FeatureLayout,
    initial_bias: float | None,
    loss: Loss = LOGISTIC,
    shift: float = 0.0,
) -> Model:
    """The model, given normal scores and the observed rate; with layers still where it has them."""
    if isinstance(model, LayeredModel):
        return NormalisedLayers(model, layout, initial_bias, loss, shift)
    return Normalised(model, layout, initial_bias, loss, shift)


def initial_logit_of(model: object) -> float:
    """What is part of every logit of a model and is not learned: its attribute initial_logit, or else 0."""
    found: float = getattr(model, "initial_logit", 0.0)
    return found
