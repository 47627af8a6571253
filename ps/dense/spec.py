"""The specification of a dense variable."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.ps.dense.slices import parse_slice_key
from trilith.ps.optimizers import Optimizer, RunningMean
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.optimizers.kalman import LINEAR

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.dense.slices import Slice


# The named parts of one axis of a dense variable, in order, with their sizes. A part is named after its
# feature. If a layer reads a value derived from the feature, the kind of value and a tab come first.
Parts = tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class DenseSpec:
    """The shape, optimizer and initialization of a dense variable.

    init_scale: Initial weights are uniform in (-init_scale, init_scale), or zeros if None. They depend only
        on the seed, the variable's name and the element's index.
    parts: The named segments of each axis, or None for an axis without any. () means no axis has segments.
    initial: Explicit initial weights, float32[shape]. A row-wise optimizer treats the variable as one row.
    held: The slice on this shard, or None for all. The other fields always describe the whole variable.
    weight_decay: The decoupled weight decay. With 0, the variable has no decay, but gradient clipping and the warm-up
        apply to it. With None, none of the three applies.
    """

    name: str
    shape: tuple[int, ...]
    optimizer: Optimizer
    init_scale: float | None = None
    parts: tuple[Parts | None, ...] = ()
    initial: F32 | None = field(default=None, compare=False, repr=False)
    held: Slice | None = None
    weight_decay: float | None = None

    def __post_init__(self) -> None:
        if not self.name:
            raise SpecError("a dense variable has an empty name; give it a name")
        if parse_slice_key(self.name) is not None:
            raise SpecError(
                f"the name of dense variable {self.name!r} has the format reserved for slices; rename it"
            )
        if any(extent < 1 for extent in self.shape):
            raise SpecError(
                f"dense variable {self.name!r} has shape {self.shape}; every dimension must be at least 1"
            )
        if self.init_scale is not None:
            Initializer("uniform", self.init_scale)  # raises SpecError for an invalid scale

    @property
    def size(self) -> int:
        """The number of elements in the variable, which is 1 for a scalar."""
        return math.prod(self.shape)

    @property
    def word_count(self) -> int:
        """The number of floats in the variable's weights and optimizer state."""
        return self.size + self.optimizer.state_width(self.size)

    @property
    def is_layer(self) -> bool:
        """Whether only gradients train the variable, so that a worker can do that in place of the shards.

        Statistics have no weight decay, not even 0. The linear weights may be trained with the rows, per example.
        """
        return self.weight_decay is not None and self.name != LINEAR

    @property
    def key(self) -> str:
        """The name under which the shard holds the variable or its slice."""
        return self.name if self.held is None else self.held.key


# The first element counts the batches that were trained with dense.warm_up_steps, up to the horizon.
WARM_UP = DenseSpec("warm_up_steps", (2,), RunningMean(horizon=1e6))
