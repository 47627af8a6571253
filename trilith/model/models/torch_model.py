"""Run a PyTorch module as a model. Its parameters and buffers become dense variables (docs/design/pytorch.md)."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.base.arrays import as_kernel_input
from trilith.base.machine import available_cpus
from trilith.model.batch import FidColumn, Gradients, Inputs
from trilith.model.errors import ModelOptionsError
from trilith.model.graph import concat_tensors
from trilith.model.kernels.embedding import scatter
from trilith.model.model import BUFFER, DenseShape
from trilith.model.models.embedding import Embedding
from trilith.model.models.scratch import SavedForward, Scratch
from trilith.model.models.torch_batch_norm import streaming_batch_norm
from trilith.model.models.torch_checks import validate_spec
from trilith.model.models.torch_device import allowed_threads, current_placement
from trilith.model.models.torch_export import Runtime, inputs_by_name
from trilith.model.models.torch_loss import ModuleLoss, Targets, warn_once
from trilith.model.models.torch_memory import estimate_activation_bytes, values_per_example
from trilith.model.models.torch_module import (
    ModuleSpec,
    import_torch,
    persistent_buffers,
    seeded_rng,
)
from trilith.model.models.torch_onnx import get_runtime, onnx_graph, start_runtime, store_graph
from trilith.model.models.torch_towers import Tower, build_towers
from trilith.model.models.torch_variables import ModuleVariables
from trilith.model.models.torch_weights import ModuleWeights

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.features import FeatureSpec, FidField
    from trilith.model.features.candidates import Candidates
    from trilith.model.graph import GraphInputs, Value

# The work (examples * parameters) that justifies one more thread. With less, threads mostly wait.
_WORK_OF_A_THREAD = 1 << 25
# Self-attention takes memory for each pair of a sequence's entries, so inference runs in chunks with this many pairs.
_MOST_PAIRS = 1 << 22
# Each chunk is a pass over the layers. Longer sequences give small chunks, so the module's actual need is measured.
_LONGEST_UNMEASURED = 64
# With a count this large, a running mean becomes exactly the pushed value.
_REPLACES = np.float32(2.0**30)


class RunOptions(NamedTuple):
    """The job-file keys that say how a module runs."""

    device: str | None
    threads: int | None
    served_by: str


class _Trace(NamedTuple):
    """The tensors of a training pass. `leaves` are the embeddings, and `loss` is the module's own, once computed."""

    leaves: list[Any]
    logits: Any
    extras: Any
    loss: Any = None


