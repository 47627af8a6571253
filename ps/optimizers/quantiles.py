"""A dense variable of running quantiles, which merges samples into a sketch of each column (docs/design/models.md#inputs)."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import NormalDist
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from trilith.base.errors import ShapeError
from trilith.ps.optimizers.kernels.quantiles import (
    BUFFERED,
    MISSING,
    POINTS,
    SKETCH_WIDTH,
    merge_samples,
    write_samples,
)
from trilith.ps.optimizers.spec import SampleMerger, pad_hyperparameters

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64

# The normal scores of the quantiles. The grid is denser in the middle, where most values are. The last point
# cuts off a tail of 1 in 120.
SCORES: F32 = np.array(
    [-2.4, -2, -1.6, -1.2, -0.9, -0.6, -0.3, 0, 0.3, 0.6, 0.9, 1.2, 1.6, 2, 2.4], np.float32
)
# A column's row of the variable holds its count of values, and then its quantiles.
ROW_WIDTH = 1 + len(SCORES)
# The share of the values below each quantile.
_SHARES = np.array([NormalDist().cdf(float(score)) for score in SCORES])
# A larger batch contributes only this many of its examples.
_SAMPLE_ROWS = 256
_ALL_ROWS = np.arange(_SAMPLE_ROWS)
# The positions of those examples, as fractions of the batch. Golden-ratio steps spread them evenly, and do not alias
# with periodic data.
_PLACES = np.sort((_ALL_ROWS + 0.5) * (math.sqrt(5) - 1) / 2 % 1)


@dataclass(frozen=True, slots=True)
class QuantileSketch(SampleMerger):
    """A pseudo-optimizer for the running quantiles of c columns. Its "gradients" come from sample_columns().

    The variable is float32[1 + c, ROW_WIDTH]: an unused row, then each column's count and its quantile at each
    of SCORES. The sketches are the optimizer state, row by row, so replicas do not receive them.

    horizon: The number of values after which old values start to fade.
    """

    horizon: float = 1e5

    name: ClassVar[str] = "quantile_sketch"

    def state_width(self, width: int) -> int:
        # Each ROW_WIDTH weights have one sketch, and SKETCH_WIDTH is a multiple of ROW_WIDTH.
        return width * (SKETCH_WIDTH // ROW_WIDTH)

    def hyperparameters(self) -> F32:
        return pad_hyperparameters(self.horizon)

    def sample_row_count(self, shape: tuple[int, ...]) -> int:
        return shape[0]

    def check(self, name: str, shape: tuple[int, ...], samples: F32) -> None:
        has_shape = samples.ndim == 2 and shape == (len(samples), ROW_WIDTH) and samples.size > 0
        is_valid = has_shape and samples.dtype == np.float32 and samples[0, 0] >= 1
        if not is_valid:
            raise ShapeError(
                f"the samples for dense variable {name!r} are {samples.dtype}{list(samples.shape)}, "
                f"expected float32[{shape[0]}, n] with a weight of at least 1 in the first row"
            )

    def merge(self, quantiles: F32, state: F32, samples: F32) -> None:
        # The kernel needs two lists of (value, weight) pairs, each for a full sketch, its buffer and the sample.
        most_points = POINTS + BUFFERED + samples.shape[1]
        scratch = np.empty((2, 2 * most_points))
        sketches = state.reshape(-1, SKETCH_WIDTH)
        merge_samples(samples, quantiles, sketches, _SHARES, self.horizon, scratch)


def sample_columns(values: F32, columns: I64) -> F32:
    """Return a sorted sample of some columns of a non-empty batch (float32[n, k]), as float32[1 + c, m].

    The first row holds the number of rows that each sampled row stands for.
    """
    n = len(values)
    rows = _ALL_ROWS[:n] if n <= _SAMPLE_ROWS else (_PLACES * n).astype(np.int64)
    samples = np.empty((1 + len(columns), len(rows)), np.float32)
    write_samples(np.ascontiguousarray(values), rows, columns, samples)
    if n > 1:
        samples.sort(axis=1)
    return samples


def fill_missing_quantiles(known: F32, samples: F32) -> F32:
    """Return the variable `known`, with quantiles estimated from `samples` for the columns that have none yet.

    samples: The result of sample_columns(). In both arrays, row 1 + i belongs to column i. Neither is changed.
    """
    counts = known[:, 0]
    if counts[1:].all():
        return known

    # Samples are sorted, and missing values come last.
    has_values = samples[:, 0] < MISSING
    is_new = (counts <= 0) & has_values
    if not is_new[1:].any():
        return known

    is_new[0] = True  # merge() needs the first row, which holds the samples' weight
    estimated = np.zeros((np.count_nonzero(is_new), ROW_WIDTH), np.float32)
    empty_sketches = np.zeros(len(estimated) * SKETCH_WIDTH, np.float32)
    QuantileSketch().merge(estimated, empty_sketches, samples[is_new])
    known = known.copy()
    known[is_new] = estimated
    return known
