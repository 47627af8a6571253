"""The format in which a worker pushes a sample that it has reduced to the stacked regression's sums (docs/design/optimizers.md#summaries)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# The number of examples that the sums stand for is the first float. The mass and the target precede the other sums.
_COUNT_SIZE = 1
_SCALAR_SUMS = 2


class SummaryShape(NamedTuple):
    """The sizes of a regression that determine the parts of its summaries.

    variable: The shape of its variable. terms: The number of its terms. sample_rows: The floats of an example.
    """

    variable: tuple[int, int]
    terms: int
    sample_rows: int

    @property
    def sums_at(self) -> int:
        return _COUNT_SIZE + self.variable[0] * self.variable[1]

    @property
    def examples_at(self) -> int:
        triangle = self.terms * (self.terms + 1) // 2
        return self.sums_at + _SCALAR_SUMS + self.terms + triangle

    def fits(self, packed: F32) -> bool:
        """Return whether a flat array is a summary of this shape, with a positive count and mass."""
        example_floats = packed.size - self.examples_at
        if packed.dtype != np.float32 or example_floats < 0 or example_floats % self.sample_rows:
            return False
        # NaN passes, because ps.gradients reports it with an error of its own.
        return not (packed.item(0) <= 0 or packed.item(self.sums_at) <= 0)


class Summary(NamedTuple):
    """The sums of most examples of a sample, and the remaining examples. ps.optimizers.stacking defines the sums.

    examples: The number of examples in the stream that the sums stand for.
    variable: The worker's copy of the variable. It has the stumps and the noise of the sums, the means on which they
        are centered, and the deficit of their examples.
    sums: The mass, the target, the target moments, and the upper triangle of the moments, row by row.
    held_out: The examples that are not in the sums, as pack_examples() returns them.
    """

    examples: float
    variable: F32
    sums: F32
    held_out: F32

    def pack(self) -> F32:
        """Return all parts in one flat array."""
        return np.concatenate(self, axis=None, dtype=np.float32)

    @classmethod
    def unpack(cls, packed: F32, shape: SummaryShape) -> Summary:
        """Return views of the parts of an array that fits the shape."""
        sums_at = shape.sums_at
        examples_at = shape.examples_at
        return cls(
            packed.item(0),
            packed[_COUNT_SIZE:sums_at].reshape(shape.variable),
            packed[sums_at:examples_at],
            packed[examples_at:].reshape(shape.sample_rows, -1),
        )
