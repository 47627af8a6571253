"""Construction and inputs of a user-defined PyTorch module. torch is imported on first use."""

from __future__ import annotations

import inspect
import json
import os
import sys
import threading
import traceback
from annotationlib import Format
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from trilith.base.code_digest import code_digest, container_digest
from trilith.base.collector import exclude_imports_from_collections
from trilith.base.module_calls import describes_module
from trilith.model.columns.computed import conflicting_source_path, import_function
from trilith.model.errors import FeatureError, ModelOptionsError
from trilith.model.extras import import_extra
from trilith.model.models.pytorch.context import ContextInputs, Sharing
from trilith.model.models.pytorch.inputs import ModuleInputs, ModuleShapes
from trilith.model.models.pytorch.threads import torch_threads

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from trilith.model.features import FeatureLayout, FidField

# A module's inputs as a flat list (see ModuleSpec), or its parameters and buffers.
Arrays = list[NDArray[Any]]
# The indices of the first inputs. Each history then has two: its embeddings and its lengths.
_EMBEDDINGS, _LINEAR, _DENSE, _FIRST_HISTORY = range(4)

# PyTorch has one global random generator per process and device.
_rng_lock = threading.RLock()
# Copying a tensor with fewer values takes less time than an autograd function in Python.
_LEAST_ALIASED = 1 << 16
# A stand-in is about as small as a new embedding.
_STAND_IN_SCALE = 0.01


def nonzero_stand_in(size: int) -> NDArray[np.float32]:
    """Return the fixed vector that replaces zeros for a module that divides by their norm or variance."""
    return (_STAND_IN_SCALE * np.cos(np.arange(size))).astype(np.float32)


def import_torch() -> Any:
    """Import and return torch. Raises MissingExtraError if it is not installed."""
    if "torch" not in sys.modules and Path("/sys/kernel/mm/transparent_hugepage").exists():
        # Large tensors then get huge pages, which halves the cost of allocating each batch's gradients.
        os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    return import_extra("torch", "torch", "a model of kind torch")


def import_class(path: str, folder: Path) -> Any:
    """Import a module's class. Raises FeatureError or MissingExtraError."""
    torch_threads(import_torch())  # this notices if the module's file limits the threads
    exclude_imports_from_collections()  # collecting PyTorch's objects would delay the exit by a second
    return import_function(path, folder)


@contextmanager
def seeded_rng(seed: int, device: Any = None) -> Iterator[None]:
    """Seed the random generators of the CPU and of a torch.device within the context, and restore them afterward.

    The device becomes the current device of this thread.
    """
    torch = import_torch()
    seed = seed % (1 << 63)
    backend: Any = getattr(torch, device.type, None) if device else None  # such as torch.cuda
    with _rng_lock, ExitStack() as restore:
        restore.callback(torch.set_rng_state, torch.get_rng_state())
        torch.default_generator.manual_seed(seed)
        if hasattr(backend, "manual_seed"):
            if hasattr(backend, "set_device"):  # Apple's backend has only one device
                backend.set_device(device)
            restore.callback(backend.set_rng_state, backend.get_rng_state(device), device)
            backend.manual_seed(seed)
        yield


def intercept_calls(call: Callable[[Any, Sequence[Any], dict[str, Any]], Any]) -> Any:
    """Return a context manager in which call(function, args, kwargs) runs in place of each PyTorch function."""
    mode = _interceptor_class()()
    mode.call = call
    return mode


@cache
def _interceptor_class() -> Any:
    base: Any = import_torch().overrides.TorchFunctionMode

    class Interceptor(base):  # type: ignore[misc]
        def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
            return self.call(func, args, kwargs or {})

    return Interceptor


class RunOptions(NamedTuple):
    """The job-file keys that say how a module runs."""

    device: str | None
    threads: int | None
    served_by: str


