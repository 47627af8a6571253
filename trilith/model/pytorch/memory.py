"""Measure the memory that a PyTorch module needs, which limits its training batches and inference chunks."""

from __future__ import annotations

import math
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.errors import ModelOptionsError
from trilith.model.pytorch.loss import ModuleLoss, Targets, warn_once
from trilith.model.pytorch.module import import_torch, intercept_calls, seeded_rng
from trilith.model.pytorch.weights import has_compiled_code

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.pytorch.module import ModuleSpec


def estimate_activation_bytes(spec: ModuleSpec, examples: int) -> float:
    """Estimate the bytes that autograd saves for a batch with full sequences. A module without sequences counts as 0."""
    if not spec.history_fields:
        return 0.0
    per_example, per_pair = _measure_growth(spec)
    return per_example * examples + per_pair * examples**2


@cache
def _measure_growth(spec: ModuleSpec) -> tuple[float, float]:
    """Return the saved bytes for each example, and for each pair of examples, as with in-batch negatives."""
    module = spec.create_module().train()
    try:
        two, four, six = (_saved_bytes(spec, module, examples) for examples in (2, 4, 6))
    except ModelOptionsError:  # torch.func, for example, rejects the hooks
        warn_once(f"cannot measure the memory use of {spec.path}. Set train.batch_size to limit it")
        return 0.0, 0.0
    # These are the coefficients of a parabola through the three points.
    per_pair = max(six - 2 * four + two, 0) / 8
    return (six - two) / 4 - 8 * per_pair, per_pair


def _saved_bytes(spec: ModuleSpec, module: Any, examples: int) -> int:
    """Return the size of the tensors other than parameters that the module and its loss save for the backward pass."""
    torch = import_torch()
    storages = {}

    def record(tensor: Any) -> Any:
        if tensor.layout == torch.strided:  # a sparse tensor has no storage
            storage = tensor.untyped_storage()
            storages[storage.data_ptr()] = storage
        return tensor.detach()

    tensors = [*map(torch.from_numpy, _full_length_inputs(spec, examples))]
    spec.enable_gradients(tensors)
    hooks = torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor)
    with seeded_rng(0), torch.enable_grad(), hooks:
        logits, extras = spec.outputs(module, tensors)
        if spec.has_loss:
            labels = np.zeros(logits.shape, np.float32)
            labels[::2] = 1
            targets = Targets(labels, np.ones_like(labels), np.arange(examples) // 2)
            ModuleLoss(spec, module)(logits, extras, targets)
    for parameter in module.parameters():
        storages.pop(parameter.untyped_storage().data_ptr(), None)
    return sum(storage.nbytes() for storage in storages.values())


def values_per_example(spec: ModuleSpec, module: Any, to_tensor: Callable[[Any], Any]) -> float:
    """Return the most values that an example with full sequences adds to any tensor, or infinity if that is unknown."""
    if any(map(has_compiled_code, module.modules())):
        return math.inf
    try:
        two, three = (_tensor_sizes(spec, module, to_tensor, examples) for examples in (2, 3))
    except ModelOptionsError:  # the module rejects these synthetic values
        return math.inf
    if len(two) != len(three):
        return math.inf
    return max(more - fewer for fewer, more in zip(two, three, strict=True))


def _tensor_sizes(
    spec: ModuleSpec, module: Any, to_tensor: Callable[[Any], Any], examples: int
) -> list[int]:
    torch, arrays = import_torch(), _full_length_inputs(spec, examples)
    sizes = [array.size for array in arrays]

    def record(func: Any, args: Sequence[Any], kwargs: Any) -> Any:
        if "attention" in func.__name__:  # it scores all pairs, but does not return the scores
            query, key, *_ = *args, *(kwargs[n] for n in ("query", "key") if n in kwargs)
            sizes.append(query.shape[:-1].numel() * key.shape[:-1].numel() // examples)
        result = func(*args, **kwargs)
        parts = result if isinstance(result, tuple) else [result]
        sizes.extend(part.numel() for part in parts if torch.is_tensor(part))
        return result

    with torch.no_grad(), intercept_calls(record):
        spec.logits(module, [*map(to_tensor, arrays)])
    return sizes


def _full_length_inputs(spec: ModuleSpec, examples: int) -> list[Any]:
    arrays = spec.synthetic_inputs(examples, empty=())
    for name, longest in spec.shapes.histories.items():
        entries, lengths, *weights = spec.feature_arrays(arrays, name)
        lengths[:] = longest
        for values in (entries, *weights):
            values[:] = values[:, :1]
    return arrays
