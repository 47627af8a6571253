"""Adapt the default batch sizes to a model's dense weights and memory use (docs/design/models.md#batch-size)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from trilith.model.pipeline import find_module_core
from trilith.worker.stream.batching import VALUES_AT_ONCE, BatchSizeGrowth

if TYPE_CHECKING:
    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model

# Layers with this many weights get batches of this size, which doubles with each fourfold increase in weights.
_LARGE_WEIGHTS = 1 << 22
_LARGE_EXAMPLES = 128
# The batches of such layers grow to this size as the model ages. A dense step then takes under a tenth of a batch's time.
_MATURE_EXAMPLES = 1_024
# This is a constant instead of a share of the machine's memory, so that all workers and restarts cut the same batches.
_MOST_ACTIVATION_BYTES = 2 << 30
_NO_GROWTH = BatchSizeGrowth(after=0, most_doublings=0)


class BatchSizes(NamedTuple):
    """A batch size, its growth in long streams, and the reason that the user is shown."""

    size: int
    growth: BatchSizeGrowth | None
    reason: str


def scale_batches(
    usual: BatchSizes, model: Model, layout: FeatureLayout, *, matures: bool
) -> BatchSizes:
    """Return the `usual` sizes of a model with layers, raised for large layers, and lowered to fit into memory.

    matures: Whether the batches of large layers also grow with the model's age.
    """
    # A variable with its own optimizer holds statistics instead of weights.
    shapes = [shape for shape in model.dense_shapes().values() if shape.optimizer is None]
    weights = sum(math.prod(shape.shape) for shape in shapes)
    wanted = _LARGE_EXAMPLES * math.isqrt(weights // _LARGE_WEIGHTS)

    values_per_example = layout.values_per_example
    size = _double_toward(usual.size, wanted, values_per_example)
    reason = usual.reason
    if size > usual.size:
        reason = f"the default for {weights / 1e6:.0f} million dense weights"

    # `largest` is the size at which the usual growth ends. A module with sequences may lower it, even below `size`.
    growth = usual.growth or _NO_GROWTH
    largest = max(size, growth.largest_size(usual.size))
    has_sequences = any(field.longest is not None for field in layout.fields)
    if has_sequences:
        largest = _halve_to_fit(largest, model)
    if largest < size:
        size = largest
        reason = f"the module would need over {_MOST_ACTIVATION_BYTES >> 30} GiB for larger batches"

    mature_size = None
    if matures and weights >= _LARGE_WEIGHTS:
        mature_size = _double_toward(size, _MATURE_EXAMPLES, values_per_example)
        # A module without sequences may not fit at this size either, for example with attention over many features.
        mature_size = max(size, _halve_to_fit(mature_size, model))

    # Any further growth begins when the usual schedule has reached `size`. That schedule first doubles after
    # 2 ** `after` records, and again whenever the record count doubles, so each skipped doubling adds 1 to `after`.
    # A difference of bit lengths counts doublings: from a usual size of 32 to 128, two are skipped.
    skipped = max(size.bit_length() - usual.size.bit_length(), 0)
    growth = growth._replace(
        after=growth.after + skipped,
        most_doublings=largest.bit_length() - size.bit_length(),
        ramps_up=size > usual.size,
        mature_size=mature_size,
    )
    is_fixed = usual.growth is None and not growth.ramps_up and mature_size is None
    return BatchSizes(size, None if is_fixed else growth, reason)


def _double_toward(size: int, wanted: int, values_per_example: int) -> int:
    """Double a size up to `wanted`, as long as a batch has at most VALUES_AT_ONCE feature values."""
    while 2 * size <= min(wanted, VALUES_AT_ONCE // values_per_example):
        size *= 2
    return size


def _halve_to_fit(size: int, model: Model) -> int:
    """Halve a size until the activations of the model's PyTorch module, if it has one, fit into memory."""
    if core := find_module_core(model):
        while size > 2 and core.activation_bytes(size) > _MOST_ACTIVATION_BYTES:
            size //= 2
    return size
