"""Stacking: a regression on the statistics corrects the logit of the job's model (docs/design/optimizers.md#stacking).

Statistics are many and strongly correlated, so gradient steps learn their weights slowly and noisily. The
regression (ps.optimizers.stacking) knows their covariance. The model beneath it trains on its own errors, and
only its hidden layers read a few statistics.

The regression has linear terms and *stumps*, which are decision trees with one split. A job's numeric inputs are
ordered as its own numbers, then `layout.paired` counts of feature pairs, and last `layout.counted` statistics.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, cast

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.features.statistic import VIEW
from trilith.model.labeling.outliers import extremes_variable_name, prediction_range
from trilith.model.loss import NumericLoss
from trilith.model.model import DenseShape
from trilith.model.stages.normalized import Normaliser
from trilith.model.stages.stage import InputStage, OutputStage, PipelineSpec
from trilith.ps.optimizers.kernels import stacking as terms
from trilith.ps.optimizers.links import LinkLoss
from trilith.ps.optimizers.stacking import (
    INFLUENCE,
    StackedRegression,
    add_terms_to_logits,
    bound_logits,
    least_sample_share,
    pack_examples,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch, Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.features.candidates import Candidates
    from trilith.model.features.statistic import Statistic
    from trilith.model.features.statistics import Statistics
    from trilith.model.graph import GraphInputs, Value
    from trilith.ps.optimizers.links import Link

STACKING = "stacking"
# The cost of the regression grows with the square of its terms. Further statistics have only stumps.
_MOST_LINEAR = 384
# The number of stumps per linear term, and its bounds.
_STUMPS_PER_TERM = 4 / 3
_FEWEST_STUMPS = 32
_MOST_STUMPS = 128
# Fitting this many examples per second of event time takes a few percent of a core.
_FITTED_PER_S = 25_000
# A batch of up to this size may be one slate, and so does not show the stream's rate.
_LARGEST_BURST = 512
# A batch of this size costs a shard little beyond its fixed cost, so a slow stream is not sampled.
_SMALLEST_SAMPLE = 64
# The rate of a stream is measured over this many parts of a batch.
_TIMED_PARTS = 7


@dataclass(frozen=True)
class Stacking:
    """The division of a job's numeric inputs between its model and the regression.

    layout: The job's layout. has_layers: Whether the model has hidden layers.
    required: The statistics that the model reads, if they are prescribed.
    is_legacy: Whether the store predates the limit on linear terms, and stacking with slates.
    """

    layout: FeatureLayout
    statistics: Statistics | None
    has_layers: bool
    required: frozenset[str] = frozenset()
    is_legacy: bool = False

    @property
    def _input_statistics(self) -> tuple[Statistic, ...]:
        return () if self.statistics is None else self.statistics.inputs

    @property
    def _pair_count_names(self) -> tuple[str, ...]:
        end = self.layout.dense_width - self.layout.counted
        return self.layout.numbers[end - self.layout.paired : end]

    @cached_property
    def keeps_all_model_inputs(self) -> bool:
        """Whether the model still learns weights for all statistics, which ranks the first slates better."""
        return not self.is_legacy and any(
            statistic.context == "rank" for statistic in self._input_statistics
        )

    def _is_model_input(self, statistic: Statistic) -> bool:
        """Return whether the model beneath the regression reads a statistic too."""
        assert self.statistics is not None  # noqa: S101  # it has this statistic
        if self.required:
            return statistic.name in self.required
        if statistic.measure == "mean" or self.keeps_all_model_inputs:
            return True
        if not self.has_layers:
            return False
        if self.is_legacy and self.statistics.has_slate_statistics:
            return True

        longest_s = self.statistics.windows_s[-1]
        is_longest_rate = statistic.measure == "rate" and statistic.window_s == longest_s
        is_time_since_view = statistic.measure == "since" and statistic.outcome == VIEW
        return is_longest_rate or is_time_since_view

    @cached_property
    def inner_model_layout(self) -> FeatureLayout:
        """The layout of the model beneath the regression."""
        removed = {
            statistic.name
            for statistic in self._input_statistics
            if not self._is_model_input(statistic)
        }
        counted = self.layout.counted - len(removed)
        removed.update(self._pair_count_names)
        return replace(
            self.layout,
            numbers=tuple(name for name in self.layout.numbers if name not in removed),
            normalised=tuple(name for name in self.layout.normalised if name not in removed),
            counted=counted,
            paired=0,
        )

    @cached_property
    def linear_inputs(self) -> list[str]:
        """The inputs whose linear weights the regression learns."""
        # A mean can have any scale. The age of a frequent ID grows with time, so a slope would extrapolate.
        linear = [
            statistic
            for statistic in self._input_statistics
            if statistic.measure not in ("mean", "age")
        ]
        # Counts are dropped first, because rates repeat much of them. Short windows are the noisiest.
        linear.sort(key=lambda statistic: (statistic.measure == "count", -statistic.window_s))
        if not self.is_legacy:
            linear = linear[:_MOST_LINEAR]
        return [*self._pair_count_names, *(statistic.name for statistic in linear)]


class StatisticsFilter(InputStage):
    """Removes the statistics that only the regression reads from the core's inputs."""

    name = STACKING

    def __init__(self, spec: PipelineSpec) -> None:
        super().__init__(spec)
        stacking: Stacking = spec.options[STACKING]
        self.layout = stacking.inner_model_layout
        self.unweighted = [] if stacking.keeps_all_model_inputs else stacking.linear_inputs
        self._kept_columns = np.flatnonzero(np.isin(spec.layout.numbers, self.layout.numbers))

    def apply(self, numbers: F32, dense: Mapping[str, F32], updates: dict[str, F32] | None) -> F32:  # noqa: ARG002
        return numbers.take(self._kept_columns, axis=1)

    def to_onnx(self, numbers: Value, dense: Mapping[str, F32]) -> Value:  # noqa: ARG002
        return numbers.apply("Gather", self._kept_columns, axis=1)


