"""Measure the memory that a PyTorch module needs for one prediction, which limits the examples of a pass."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from trilith.model.errors import ModelOptionsError
from trilith.model.models.torch_module import import_torch
from trilith.model.models.torch_weights import has_compiled_code

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.models.torch_module import ModuleSpec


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
    torch, arrays = import_torch(), spec.synthetic_inputs(examples, empty=())
    for name, longest in spec.shapes.histories.items():
        spec.feature_arrays(arrays, name)[1][:] = longest
    sizes = [array.size for array in arrays]
    base: Any = torch.overrides.TorchFunctionMode

    class Recorder(base):  # type: ignore[misc]
        def __torch_function__(
            self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
        ) -> Any:
            kwargs = kwargs or {}
            if "attention" in func.__name__:  # it scores all pairs, but does not return the scores
                query, key, *_ = *args, *(kwargs[n] for n in ("query", "key") if n in kwargs)
                sizes.append(query.shape[:-1].numel() * key.shape[:-1].numel() // examples)
            result = func(*args, **kwargs)
            parts = result if isinstance(result, tuple) else [result]
            sizes.extend(part.numel() for part in parts if torch.is_tensor(part))
            return result

    with torch.no_grad(), Recorder():
        spec.logits(module, [*map(to_tensor, arrays)])
    return sizes
