"""A job's whole model, as training, serving, explanations and the ONNX export run it (docs/design/models.md#pipeline).

numeric inputs -> input stages -> core -> base rate -> offset stages -> output stages -> logits
"""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, cast

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import Gradients, Inputs
from trilith.model.features import FeatureLayout
from trilith.model.labeling.outliers import extremes_variable_shapes
from trilith.model.model import LayeredModel, ModuleCore
from trilith.model.models.linear import LINEAR
from trilith.model.models.recommender import RecommenderCore
from trilith.model.models.scratch import SavedForward
from trilith.model.products import FLOAT32, LayerProducts
from trilith.model.stages.floor import FloorStage
from trilith.model.stages.normalized import BaseRate, Normaliser
from trilith.model.stages.platt import CalibrationStage
from trilith.model.stages.stacking import NumericStackingStage, StackingStage, StatisticsFilter
from trilith.model.stages.stage import (
    InputStage,
    LabelStage,
    OffsetStage,
    OutputStage,
    PipelineSpec,
    PipelineStage,
)
from trilith.model.stages.tiers import BaseModelStage
from trilith.ps.messages import BATCH_SHARE

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import DenseShape, LayeredOutputs, Model, OwnLossModel

# All stages, in the order in which they run.
STAGES: list[type[PipelineStage]] = [
    StatisticsFilter,
    Normaliser,
    BaseModelStage,
    StackingStage,
    NumericStackingStage,
    CalibrationStage,
    FloorStage,
]


class _ZeroCore:
    def __init__(self, heads: int) -> None:
        self._shape = (heads,) if heads else ()

    def forward(self, given: Inputs | Candidates) -> F32:
        return np.zeros((len(given.numbers), *self._shape), np.float32)


