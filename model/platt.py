"""Platt scaling at the door: predictions of each segment are put right by what came of the latest ones (Platt 1999).

A model that learns online follows a rate that has shifted, but every weight of it has to. The scaling has two numbers for a
segment, an offset and a slope, and follows within some thousand positives. It is a dense variable, moved by the same pushes as the
weights: it is learned where they are, from predictions made before their examples were learned from, and replicas get it with them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import Gradients
from trilith.model.candidates import forward_candidates
from trilith.model.loss import loss_of, sigmoid
from trilith.model.model import DenseShape, LayeredModel
from trilith.model.normalised import initial_logit_of
from trilith.model.scratch import Pending
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch, Inputs
    from trilith.model.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Layered, Model

SCALING = "platt_scaling"
# What is known of a segment: how much, in expected p (1 - p), which for small rates is in positives; the offset; the
# mean and the variance of its logits; the slope less one.
_KNOWN, _OFFSET, _MEAN, _VARIANCE, _SLOPE = range(5)
_WIDTH = 5
# How much counts as known before anything is, so that the first positives do not throw it about.
_PRIOR = 20.0
# Of a segment whose logits hardly vary, the slope stays where it is.
_LEAST_VARIANCE = 0.25
# One batch moves neither number by more.
_LARGEST_MOVE = 1.0
_LEAST_SLOPE, _LARGEST_SLOPE = -0.8, 4.0


class Coefficients(NamedTuple):
    """Of each segment, float32[1 + segments]."""

    factors: F32
    offsets: F32


@dataclass(frozen=True)
class PlattScaling:
    """An offset and a slope for each segment.

    feature: its values are the segments; None: there is one. fids: uint64 each, ascending: values with a segment of their own;
    all others share the first. memory: positives of a segment after which the past fades.
    """

    feature: str | None = None
    fids: tuple[int, ...] = ()
    memory: float = 500.0

    @cached_property
    def _numbers(self) -> dict[int, int]:
        return {fid: number for number, fid in enumerate(self.fids, start=1)}

    @cached_property
    def _fids(self) -> U64:
        return np.array(self.fids, np.uint64)

    def dense_shape(self) -> DenseShape:
        """float32[1 + segments, 5]. Each segment has a name, by which a job with other segments goes on with it."""
        optimizer = RunningMean(group=_WIDTH, horizon=self.memory, prior=_PRIOR)
        own = ((f"segment {fid:016x}\t{self.feature}", 1) for fid in self.fids)
        parts = (("segment of all others", 1), *own), None
        return DenseShape((1 + len(self.fids), _WIDTH), optimizer=optimizer, parts=parts)

    def segments(self, batch: Batch) -> I64:
        """The segment of each example, int64[size]."""
        if self.feature is None or not self.fids:
            return np.zeros(batch.size, np.int64)
        return self._segments_of(batch.columns[self.feature].fids)

    def _segments_of(self, fids: U64) -> I64:
        places = np.minimum(np.searchsorted(self._fids, fids), len(self._fids) - 1)
        found: I64 = np.where(self._fids[places] == fids, places + 1, 0)
        return found

    def coefficients(self, known: F32) -> Coefficients:
        """What logits of each segment are multiplied by, and what is added then."""
        slopes = np.clip(known[:, _SLOPE], _LEAST_SLOPE, _LARGEST_SLOPE)
        return Coefficients(1 + slopes, known[:, _OFFSET] - slopes * known[:, _MEAN])

    def corrected(self, logits: F32, segments: I64, known: F32) -> F32:
        """Logits for the whole stream, put right: float32[n], new."""
        factors, offsets = self.coefficients(known)
        found: F32 = logits * factors[segments] + offsets[segments]
        return found

    def segments_of(self, candidates: Candidates, field: int) -> int | I64:
        """The segment that all candidates share, which is the usual case, or int64[n]. field: the number of the feature."""
        if not self.fids:
            return 0
        at = candidates.order.tolist().index(field)
        n, shared = candidates.size, candidates.shared
        if at < shared:
            return self._numbers.get(int(candidates.fids[candidates.places[at]]), 0)
        begin = shared + (at - shared) * n
        return self._segments_of(candidates.fids[candidates.places[begin : begin + n]])

    def scaled(self, batch: Batch, logits: F32, known: F32) -> F32:
        """The probabilities of a batch to learn from, float32[size], on the scale of what is learned from: whoever corrects them for
        sampled negatives gets those that replicas give.
        """
        shift = np.float32(0 if batch.sampling is None else batch.sampling.shift)
        return sigmoid(self.corrected(logits + shift, self.segments(batch), known) - shift)

    def observed(self, batch: Batch, logits: F32, known: F32) -> F32:
        """What a batch says, in the form of RunningMean. logits: float32[size], as the model learns them.

        One step of Newton's method for the logistic loss of each segment, offset and slope apart: the slope is about the mean
        of the logits, so that neither has to wait for the other.
        """
        assert batch.labels is not None  # noqa: S101  # it is one to learn from
        found = np.zeros_like(known)
        if not batch.size:
            return found
        counts = batch.example_counts(batch.labels)
        weights: F64 = np.ones(batch.size) if counts is None else counts.astype(np.float64)
        whole = logits if batch.sampling is None else logits + np.float32(batch.sampling.shift)
        segments = self.segments(batch)
        predicted = sigmoid(self.corrected(whole, segments, known)).astype(np.float64)
        surplus = weights * (batch.labels - predicted)
        spread = weights * predicted * (1 - predicted)
        rows = len(known)

        def total(values: F64) -> F64:
            return np.bincount(segments, values, rows).astype(np.float64)

        more = total(spread)
        there = np.flatnonzero(more > 0)
        means = total(spread * whole)[there] / more[there]
        before = known[there, _KNOWN] > 0
        middle = np.zeros(rows)
        middle[there] = np.where(before, known[there, _MEAN], means)
        apart = whole - middle[segments]
        variances = total(spread * apart**2)[there] / more[there]
        least = _LARGEST_MOVE * (known[there, _KNOWN] + more[there] + _PRIOR) / more[there]
        found[there, _KNOWN] = more[there]
        found[there, _MEAN], found[there, _VARIANCE] = means, variances
        step = total(surplus)[there] / more[there]
        found[there, _OFFSET] = known[there, _OFFSET] + np.clip(step, -least, least)
        varies = np.maximum(known[there, _VARIANCE], _LEAST_VARIANCE)
        step = total(surplus * apart)[there] / more[there] / varies
        found[there, _SLOPE] = known[there, _SLOPE] + np.clip(step, -least, least)
        return found


class ScaledModel:
    """A Model whose predictions are scaled. What it learns from stays as it was: a batch with labels is one to learn from."""

    def __init__(self, model: Model, scaling: PlattScaling) -> None:
        self.inner = model
        self.scaling = scaling
        self.loss = loss_of(model)
        self.initial_logit = initial_logit_of(model)
        self._pending: Pending[F32] = Pending()
        self._last: tuple[F32, int, list[tuple[float, float]], F32, F32] | None = None

    @property
    def row_width(self) -> int:
        return self.inner.row_width

    @property
    def leading_zeros(self) -> int:
        return self.inner.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Those of the model, and the scaling."""
        return {**self.inner.dense_shapes(), SCALING: self.scaling.dense_shape()}

    def forward(self, inputs: Inputs) -> F32:
        logits = self.inner.forward(inputs)
        if inputs.batch.labels is None:
            segments = self.scaling.segments(inputs.batch)
            return self.scaling.corrected(logits, segments, inputs.dense[SCALING])
        self._pending.put(inputs, logits)
        return logits

    def forward_candidates(self, candidates: Candidates) -> F32:
        logits = forward_candidates(self.inner, candidates)
        known = candidates.dense[SCALING]
        # Computed once for each version of the weights, which are never changed.
        if self._last is None or self._last[0] is not known:
            factors, offsets = self.scaling.coefficients(known)
            names = [field.name for field in candidates.layout.fields]
            field = names.index(self.scaling.feature) if self.scaling.feature else 0
            pairs = list(zip(factors.tolist(), offsets.tolist(), strict=True))
            self._last = known, field, pairs, factors, offsets
        _, field, pairs, factors, offsets = self._last
        segments = self.scaling.segments_of(candidates, field)
        if isinstance(segments, int):
            factor, offset = pairs[segments]
            logits *= factor
            logits += offset
            return logits
        logits *= factors[segments]
        logits += offsets[segments]
        return logits

    def graph(self, given: GraphInputs) -> Value:
        """With one more input where there are segments: `fids:FEATURE`, int64[n]."""
        logits, scaling = given.through(self.inner), self.scaling
        factors, offsets = scaling.coefficients(given.dense[SCALING])
        if not scaling.fids:
            return logits.scaled(factors[0], offsets[0])
        fids = logits.graph.input(f"fids:{scaling.feature}", np.int64).expanded(1)
        own = fids.then("Equal", np.array(scaling.fids, np.uint64).view(np.int64)).floats()
        factor, offset = (own @ (each[1:, None] - each[0]) + each[0] for each in (factors, offsets))
        return logits.scaled(factor, offset)

    def backward(self, dlogits: F32) -> Gradients:
        """Those of the model, and what the batch says of its predictions."""
        inputs, logits = self._pending.take()
        found = self.inner.backward(dlogits)
        observed = self.scaling.observed(inputs.batch, logits, inputs.dense[SCALING])
        return Gradients(found.rows, {**found.dense, SCALING: observed})