class ModuleModel:
    """A model that runs a user's PyTorch module on the embeddings. Batches without labels use eval() mode."""

    def __init__(self, spec: ModuleSpec, options: RunOptions, *, has_heads: bool) -> None:
        """Create and check the module. Raises ModelOptionsError or MissingExtraError."""
        self._options, self._has_heads = options, has_heads
        self._torch = import_torch()
        self._set_thread_count(1)
        self._spec, self._shared_spec = validate_spec(spec)
        self._module = self._spec.create_module()
        self._weights = ModuleWeights(self._module)
        self._buffers = {
            n: _to_numpy(buffer).copy() for n, buffer in persistent_buffers(self._module).items()
        }
        self.variables = ModuleVariables(self._spec, self._weights.initial, self._buffers)
        self._cpu_count = available_cpus()
        self._placement = current_placement()
        # The first training batch chooses the device, so a model that only predicts uses no GPU.
        self._device: Any = None
        self._recurrent = [
            m for m in self._module.modules() if isinstance(m, self._torch.nn.RNNBase)
        ]
        # The ONNX runtimes, by whether they share the context.
        self._runtimes: dict[bool, Runtime | None] = {}
        self._loss, self.has_own_loss = ModuleLoss(self._spec, self._module), self._spec.has_loss
        self.loss_arguments = self._loss.arguments
        self.row_width, self.leading_zeros = 1 + spec.dim, 1
        self._embedding = Embedding(
            replace(spec.layout, fields=spec.id_fields), spec.dim, lead=True
        )
        self._example_values: float | None = None
        self._is_id_field = np.array([f.longest is None for f in spec.layout.fields], np.bool_)
        self._scratch = Scratch()
        self._pending: SavedForward[_Trace] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the dense variable shapes for the PyTorch module's parameters and buffers."""
        return self.variables.shapes()

    def prepare_to_serve(self) -> None:
        if self._options.served_by == "onnx":
            self._set_thread_count(1)
            for spec in filter(None, (self._spec, self._shared_spec)):
                start_runtime(spec)

    def export_for_servers(self, store: str) -> None:
        """Store the ONNX graph that requests use, unless the store has it or PyTorch serves."""
        if self._options.served_by == "onnx":
            store_graph(self._shared_spec or self._spec, store)

    def activation_bytes(self, examples: int) -> float:
        """Estimate the memory that a batch of this size keeps for its backward pass."""
        return estimate_activation_bytes(self._spec, examples)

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
        leaf = self._to_tensor(logits.reshape(shape)).requires_grad_()
        targets = Targets(labels.reshape(shape), weights.reshape(shape), slates)
        with (
            seeded_rng(self._batch_seed(inputs) + 1, self._device),
            self._torch.enable_grad(),
            self._weights.guard(),
        ):
            loss = self._loss(leaf, trace.extras, targets)
        with self._spec.translate_errors("has no gradient"):
            [errors] = self._torch.autograd.grad(loss, leaf, retain_graph=True)
        self._pending.put(inputs, trace._replace(loss=loss))
        return np.array(_to_numpy(errors), order="C").reshape(logits.shape)

    def backward(self, dlogits: F32) -> Gradients:
        inputs, (leaves, logits, _, loss) = self._pending.take()
        # A scalar needs no output gradients, whose check would make PyTorch import SymPy.
        with self._torch.enable_grad():
            objective = logits.reshape(-1) @ self._to_tensor(dlogits.reshape(-1))
            if loss is not None:  # auxiliary terms do not pass through the logits
                objective += loss
            # The layers need the mean's gradient. Only the smaller embedding gradients are scaled back.
            objective = objective / len(dlogits)
        with self._spec.translate_errors("has no gradient"):
            (dids, dlinear, *dhistories), dense = self._weights.gradients(objective, leaves)
        self._weights.release()
        rows = self._embedding.backward(inputs, dlinear, dids)
        for field, padded in zip(self._spec.history_fields, dhistories, strict=True):
            places = _padded_places(
                _row_indices(inputs, field), field, len(rows[field.table])
            ).reshape(-1)
            grads = _with_zero_row(rows[field.table])
            none, first = np.zeros(len(places), np.float32), np.zeros(1, np.int64)
            out = grads.shape[1], 1, grads.reshape(-1)
            scatter(none, padded.reshape(-1), np.float32(1), first, places, *out)
            rows[field.table] = grads[:-1]
        for gradient in dense.values():
            gradient.flags.writeable = False  # lets a push to a remote shard skip its copy
        for grads in rows.values():
            grads *= np.float32(len(dlogits))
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
        size = self._chunk_size(inputs.batch.size, state, tower.spec)
        return self._evaluate(tower, self._input_chunks(inputs, tower.spec, size, tower), state)

    def to_onnx(self, given: GraphInputs) -> Value:
        spec, dims = self._spec, self._spec.shapes.dims
        # A module may have no IDs apart from its histories.
        flat, linear = (
            [given.numbers.columns(0, 0)],
            [given.numbers.apply("Pad", [0, 1, 0, 0]).columns(0, 1)],
        )
        for name in spec.shapes.ids:
            flat.append(given.rows[name].columns(1, 1 + dims[name]))
            linear.append(given.rows[name].columns(0, 1))
        values = [concat_tensors(flat), concat_tensors(linear).sum(1), given.numbers]
        for name in spec.shapes.histories:
            values += [given.lists[name].rows.columns(1, 1 + dims[name]), given.lists[name].lengths]
        weights = [given.lists[name].weights for name in spec.weighted]
        inputs = inputs_by_name([*values, *weights, *self.variables.state_arrays(given.dense)])
        return given.numbers.graph.inline_model(onnx_graph(spec), inputs)

    def _forward_training(self, inputs: Inputs, state: list[Any]) -> F32:
        batch = inputs.batch
        if self._device is None:
            name = self._options.device
            with self._spec.translate_errors(f"cannot be moved to device {name or 'cuda'}"):
                device = self._placement.choose_device(self._torch, name, warn_once)
                self._weights.move_to(device)
            self._device = device
        worth = min(max(batch.size * self._weights.size // _WORK_OF_A_THREAD, 1), self._cpu_count)
        self._set_thread_count(self._options.threads or worth)
        # A single example has no variance.
        self._load_state(state, training=batch.size > 1 or not self._spec.has_own_statistics)
        if self._device.type != "cpu" and not self._module.training:
            for layer in self._recurrent:  # cuDNN has no backward pass for them in eval() mode
                layer.train()
        [arrays] = self._input_chunks(inputs, self._spec, max(batch.size, 1))
        tensors = [*map(self._to_tensor, arrays)]
        leaves = self._spec.enable_gradients(tensors)
        # The context slows every operation down, and a module without buffers does not need it.
        norms = streaming_batch_norm(batch.size) if self._buffers else nullcontext()
        with (
            seeded_rng(self._batch_seed(inputs), self._device),
            self._torch.enable_grad(),
            self._weights.guard(),
            norms,
        ):
            logits, extras = self._spec.outputs(self._module, tensors)
        if extras is not None and "extras" not in self.loss_arguments:
            advice = "To train on it, define loss(self, logits, labels, extras)"
            warn_once(f"{self._spec.path} returns a second result, which is ignored. {advice}")
        self._pending.put(inputs, _Trace(leaves, logits, extras))
        return np.array(_to_numpy(logits), order="C")

    def _batch_seed(self, inputs: Inputs) -> int:
        """Derive a seed from the stream position, so that a replayed batch gets the same dropout masks."""
        spans = ((int(span.begin), int(span.end)) for span in inputs.batch.spans)
        return xxh3_64_intdigest(repr([self._spec.seed, *spans]).encode())

    def _forward_inference(self, inputs: Inputs | Candidates, state: list[Any]) -> F32:
        if not len(inputs.numbers):
            return np.empty((0, self._spec.labels), np.float32)
        if self._shared_spec and _examples_agree(inputs, self._shared_spec):
            try:
                return self._predict(inputs, state, self._shared_spec)
            except ModelOptionsError as error:  # in a branch that the startup checks did not reach
                place = self._spec.path + self._spec.locate(error.__cause__ or error)
                warn_once(f"{place} cannot share the context of some requests, which are slower")
        return self._predict(inputs, state, self._spec)

    def _predict(self, inputs: Inputs | Candidates, state: list[Any], spec: ModuleSpec) -> F32:
        shares = spec.sharing is not None
        if self._runtimes.get(shares) is None and self._options.served_by == "onnx":
            self._runtimes[shares] = get_runtime(spec)
        chunks = self._input_chunks(
            inputs, spec, self._chunk_size(len(inputs.numbers), state, spec)
        )
        if runtime := self._runtimes.get(shares):
            return np.concatenate([runtime(arrays + state) for arrays in chunks])
        return self._evaluate(lambda tensors: spec.logits(self._module, tensors), chunks, state)

    def _evaluate(self, run: Callable[..., Any], chunks: Iterator[Any], state: list[Any]) -> F32:
        self._set_thread_count(1)
        self._load_state(state, training=False)
        with self._torch.no_grad(), self._weights.guard():
            parts = [run([*map(self._to_tensor, own)]) for own in chunks]
        self._weights.release()
        return np.ascontiguousarray(np.concatenate([*map(_to_numpy, parts)]))

    def _chunk_size(self, examples: int, state: list[Any], spec: ModuleSpec) -> int:
        """Return the number of examples to predict in one pass."""
        sizes = (size for name, size in spec.shapes.histories.items() if name not in spec.context)
        longest = max(sizes, default=1)
        size = max(_MOST_PAIRS // longest**2, 2)
        if examples <= size or longest <= _LONGEST_UNMEASURED:
            return size
        if self._example_values is None:
            self._set_thread_count(1)
            self._load_state(state, training=False)
            with self._weights.guard():
                self._example_values = values_per_example(self._spec, self._module, self._to_tensor)
            self._weights.release()
        return max(size, int(_MOST_PAIRS / self._example_values))

    def _input_chunks(
        self, inputs: Inputs | Candidates, spec: ModuleSpec, size: int, tower: Tower | None = None
    ) -> Iterator[list[Any]]:
        """Yield the inputs of `size` examples at a time as a flat list (see ModuleSpec), which the module may modify."""
        n = len(inputs.numbers)
        embedding = tower.embedding if tower else self._embedding
        ids, linear = self._scratch.matrix("ids", n, embedding.width), np.zeros(n, np.float32)
        if isinstance(inputs, Inputs):
            embedding.forward(inputs, linear, ids)
            tables = inputs.rows
        else:
            places = inputs.place_matrix()[self._is_id_field]
            embedding.forward_pooled(inputs.rows, places, linear, ids)
            tables = {f.table: (inputs.lists or inputs).rows for f in spec.history_fields}
        dims = {field.table: spec.shapes.dims[field.name] for field in spec.history_fields}
        vectors = {name: _with_zero_row(tables[name][:, 1 : 1 + dim]) for name, dim in dims.items()}
        columns = [
            _row_indices(inputs, f, repeat=f.name not in spec.context) for f in spec.history_fields
        ]
        for begin in range(0, max(n, 1), size):
            rows, weights = slice(begin, begin + size), []
            arrays: list[Any] = [ids[rows], linear[rows], inputs.numbers[rows].copy()]
            for field, whole in zip(spec.history_fields, columns, strict=True):
                column = whole.slice(slice(0, 1) if field.name in spec.context else rows)
                places = _padded_places(column, field, len(tables[field.table]))
                arrays += [vectors[field.table].take(places, axis=0), column.lengths]
                if field.weighted:
                    weights.append(_pad_lists(column.weights, column, field, 0))
            yield arrays + weights

    def _load_state(self, state: Sequence[Any], *, training: bool) -> None:
        if any(layer.training != training for layer in (self._module, *self._recurrent)):
            with self._weights.guard():
                self._module.train(training)
        count = len(self._weights.initial)
        self._weights.load(state[:count])
        for name, values in zip(self._buffers, state[count:], strict=True):
            self._module.get_buffer(name).detach().copy_(self._to_tensor(values))

    def _to_tensor(self, array: Any) -> Any:
        return self._torch.from_numpy(as_kernel_input(array)).to(self._device or "cpu")

    def _set_thread_count(self, threads: int) -> None:
        """Set the number of PyTorch threads for the calling thread."""
        threads = allowed_threads(threads)
        if self._torch.get_num_threads() != threads:
            self._torch.set_num_threads(threads)


def _to_numpy(tensor: Any) -> Any:
    """Return a tensor as a NumPy array, which is a view if the tensor is on the CPU."""
    return tensor.numpy(force=True)


def _with_zero_row(rows: F32) -> F32:
    return np.concatenate([rows, np.zeros((1, rows.shape[1]), np.float32)])


def _row_indices(
    inputs: Inputs | Candidates, field: FidField, *, repeat: bool = False
) -> FidColumn:
    """Return a field's column with row indices in place of IDs; see Candidates.row_indices()."""
    if not isinstance(inputs, Inputs):
        number = inputs.layout.field_names.index(field.name)
        return inputs.row_indices([number], repeat=repeat)[field.name]
    places = inputs.lookups[field.table].inverse[field.name].view(np.uint64)
    return replace(inputs.batch.columns[field.name], fids=places)


def _padded_places(indices: FidColumn, history: FidField, padding: int) -> I64:
    """Return the table rows of each example's entries, int64[k, longest]."""
    padded: I64 = _pad_lists(indices.fids.view(np.int64), indices, history, padding)
    return padded


def _pad_lists(values: Any, column: FidColumn, history: FidField, padding: int) -> Any:
    """Return a matrix with a row for each example, given one value for each entry of a history."""
    mask = np.arange(history.longest or 0) < column.lengths[:, None]
    padded = np.full(mask.shape, padding, values.dtype)
    padded[mask] = values
    return padded


def _examples_agree(inputs: Inputs | Candidates, spec: ModuleSpec) -> bool:
    """Return whether all examples have the same values of the features in `spec.context`."""
    spans, size = spec.layout.dense_slices, len(inputs.numbers)
    arrays: list[Any] = [inputs.numbers[:, spans[name]] for name in spec.context if name in spans]
    varying = spec.layout.fields
    if not isinstance(inputs, Inputs):
        varying = tuple(varying[at] for at in inputs.order[inputs.shared :].tolist())
    for column in (_row_indices(inputs, f) for f in varying if f.name in spec.context):
        arrays += [column.lengths, column.weights, column.fids]
    # A list's lengths are compared first, so its values can then be split evenly.
    rows = (array.reshape(size, -1) for array in arrays if array is not None)
    return all((values == values[0]).all() for values in rows)
