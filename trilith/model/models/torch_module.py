"""Construction and inputs of a user-defined PyTorch module. torch is imported on first use."""

from __future__ import annotations

import json
import os
import threading
import traceback
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.columns.computed import conflicting_source_path, import_function
from trilith.model.errors import FeatureError, ModelOptionsError
from trilith.model.extras import import_extra

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.model.features import FeatureLayout, FidField

# PyTorch has one global random generator per process.
_chance = threading.RLock()


class ModuleShapes(NamedTuple):
    """The input and output shapes of a PyTorch module, passed as the first argument of its class.

    Attributes:
        dim: The embedding size.
        ids: The feature names in ModuleInputs.ids, in order.
        numbers: Those in ModuleInputs.numbers.
        histories: Each history's maximum length.
        vectors: Each vector's size.
        labels: The logits per example.
    """

    dim: int
    ids: tuple[str, ...]
    numbers: tuple[str, ...]
    histories: Mapping[str, int]
    vectors: Mapping[str, int]
    labels: int


class ModuleInputs(NamedTuple):
    """The tensors of a batch of n examples, passed to a PyTorch module's forward().

    Attributes:
        ids: `[n, len(ids), dim]`, embeddings, pooled if multi-valued.
        linear: `[n]`, the sum of the IDs' linear weights.
        numbers: `[n, len(numbers)]`, scaled.
        vectors: Each `[n, size]`.
        histories: Each `[n, longest, dim]`, latest first and zero-padded.
        lengths: Their lengths, int64[n].
    """

    ids: Any
    linear: Any
    numbers: Any
    histories: Mapping[str, Any]
    lengths: Mapping[str, Any]
    vectors: Mapping[str, Any]


def import_torch() -> Any:
    """Import and return torch. Raises MissingExtraError if it is not installed."""
    return import_extra("torch", "torch", "a model of kind torch")


@contextmanager
def seeded_rng(seed: int) -> Iterator[None]:
    """Seed PyTorch's CPU random generator within the context, and restore its state afterward."""
    generator = import_torch().default_generator
    with _chance:
        before = generator.get_state()
        generator.manual_seed(seed % (1 << 63))
        try:
            yield
        finally:
            generator.set_state(before)


