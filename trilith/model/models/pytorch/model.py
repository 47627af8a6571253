"""Run a PyTorch module as a model. Its parameters and buffers become dense variables (docs/design/pytorch.md).

A training step calls forward(), then loss_gradients() if the module has its own loss, and then backward(). They pass
their tensors on through `_pending`. A `state` lists the values of all parameters, and then of all buffers. The module
uses those values from _load_state() until the weights are released.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.base.arrays import as_kernel_input
from trilith.model.batch import Gradients, Inputs
from trilith.model.errors import ModelOptionsError
from trilith.model.graph import concat_tensors
from trilith.model.model import BUFFER, DenseShape, ModuleCore
from trilith.model.models.pytorch.arrays import (
    InputArrays,
    bound_gradients_of_zero_rows,
    examples_agree,
    history_rows,
)
from trilith.model.models.pytorch.batch_norm import streaming_batch_norm
from trilith.model.models.pytorch.checks import validate_spec
from trilith.model.models.pytorch.device import current_placement
from trilith.model.models.pytorch.device_layers import DEVICE_OPTIMIZERS, DeviceLayers, DeviceTensor
from trilith.model.models.pytorch.export import Runtime, inputs_by_name
from trilith.model.models.pytorch.inputs import ModuleInputs, ModuleItems
from trilith.model.models.pytorch.loss import ModuleLoss, Targets, warn_once
from trilith.model.models.pytorch.memory import estimate_activation_bytes, measure_chunk_size
from trilith.model.models.pytorch.module import (
    ModuleSpec,
    encodes_context,
    import_torch,
    nonzero_stand_in,
    persistent_buffers,
    seeded_rng,
)
from trilith.model.models.pytorch.parity import RuntimePair
from trilith.model.models.pytorch.runtimes import (
    get_runtime,
    onnx_graph,
    start_runtime,
    store_graph,
)
from trilith.model.models.pytorch.threads import torch_threads
from trilith.model.models.pytorch.towers import Tower, build_towers
from trilith.model.models.pytorch.untrainable import describe_untrainable
from trilith.model.models.pytorch.variables import ModuleVariables
from trilith.model.models.pytorch.weights import ModuleWeights
from trilith.model.models.scratch import SavedForward
from trilith.model.warm_up import is_warming_up

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from torch import nn

    from trilith.base.arrays import F32, I64
    from trilith.model.features import FeatureSpec
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.models.pytorch.checked_runtime import CheckedRuntime
    from trilith.model.models.pytorch.module import Arrays, RunOptions
    from trilith.ps.dense.layer_store import LayerStore
    from trilith.ps.dense.spec import DenseSpec

# The work (examples * parameters) that justifies one more thread. With less, threads mostly wait.
_WORK_OF_A_THREAD = 1 << 25
# With a count this large, a running mean becomes exactly the pushed value.
_REPLACES = np.float32(2.0**30)


class _Trace(NamedTuple):
    """The tensors of a training pass.

    leaves: The input tensors that come from embedding rows, and so need gradients.
    extras: The module's second result, or None.
    loss: The module's own loss, once loss_gradients() has computed it.
    """

    leaves: list[Any]
    logits: Any
    extras: Any
    loss: Any = None


@dataclass
class _Method:
    """One way to run the module for inference: forward(), forward() with a shared context, or a tower.

    run: Takes the input tensors and the keyword `is_synthetic`.
    chunk_size: The examples of one pass, once that is measured.
    runtime: ONNX Runtime, once the graph has been loaded in the background.
    """

    spec: ModuleSpec
    run: Callable[..., Any]
    chunk_size: int | None = None
    runtime: CheckedRuntime | None = None


class ModuleModel(ModuleCore):
    """A model that runs a user's PyTorch module on the embeddings. Batches without labels use eval() mode."""

    def __init__(self, spec: ModuleSpec, options: RunOptions, *, has_heads: bool) -> None:
        """Create and check the module. Raises ModelOptionsError or MissingExtraError."""
        self._options = options
        self._has_heads = has_heads
        self._torch = import_torch()
        self._threads = torch_threads(self._torch)
        self._threads.use(1)

        # The second spec is for requests whose candidates share a context. It is None without encode_context().
        self._spec, self._shared_spec = validate_spec(spec)
        self._module = self._spec.create_module()
        self._weights = ModuleWeights(self._module)
        self._buffers = {
            name: _to_numpy(buffer).copy()
            for name, buffer in persistent_buffers(self._module).items()
        }
        self.variables = ModuleVariables(self._spec, self._weights.initial, self._buffers)

        self._placement = current_placement()
        # Only training chooses the device, so a model that only predicts uses no GPU.
        self._device: Any = None
        self._recurrent = [
            layer for layer in self._module.modules() if isinstance(layer, self._torch.nn.RNNBase)
        ]

        self._unshared = self._forward_method(self._spec)
        self._shared = self._forward_method(self._shared_spec) if self._shared_spec else None
        self._tower_methods: dict[Tower, _Method] = {}
        self._loss = ModuleLoss(self._spec, self._module)
        self.has_own_loss = self._spec.has_loss
        self.loss_arguments = self._loss.arguments

        self.row_width = 1 + spec.dim
        self.leading_zeros = 1
        self._arrays = InputArrays(self._spec)
        self._sampled_arrays: InputArrays | None = None
        self._pending: SavedForward[_Trace] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the dense variable shapes for the PyTorch module's parameters and buffers."""
        return self.variables.shapes()

    def prepare_to_serve(self) -> None:
        if self._options.served_by == "onnx":
            self._threads.use(1)
            for spec in filter(None, (self._spec, self._shared_spec)):
                start_runtime(spec)

    def export_for_servers(self, store: str) -> None:
        """Store the ONNX graph that requests use, unless the store has it or PyTorch serves."""
        if self._options.served_by == "onnx":
            store_graph(self._shared_spec or self._spec, store)

    def activation_bytes(self, examples: int) -> float:
        """Estimate the memory that a batch of this size keeps for its backward pass."""
        return estimate_activation_bytes(self._spec, examples)

    def training_warnings(self) -> tuple[str, ...]:
        """Return warnings about weights that can never train."""
        return describe_untrainable(self._spec)

    def device_store_factory(self, layers: Sequence[DenseSpec]) -> Callable[[], LayerStore] | None:
        """Return the function that creates a store of the layers on the training device, or None for the host."""
        self._choose_device()
        if self._device.type == "cpu":
            return None

        for layer in layers:
            if not isinstance(layer.optimizer, DEVICE_OPTIMIZERS):
                names = ", ".join(optimizer.name for optimizer in DEVICE_OPTIMIZERS)
                warn_once(
                    f"the optimizer {layer.optimizer.name} runs only on the CPU, so every batch copies the layers "
                    f"to {self._device} and back. To avoid that, set dense.optimizer to one of {names}"
                )
                return None
        return partial(DeviceLayers, layers, self._device)

    def copy_module(self, dense: Mapping[str, F32]) -> nn.Module:
        """Return a new module in eval() mode, with a copy of these weights."""
        module: nn.Module = self._spec.create_module()
        tensors = [*module.parameters(), *persistent_buffers(module).values()]
        for tensor, values in zip(tensors, self.variables.state_arrays(dense), strict=True):
            tensor.detach().copy_(self._torch.tensor(values))

        if encodes_context(module):
            module.register_forward_pre_hook(_add_missing_context, with_kwargs=True)
        return module

    def copy_inputs(self, inputs: Inputs) -> ModuleInputs:
        """Return the module's inputs for a batch, in memory of their own."""
        [arrays] = self._arrays.chunks(inputs, inputs.batch.size)
        return self._spec.inputs([*map(self._torch.tensor, arrays)], is_synthetic=False)

    def forward(self, inputs: Inputs) -> F32:
        """Return the logits. Any exception from the module is raised as ModelOptionsError."""
        run = self._forward_training if inputs.has_labels else self._forward_inference
        logits = run(inputs, self.variables.state_arrays(inputs.dense))
        return logits if self._has_heads else logits.reshape(-1)

    def forward_candidates(self, candidates: Candidates) -> F32:
        logits = self._forward_inference(candidates, self.variables.state_arrays(candidates.dense))
        return logits if self._has_heads else logits.reshape(-1)

    def loss_gradients(self, logits: F32, labels: F32, weights: F32, slates: I64 | None) -> F32:
        """Return the derivatives of the module's own loss by the logits. The first three arrays have one shape."""
        inputs, trace = self._pending.take()
        shape = trace.logits.shape
        # This tensor is detached from the module, so backward() can add the loss without counting the logits twice.
        leaf = self._to_tensor(logits.reshape(shape)).requires_grad_()
        items = self._loss_items(inputs, trace.leaves) if "items" in self.loss_arguments else None
        # The loss may pass the sampled items through the module's batch norms.
        norms = (
            streaming_batch_norm(inputs.items.batch.size)
            if inputs.items and self._buffers
            else nullcontext()
        )
        targets = Targets(labels.reshape(shape), weights.reshape(shape), slates, items)

        # The seed differs from that of the forward pass, so that the loss draws other random numbers.
        with (
            seeded_rng(self._batch_seed(inputs) + 1, self._device),
            self._torch.enable_grad(),
            self._weights.guard(),
            norms,
        ):
            loss = self._loss(leaf, trace.extras, targets)

        with self._spec.translate_errors("has no gradient"):
            [errors] = self._torch.autograd.grad(loss, leaf, retain_graph=True)
        self._pending.put(inputs, trace._replace(loss=loss))
        return np.array(_to_numpy(errors), order="C").reshape(logits.shape)

    def backward(self, dlogits: F32) -> Gradients:
        inputs, (leaves, logits, _, loss) = self._pending.take()

        # The gradient of logits @ dlogits by the logits is dlogits, so differentiating this scalar backpropagates them.
        # Passing dlogits as output gradients instead would make PyTorch import SymPy to check them.
        with self._torch.enable_grad():
            objective = logits.reshape(-1) @ self._to_tensor(dlogits.reshape(-1))
            if loss is not None:  # auxiliary terms do not pass through the logits
                objective += loss
            # The layers need the mean's gradient. Only the smaller embedding gradients are scaled back.
            objective = objective / len(dlogits)
        with self._spec.translate_errors("has no gradient"):
            gradients, dense = self._weights.gradients(objective, leaves)
        self._weights.release()

        # The leaves are the embeddings, the linear term and the histories, and then those of any sampled items.
        batch_leaves = 2 + len(self._spec.history_fields)
        rows = self._arrays.row_gradients(inputs, gradients[:batch_leaves])
        sampled_gradients = gradients[batch_leaves:]
        if self._sampled_arrays and inputs.items and sampled_gradients:
            sampled = inputs.items.inputs(inputs)
            sampled_rows = self._sampled_arrays.row_gradients(sampled, sampled_gradients)
            for table, grads in sampled_rows.items():
                rows[table] += grads

        for gradient in dense.values():
            if isinstance(gradient, np.ndarray):
                gradient.flags.writeable = False  # lets a push to a remote shard skip its copy
        for table, grads in rows.items():
            grads *= np.float32(len(dlogits))
            bound_gradients_of_zero_rows(grads, inputs.rows[table])

        # A buffer that the forward pass has changed replaces the stored one. Its variable is a running mean, and a push
        # to it is a count followed by the values.
        for name in self._buffers:
            now = _to_numpy(self._module.get_buffer(name))
            if not np.array_equal(now, self.variables.buffer_value(name, inputs.dense)):
                dense[BUFFER + name] = np.append(_REPLACES, now.astype(np.float32))
        return Gradients(rows, dense)

    def towers(self, features: FeatureSpec) -> tuple[Tower, Tower] | None:
        """Return the result of build_towers(), for a model that has not trained."""
        with self._weights.guard():
            return build_towers(self._spec, self._module, features)

    def vectors(self, tower: Tower, inputs: Inputs) -> F32:
        """Return the vectors of one of towers(). Raises ModelOptionsError."""
        state = self.variables.state_arrays(inputs.dense)
        method = self._tower_methods.setdefault(tower, _Method(tower.spec, tower))
        chunks = tower.arrays.chunks(inputs, self._chunk_size(method, state))
        return self._evaluate(method, state, chunks, is_synthetic=is_warming_up())

    def verify_export(self, inputs: Inputs) -> None:
        """Raise MismatchError unless the graph of to_onnx() matches PyTorch on a real batch and its variants."""
        state = self.variables.state_arrays(inputs.dense)
        session = Runtime(self._spec, onnx_graph(self._spec))
        run_torch = partial(self._evaluate_chunk, self._unshared, state)
        pair = RuntimePair(self._spec, run_torch, lambda arrays: session(arrays + state))

        for arrays in self._arrays.chunks(inputs, self._chunk_size(self._unshared, state)):
            pair.compare_with_all_variants(arrays, is_synthetic=False)

    def to_onnx(self, given: GraphInputs) -> Value:
        spec = self._spec
        dims = self._spec.shapes.dims
        # Build the module's flat list of inputs. A row is [linear weight | embedding]. A module may have no IDs apart
        # from its histories, so `flat` starts with an empty matrix [n, 0], and `linear` with a column of zeros [n, 1].
        flat = [given.numbers.columns(0, 0)]
        linear = [given.numbers.apply("Pad", [0, 1, 0, 0]).columns(0, 1)]
        for name in spec.shapes.ids:
            embedding = given.rows[name].columns(1, 1 + dims[name])
            if name in spec.never_zero:
                embedding += _onnx_is_zero(embedding) * nonzero_stand_in(dims[name])
            flat.append(embedding)
            linear.append(given.rows[name].columns(0, 1))

        numbers = given.numbers
        for name, span in spec.layout.dense_slices.items():
            if name in spec.never_zero:
                stand_in = np.zeros(spec.layout.dense_width, np.float32)
                stand_in[span] = nonzero_stand_in(span.stop - span.start)
                numbers += _onnx_is_zero(numbers.columns(span.start, span.stop)) * stand_in

        values = [concat_tensors(flat), concat_tensors(linear).sum(1), numbers]
        for name in spec.shapes.histories:
            entries = given.lists[name].rows.columns(1, 1 + dims[name])
            lengths = given.lists[name].lengths
            if name in spec.never_zero:
                positions = np.arange(spec.shapes.histories[name])
                is_entry = lengths.expand_dims(1).apply("Greater", positions).to_float()
                is_replaced = _onnx_is_zero(entries) * is_entry.expand_dims(2)
                entries += is_replaced * nonzero_stand_in(dims[name])
            values += [entries, lengths]
        weights = [given.lists[name].weights for name in spec.weighted]
        inputs = inputs_by_name([*values, *weights, *self.variables.state_arrays(given.dense)])
        return given.numbers.graph.inline_model(onnx_graph(spec), inputs)

    def _choose_device(self) -> None:
        """Choose the training device and move the module there, unless that has been done."""
        if self._device is None:
            name = self._options.device
            with self._spec.translate_errors(f"cannot be moved to device {name or 'cuda'}"):
                device = self._placement.choose_device(self._torch, name, warn_once)
                self._weights.move_to(device)
            self._device = device

    def _forward_training(self, inputs: Inputs, state: list[Any]) -> F32:
        batch = inputs.batch
        self._choose_device()

        useful_threads = max(batch.size * self._weights.size // _WORK_OF_A_THREAD, 1)
        self._threads.use(self._options.threads or min(useful_threads, self._threads.most))

        # A single example has no variance, so a module that keeps its own statistics trains on it in eval() mode.
        self._load_state(state, training=batch.size > 1 or not self._spec.has_own_statistics)
        if self._device.type != "cpu" and not self._module.training:
            for layer in self._recurrent:  # cuDNN has no backward pass for them in eval() mode
                layer.train()

        [arrays] = self._arrays.chunks(inputs, max(batch.size, 1))
        tensors = [*map(self._to_tensor, arrays)]
        leaves = self._spec.enable_gradients(tensors)
        # This context manager slows every operation down, and a module without buffers does not need it.
        norms = streaming_batch_norm(batch.size) if self._buffers else nullcontext()
        with (
            seeded_rng(self._batch_seed(inputs), self._device),
            self._torch.enable_grad(),
            self._weights.guard(),
            norms,
        ):
            logits, extras = self._spec.outputs(self._module, tensors, is_synthetic=is_warming_up())

        if extras is not None and "extras" not in self.loss_arguments:
            advice = "To train on it, define loss(self, logits, labels, extras)"
            warn_once(f"{self._spec.path} returns a second result, which is ignored. {advice}")
        self._pending.put(inputs, _Trace(leaves, logits, extras))
        return np.array(_to_numpy(logits), order="C")

    def _loss_items(self, inputs: Inputs, leaves: list[Any]) -> ModuleItems:
        """Return the loss's argument `items`. Reading its sampled items appends their embeddings to `leaves`."""
        if (items := inputs.items) is None:
            raise self._spec.make_error("has a loss() that takes items; set serve.recommend.item")

        [item] = (field for field in self._spec.id_fields if field.name == items.feature)
        sampled = items.inputs(inputs)
        # ModuleSpec.outputs() runs a single example twice.
        rows = np.arange(max(inputs.batch.size, 2)) % inputs.batch.size
        # An item's number is the index of its embedding row. Only histories with the item's table and slot hold items.
        histories = {
            field.name: self._to_tensor(history_rows(inputs, field, padding=-1)[rows])
            for field in self._spec.history_fields
            if (field.table, field.slot) == (item.table, item.slot)
        }

        def load_sampled() -> ModuleInputs:
            if self._sampled_arrays is None:  # a history of items describes the user, not the item
                names = {*self._spec.layout.field_names} - histories.keys()
                self._sampled_arrays = self._arrays.restricted_to(names)
            [arrays] = self._sampled_arrays.chunks(sampled, sampled.batch.size)
            spec = self._sampled_arrays.spec
            tensors = [*map(self._to_tensor, arrays)]
            leaves.extend(spec.enable_gradients(tensors))
            return spec.inputs([tensor.clone() for tensor in tensors], is_synthetic=is_warming_up())

        ids = inputs.lookups[item.table].inverse[item.name][rows]
        sampled_ids = sampled.lookups[item.table].inverse[item.name].copy()
        return ModuleItems(
            self._to_tensor(ids),
            histories,
            self._to_tensor(sampled_ids),
            self._to_tensor(items.log_q),
            load_sampled,
        )

    def _batch_seed(self, inputs: Inputs) -> int:
        """Derive a seed from the stream position, so that a replayed batch gets the same dropout masks."""
        spans = ((int(span.begin), int(span.end)) for span in inputs.batch.spans)
        return xxh3_64_intdigest(repr([self._spec.seed, *spans]).encode())

    def _forward_inference(self, inputs: Inputs | Candidates, state: list[Any]) -> F32:
        if not len(inputs.numbers):
            return np.empty((0, self._spec.labels), np.float32)
        if self._shared and examples_agree(inputs, self._shared.spec):
            try:
                return self._predict(inputs, state, self._shared)
            except ModelOptionsError as error:  # in a branch that the startup checks did not reach
                place = self._spec.path + self._spec.locate(error.__cause__ or error)
                warn_once(f"{place} cannot share the context of some requests, which are slower")
        return self._predict(inputs, state, self._unshared)

    def _forward_method(self, spec: ModuleSpec) -> _Method:
        return _Method(spec, partial(spec.logits, self._module))

    def _predict(self, inputs: Inputs | Candidates, state: Arrays, method: _Method) -> F32:
        """Predict in chunks, through the checked ONNX runtime if the method has one, and otherwise in PyTorch."""
        if method.runtime is None and self._options.served_by == "onnx":
            method.runtime = get_runtime(method.spec)
        chunks = self._arrays.chunks(inputs, self._chunk_size(method, state), method.spec.context)

        runtime = method.runtime
        is_on_device = any(isinstance(values, DeviceTensor) for values in state)
        if runtime is None or runtime.is_rejected or is_on_device or is_warming_up():
            return self._evaluate(method, state, chunks, is_synthetic=is_warming_up())

        run_torch = partial(self._evaluate_chunk, method, state)
        is_trained = self._weights.is_trained
        return np.concatenate(
            [runtime.predict(arrays, state, run_torch, is_trained) for arrays in chunks]
        )

    def _evaluate(
        self, method: _Method, state: Arrays, chunks: Iterable[Arrays], *, is_synthetic: bool
    ) -> F32:
        """Run a method in PyTorch, and return the results of all chunks."""
        self._threads.use(1)
        self._load_state(state, training=False)
        with self._torch.no_grad(), self._weights.guard():
            parts = [
                method.run([*map(self._to_tensor, arrays)], is_synthetic=is_synthetic)
                for arrays in chunks
            ]
        self._weights.release()
        return np.ascontiguousarray(np.concatenate([*map(_to_numpy, parts)]))

    def _evaluate_chunk(
        self, method: _Method, state: Arrays, arrays: Arrays, *, is_synthetic: bool
    ) -> F32:
        return self._evaluate(method, state, [arrays], is_synthetic=is_synthetic)

    def _chunk_size(self, method: _Method, state: Arrays) -> int:
        """Return the number of examples to predict in one pass."""
        if method.chunk_size is None:
            self._threads.use(1)
            self._load_state(state, training=False)
            with self._torch.no_grad(), self._weights.guard():
                method.chunk_size = measure_chunk_size(
                    method.spec,
                    self._module,
                    lambda arrays: method.run([*map(self._to_tensor, arrays)]),
                )
            self._weights.release()
        return method.chunk_size

    def _load_state(self, state: Sequence[Any], *, training: bool) -> None:
        if any(layer.training != training for layer in (self._module, *self._recurrent)):
            with self._weights.guard():
                self._module.train(training)
        parameter_count = len(self._weights.initial)
        self._weights.load(state[:parameter_count])
        for name, values in zip(self._buffers, state[parameter_count:], strict=True):
            self._module.get_buffer(name).detach().copy_(self._to_tensor(values))

    def _to_tensor(self, array: Any) -> Any:
        return self._torch.from_numpy(as_kernel_input(array)).to(self._device or "cpu")


def _add_missing_context(
    module: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Turn module(x) into module(x, module.encode_context(x)). This is a forward pre-hook."""
    if len(args) == 1 and not kwargs:
        args = (*args, module.encode_context(*args))
    return args, kwargs


def _onnx_is_zero(vectors: Value) -> Value:
    """Return [..., 1], with 1 for each vector that is all zeros, and otherwise 0."""
    return vectors.apply("Abs").sum(-1, keepdims=True).apply("Equal", 0.0).to_float()


def _to_numpy(tensor: Any) -> Any:
    """Return a tensor as a NumPy array, which is a view if the tensor is on the CPU."""
    return tensor.numpy(force=True)