@dataclass(frozen=True)
class ModuleSpec:
    """The settings needed to create the same PyTorch module in any process.

    A *history* is a field with a maximum length, which includes sequences. The other fields are *IDs*. The tensors of
    n examples are passed as a flat list, in this order:
    - the IDs' concatenated embeddings [n, sum of sizes], the sum of their linear weights [n], and the dense inputs;
    - for each history, its padded embeddings [n, longest, size] and its lengths [n];
    - for each weighted history, its padded weights [n, longest].

    The startup checks (model.models.pytorch.checks) set the fields from `never_empty` to `sharing`.

    path, arguments: The class as MODULE:CLASS, and its keyword arguments as JSON.
    may_replace_zeros: Whether the checks may set `never_zero`, which would change a model of an earlier release.
    never_empty: The histories that get one all-zero entry when they are empty.
    never_zero: The features that get nonzero_stand_in() in place of an embedding or a vector of zeros.
    has_own_statistics: Whether the module's own code updates buffers from each batch.
    has_indexes: Whether synthetic numbers with a fixed scale are 0 or 1, instead of between 0 and 2.
    has_loss, averages_loss: Whether the module has its own loss, and whether that is a mean instead of a sum.
    context, sharing: Set only for batches whose examples have the same context. `context` names the features that
        encode_context() reads, whose histories then have one row.
    code: The digests of the module's code. Results are cached by spec, and a notebook can redefine a class.
    """

    path: str
    folder: str
    arguments: str
    layout: FeatureLayout
    dim: int
    labels: int
    seed: int
    may_replace_zeros: bool = True
    never_empty: tuple[str, ...] = ()
    never_zero: tuple[str, ...] = ()
    has_own_statistics: bool = False
    has_indexes: bool = False
    has_loss: bool = False
    averages_loss: bool = False
    context: frozenset[str] = frozenset()
    sharing: Sharing | None = None
    code: tuple[str | None, ...] = ()

    @cached_property
    def id_fields(self) -> tuple[FidField, ...]:
        return tuple(field for field in self.layout.fields if field.longest is None)

    @cached_property
    def history_fields(self) -> tuple[FidField, ...]:
        return tuple(field for field in self.layout.fields if field.longest is not None)

    @cached_property
    def weighted(self) -> tuple[str, ...]:
        return tuple(field.name for field in self.history_fields if field.weighted)

    @cached_property
    def _input_names(self) -> list[str]:
        """The history that each input tensor belongs to. The first three have none."""
        pairs = (name for name in self.shapes.histories for _ in range(2))
        return ["", "", "", *pairs, *self.weighted]

    @cached_property
    def shared_inputs(self) -> list[bool]:
        """For each input tensor, whether it has one row for all examples."""
        return [name in self.context for name in self._input_names]

    def feature_arrays(self, arrays: Sequence[Any], name: str) -> list[Any]:
        """Return views of the parts of the inputs that belong to one feature."""
        if name in self.layout.dense_slices:
            return [arrays[_DENSE][:, self.layout.dense_slices[name]]]

        ids = self.shapes.ids
        if name in ids:
            begin = sum(self.shapes.dims[earlier] for earlier in ids[: ids.index(name)])
            return [arrays[_EMBEDDINGS][:, begin : begin + self.shapes.dims[name]]]
        return [arrays[index] for index, owner in enumerate(self._input_names) if owner == name]

    def replace_zeros(self, arrays: Sequence[Any]) -> None:
        """Write the stand-in over the zeros of the features in `never_zero`, except for the padding of histories."""
        for name in self.never_zero:
            parts = self.feature_arrays(arrays, name)
            if not parts:  # the spec of a tower has only some of the features
                continue
            values = parts[0]
            is_zero = ~values.any(axis=-1)
            if name in self.shapes.histories:
                lengths = parts[1]
                is_zero &= np.arange(values.shape[1]) < lengths[:, None]
            values[is_zero] = nonzero_stand_in(values.shape[-1])

    @cached_property
    def has_mixed_dims(self) -> bool:
        return any(self.shapes.dims[name] != self.shapes.dim for name in self.shapes.ids)

    @cached_property
    def shapes(self) -> ModuleShapes:
        spans = self.layout.dense_slices
        vectors = self.layout.vectors
        dims = {f.name: self.layout.dim_of(f.table, self.dim) for f in self.layout.fields}
        id_dims = {dims[field.name] for field in self.id_fields}
        shapes = ModuleShapes(
            dim=id_dims.pop() if len(id_dims) == 1 else self.dim,
            ids=tuple(field.name for field in self.id_fields),
            numbers=tuple(name for name in spans if name not in vectors),
            histories={field.name: field.longest or 0 for field in self.history_fields},
            vectors={name: spans[name].stop - spans[name].start for name in vectors},
            labels=self.labels,
        )
        shapes.dims = dims
        return shapes

    @describes_module
    def with_code_digest(self) -> ModuleSpec:
        """Import the module's class, and return a spec for its current code. Raises as create_module() does."""
        with seeded_rng(self.seed), self.translate_errors("cannot be created"):
            import_class(self.path, Path(self.folder))
        return replace(self, code=(code_digest(self.path), container_digest(self.path)))

    def create_module(self) -> Any:
        """Create and initialize the PyTorch module. Raises ModelOptionsError or MissingExtraError."""
        torch = import_torch()
        # The fused Transformer of eval() mode returns NaN for an empty history, and other values at padded positions.
        torch.backends.mha.set_fastpath_enabled(False)

        with seeded_rng(self.seed), self.translate_errors("cannot be created"):
            make = import_class(self.path, Path(self.folder))
            if other := conflicting_source_path(self.path, Path(self.folder)):
                raise self.make_error(
                    f"conflicts with the already imported file {other}; rename one of the files"
                )

            module = make(self.shapes, **json.loads(self.arguments))
            if not isinstance(module, torch.nn.Module):
                raise self.make_error(
                    f"returned a {type(module).__name__}; it must create a torch.nn.Module"
                )

            module.float().eval()
            # This first call gives lazy layers their shapes.
            with torch.no_grad():
                self.logits(module, [*map(torch.from_numpy, self.synthetic_inputs(3, empty=()))])
        return module

    def inputs(self, tensors: Sequence[Any], *, is_synthetic: bool = True) -> ModuleInputs:
        """Turn a flat list of tensors into the argument of the module's forward()."""
        flat, linear, dense, *lists = tensors
        spans = self.layout.dense_slices
        shapes = self.shapes

        # The embeddings and lengths of the histories alternate, and the weights follow them.
        first_weights = 2 * len(shapes.histories)
        histories = dict(zip(shapes.histories, lists[:first_weights:2], strict=True))
        lengths = dict(zip(shapes.histories, lists[1:first_weights:2], strict=True))

        ids = None
        if not self.has_mixed_dims:
            ids = flat.view(flat.shape[0], len(shapes.ids), shapes.dim)
        numbers = dense
        if shapes.vectors:
            numbers = dense[:, [spans[name].start for name in shapes.numbers]]
        for name in self.never_empty:
            lengths[name] = lengths[name].clamp(min=1)

        x = ModuleInputs(
            ids=ids,
            linear=linear,
            numbers=numbers,
            histories=histories,
            lengths=lengths,
            vectors={name: dense[:, spans[name]] for name in shapes.vectors},
        )
        x.flat = flat
        x.shapes = shapes
        x.is_synthetic = is_synthetic
        x.weights = dict(zip(self.weighted, lists[first_weights:], strict=True))
        return x

    def enable_gradients(self, tensors: Sequence[Any]) -> list[Any]:
        """Enable gradients for the input tensors that come from embeddings, and return those tensors."""
        histories = tensors[_FIRST_HISTORY::2][: len(self.history_fields)]
        trained = (tensors[_EMBEDDINGS], tensors[_LINEAR], *histories)
        return [tensor.requires_grad_() for tensor in trained]

    def call(
        self, module: Any, tensors: Sequence[Any], *, is_synthetic: bool = True
    ) -> tuple[Any, Any]:
        """Run the module without checks, and return its logits and any extra output for its loss."""
        contexts = []  # the second argument of forward(), if it takes one
        if encodes_context(module):
            # With sharing, all examples have the same context, so only the first is encoded.
            rows = [tensor[:1] for tensor in tensors] if self.sharing else tensors
            x = ContextInputs(self.inputs(rows, is_synthetic=is_synthetic))
            contexts = [module.encode_context(x)]
            if self.sharing:
                if others := x.read - self.context:
                    raise self.make_error(
                        f"reads {min(others)} in only some encode_context() calls"
                    )
                contexts = self.sharing.repeat(contexts, tensors[0].shape[0])
                # forward() must get a row for each example, so its inputs are at least expanded.
                tensors = max(self.sharing, Sharing.EXPAND).repeat(tensors, tensors[0].shape[0])

        output = module(self.inputs(tensors, is_synthetic=is_synthetic), *contexts)
        has_extras = isinstance(output, tuple) and len(output) == 2
        return output if has_extras else (output, None)

    def logits(self, module: Any, tensors: Sequence[Any], *, is_synthetic: bool = True) -> Any:
        """Run the module and return its logits, [n, labels]. Raises ModelOptionsError."""
        return self.outputs(module, tensors, is_synthetic=is_synthetic)[0]

    def outputs(
        self, module: Any, tensors: Sequence[Any], *, is_synthetic: bool = True
    ) -> tuple[Any, Any]:
        """Return logits(), and the module's extra output."""
        torch = import_torch()
        size = len(tensors[0])
        if size == 1:  # squeeze() would remove the batch dimension
            tensors = [torch.cat([tensor, tensor]) for tensor in tensors]
        # The module may write into its inputs, which autograd forbids for a leaf.
        tensors = [_as_non_leaf(tensor) if tensor.requires_grad else tensor for tensor in tensors]

        with self.translate_errors("failed"):
            logits, extras = self.call(module, tensors, is_synthetic=is_synthetic)

        n = len(tensors[0])
        shape = [*logits.shape] if torch.is_tensor(logits) else type(logits).__name__
        # A single label may have the shape [n] or [n, 1].
        wanted = [n] if self.labels == 1 else [n, self.labels]
        if shape not in (wanted, [n, self.labels]):
            raise self.make_error(
                f"returned {shape} for {n} examples; return logits of shape {wanted}"
            )
        return logits.reshape(n, self.labels)[:size].float(), extras

    def synthetic_inputs(self, n: int, empty: Collection[str] | None = None) -> list[Any]:
        """Return random module inputs for n examples, as a flat list of arrays.

        empty: The histories that are empty in the first example, by default all.
        """
        rng = np.random.default_rng(n)
        dims = self.shapes.dims
        weights = []
        shapes = (
            (n, sum(dims[name] for name in self.shapes.ids)),
            (n,),
            (n, self.layout.dense_width),
        )
        arrays: list[Any] = [rng.standard_normal(shape, np.float32) for shape in shapes]

        for name in self.shapes.numbers:
            if name not in self.layout.normalised:  # a count or a price cannot be negative
                [values] = self.feature_arrays(arrays, name)
                values[:] = values > 0 if self.has_indexes else 1 + np.tanh(values)

        for name, longest in self.shapes.histories.items():
            # The examples cycle through short and full lengths.
            lengths = np.resize(np.array([1, 2, 1, longest, 3], np.int64), n).clip(max=longest)
            lengths[0] = 0 if empty is None or name in empty else 1
            mask = np.arange(longest)[:, None] < lengths[:, None, None]
            arrays += [rng.standard_normal((n, longest, dims[name]), np.float32) * mask, lengths]
            if name in self.weighted:
                weights.append(rng.random((n, longest), np.float32) * mask[..., 0])

        # A shared input keeps only the last example, because the first may have empty histories.
        with_sharing = zip(arrays + weights, self.shared_inputs, strict=True)
        return [array[-1:] if is_shared else array for array, is_shared in with_sharing]

    @contextmanager
    def translate_errors(self, what: str, advice: str = "") -> Iterator[None]:
        """Re-raise any exception from the module's code as ModelOptionsError, with its file and line."""
        try:
            yield
        except ModelOptionsError:
            raise
        except FeatureError as error:
            raise self.make_error(error.reason) from error
        except Exception as error:
            problem = f"{what}{self.locate(error)}: {type(error).__name__}: {error}"
            # With mixed sizes, x.ids is None. Python and PyTorch name that type in their errors.
            if self.has_mixed_dims and "NoneType" in str(error):
                advice = ". Table sizes differ, so use x.embeddings or x.flat instead of x.ids"
            raise self.make_error(problem + advice) from error

    def locate(self, error: BaseException) -> str:
        """Return " at FILE:LINE" for the module's last line in a traceback, or "" if it has none."""
        return self.locate_in(traceback.extract_tb(error.__traceback__))

    def locate_in(self, frames: traceback.StackSummary) -> str:
        """Return the result of locate() for a call stack."""
        file = self.path.partition(":")[0].replace(".", os.sep) + ".py"
        lines = [frame.lineno for frame in frames if frame.filename.endswith(os.sep + file)]
        return f" at {file}:{lines[-1]}" if lines else ""

    def make_error(self, problem: str) -> ModelOptionsError:
        return ModelOptionsError("torch", [f"{self.path} {problem}"])