@dataclass(frozen=True)
class ModuleSpec:
    """The settings needed to create the same PyTorch module in any process.

    Tensors are passed as a flat list: ids, linear, dense inputs, then each history's embeddings and lengths.

    path, arguments: The class as MODULE:CLASS, and its keyword arguments as JSON.
    never_empty: The histories that get one all-zero entry when they are empty.
    has_own_statistics: Whether the module's own code updates buffers from each batch.
    """

    path: str
    folder: str
    arguments: str
    layout: FeatureLayout
    dim: int
    labels: int
    seed: int
    never_empty: tuple[str, ...] = ()
    has_own_statistics: bool = False

    @cached_property
    def id_fields(self) -> tuple[FidField, ...]:
        return tuple(field for field in self.layout.fields if field.longest is None)

    @cached_property
    def history_fields(self) -> tuple[FidField, ...]:
        return tuple(field for field in self.layout.fields if field.longest is not None)

    @cached_property
    def shapes(self) -> ModuleShapes:
        spans, vectors = self.layout.dense_slices, self.layout.vectors
        return ModuleShapes(
            dim=self.dim,
            ids=tuple(field.name for field in self.id_fields),
            numbers=tuple(name for name in spans if name not in vectors),
            histories={field.name: field.longest or 0 for field in self.history_fields},
            vectors={name: spans[name].stop - spans[name].start for name in vectors},
            labels=self.labels,
        )

    def create_module(self) -> Any:
        """Create and initialize the PyTorch module. Raises ModelOptionsError or MissingExtraError."""
        torch = import_torch()
        # The fused Transformer of eval() mode returns NaN for an empty history, and other values at padded positions.
        torch.backends.mha.set_fastpath_enabled(False)
        with seeded_rng(self.seed), self.translate_errors("cannot be created"):
            make = import_function(self.path, Path(self.folder))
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

    def inputs(self, tensors: Sequence[Any]) -> ModuleInputs:
        ids, linear, dense, *lists = tensors
        spans, shapes = self.layout.dense_slices, self.shapes
        lengths = dict(zip(shapes.histories, lists[1::2], strict=True))
        return ModuleInputs(
            ids=ids,
            linear=linear,
            numbers=dense[:, [spans[name].start for name in shapes.numbers]]
            if shapes.vectors
            else dense,
            histories=dict(zip(shapes.histories, lists[::2], strict=True)),
            lengths=lengths | {name: lengths[name].clamp(min=1) for name in self.never_empty},
            vectors={name: dense[:, spans[name]] for name in shapes.vectors},
        )

    @staticmethod
    def enable_gradients(tensors: Sequence[Any]) -> list[Any]:
        """Enable gradients for the input tensors that come from embeddings, and return those tensors."""
        return [tensor.requires_grad_() for tensor in (*tensors[:2], *tensors[3::2])]

    def logits(self, module: Any, tensors: Sequence[Any]) -> Any:
        """Run the module and return its logits, [n, labels]. Raises ModelOptionsError."""
        torch, size = import_torch(), len(tensors[0])
        if size == 1:  # squeeze() would remove the batch dimension
            tensors = [torch.cat([tensor, tensor]) for tensor in tensors]
        # The module may write into its inputs, which autograd forbids for a leaf.
        tensors = [tensor.clone() if tensor.requires_grad else tensor for tensor in tensors]
        with self.translate_errors("failed"):
            found, n = module(self.inputs(tensors)), len(tensors[0])
        shape = [*found.shape] if torch.is_tensor(found) else type(found).__name__
        wanted = [n] if self.labels == 1 else [n, self.labels]
        if shape not in (wanted, [n, self.labels]):
            raise self.make_error(
                f"returned {shape} for {n} examples; return logits of shape {wanted}"
            )
        return found.reshape(n, self.labels)[:size].float()

    def synthetic_inputs(self, n: int, empty: Collection[str] | None = None) -> list[Any]:
        """Return random module inputs for n examples, as a flat list of arrays.

        empty: The histories that are empty in the first example, by default all.
        """
        rng = np.random.default_rng(n)
        shapes = ((n, len(self.id_fields), self.dim), (n,), (n, self.layout.dense_width))
        found: list[Any] = [rng.standard_normal(shape, np.float32) for shape in shapes]
        for name, longest in self.shapes.histories.items():
            lengths = np.resize(np.array([1, 2, 1, longest, 3], np.int64), n).clip(max=longest)
            lengths[0] = 0 if empty is None or name in empty else 1
            mask = np.arange(longest)[:, None] < lengths[:, None, None]
            found += [rng.standard_normal((n, longest, self.dim), np.float32) * mask, lengths]
        return found

    @contextmanager
    def translate_errors(self, what: str) -> Iterator[None]:
        """Re-raise any exception from the module's code as ModelOptionsError, with its file and line."""
        try:
            yield
        except ModelOptionsError:
            raise
        except FeatureError as error:
            raise self.make_error(error.reason) from error
        except Exception as error:
            file = self.path.partition(":")[0].replace(".", os.sep) + ".py"
            lines = [
                f.lineno
                for f in traceback.extract_tb(error.__traceback__)
                if f.filename.endswith(os.sep + file)
            ]
            where = f" at {file}:{lines[-1]}" if lines else ""
            raise self.make_error(f"{what}{where}: {type(error).__name__}: {error}") from error

    def make_error(self, problem: str) -> ModelOptionsError:
        return ModelOptionsError("torch", [f"{self.path} {problem}"])


def persistent_buffers(module: Any) -> dict[str, Any]:
    """Return a module's non-empty persistent buffers by name, such as batch norm statistics."""
    saved = module.state_dict()
    return {
        name: buffer for name, buffer in module.named_buffers() if name in saved and buffer.numel()
    }
