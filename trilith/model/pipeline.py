"""A job's whole model, as training, serving, explanations and the ONNX export run it (docs/design/models.md#pipeline).

numeric inputs -> input stages -> core -> base rate -> offset stages -> output stages -> logits

The core is the model that the job names, such as DeepFM. The stages around it are the same for every core:

- Input stages transform the numeric inputs, for example by normalizing them.
- The base rate turns the core's scores into logits that start at the mean label.
- Offset stages add the logits of another model, such as a frozen base model.
- Output stages adjust the logits. The corrections are stacking and calibration. The floor comes last, and shrinks
  predictions toward the base rate while the model is worse than it.

Stages keep their state in dense variables. Their "updates" are pushed together with the core's gradients.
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
from trilith.model.model import LayeredModel, ModuleCore, find_scorer
from trilith.model.models.linear import LINEAR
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
    """Replaces a costly core during warm-up."""

    def __init__(self, heads: int) -> None:
        self._shape = (heads,) if heads else ()

    def forward(self, given: Inputs | Candidates) -> F32:
        return np.zeros((len(given.numbers), *self._shape), np.float32)


class Pipeline:
    """A core model and its stages. It implements Model, and is not thread-safe.

    Inference calls forward() or forward_candidates(). Batch training calls uncorrected_logits(), backward() and
    apply_stages(). Per-example training runs its kernel between prepare_examples() and apply_stages(). If the core
    has layers, forward_with_dense_part() replaces prepare_examples(), and backward_layers() trains the layers.

    inputs, offsets, outputs: The input, offset and output stages. The output stages are the `corrections`, followed
        by the `floors`. As an argument, `inputs` is a batch with its weights, and `dense` is the dense variables.
    core_layout: The layout of the features after the input stages.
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

        used = [kind for kind in kinds if kind.is_used(spec)]
        self.inputs = _build_input_stages(used, spec)
        self.offsets: list[OffsetStage] = [
            kind(spec) for kind in used if issubclass(kind, OffsetStage)
        ]
        outputs = _build_output_stages(used, spec)

        # Training runs the floors apart from the other output stages, because the guard needs their input.
        self.floors = [stage for stage in outputs if stage.name == FloorStage.name]
        self.corrections = [stage for stage in outputs if stage.name != FloorStage.name]
        self.outputs = [*self.corrections, *self.floors]

        layout = self.inputs[-1].layout if self.inputs else spec.layout
        self.core = make_core(layout)
        self.core_layout = layout
        self.row_width = self.core.row_width
        self.leading_zeros = self.core.leading_zeros

        # These members are optional, because a core may be any object that implements Model.
        # A core may have a fast path that processes the features that candidates share only once.
        self._forward_candidates = getattr(self.core, "forward_candidates", None)
        # Another core may at least take each list as one pooled row, if it reads no feature IDs.
        self._takes_pooled_rows = getattr(self.core, "takes_pooled_rows", False)
        has_own_loss = getattr(self.core, "has_own_loss", False)
        self.own_loss = cast("OwnLossModel", self.core) if has_own_loss else None

        # Stacking learns the linear weights of some inputs, so the core's linear variables must keep them at 0.
        unweighted = [name for stage in self.inputs for name in stage.unweighted]
        # These are the inputs' indexes among the core's numeric inputs.
        self._unweighted = np.flatnonzero([name in unweighted for name in layout.numbers])
        self._linear_variables: set[str] = set()
        if unweighted:
            for label in spec.loss.stacked_labels:
                self._linear_variables.add(f"{label}.{LINEAR}" if spec.loss.heads else LINEAR)

        self._base_rate = BaseRate(spec.loss, spec.initial_bias)
        # Inference adds this to the logits, to correct for the downsampling of negatives in training.
        self._shift = np.float32(spec.shift)
        # A forward pass saves its uncorrected logits and the stages' updates so far, for the backward pass.
        self._pending: SavedForward[tuple[F32, dict[str, F32]]] = SavedForward()

    @classmethod
    def from_model(cls, model: Model) -> Pipeline:
        """Return the model if it is a pipeline, or else a pipeline that has only this core."""
        if isinstance(model, Pipeline):
            return model
        return cls(lambda _: model, PipelineSpec(FeatureLayout(()), initial_bias=0.0), kinds=())

    def without_layers(self) -> Pipeline:
        """Return a copy for large warm-up requests, whose core returns zeros unless it is linear."""
        pipeline = copy(self)
        has_embeddings = self.row_width > 1
        if has_embeddings:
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
        default_dim = self.row_width - self.leading_zeros
        return self.leading_zeros + self.spec.layout.dim_of(table, default_dim)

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
        """Run output stages on a training batch. Return the new logits, and the stages' updates.

        updated: The variables that already have their update for this batch.
        floors: Whether to run the floors instead of the corrections.
        """
        stages = self.floors if floors else self.corrections
        batch = inputs.batch

        # Corrections are not fitted to the examples that an extra pass repeats. A floor has its own rule for those.
        new_rows = None  # None selects all rows, and an empty array selects none
        if batch.repeats is not None and not floors:
            new_rows = np.flatnonzero(~batch.repeats)

        updates: dict[str, F32] = {}
        for stage in stages:
            if stage.variable not in updated:
                if new_rows is None:
                    updates |= stage.update(logits, batch, inputs.dense)
                elif len(new_rows):
                    updates |= stage.update(
                        logits[new_rows], select_rows(batch, new_rows), inputs.dense
                    )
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
        if self._forward_candidates:
            scores = self._forward_candidates(prepared)
        else:
            scores = self.core.forward(prepared.to_inputs(pooled=self._takes_pooled_rows))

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
        """Return the logits before the output stages, and save the pass for backward()."""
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
        gradients = self.core.backward(self._base_rate.score_gradients(dlogits, inputs.dense))
        for name in self._linear_variables & gradients.dense.keys():
            gradients.dense[name][1 + self._unweighted] = 0  # index 0 is the bias
        self._damp_short_batch_grads(gradients, inputs, updates)

        updates |= self._base_rate.update(logits, inputs)
        for stage in self.offsets:
            updates |= stage.update(inputs.dense)
        return Gradients(gradients.rows, {**gradients.dense, **updates})

    def prepare_examples(
        self, batch: Batch, dense: Mapping[str, F32]
    ) -> tuple[F32, F32 | None, dict[str, F32]]:
        """Return the numeric inputs and logit offsets for the per-example kernel, and the stages' updates.

        The kernel adds and updates the base rate itself. The offsets are float32[size]. They are None if the batch is
        empty, or if there is neither an offset stage nor a fixed initial bias other than 0.
        """
        updates: dict[str, F32] = {}
        numbers = self._linear_inputs(self.prepare(batch.dense, dense, updates))
        has_offsets = self.offsets or self._base_rate.fixed
        if not (batch.size and has_offsets):
            return numbers, None, updates

        offsets = self._base_rate.fixed + self._sum_logit_offsets(batch, dense, updates)
        return numbers, offsets, updates

    def forward_with_dense_part(self, inputs: Inputs) -> LayeredOutputs:
        """Run a core's hidden layers on the whole batch, before the per-example kernel trains its other parts.

        This replaces prepare_examples(). The result's `layers` are the kernel's logit offsets.
        """
        updates: dict[str, F32] = {}
        prepared = self._core_inputs(inputs, updates, self._training_products)
        outputs = cast("LayeredModel", self.core).forward_with_dense_part(prepared)
        offsets = self._sum_logit_offsets(inputs.batch, inputs.dense, updates)
        logits = self._base_rate.batch_logits(outputs.logits, inputs) + offsets
        self._pending.put(inputs, (logits, updates))

        layers = self._base_rate.fixed + outputs.layers + offsets
        return outputs._replace(
            logits=logits, layers=layers, inputs=self._linear_inputs(outputs.inputs)
        )

    def backward_layers(self, dlogits: F32) -> Gradients:
        """Return the gradients of the core's layers, with the updates that need no per-example logits."""
        inputs, (logits, updates) = self._pending.take()
        dscores = self._base_rate.score_gradients(dlogits, inputs.dense)
        gradients = cast("LayeredModel", self.core).backward_layers(dscores)
        self._damp_short_batch_grads(gradients, inputs, updates)

        # In a closed loop, the first correction may be fitted to these batch logits instead of the per-example ones.
        is_closed_loop = inputs.batch.served is not None
        if is_closed_loop and self.corrections and self.corrections[0].prefers_batch_logits:
            updates |= self.corrections[0].update(logits, inputs.batch, inputs.dense)
        return Gradients(gradients.rows, {**gradients.dense, **updates})

    def _damp_short_batch_grads(
        self, gradients: Gradients, inputs: Inputs, updates: dict[str, F32]
    ) -> None:
        """Keep one label of a short batch from undoing earlier training. Dense gradients are batch means."""
        size = inputs.batch.size

        # Adam ignores the scale of gradients, so the shard is told the batch's share of a full step.
        if 0 < size < self.spec.full_step:
            updates[BATCH_SHARE] = np.array([size / self.spec.full_step], np.float32)

        # With numeric labels, the gradients for the default optimizer are also replaced by smaller ones: callers
        # merge `updates` over the gradients.
        if size < self.spec.full_batch and self.loss.numeric_labels:
            shapes = self.core.dense_shapes()
            for name, gradient in gradients.dense.items():
                if shapes[name].optimizer is None:
                    updates[name] = gradient * np.float32(size / self.spec.full_batch)

    def _core_inputs(
        self, inputs: Inputs, updates: dict[str, F32], products: LayerProducts
    ) -> Inputs:
        """Apply the input stages to a batch, and to the sampled items of a retrieval loss."""
        batch = inputs.batch
        is_training = batch.labels is not None
        numbers = self.prepare(batch.dense, inputs.dense, updates if is_training else None)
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
        """Return the sum of the offset stages' logits, and add their updates to `updates`."""
        total = np.zeros(batch.size, np.float32)
        for stage in self.offsets:
            total += stage.offsets(batch, dense)
            updates |= stage.update(dense)
        return total


def _build_input_stages(
    kinds: Sequence[type[PipelineStage]], spec: PipelineSpec
) -> list[InputStage]:
    """Build each input stage for the layout that the previous one produces."""
    stages: list[InputStage] = []
    layout = spec.layout
    for kind in kinds:
        if issubclass(kind, InputStage):
            stage = kind(replace(spec, layout=layout))
            stages.append(stage)
            layout = stage.layout
    return stages


def _build_output_stages(
    kinds: Sequence[type[PipelineStage]], spec: PipelineSpec
) -> list[OutputStage]:
    """Build each output stage once for every label that it corrects."""
    heads = spec.loss.heads
    stages: list[OutputStage] = []
    for kind in kinds:
        if issubclass(kind, OutputStage):
            for label in spec.loss.stacked_labels:
                stage = kind(spec)
                stages.append(LabelStage(stage, heads, label) if heads else stage)
    return stages


def find_module_core(model: Model) -> ModuleCore | None:
    """Return the core of a model or of a feed's scorer, if it runs a PyTorch module."""
    scorer = find_scorer(model)
    core: object = scorer.core if isinstance(scorer, Pipeline) else scorer
    return core if isinstance(core, ModuleCore) else None