def _as_non_leaf(leaf: Any) -> Any:
    """Return a tensor that passes its gradient to `leaf`, and may share its memory."""
    return leaf.clone() if leaf.numel() < _LEAST_ALIASED else _alias_function().apply(leaf)


@cache
def _alias_function() -> Any:
    base: Any = import_torch().autograd.Function

    class Alias(base):  # type: ignore[misc]
        forward = staticmethod(lambda _, tensor: tensor.detach())
        backward = staticmethod(lambda _, gradient: gradient)

    return Alias


def uncompiled(module: Any) -> Any:
    """Return the module that torch.compile() has wrapped, or else the module itself."""
    return module._modules.get("_orig_mod", module)  # noqa: SLF001  # the prefix of its state_dict()


def method_signature(method: Any) -> inspect.Signature:
    """Return the signature of a user's method, whose annotations may use names that only a type checker imports."""
    return inspect.signature(method, annotation_format=Format.FORWARDREF)


def encodes_context(module: Any) -> bool:
    """Return whether a module has encode_context(), and a forward() that takes its result."""
    if not hasattr(module, "encode_context"):
        return False

    parameters = [*method_signature(uncompiled(module).forward).parameters.values()]
    if len(parameters) < 2:
        return False
    # A second parameter with a default takes the context only if it is named `context`.
    second = parameters[1]
    is_positional = second.kind <= second.POSITIONAL_OR_KEYWORD
    return is_positional and (second.name == "context" or second.default is second.empty)


def persistent_buffers(module: Any) -> dict[str, Any]:
    """Return a module's non-empty persistent buffers by name, such as batch norm statistics."""
    saved = module.state_dict()
    return {
        name: buffer for name, buffer in module.named_buffers() if name in saved and buffer.numel()
    }


def memory_of(tensor: Any) -> int:
    """Return the address of the memory that a tensor shares with its views, or 0 if it has none."""
    try:
        return int(tensor.untyped_storage().data_ptr())
    except RuntimeError:  # a sparse tensor, for example
        return 0
