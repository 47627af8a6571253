"""Estimate the memory that a PyTorch module needs to train on a batch (docs/design/models.md#batch-size)."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.models.torch_loss import ModuleLoss, Targets
from trilith.model.models.torch_module import import_torch, seeded_rng

if TYPE_CHECKING:
    from trilith.model.models.torch_module import ModuleSpec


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
    two, four, six = (_saved_bytes(spec, module, examples) for examples in (2, 4, 6))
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

    arrays = spec.synthetic_inputs(examples, empty=())
    for name, longest in spec.shapes.histories.items():
        entries, lengths, *weights = spec.feature_arrays(arrays, name)
        lengths[:] = longest
        for values in (entries, *weights):
            values[:] = values[:, :1]
    tensors = [*map(torch.from_numpy, arrays)]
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
