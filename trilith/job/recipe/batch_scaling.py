"""Adapt the default batch sizes to a model's dense weights and memory use (docs/design/models.md#batch-size)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from trilith.model.pipeline import find_module_core
from trilith.worker.stream.batching import VALUES_AT_ONCE, BatchSizeGrowth

if TYPE_CHECKING:
    from trilith.model.model import Model

# Layers with this many weights get batches of this size, which doubles with each fourfold increase in weights.
_LARGE_WEIGHTS = 1 << 22
_LARGE_EXAMPLES = 128
# This is a constant instead of a share of the machine's memory, so that all workers and restarts cut the same batches.
_MOST_ACTIVATION_BYTES = 2 << 30
_NO_GROWTH = BatchSizeGrowth(after=0, most_doublings=0)


class BatchSizes(NamedTuple):
    """A batch size, its growth in long streams, and the reason that the user is shown."""

    size: int
    growth: BatchSizeGrowth | None
    reason: str


def scale_batches(usual: BatchSizes, model: Model, values_per_example: int) -> BatchSizes:
    """Return the `usual` sizes of a model with layers, raised for large layers, and lowered to fit into memory."""
    # A variable with its own optimizer holds statistics instead of weights.
    shapes = [shape for shape in model.dense_shapes().values() if shape.optimizer is None]
    weights = sum(math.prod(shape.shape) for shape in shapes)
    wanted = _LARGE_EXAMPLES * math.isqrt(weights // _LARGE_WEIGHTS)

    # Double the size toward `wanted`, as long as a batch has at most VALUES_AT_ONCE feature values.
    size = usual.size
    reason = usual.reason
    while 2 * size <= min(wanted, VALUES_AT_ONCE // values_per_example):
        size *= 2
        reason = f"the default for {weights / 1e6:.0f} million dense weights"

    # `largest` is the size at which growth ends. A PyTorch module's memory use can lower it, even below `size`.
    growth = usual.growth or _NO_GROWTH
    largest = max(size, usual.size << growth.most_doublings)
    if core := find_module_core(model):
        while largest > 2 and core.activation_bytes(largest) > _MOST_ACTIVATION_BYTES:
            largest //= 2
    if largest < size:
        size = largest
        reason = f"the module would need over {_MOST_ACTIVATION_BYTES >> 30} GiB for larger batches"

    # Any further growth begins when the usual schedule has reached `size`. That schedule first doubles after
    # 2 ** `after` records, and again whenever the record count doubles, so each skipped doubling adds 1 to `after`.
    # A difference of bit lengths counts doublings: from a usual size of 32 to 128, two are skipped.
    skipped = max(size.bit_length() - usual.size.bit_length(), 0)
    growth = growth._replace(
        after=growth.after + skipped,
        most_doublings=largest.bit_length() - size.bit_length(),
        ramps_up=size > usual.size,
    )
    return BatchSizes(size, growth if usual.growth or growth.ramps_up else None, reason)
