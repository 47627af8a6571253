"""Run a PyTorch module as a model. Its parameters and buffers become dense variables (docs/design/models.md#pytorch)."""

from __future__ import annotations

import json
import os
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.base.arrays import as_kernel_input
from trilith.base.machine import available_cpus
from trilith.base.section import key, section
from trilith.model.batch import Gradients
from trilith.model.kernels.embedding import scatter
from trilith.model.model import BUFFER, DenseShape
from trilith.model.models.embedding import Embedding
from trilith.model.models.options import ModelOptions, dim_option, kind_option
from trilith.model.models.scratch import SavedForward, Scratch
from trilith.model.models.torch_module import (
    ModuleSpec,
    import_torch,
    persistent_buffers,
    seeded_rng,
)
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path
    from typing import Self

    from trilith.base.arrays import F32, Bool
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout, FidField
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Model
    from trilith.model.models.torch_onnx import Runtime

# The work (examples * parameters) that justifies one more thread. With less, threads mostly wait.
_WORK_OF_A_THREAD = 1 << 25
# With a count this large, a running mean becomes exactly the pushed value.
_REPLACES = np.float32(2.0**30)
# The threads of OpenMP do not survive a fork.
_FIRST_PROCESS = os.getpid()


class ModuleModel:
    """A model that runs a user's PyTorch module on the embeddings. Batches without labels use eval() mode."""

    def __init__(self, spec: ModuleSpec, options: PyTorchModel, *, has_heads: bool) -> None:
        """Create and check the module. Raises ModelOptionsError or MissingExtraError."""
        from trilith.model.models.torch_checks import validate_spec

        self._options, self._has_heads = options, has_heads
        self._torch = import_torch()
        self._set_thread_count(1)
        self._spec = validate_spec(spec)
        self._module = self._spec.create_module()
        self._parameters = {
            f"module.{name}": parameter for name, parameter in self._module.named_parameters()
        }
        self._initial = {
            name: _to_numpy(parameter).copy() for name, parameter in self._parameters.items()
        }
        self._buffers = {
            n: _to_numpy(buffer).copy() for n, buffer in persistent_buffers(self._module).items()
        }
        self._size = sum(array.size for array in self._initial.values())
        self._cpu_count = available_cpus()
        self._device: str | None = None
        self._runtime: Runtime | None = None
        self.row_width, self.leading_zeros = 1 + spec.dim, 1
        self._embedding = Embedding(
            replace(spec.layout, fields=spec.id_fields), spec.dim, lead=True
        )
        self._scratch = Scratch()
        self._pending: SavedForward[tuple[list[Any], Any]] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the dense variable shapes for the PyTorch module's parameters and buffers."""
        shapes = {
            name: DenseShape(array.shape or (1,), initial=array)
            for name, array in self._initial.items()
            if array.size
        }
        for name, buffer in self._buffers.items():
            latest = RunningMean(group=1 + buffer.size, horizon=1.0)
            shapes[BUFFER + name] = DenseShape((1 + buffer.size,), optimizer=latest)
        return shapes

    def prepare_to_serve(self) -> None:
        if self._options.served_by == "onnx":
            from trilith.model.models.torch_onnx import start_runtime

            self._set_thread_count(1)
            start_runtime(self._spec)

    def forward(self, inputs: Inputs) -> F32:
        """Return the logits. Any exception from the module is raised as ModelOptionsError."""
        arrays, state = self._input_arrays(inputs), self._state_arrays(inputs.dense)
        if inputs.batch.labels is not None:
            logits = self._forward_training(inputs, arrays, state)
        else:
            logits = self._forward_inference(arrays, state)
        return logits if self._has_heads else logits.reshape(-1)

    def backward(self, dlogits: F32) -> Gradients:
        inputs, (leaves, logits) = self._pending.take()
        moved = {
            n: parameter
            for n, parameter in self._parameters.items()
            if parameter.requires_grad and parameter.numel()
        }
        with self._spec.translate_errors("has no gradient"):
            found = self._torch.autograd.grad(
                logits,
                [*leaves, *moved.values()],
                self._to_tensor(dlogits).reshape(logits.shape),
                materialize_grads=True,
            )
        dids, dlinear, *dhistories = (
            as_kernel_input(_to_numpy(grad)) for grad in found[: len(leaves)]
        )
        rows = self._embedding.backward(inputs, dlinear, dids)
        for field, padded in zip(self._spec.history_fields, dhistories, strict=True):
            places = as_kernel_input(inputs.lookups[field.table].inverse[field.name])
            entries, out = (
                padded[_history_mask(inputs, field)].reshape(-1),
                rows[field.table].reshape(-1),
            )
            none, first = np.zeros(len(places), np.float32), np.zeros(1, np.int64)
            scatter(none, entries, np.float32(1), first, places, self.row_width, 1, out)
        mean = np.float32(1 / len(dlogits))
        dense = {
            name: np.ascontiguousarray(_to_numpy(grad.to_dense()) * mean)
            for name, grad in zip(moved, found[len(leaves) :], strict=True)
        }
        for name in self._buffers:
            now = _to_numpy(self._module.get_buffer(name))
            if not np.array_equal(now, self._buffer_value(name, inputs.dense)):
                dense[BUFFER + name] = np.append(_REPLACES, now.astype(np.float32))
        return Gradients(rows, dense)

    def to_onnx(self, given: GraphInputs) -> Value:
        from trilith.model.models.torch_onnx import inputs_by_name, onnx_graph

        rows, width = (
            given.stack_fields(replace(self._spec.layout, fields=self._spec.id_fields)),
            self.row_width,
        )
        values = [rows.columns(1, width), rows.columns(0, 1).sum(1).sum(1), given.numbers]
        for padded in (given.lists[field.name] for field in self._spec.history_fields):
            values += [padded.rows.columns(1, width), padded.lengths]
        return rows.graph.inline_model(
            onnx_graph(self._spec), inputs_by_name(values + self._state_arrays(given.dense))
        )

    def _forward_training(self, inputs: Inputs, arrays: list[Any], state: list[Any]) -> F32:
        from trilith.model.models.torch_batch_norm import streaming_batch_norm

        batch = inputs.batch
        if self._device is None:
            has_gpu = self._torch.cuda.is_available()
            self._device = self._options.device or ("cuda" if has_gpu else "cpu")
            with self._spec.translate_errors(f"cannot be moved to device {self._device}"):
                self._module.to(self._device)
        worth = min(max(batch.size * self._size // _WORK_OF_A_THREAD, 1), self._cpu_count)
        self._set_thread_count(self._options.threads or worth)
        # A single example has no variance.
        self._load_state(state, training=batch.size > 1 or not self._spec.has_own_statistics)
        tensors = [*map(self._to_tensor, arrays)]
        leaves = self._spec.enable_gradients(tensors)
        # Seed by stream position, so that a replayed batch gets the same dropout masks.
        place = repr([self._spec.seed, *((int(span.begin), int(span.end)) for span in batch.spans)])
        # The context slows every operation down, and a module without buffers does not need it.
        norms = streaming_batch_norm(batch.size) if self._buffers else nullcontext()
        with seeded_rng(xxh3_64_intdigest(place.encode())), self._torch.enable_grad(), norms:
            logits = self._spec.logits(self._module, tensors)
        self._pending.put(inputs, (leaves, logits))
        return np.array(_to_numpy(logits), order="C")

    def _forward_inference(self, arrays: list[Any], state: list[Any]) -> F32:
        if not len(arrays[0]):
            return np.empty((0, self._spec.labels), np.float32)
        if self._runtime is None and self._options.served_by == "onnx":
            from trilith.model.models.torch_onnx import get_runtime

            self._runtime = get_runtime(self._spec)
        if self._runtime is not None:
            return np.array(self._runtime(arrays + state))
        self._set_thread_count(1)
        self._load_state(state, training=False)
        with self._torch.no_grad():
            logits = self._spec.logits(self._module, [*map(self._to_tensor, arrays)])
        return np.array(_to_numpy(logits), order="C")

    def _input_arrays(self, inputs: Inputs) -> list[Any]:
        """Return the module's inputs as a flat list of arrays (see ModuleSpec), which the module may modify."""
        n, spec = inputs.batch.size, self._spec
        ids, linear = self._scratch.matrix("ids", n, self._embedding.width), np.zeros(n, np.float32)
        self._embedding.forward(inputs, linear, ids)
        found: list[Any] = [
            ids.reshape(n, len(spec.id_fields), spec.dim),
            linear,
            inputs.batch.dense.copy(),
        ]
        for field in spec.history_fields:
            mask = _history_mask(inputs, field)
            padded = np.zeros((*mask.shape, spec.dim), np.float32)
            places = inputs.lookups[field.table].inverse[field.name]
            padded[mask] = inputs.rows[field.table][places, 1:]
            found += [padded, inputs.batch.columns[field.name].lengths]
        return found

    def _state_arrays(self, dense: Mapping[str, F32]) -> list[Any]:
        """Return the values of all parameters, followed by all buffers."""
        initial = self._initial.items()
        parameters = [
            dense[name].reshape(array.shape) if array.size else array for name, array in initial
        ]
        return parameters + [self._buffer_value(name, dense) for name in self._buffers]

    def _buffer_value(self, name: str, dense: Mapping[str, F32]) -> Any:
        kept, initial = dense[BUFFER + name], self._buffers[name]
        return kept[1:].reshape(initial.shape).astype(initial.dtype) if kept[0] else initial

    def _load_state(self, state: Sequence[Any], *, training: bool) -> None:
        if self._module.training != training:
            self._module.train(training)
        own = [*self._parameters.values(), *map(self._module.get_buffer, self._buffers)]
        with self._torch.no_grad():
            for tensor, values in zip(own, state, strict=True):
                tensor.copy_(self._torch.from_numpy(as_kernel_input(values)))

    def _to_tensor(self, array: Any) -> Any:
        return self._torch.from_numpy(as_kernel_input(array)).to(self._device or "cpu")

    def _set_thread_count(self, threads: int) -> None:
        """Set the number of PyTorch threads for the calling thread. A forked process always gets one."""
        threads = threads if os.getpid() == _FIRST_PROCESS else 1
        if self._torch.get_num_threads() != threads:
            self._torch.set_num_threads(threads)


def _to_numpy(tensor: Any) -> Any:
    """Return a tensor as a NumPy array, which is a view if the tensor is on the CPU."""
    return tensor.numpy(force=True)


def _history_mask(inputs: Inputs, history: FidField) -> Bool:
    """Return a bool[n, longest] mask of the history positions that have an entry."""
    return np.arange(history.longest or 0) < inputs.batch.columns[history.name].lengths[:, None]


@section
class PyTorchModel(ModelOptions):
    """Your own PyTorch module, applied to the embeddings. Requires the `torch` extra."""

    has_layers = True
    has_heads = True

    module: str = key(
        "Import path of the module's class, as MODULE:NAME. The Python file may be next to the job file.",
        "my_ranker:Ranker",
        pattern=r"^[\w.]+:[\w.]+$",
    )
    dim: int = dim_option()
    arguments: dict[str, Any] | None = key(
        "Keyword arguments passed to the module's class after the shapes argument.",
        {"hidden": [64, 32]},
        default=None,
    )
    device: str | None = key(
        "PyTorch device to train on. If null, a GPU is used if one is available.",
        "cpu",
        min_length=1,
        default=None,
    )
    threads: int | None = key(
        "Number of PyTorch threads per worker. If null, it is chosen from the batch and model size, up "
        "to the number of CPU cores.",
        4,
        ge=1,
        le=1_024,
        default=None,
    )
    served_by: Literal["onnx", "torch"] = key(
        "Runtime used for inference. `onnx` uses ONNX Runtime, which adds a few seconds at startup, "
        "and falls back to PyTorch if the module cannot be exported.",
        "torch",
        default="onnx",
    )
    kind: Literal["torch"] = kind_option()
    folder: str = "."
    seed: int = 0

    @property
    def dependencies(self) -> tuple[str, ...]:
        return (self.module,)

    def with_job_settings(self, folder: Path, seed: int) -> Self:
        return replace(self, folder=str(folder), seed=seed)

    def identity_settings(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("kind", "module", "dim", "arguments")}

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        arguments, labels = json.dumps(self.arguments or {}), max(len(heads), 1)
        spec = ModuleSpec(self.module, self.folder, arguments, layout, self.dim, labels, self.seed)
        return ModuleModel(spec, self, has_heads=bool(heads))