class StackingStage(OutputStage):
    """Adds the regression's terms to the logits. It is fitted without the correction for negative sampling."""

    name = STACKING
    prefers_batch_logits = True
    _link: Link = "logit"
    # The names of the job's own numbers that get linear terms too. Only NumericStackingStage has any.
    _slopes: tuple[str, ...] = ()

    @classmethod
    def is_used(cls, spec: PipelineSpec) -> bool:
        return super().is_used(spec) and not isinstance(spec.loss, NumericLoss)

    def __init__(self, spec: PipelineSpec) -> None:
        super().__init__(spec)
        self._stacking: Stacking = spec.options[STACKING]
        spans = self.layout.dense_slices.items()
        vectors = self.layout.vectors
        # The regression's inputs are these columns of the dense inputs: all except those of vectors.
        self._columns = np.array([span.start for name, span in spans if name not in vectors])

    @property
    def _input_names(self) -> list[str]:
        return [self.layout.numbers[column] for column in self._columns]

    @cached_property
    def _regression(self) -> StackedRegression:
        names = self._input_names
        is_linear = np.isin(names, [*self._stacking.linear_inputs, *self._slopes])
        linear = tuple(np.flatnonzero(is_linear).tolist())
        slopes = tuple(np.flatnonzero(np.isin(names, self._slopes)).tolist())

        stumps = min(max(int(_STUMPS_PER_TERM * len(linear)), _FEWEST_STUMPS), _MOST_STUMPS)
        return StackedRegression(
            len(names), linear, stumps, self._link, slopes, is_eager=bool(self.layout.paired)
        )

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        names = self._input_names
        optimizer = self._regression
        # The variable's rows are the intercept and the core's logit (terms.INPUTS rows), the inputs, and the stumps.
        parts = (("", terms.INPUTS), *((name, 1) for name in names), ("stumps\t", optimizer.stumps))
        return {
            self.variable: DenseShape(optimizer.shape, parts=(parts, None), optimizer=optimizer)
        }

    def apply(self, logits: F32, given: Inputs | Candidates) -> F32:
        # Only the logits of examples without labels include the correction for negative sampling, which is `_shift`.
        is_shifted = self._shift and not given.has_labels
        numbers = self._prepare_inputs(given.numbers, given.dense)
        corrected: F32 = logits - self._shift if is_shifted else logits.copy()
        add = terms.add_terms_holding_gil if numbers.size <= BRIEF else add_terms_to_logits
        add(np.ascontiguousarray(numbers), self._columns, given.dense[self.variable], corrected)
        return corrected + self._shift if is_shifted else corrected

    def update(self, logits: F32, batch: Batch, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        assert batch.labels is not None  # noqa: S101  # training batches have labels
        numbers = batch.dense
        labels = batch.labels
        weights = batch.weights

        share = self._sample_share(batch, dense[self.variable])
        if share < 1:
            from trilith.ps.optimizers.sampling import sample_by_error

            loss = LinkLoss(
                self._link, labels, np.ones_like(labels) if weights is None else weights
            )
            # The key identifies the batch, so the same batch always gives the same sample.
            key = np.array([batch.event_ts_us[0], *(span.end for span in batch.spans)], np.int64)
            rows, counts = sample_by_error(loss, bound_logits(logits), share, key.tobytes())
            if not len(rows):  # all weights are 0
                return {}
            numbers = numbers[rows]
            logits = logits[rows]
            labels = labels[rows]
            weights = -counts  # negative weights mark a sample; see LinkLoss

        numbers = self._prepare_inputs(numbers, dense)
        samples = pack_examples(numbers, self._columns, logits, labels, weights)
        # Only a mature regression is sampled. A young one changes too fast to be linearized at a worker's stale weights.
        if share < 1 and self.stream_share < 1:
            return {self.variable: self._regression.summarize(dense[self.variable], samples)}
        return {self.variable: samples}

    def _sample_share(self, batch: Batch, variable: F32) -> float:
        """Return the share of a batch to fit (docs/design/optimizers.md#sampling)."""
        if batch.size <= _SMALLEST_SAMPLE:
            return 1.0

        share = self.stream_share
        if batch.size > _LARGEST_BURST:
            # The median duration of the batch's parts ignores late events and pauses.
            part_size = (batch.size - 1) // _TIMED_PARTS
            times_us = sorted(batch.event_ts_us[::part_size].tolist())
            durations_us = sorted(end - begin for begin, end in pairwise(times_us))
            median_us = durations_us[_TIMED_PARTS // 2]
            if median_us:  # equal times may be coarse or missing
                # The stream has part_size examples in median_us. Divide _FITTED_PER_S by that rate.
                share *= min(_FITTED_PER_S * median_us / 1e6 / part_size, 1)
        if share == 1:
            return share

        least = least_sample_share(variable, len(self._columns))
        return max(share, least, _SMALLEST_SAMPLE / batch.size)

    def _prepare_inputs(self, numbers: F32, dense: Mapping[str, F32]) -> F32:  # noqa: ARG002
        return numbers

    def to_onnx(self, logits: Value, given: GraphInputs) -> Value:
        # The variable has a row for the intercept, for the core's logit, for each input and for each stump.
        variable = given.dense[self.variable]
        first_stump = terms.INPUTS + len(self._columns)
        intercept_row, logit_row = variable[: terms.INPUTS]
        input_rows = variable[terms.INPUTS : first_stump]
        stump_rows = variable[first_stump:]

        bounded = (logits - self._shift).apply("Clip", -terms.LARGEST_LOGIT, terms.LARGEST_LOGIT)
        centered = bounded - logit_row[terms.MEAN]
        corrected: Value = logits + centered.scaled(
            logit_row[terms.WEIGHT], intercept_row[terms.WEIGHT]
        )

        inputs = given.numbers.apply("Gather", self._columns, axis=1)
        # A stump refers to its input by the row in the variable, which is the column of `inputs` plus terms.INPUTS.
        stump_columns = np.maximum(stump_rows[:, terms.INPUT].astype(np.int64) - terms.INPUTS, 0)
        stump_inputs = inputs.apply("Gather", stump_columns, axis=1)
        clipped = inputs.apply("Clip", -terms.LARGEST_INPUT, terms.LARGEST_INPUT)
        is_above = stump_inputs.apply("Greater", stump_rows[:, terms.THRESHOLD]).to_float()

        corrected += _sum_onnx_terms(inputs, clipped, input_rows)
        corrected += _sum_onnx_terms(stump_inputs, is_above, stump_rows)
        return corrected


def _sum_onnx_terms(raw: Value, values: Value, rows: F32) -> Value:
    """Return the sum of weight * (value - mean) over some terms. A term whose `raw` input is NaN adds nothing."""
    centered = raw.apply("IsNaN").apply("Where", 0.0, values - rows[:, terms.MEAN])
    return centered @ rows[:, terms.WEIGHT, None]


class NumericStackingStage(StackingStage):
    """Stacking for a numeric label. The regression works on scores, which do not depend on the label's unit.

    A score is (logit - the mean label's logit) / unit. Entry 1 of `label_stats` is the mean label. If the unit is 0,
    the code divides by infinity instead, which gives scores of 0.
    """

    def __init__(self, spec: PipelineSpec) -> None:
        super().__init__(spec)
        self._loss = cast("NumericLoss", spec.loss)
        self._link = spec.loss.link
        # The regression also fits the slopes of the numbers. Otherwise, it would make up for a core that is still
        # learning them, and overshoot once the core has.
        uncounted = spec.layout.numbers[: spec.layout.dense_width - spec.layout.counted]
        self._slopes = tuple(
            name for name in self._stacking.inner_model_layout.normalised if name in uncounted
        )
        # The rows of the quantiles are those of the core's inputs.
        scaled = self._stacking.inner_model_layout.normalised
        self._normaliser = Normaliser(replace(spec, layout=replace(spec.layout, normalised=scaled)))

    @classmethod
    def is_used(cls, spec: PipelineSpec) -> bool:
        return cls.name in spec.options and isinstance(spec.loss, NumericLoss)

    def _prepare_inputs(self, numbers: F32, dense: Mapping[str, F32]) -> F32:
        return self._normaliser.apply(numbers, dense, None)

    def _logits_to_scores(self, logits: F32, label_stats: F32) -> F32:
        base = np.float32(self._loss.base_logit(label_stats.item(1)))
        return (logits - base) / np.float32(self._loss.logit_per_unit_score(label_stats) or np.inf)

    def apply(self, logits: F32, given: Inputs | Candidates) -> F32:
        label_stats = given.dense[self._loss.variable]
        scores = self._logits_to_scores(logits, label_stats)
        unit = np.float32(self._loss.logit_per_unit_score(label_stats))
        corrected: F32 = logits + unit * (super().apply(scores, given) - scores)
        if limits := self._logit_limits(given.dense):
            np.minimum(np.maximum(corrected, limits[0], out=corrected), limits[1], out=corrected)
        return corrected

    def _logit_limits(self, dense: Mapping[str, F32]) -> list[float] | None:
        """Return the smallest and the largest logit, if any. A model never predicts an outlier of its labels."""
        # A regression has no influence before its first fit, or if an earlier release stored it.
        if not dense[self.variable].item(INFLUENCE):
            return None
        limits = prediction_range(dense[extremes_variable_name()], self._loss)
        return [self._loss.base_logit(limit) for limit in limits] if limits else None

    def update(self, logits: F32, batch: Batch, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        assert batch.labels is not None  # noqa: S101  # training batches have labels
        # Statistics that include the batch bound its relative labels, even if all earlier labels were equal.
        label_stats = self._loss.updated_stats(batch.labels, dense[self._loss.variable])
        scores = self._logits_to_scores(logits, label_stats)
        labels = self._loss.normalize_labels(batch.labels, label_stats)
        scores[logits == 0] = 0  # before its first label, a model predicts 0 and not the mean

        # The regression clips a score to LARGEST_LOGIT. With the identity link, the label moves by the same amount, so
        # that clipping adds no error to a model that extrapolates well.
        excess = scores - scores.clip(-terms.LARGEST_LOGIT, terms.LARGEST_LOGIT)
        if self._link == "identity":
            labels -= excess
        elif not label_stats[1]:  # all labels so far are 0, so each equals the mean
            labels += 1
        return super().update(scores, replace(batch, labels=labels), dense)

    def to_onnx(self, logits: Value, given: GraphInputs) -> Value:
        label_stats = given.dense[self._loss.variable]
        base = self._loss.base_logit(label_stats.item(1))
        unit = self._loss.logit_per_unit_score(label_stats)
        scores = (logits - np.float32(base)).scaled(1 / (unit or np.inf), 0.0)
        given = given._replace(numbers=self._normaliser.to_onnx(given.numbers, given.dense))
        corrected = super().to_onnx(scores, given).scaled(unit, base)
        limits = self._logit_limits(given.dense)
        return corrected.apply("Clip", *limits) if limits else corrected


def get_stacking(model: object) -> Stacking | None:
    """Return the stacking settings of a job's model, or None if it is not stacked."""
    spec = getattr(model, "spec", None)
    return spec.options.get(STACKING) if isinstance(spec, PipelineSpec) else None