class ScaledLayers(ScaledModel):
    """The same of a model with layers; whoever learns its linear part by example says what came of predictions."""

    def __init__(self, model: LayeredModel, scaling: PlattScaling) -> None:
        super().__init__(model, scaling)
        self._layered = model

    def forward_layered(self, inputs: Inputs) -> Layered:
        return self._layered.forward_layered(inputs)

    def backward_layers(self, dlogits: F32) -> Gradients:
        return self._layered.backward_layers(dlogits)


def scaled(make_model: Callable[[], Model], scaling: PlattScaling) -> ScaledModel:
    """A model with scaled predictions; with layers still where it has them."""
    model = make_model()
    if isinstance(model, LayeredModel):
        return ScaledLayers(model, scaling)
    return ScaledModel(model, scaling)


def scaling_of(model: object) -> PlattScaling | None:
    """How a model's predictions are scaled: its attribute scaling; None: they are not."""
    found: PlattScaling | None = getattr(model, "scaling", None)
    return found


def log_odds(probabilities: F32) -> F32:
    """Of probabilities, float32[n]; finite at 0 and 1 as well."""
    bounded = np.clip(probabilities.astype(np.float64), 1e-12, 1 - 1e-9)
    return np.log(bounded / (1 - bounded)).astype(np.float32)
