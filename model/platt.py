"""Online Platt scaling, which calibrates each segment's predictions against recent outcomes (Platt 1999).

An online model follows a shift in the base rate slowly, because all of its weights must move. Platt scaling
has only an offset and a slope per segment, and adapts within a few thousand positives. It is a dense variable
that is fitted to progressive-validation predictions, and is pushed and replicated with the weights.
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
from trilith.model.scratch import SavedForward
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch, Inputs
    from trilith.model.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Layered, Model

SCALING = "platt_scaling"
# The state of a segment: its evidence (the sum of p (1 - p), roughly its positives), the offset, the mean and
# variance of its logits, and the slope minus 1.
_KNOWN, _OFFSET, _MEAN, _VARIANCE, _SLOPE = range(5)
_WIDTH = 5
# Prior evidence, which keeps the first positives from causing large swings.
_PRIOR = 20.0
# A variance floor that keeps the slope stable in segments whose logits barely vary.
_LEAST_VARIANCE = 0.25
# The largest change of the offset or the slope per batch.
_LARGEST_MOVE = 1.0
_LEAST_SLOPE, _LARGEST_SLOPE = -0.8, 4.0


class Coefficients(NamedTuple):
    """The logit factor and offset of each segment, both float32[1 + segments]."""

    factors: F32
    offsets: F32


@dataclass(frozen=True)
class PlattScaling:
    """Platt scaling (calibration) with a separate offset and slope for each segment of the traffic.

    feature: The feature whose values define the segments, or None for a single segment.
    fids: The sorted feature IDs that have their own segment. All other IDs share segment 0.
    memory: The approximate number of recent positive examples that each segment is fitted to.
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
        """Return the shape of the calibration variable, with one named row of 5 values per segment."""
        optimizer = RunningMean(group=_WIDTH, horizon=self.memory, prior=_PRIOR)
        own = ((f"segment {fid:016x}\t{self.feature}", 1) for fid in self.fids)
        parts = (("segment of all others", 1), *own), None
        return DenseShape((1 + len(self.fids), _WIDTH), optimizer=optimizer, parts=parts)

    def segments(self, batch: Batch) -> I64:
        """Return the segment of each example, as int64[size]."""
        if self.feature is None or not self.fids:
            return np.zeros(batch.size, np.int64)
        return self._segments_of(batch.columns[self.feature].fids)

    def _segments_of(self, fids: U64) -> I64:
        places = np.minimum(np.searchsorted(self._fids, fids), len(self._fids) - 1)
        found: I64 = np.where(self._fids[places] == fids, places + 1, 0)
        return found

    def coefficients(self, known: F32) -> Coefficients:
        """Return the factor and the offset that calibrate each segment's logits."""
        slopes = np.clip(known[:, _SLOPE], _LEAST_SLOPE, _LARGEST_SLOPE)
        return Coefficients(1 + slopes, known[:, _OFFSET] - slopes * known[:, _MEAN])

    def corrected(self, logits: F32, segments: I64, known: F32) -> F32:
        """Return calibrated logits (float32[n]). `logits` must already be corrected for negative sampling."""
        factors, offsets = self.coefficients(known)
        found: F32 = logits * factors[segments] + offsets[segments]
        return found

    def segments_of(self, candidates: Candidates, field: int) -> int | I64:
        """Return each candidate's calibration segment (int64[n]), or one int if all have the same segment."""
        if not self.fids:
            return 0
        at = candidates.order.tolist().index(field)
        n, shared = candidates.size, candidates.shared
        if at < shared:
            return self._numbers.get(int(candidates.fids[candidates.places[at]]), 0)
        begin = shared + (at - shared) * n
        return self._segments_of(candidates.fids[candidates.places[begin : begin + n]])

    def scaled(self, batch: Batch, logits: F32, known: F32) -> F32:
        """Return calibrated probabilities for a training batch, not corrected for negative sampling.

        After that correction, they equal the predictions that replicas serve.
        """
        shift = np.float32(0 if batch.sampling is None else batch.sampling.shift)
        return sigmoid(self.corrected(logits + shift, self.segments(batch), known) - shift)

    def observed(self, batch: Batch, logits: F32, known: F32) -> F32:
        """Return the scaling update for a batch, in the form that RunningMean merges. logits: float32[size].

        This is one Newton step on each segment's logistic loss, separately for the offset and the slope. The
        slope pivots around the mean logit, which decouples the two.
        """
        assert batch.labels is not None  # noqa: S101  # training batches have labels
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
    """A model wrapper that applies Platt scaling at inference. Batches with labels get unscaled logits."""

    def __init__(self, model: Model, scaling: PlattScaling) -> None:
        self.inner = model
        self.scaling = scaling
        self.loss = loss_of(model)
        self.initial_logit = initial_logit_of(model)
        self._pending: SavedForward[F32] = SavedForward()
        self._last: tuple[F32, int, list[tuple[float, float]], F32, F32] | None = None

    @property
    def row_width(self) -> int:
        return self.inner.row_width

    @property
    def leading_zeros(self) -> int:
        return self.inner.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the shapes of the wrapped model's dense variables and of the Platt scaling parameters."""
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
        # Cache the coefficients per model version, whose arrays are immutable.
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
        """Add the scaled model to an ONNX graph. Segments need the extra input `fids:FEATURE` (int64[n])."""
        logits, scaling = given.through(self.inner), self.scaling
        factors, offsets = scaling.coefficients(given.dense[SCALING])
        if not scaling.fids:
            return logits.scaled(factors[0], offsets[0])
        fids = logits.graph.input(f"fids:{scaling.feature}", np.int64).expanded(1)
        own = fids.then("Equal", np.array(scaling.fids, np.uint64).view(np.int64)).floats()
        factor, offset = (own @ (each[1:, None] - each[0]) + each[0] for each in (factors, offsets))
        return logits.scaled(factor, offset)

    def backward(self, dlogits: F32) -> Gradients:
        """Return the wrapped model's gradients, plus this batch's update to the calibration parameters."""
        inputs, logits = self._pending.take()
        found = self.inner.backward(dlogits)
        observed = self.scaling.observed(inputs.batch, logits, inputs.dense[SCALING])
        return Gradients(found.rows, {**found.dense, SCALING: observed})


class ScaledLayers(ScaledModel):
    """Platt scaling (calibration) for a factorization machine with dense layers, trained per example."""

    def __init__(self, model: LayeredModel, scaling: PlattScaling) -> None:
        super().__init__(model, scaling)
        self._layered = model

    def forward_layered(self, inputs: Inputs) -> Layered:
        return self._layered.forward_layered(inputs)

    def backward_layers(self, dlogits: F32) -> Gradients:
        return self._layered.backward_layers(dlogits)


def scaled(make_model: Callable[[], Model], scaling: PlattScaling) -> ScaledModel:
    """Create a model wrapped with Platt scaling. If the model is a LayeredModel, so is the wrapper."""
    model = make_model()
    if isinstance(model, LayeredModel):
        return ScaledLayers(model, scaling)
    return ScaledModel(model, scaling)


def scaling_of(model: object) -> PlattScaling | None:
    """Return a model's Platt scaling, or None if it has none."""
    found: PlattScaling | None = getattr(model, "scaling", None)
    return found


def log_odds(probabilities: F32) -> F32:
    """Convert probabilities to log odds (float32[n]), clipped so that 0 and 1 stay finite."""
    bounded = np.clip(probabilities.astype(np.float64), 1e-12, 1 - 1e-9)
    return np.log(bounded / (1 - bounded)).astype(np.float32)
