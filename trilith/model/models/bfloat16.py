"""Matrix products in bfloat16 for training, and the choice of the CPUs that use them (docs/design/models.md#bfloat16).

The kernels pack their operands into scratch buffers, with two bfloat16 values of the summed axis in each word. A *panel*
holds COLUMNS columns of a packed matrix, as [depth, COLUMNS] words. A matrix with m columns needs ceil(m / COLUMNS)
panels, which is less than depth * (m + COLUMNS) words. The kernels need every side of a product to be at least
COLUMNS long.
"""

from __future__ import annotations

import logging
import os
from functools import cache
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.jit.kernel_target import native_target
from trilith.model.models.kernels.bfloat16 import BLOCK, multiply, sum_outer_products
from trilith.model.models.kernels.pair_tile import COLUMNS, ROWS
from trilith.model.models.scratch import Scratch
from trilith.model.products import FLOAT32, LayerProducts

if TYPE_CHECKING:
    from trilith.base.arrays import F32

logger = logging.getLogger(__name__)

# For tests: "fast" selects bfloat16 on any CPU, with an emulation if necessary, and "slow" selects float32.
VARIABLE = "TRILITH_BFLOAT16"
# With fewer multiplications, a call takes longer than it saves.
_LEAST_WORK = 1 << 20


class Bfloat16Products(LayerProducts):
    """Products that round their operands to bfloat16, except for small ones. Not thread-safe."""

    cost = 0.5

    def __init__(self, *, is_native: bool) -> None:
        self._is_native = is_native
        self._scratch = Scratch()

    def forward(self, x: F32, weight: F32, out: F32) -> None:
        if _is_small_matmul(len(x), *weight.shape):
            super().forward(x, weight, out)
        else:
            self._multiply(x, weight, out, transposes=False)

    def input_gradient(self, dout: F32, weight: F32, dx: F32) -> None:
        if _is_small_matmul(len(dout), *weight.shape):
            super().input_gradient(dout, weight, dx)
        else:
            self._multiply(dout, weight, dx, transposes=True)

    def weight_gradient(self, x: F32, dout: F32) -> F32:
        n, k = x.shape
        m = dout.shape[1]
        if _is_small_matmul(n, k, m) or len(dout) != n:  # NumPy reports a mismatch
            return super().weight_gradient(x, dout)

        out = np.empty((k, m), np.float32)
        # The kernel packs BLOCK examples of x and of dout at a time. A panel has a line for each pair of examples, and
        # one spare line. The third buffer holds partial sums, and has the size of `out`.
        depth = BLOCK // 2 + 1
        x_panels_size = depth * (k + COLUMNS)
        dout_panels_size = depth * (m + COLUMNS)
        scratch = self._buffers(x_panels_size, dout_panels_size, out.size)
        sum_outer_products(
            _to_flat_kernel_array(x),
            _to_flat_kernel_array(dout),
            n,
            out.reshape(-1),
            self._is_native,
            *scratch,
        )
        return out

    def _multiply(self, x: F32, weight: F32, out: F32, *, transposes: bool) -> None:
        """Write x @ weight, or x @ weight.T, to the first columns of `out`."""
        n, k = x.shape
        m = weight.shape[0] if transposes else weight.shape[1]
        # The kernel checks no bounds, and writes to `out` as a flat array.
        shapes_match = weight.size == k * m and len(out) == n and out.shape[1] >= m
        if not (shapes_match and out.flags.carray):
            raise ValueError(f"cannot multiply {x.shape} and {weight.shape} into {out.shape}")

        # `left` holds ROWS packed rows of x at a time, and `panels` holds all packed weights.
        depth = (k + 1) // 2
        left, panels = self._buffers(depth * ROWS, depth * (m + COLUMNS))
        flat = out.reshape(-1)
        multiply(
            _to_flat_kernel_array(x),
            _to_flat_kernel_array(weight),
            k,
            transposes,
            flat,
            self._is_native,
            left,
            panels,
        )

    def _buffers(self, *sizes: int) -> list[F32]:
        return [self._scratch.matrix(str(index), 1, size)[0] for index, size in enumerate(sizes)]


def _is_small_matmul(n: int, k: int, m: int) -> bool:
    """Return whether [n, k] @ [k, m] has a side that is too short for the kernels, or too little work to gain."""
    return min(n, k, m) < COLUMNS or n * k * m < _LEAST_WORK


def _to_flat_kernel_array(matrix: F32) -> F32:
    return as_kernel_input(matrix).reshape(-1)


@cache
def _cpu_features() -> frozenset[str]:
    return frozenset(native_target().needs)


def has_avx512_bf16() -> bool:
    """Return whether this CPU has AVX-512 BF16."""
    return {"avx512f", "avx512bw", "avx512bf16"} <= _cpu_features()


def is_bfloat16_selected(precision: str) -> bool:
    """Return whether a value of `train.precision` other than float32 selects bfloat16 on this CPU."""
    if (assumed := os.environ.get(VARIABLE)) in ("slow", "fast"):
        return assumed == "fast"
    # Only AMD's CPUs have SSE4a. Intel's run the instruction more slowly than float32.
    return has_avx512_bf16() and (precision == "bfloat16" or "sse4a" in _cpu_features())


def select_training_matmuls(precision: str) -> LayerProducts:
    """Return the products for one model to train with on this CPU, given `train.precision`."""
    if precision != "float32" and is_bfloat16_selected(precision):
        return Bfloat16Products(is_native=has_avx512_bf16()) if _passes_self_test() else FLOAT32
    if precision == "bfloat16":
        logger.warning("this CPU lacks AVX-512 BF16, so train.precision falls back to float32")
    return FLOAT32


@cache
def _passes_self_test() -> bool:
    """Compare the products with float32 on small integers, for which both are exact. Warn if they differ."""
    rng = np.random.default_rng(0)
    products = Bfloat16Products(is_native=has_avx512_bf16())

    # These sizes are no multiples of a block or tile, so that the edges are tested too.
    n = BLOCK + 3
    k = 77
    m = 69
    assert not _is_small_matmul(n, k, m), "the self-test must reach the kernels"  # noqa: S101
    x, weight, dout = (
        rng.integers(-9, 10, shape).astype(np.float32) for shape in ((n, k), (k, m), (n, m))
    )

    out = np.empty_like(dout)
    dx = np.empty_like(x)
    products.forward(x, weight, out)
    products.input_gradient(dout, weight, dx)

    results = out, dx, products.weight_gradient(x, dout)
    if all(map(np.array_equal, results, (x @ weight, dout @ weight.T, x.T @ dout), strict=True)):
        logger.info("the layers train with bfloat16 matrix products")
        return True
    logger.warning(
        "bfloat16 matrix products give wrong results on this CPU, so the layers train in float32. "
        "Please report this, and set train.precision: float32 to skip the check."
    )
    return False