class Pipeline:
    """A core model and its stages. It implements Model, and is not thread-safe.

    Inference calls forward() or forward_candidates(). Batch training calls uncorrected_logits(), backward() and
    apply_stages(). Per-example training runs its kernel between prepare_examples() and apply_stages().
    """

    def __init__(
        self,
        make_core: Callable[[FeatureLayout], Model],
        spec: PipelineSpec,
        kinds: Sequence[type[PipelineStage]] = STAGES,
    ) -> None:
        """Build the stages that `spec` uses, and a core for the inputs that they produce."""
        self.spec = spec
        self.loss = spec.loss
        self.inputs: list[InputStage] = []
        self.offsets: list[OffsetStage] = []
        self.outputs: list[OutputStage] = []
        layout = spec.layout
        heads = spec.loss.heads
        corrected = spec.loss.stacked_labels
        for kind in (kind for kind in kinds if kind.is_used(spec)):
            if issubclass(kind, InputStage):
                self.inputs.append(kind(replace(spec, layout=layout)))
                layout = self.inputs[-1].layout
            elif issubclass(kind, OffsetStage):
                self.offsets.append(kind(spec))
            elif issubclass(kind, OutputStage):
                for label in corrected:
                    self.outputs.append(
                        LabelStage(kind(spec), heads, label) if heads else kind(spec)
                    )
        # Training runs the floors apart from the other output stages, because the guard needs their input.
        self.floors = [stage for stage in self.outputs if stage.name == FloorStage.name]
        self.corrections = [stage for stage in self.outputs if stage not in self.floors]
        self.outputs = [*self.corrections, *self.floors]
        self.core = make_core(layout)
        self.core_layout = layout
        self.row_width, self.leading_zeros = self.core.row_width, self.core.leading_zeros
        # A core may have a fast path that processes the features that candidates share only once.
        self._forward_candidates = getattr(self.core, "forward_candidates", None)
        # Another core may at least take each list as one pooled row, if it reads no feature IDs.
        self._takes_pooled_rows = getattr(self.core, "takes_pooled_rows", False)
        has_own_loss = getattr(self.core, "has_own_loss", False)
        self.own_loss = cast("OwnLossModel", self.core) if has_own_loss else None
        unweighted = [name for stage in self.inputs for name in stage.unweighted]
        self._unweighted = np.flatnonzero([name in unweighted for name in layout.numbers])
        self._linear = {
            f"{label}.{LINEAR}" if heads else LINEAR for label in corrected if unweighted
        }
        self._base_rate = BaseRate(spec.loss, spec.initial_bias)
        self._shift = np.float32(spec.shift)
        self._pending: SavedForward[tuple[F32, dict[str, F32]]] = SavedForward()

    @classmethod
    def from_model(cls, model: Model) -> Pipeline:
        """Return the model if it is a pipeline, or else a pipeline that has only this core."""
        if isinstance(model, Pipeline):
            return model
        return cls(lambda _: model, PipelineSpec(FeatureLayout(()), initial_bias=0.0), ())

    def without_layers(self) -> Pipeline:
        """Return a copy for large warm-up requests, whose core returns zeros unless it is linear."""
        pipeline = copy(self)
        if self.row_width > 1:
            core = _ZeroCore(len(self.loss.heads))
            pipeline.core = cast("Model", core)
            pipeline._forward_candidates = core.forward  # noqa: SLF001  # of this class
        return pipeline

    @cached_property
    def is_layered(self) -> bool:
        """Whether the core supports forward_with_dense_part() and backward_layers()."""
        return isinstance(self.core, LayeredModel)

    @cached_property
    def _training_products(self) -> LayerProducts:
        """The matrix products of training. The process that trains chooses them for its own CPU."""
        if self.spec.precision == "float32":
            return FLOAT32
        from trilith.model.models.bfloat16 import select_training_matmuls

        return select_training_matmuls(self.spec.precision)

    def width_of(self, table: str) -> int:
        """Return the number of floats in each row of an embedding table."""
        lead = self.leading_zeros
        return lead + self.spec.layout.dim_of(table, self.row_width - lead)

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        parts: list[Model | PipelineStage | BaseRate] = [self.core, *self.inputs, self._base_rate]
        parts += [*self.offsets, *self.outputs]
        shapes = {name: shape for part in parts for name, shape in part.dense_shapes().items()}
        return shapes | extremes_variable_shapes(self.loss)

    def set_stream_share(self, share: float) -> None:
        """Set the share of the job's examples that this worker trains on."""
        for stage in self.outputs:
            stage.set_stream_share(share)

    def prepare(
        self, numbers: F32, dense: Mapping[str, F32], updates: dict[str, F32] | None = None
    ) -> F32:
        """Return the core's numeric inputs. In training, add the input stages' updates to `updates`."""
        for stage in self.inputs:
            numbers = stage.apply(numbers, dense, updates)
        return numbers

    def apply_stages(
        self, logits: F32, inputs: Inputs, updated: Container[str] = (), *, floors: bool = False
    ) -> tuple[F32, dict[str, F32]]:
        """Return a training batch's logits after the corrections, or else the `floors`, and those stages' updates.

        updated: The variables that already have their update for this batch.
        """
        updates: dict[str, F32] = {}
        batch = inputs.batch
        repeats = inputs.batch.repeats
        # A floor has its own rule for repeated examples.
        new = None if repeats is None or floors else np.flatnonzero(~repeats)
        for stage in self.floors if floors else self.corrections:
            if stage.variable not in updated and (new is None or len(new)):
                own = (logits, batch) if new is None else (logits[new], select_rows(batch, new))
                updates |= stage.update(*own, inputs.dense)
            logits = stage.apply(logits, inputs)
        return logits, updates

    def forward(self, inputs: Inputs) -> F32:
        logits = self._forward_core(inputs, FLOAT32)
        for stage in self.outputs:
            logits = stage.apply(logits, inputs)
        return logits

    def forward_candidates(self, candidates: Candidates) -> F32:
        dense = candidates.dense
        prepared = candidates.with_numbers(self.prepare(candidates.numbers, dense))
        scores = (
            self._forward_candidates(prepared)
            if self._forward_candidates
            else self.core.forward(prepared.to_inputs(pooled=self._takes_pooled_rows))
        )
        logits = self._base_rate.logits(scores, dense)
        if self._shift:
            logits += self._shift
        for offset in self.offsets:
            logits += offset.offsets(candidates.to_inputs().batch, dense)
        for stage in self.outputs:
            logits = stage.apply(logits, candidates)
        return logits

    def to_onnx(self, given: GraphInputs) -> Value:
        numbers = given.numbers
        for transform in self.inputs:
            numbers = transform.to_onnx(numbers, given.dense)
        scores = given._replace(numbers=numbers).apply_model(self.core)
        logits = self._base_rate.to_onnx(scores, given.dense) + self._shift
        for offset in self.offsets:
            logits += offset.to_onnx(given)
        for stage in self.outputs:
            logits = stage.to_onnx(logits, given)
        return logits

    def uncorrected_logits(self, inputs: Inputs) -> F32:
        """Return a training batch's logits before the output stages. The core trains on their errors."""
        return self._forward_core(inputs, self._training_products)

    def _forward_core(self, inputs: Inputs, products: LayerProducts) -> F32:
        updates: dict[str, F32] = {}
        scores = self.core.forward(self._core_inputs(inputs, updates, products))
        logits = self._base_rate.batch_logits(scores, inputs)
        if self._shift and not inputs.has_labels:
            logits += self._shift
        for stage in self.offsets:
            logits += stage.offsets(inputs.batch, inputs.dense)
        self._pending.put(inputs, (logits, updates))
        return logits

    def backward(self, dlogits: F32) -> Gradients:
        """Return the gradients for the errors of uncorrected_logits(), with all updates except those of apply_stages()."""
        inputs, (logits, updates) = self._pending.take()
        found = self.core.backward(self._base_rate.score_gradients(dlogits, inputs.dense))
        for name in self._linear & found.dense.keys():
            found.dense[name][1 + self._unweighted] = 0
        self._damp_short_batch_grads(found, inputs, updates)
        updates |= self._base_rate.update(logits, inputs)
        for stage in self.offsets:
            updates |= stage.update(inputs.dense)
        return Gradients(found.rows, {**found.dense, **updates})

    def prepare_examples(
        self, batch: Batch, dense: Mapping[str, F32]
    ) -> tuple[F32, F32 | None, dict[str, F32]]:
        """Return the numeric inputs and logit offsets for the per-example kernel, and the stages' updates.

        The kernel adds and updates the base rate itself.
        """
        updates: dict[str, F32] = {}
        numbers = self._linear_inputs(self.prepare(batch.dense, dense, updates))
        if not batch.size or not (self.offsets or self._base_rate.fixed):
            return numbers, None, updates
        return (
            numbers,
            self._base_rate.fixed + self._sum_logit_offsets(batch, dense, updates),
            updates,
        )

    def forward_with_dense_part(self, inputs: Inputs) -> LayeredOutputs:
        """Do the work of prepare_examples() for a core with layers. `layers` includes the offsets."""
        updates: dict[str, F32] = {}
        prepared = self._core_inputs(inputs, updates, self._training_products)
        found = cast("LayeredModel", self.core).forward_with_dense_part(prepared)
        offsets = self._sum_logit_offsets(inputs.batch, inputs.dense, updates)
        logits = self._base_rate.batch_logits(found.logits, inputs) + offsets
        self._pending.put(inputs, (logits, updates))
        layers = self._base_rate.fixed + found.layers + offsets
        return found._replace(
            logits=logits, layers=layers, inputs=self._linear_inputs(found.inputs)
        )

    def backward_layers(self, dlogits: F32) -> Gradients:
        """Return the gradients of the core's layers, with the updates that need no per-example logits."""
        inputs, (logits, updates) = self._pending.take()
        dscores = self._base_rate.score_gradients(dlogits, inputs.dense)
        found = cast("LayeredModel", self.core).backward_layers(dscores)
        self._damp_short_batch_grads(found, inputs, updates)
        for first in self.corrections[:1]:
            if first.prefers_batch_logits and inputs.batch.served is not None:
                updates |= first.update(logits, inputs.batch, inputs.dense)
        return Gradients(found.rows, {**found.dense, **updates})

    def _damp_short_batch_grads(
        self, gradients: Gradients, inputs: Inputs, updates: dict[str, F32]
    ) -> None:
        """Keep one label of a short batch from undoing earlier training. Dense gradients are batch means."""
        if 0 < inputs.batch.size < self.spec.full_step:  # Adam ignores the scale of gradients
            updates[BATCH_SHARE] = np.array([inputs.batch.size / self.spec.full_step], np.float32)
        if inputs.batch.size < self.spec.full_batch and self.loss.numeric_labels:
            shapes = self.core.dense_shapes()
            for name, gradient in gradients.dense.items():
                if shapes[name].optimizer is None:
                    updates[name] = gradient * np.float32(inputs.batch.size / self.spec.full_batch)

    def _core_inputs(
        self, inputs: Inputs, updates: dict[str, F32], products: LayerProducts
    ) -> Inputs:
        batch = inputs.batch
        numbers = self.prepare(batch.dense, inputs.dense, None if batch.labels is None else updates)
        if numbers is not batch.dense:
            batch = replace(batch, dense=numbers)
        if (items := inputs.items) is not None:
            numbers = self.prepare(items.batch.dense, inputs.dense)
            items = items._replace(batch=replace(items.batch, dense=numbers))
        return Inputs(batch, inputs.lookups, inputs.rows, inputs.dense, products, items=items)

    def _linear_inputs(self, numbers: F32) -> F32:
        """Zero the prepared inputs that have no linear weight, in place."""
        if len(self._unweighted):
            numbers[:, self._unweighted] = 0
        return numbers

    def _sum_logit_offsets(
        self, batch: Batch, dense: Mapping[str, F32], updates: dict[str, F32]
    ) -> F32:
        total = np.zeros(batch.size, np.float32)
        for stage in self.offsets:
            total += stage.offsets(batch, dense)
            updates |= stage.update(dense)
        return total


def find_module_core(model: Model) -> ModuleCore | None:
    """Return the core of a model or of a feed's scorer, if it runs a PyTorch module."""
    scorer = model.scorer if isinstance(model, RecommenderCore) else model
    core: object = scorer.core if isinstance(scorer, Pipeline) else scorer
    return core if isinstance(core, ModuleCore) else None
