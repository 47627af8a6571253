"""Measure the memory that a PyTorch module needs, which limits its training batches and inference chunks."""

from __future__ import annotations

import math
from functools import cache
from typing import TYPE_CHECKING, Any

from trilith.base.module_calls import describes_module
from trilith.model.errors import ModelOptionsError
from trilith.model.models.pytorch.loss import synthetic_loss, warn_once
from trilith.model.models.pytorch.module import import_torch, intercept_calls, seeded_rng
from trilith.model.models.pytorch.weights import has_compiled_code

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.models.pytorch.module import Arrays, ModuleSpec

# The largest tensor of an inference pass has about this many values, or 16 MB.
_MOST_VALUES = 1 << 22
# Each chunk encodes a shared history again, so it may be this many times as large, which holds a usual request.
_SHARED_HISTORY_FACTOR = 8
# A module that cannot be measured gets at most this many examples, which is a usual training batch.
_UNMEASURED_EXAMPLES = 256


def estimate_activation_bytes(spec: ModuleSpec, examples: int) -> float:
    """Estimate the bytes that autograd saves for a batch with full sequences."""
    per_example, per_pair = _measure_growth(spec)
    return per_example * examples + per_pair * examples**2


@describes_module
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
    # For f(n) = a n^2 + b n + c, the second difference f(6) - 2 f(4) + f(2) is 8 a, and the slope (f(6) - f(2)) / 4
    # is 8 a + b. Here, a is the cost per pair, and b is the cost per example.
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
        synthetic_loss(spec, module, tensors)
    for parameter in module.parameters():
        storages.pop(parameter.untyped_storage().data_ptr(), None)
    return sum(storage.nbytes() for storage in storages.values())


def measure_chunk_size(spec: ModuleSpec, module: Any, run: Callable[[Arrays], object]) -> int:
    """Return the number of examples to predict in one pass. `run` makes such a pass over synthetic inputs.

    The result is at least 2, because ModuleSpec.outputs() runs a single example twice anyway.
    """
    is_compiled = any(map(has_compiled_code, module.modules()))
    values = None if is_compiled else _measure_values_per_example(spec, run)
    if values is None:
        values = _guess_values_per_example(spec)

    factor = _SHARED_HISTORY_FACTOR if any(spec.shared_inputs) else 1
    return max(factor * _MOST_VALUES // values, 2)


def _guess_values_per_example(spec: ModuleSpec) -> int:
    """Assume self-attention over the ID features or the longest sequence, which scores each pair of entries."""
    lengths = [size for name, size in spec.shapes.histories.items() if name not in spec.context]
    entries = max([len(spec.shapes.ids), *lengths])
    return max(entries**2, _MOST_VALUES // _UNMEASURED_EXAMPLES)


def _measure_values_per_example(spec: ModuleSpec, run: Callable[[Arrays], object]) -> int | None:
    """Return the most values that an example with full sequences adds to any tensor, or None if that is unknown."""
    # Copies of one example take the same branches, so both passes create the same tensors.
    example = _full_length_inputs(spec, 1)
    try:
        two, three = (_tensor_sizes(run, _repeat(spec, example, copies)) for copies in (2, 3))
    except ModelOptionsError:  # the module rejects these synthetic values
        return None

    if len(two) != len(three):
        return None
    return max(more - fewer for fewer, more in zip(two, three, strict=True))


def _repeat(spec: ModuleSpec, example: Arrays, copies: int) -> Arrays:
    arrays = zip(example, spec.shared_inputs, strict=True)
    return [array.repeat(1 if is_shared else copies, axis=0) for array, is_shared in arrays]


def _tensor_sizes(run: Callable[[Arrays], object], arrays: Arrays) -> list[int]:
    """Return the number of values in each input, and in each tensor that a pass creates, in order."""
    torch = import_torch()
    sizes = [array.size for array in arrays]

    def record(function: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        result = function(*args, **kwargs)
        parts = result if isinstance(result, tuple) else [result]
        sizes.extend(_stored_values(part) for part in parts if torch.is_tensor(part))
        sizes.append(_attention_scores(function.__name__, args, kwargs))
        return result

    with intercept_calls(record):
        run(arrays)
    return sizes


def _stored_values(tensor: Any) -> int:
    """Return the size of a tensor without the dimensions that expand() has added, which take no memory."""
    if tensor.layout != import_torch().strided:
        return int(tensor.numel())
    dimensions = zip(tensor.shape, tensor.stride(), strict=True)
    return math.prod(int(size) for size, stride in dimensions if stride)


def _attention_scores(function: str, args: Sequence[Any], kwargs: dict[str, Any]) -> int:
    """Return the number of scores that an attention function computes without returning them, or else 0."""
    if function == "multi_head_attention_forward":
        # The query and the key are [length, batch, size] here, and [..., length, size] in the next case.
        query, key, _, _, heads, *_ = args
        return int(query.shape[:-1].numel() * len(key) * heads)
    if function == "scaled_dot_product_attention":
        named = dict(zip(("query", "key"), args, strict=False)) | kwargs
        return int(named["query"].shape[:-1].numel() * named["key"].shape[-2])
    return 0


def _full_length_inputs(spec: ModuleSpec, examples: int) -> list[Any]:
    """Return synthetic inputs in which every sequence has its greatest length."""
    arrays = spec.synthetic_inputs(examples, empty=())
    for name, longest in spec.shapes.histories.items():
        entries, lengths, *weights = spec.feature_arrays(arrays, name)
        lengths[:] = longest
        # The padding now counts as entries, so fill the sequence with its first entry, which is never padding.
        for values in (entries, *weights):
            values[:] = values[:, :1]
    return arrays
