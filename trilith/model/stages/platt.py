"""Online Platt scaling, which calibrates each segment's predictions against recent outcomes (Platt 1999).

An online model follows a shift in the base rate slowly, because all of its weights must move. Platt scaling
has only an offset and a slope per segment, and adapts within a few thousand positives. It is a dense variable
that is fitted to progressive-validation predictions, and is pushed and replicated with the weights.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.candidates import Candidates
from trilith.model.model import DenseShape
from trilith.model.stages.stage import OutputStage, PipelineSpec
from trilith.ps.optimizers import RunningMean
from trilith.ps.optimizers.kernels.stacking import LARGEST_LOGIT

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch, Inputs
    from trilith.model.graph import GraphInputs, Value

SCALING = "platt_scaling"
# The state of a segment: its evidence (the sum of p (1 - p), roughly its positives), the offset, the mean and
# variance of its logits, and the slope minus 1.
_EVIDENCE, _OFFSET, _MEAN, _VARIANCE, _SLOPE = range(5)
_WIDTH = 5
# Prior evidence, which keeps the first positives from causing large swings.
_PRIOR = 20.0
# A variance floor that keeps the slope stable in segments whose logits barely vary.
_LEAST_VARIANCE = 0.25
# The largest change of the offset or the slope per batch.
_LARGEST_MOVE = 1.0
# These bound the slope minus 1, so logits are scaled by between 0.2 and 5.
_LEAST_SLOPE = -0.8
_LARGEST_SLOPE = 4.0
# A correct calibration loses this many nats to its input in at most one of a million batches (Markov's inequality).
_LARGEST_LOSS = math.log(1e6)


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
    def _fid_segments(self) -> dict[int, int]:
        return {fid: number for number, fid in enumerate(self.fids, start=1)}

    @cached_property
    def _fid_array(self) -> U64:
        return np.array(self.fids, np.uint64)

    def dense_shape(self) -> DenseShape:
        """Return the shape of the calibration variable, with one named row of 5 values per segment."""
        optimizer = RunningMean(group=_WIDTH, horizon=self.memory, prior=_PRIOR)
        named = ((f"segment {fid:016x}\t{self.feature}", 1) for fid in self.fids)
        parts = (("segment of all others", 1), *named), None
        return DenseShape((1 + len(self.fids), _WIDTH), optimizer=optimizer, parts=parts)

    def segments(self, batch: Batch) -> I64:
        """Return the segment of each example, as int64[size]."""
        if self.feature is None or not self.fids:
            return np.zeros(batch.size, np.int64)
        return self._lookup_segments(batch.columns[self.feature].fids)

    def _lookup_segments(self, fids: U64) -> I64:
        places = np.minimum(np.searchsorted(self._fid_array, fids), len(self._fid_array) - 1)
        segments: I64 = np.where(self._fid_array[places] == fids, places + 1, 0)
        return segments

    def coefficients(self, state: F32) -> tuple[F32, F32]:
        """Return the factor and the offset that calibrate each segment's logits.

        They expand logit + offset + stored slope * (logit - mean).
        """
        slopes = np.clip(state[:, _SLOPE], _LEAST_SLOPE, _LARGEST_SLOPE)
        return 1 + slopes, state[:, _OFFSET] - slopes * state[:, _MEAN]

    def apply_correction(self, logits: F32, segments: I64, state: F32) -> F32:
        """Return calibrated logits (float32[n]). `logits` must already be corrected for negative sampling."""
        factors, offsets = self.coefficients(state)
        calibrated: F32 = logits * factors[segments] + offsets[segments]
        return calibrated

    def segment_indices(self, given: Inputs | Candidates) -> int | I64:
        """Return the segment of each example (int64[n]), or one int if they share it, which is faster."""
        if self.feature is None or not self.fids:
            return 0
        fids = given.fids_of(self.feature)
        if len(fids) == 1:
            return self._fid_segments.get(fids.item(), 0)
        return self._lookup_segments(fids)

    def batch_update(self, batch: Batch, logits: F32, state: F32) -> F32:
        """Return the scaling update for a batch, in the form that RunningMean merges. logits: float32[size].

        This is one Newton step on each segment's logistic loss, separately for the offset and the slope. The
        slope pivots around the mean logit, which decouples the two. A segment whose correction clearly loses
        to its input on this batch has it halved instead (docs/design/optimizers.md#bounds).
        """
        assert batch.labels is not None  # noqa: S101  # training batches have labels
        update = np.zeros_like(state)
        if not batch.size:
            return update

        counts = batch.example_counts(batch.labels)
        weights: F64 = np.ones(batch.size) if counts is None else counts.astype(np.float64)
        if batch.sampling is not None:
            logits = logits + np.float32(batch.sampling.logit_shift)
        segments = self.segments(batch)
        calibrated = self.apply_correction(logits, segments, state).astype(np.float64)

        def sum_by_segment(values: F64) -> F64:
            return np.bincount(segments, values, len(state)).astype(np.float64)

        # With p = sigmoid(calibrated), these are w (label - p) and w p (1 - p). With bounded logits, a prediction
        # that rounds to 0 or 1 still counts, and can be corrected.
        residuals = weights * (batch.labels - 0.5 - 0.5 * np.tanh(0.5 * calibrated))
        curvatures = weights / (2 + 2 * np.cosh(calibrated.clip(-LARGEST_LOGIT, LARGEST_LOGIT)))
        all_evidence = sum_by_segment(curvatures)
        # Only the segments with examples in this batch are updated. `evidence`, `means` and `shares` cover just those.
        active = np.flatnonzero(all_evidence > 0)
        evidence = all_evidence[active]
        update[active, _EVIDENCE] = evidence

        # The pivot is a segment's stored mean logit, or the batch's if the segment is new.
        bounded = logits.clip(-LARGEST_LOGIT, LARGEST_LOGIT)
        means = sum_by_segment(curvatures * bounded)[active] / evidence
        pivots = np.zeros(len(state))
        pivots[active] = np.where(state[active, _EVIDENCE] > 0, state[active, _MEAN], means)
        centered = bounded - pivots[segments]
        update[active, _MEAN] = means
        update[active, _VARIANCE] = sum_by_segment(curvatures * centered**2)[active] / evidence

        # RunningMean moves a value by this share of the way to the pushed target.
        shares = evidence / (state[active, _EVIDENCE] + evidence + _PRIOR)

        def set_targets(
            column: int, gradients: F64, least: float | np.float32, most: float | np.float32
        ) -> None:
            """Push targets beyond the wanted values, so that moving by `shares` of the way lands on those values."""
            current = state[active, column]
            moves = np.clip(shares * gradients / evidence, -_LARGEST_MOVE, _LARGEST_MOVE)
            wanted = np.clip(current + moves, least, most)
            update[active, column] = current + (wanted - current) / shares

        variances = np.maximum(state[active, _VARIANCE], _LEAST_VARIANCE)
        slope_gradients = sum_by_segment(residuals * centered)[active] / variances
        set_targets(_OFFSET, sum_by_segment(residuals)[active], -LARGEST_LOGIT, LARGEST_LOGIT)
        set_targets(_SLOPE, slope_gradients, _LEAST_SLOPE, _LARGEST_SLOPE)

        # This is the log loss that calibration adds. Heavy weights count only by their effective sample size.
        added_losses = np.logaddexp(0, calibrated) - np.logaddexp(0, logits)
        added_losses -= batch.labels * (calibrated - logits)
        typical_weight = max(float(weights @ weights / (weights.sum() or 1)), 1.0)
        is_losing = sum_by_segment(weights * added_losses) > typical_weight * _LARGEST_LOSS

        # A target of 0 with as much evidence as the segment has so far halves its correction.
        update[is_losing, _EVIDENCE] += state[is_losing, _EVIDENCE] + _PRIOR
        update[is_losing, _OFFSET] = 0
        update[is_losing, _SLOPE] = 0
        return update


class CalibrationStage(OutputStage):
    """Applies Platt scaling. It is fitted to logits that are corrected for negative sampling."""

    name = SCALING

    def __init__(self, spec: PipelineSpec) -> None:
        super().__init__(spec)
        self._scaling: PlattScaling = spec.options[SCALING]
        # The latest state, with its coefficients.
        self._last: tuple[F32, tuple[F32, F32]] | None = None

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return {self.variable: self._scaling.dense_shape()}

    def apply(self, logits: F32, given: Inputs | Candidates) -> F32:
        state = given.dense[self.variable]
        # Requests reuse the coefficients of a model version, whose arrays are immutable.
        if self._last is None or self._last[0] is not state or not isinstance(given, Candidates):
            self._last = state, self._scaling.coefficients(state)
        factors, offsets = self._last[1]
        segments = self._scaling.segment_indices(given)

        # Training logits lack the correction for negative sampling, which the scaling expects.
        lacks_shift = self._shift and given.has_labels
        calibrated: F32 = (logits + self._shift if lacks_shift else logits) * factors[segments]
        calibrated += offsets[segments]
        return calibrated - self._shift if lacks_shift else calibrated

    def update(self, logits: F32, batch: Batch, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        return {self.variable: self._scaling.batch_update(batch, logits, dense[self.variable])}

    def to_onnx(self, logits: Value, given: GraphInputs) -> Value:
        """Add the scaling to an ONNX graph. Segments need the extra input `fids:FEATURE` (int64[n])."""
        scaling = self._scaling
        factors, offsets = scaling.coefficients(given.dense[self.variable])
        if not scaling.fids:
            return logits.scaled(factors[0], offsets[0])
        fids = logits.graph.add_input(f"fids:{scaling.feature}", np.int64).expand_dims(1)
        one_hot = fids.apply("Equal", np.array(scaling.fids, np.uint64).view(np.int64)).to_float()
        # An ID without its own segment has a row of zeros, and gets the values of segment 0.
        factor, offset = (
            one_hot @ (values[1:, None] - values[0]) + values[0] for values in (factors, offsets)
        )
        return logits.scaled(factor, offset)


def log_odds(probabilities: F32) -> F32:
    """Convert probabilities to log odds (float32[n]), clipped so that 0 and 1 stay finite."""
    bounded = np.clip(probabilities.astype(np.float64), 1e-12, 1 - 1e-9)
    return np.log(bounded / (1 - bounded)).astype(np.float32)
