"""Deterministic weight initialization, which depends only on (seed, feature ID, column).

The generator is counter-based, like SplitMix64 (Steele, Lea and Flood 2014): the seed and the ID select a
stream, and the column indexes it. Only integer arithmetic and exact conversions precede the final scaling, so
the result is independent of libm and of the SIMD width.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import store

ZEROS = 0
UNIFORM = 1
NORMAL = 2

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)  # SplitMix64's increment
_SHIFT_16 = np.uint64(16)
_SHIFT_32 = np.uint64(32)
_SHIFT_40 = np.uint64(40)
_SHIFT_48 = np.uint64(48)
_LOW_16 = np.uint64(0xFFFF)
_DRAWS = np.uint64(3)  # 64-bit draws per normally distributed value
_24_BITS = 1 << 24
_MEAN_OF_12 = 12 * 65535 // 2


@inlined
def _random_stream(seed: np.uint64, fid: np.uint64) -> np.uint64:
    return mix64(mix64(seed + _GOLDEN) ^ fid)


@inlined
def _random_bits(stream: np.uint64, counter: np.uint64) -> np.uint64:
    return mix64(stream + (counter + np.uint64(1)) * _GOLDEN)


@inlined
def _sample_uniform(stream: np.uint64, column: np.uint64) -> np.float32:
    """Return a uniform odd multiple of 2^-24 in (-1, 1), which is symmetric and exact in float32."""
    top = np.int64(_random_bits(stream, column) >> _SHIFT_40)
    return np.float32(2 * top + 1 - _24_BITS) * np.float32(2.0**-24)


@inlined
def _sum_16_bit_parts(bits: np.uint64) -> Int:
    return np.int64(
        (bits & _LOW_16)
        + ((bits >> _SHIFT_16) & _LOW_16)
        + ((bits >> _SHIFT_32) & _LOW_16)
        + (bits >> _SHIFT_48)
    )


@inlined
def _sample_normal(stream: np.uint64, column: np.uint64) -> np.float32:
    """Return the sum of twelve 16-bit uniforms (Irwin-Hall): mean 0, variance 1, kurtosis 2.9, |x| < 6.

    The integer sum has variance 2^32 - 1, so dividing by 2^16 normalizes it.
    """
    first = column * _DRAWS
    total = (
        _sum_16_bit_parts(_random_bits(stream, first))
        + _sum_16_bit_parts(_random_bits(stream, first + np.uint64(1)))
        + _sum_16_bit_parts(_random_bits(stream, first + np.uint64(2)))
    )
    return np.float32(total - _MEAN_OF_12) * np.float32(2.0**-16)


@inlined
def init_weights(
    kind: Int,
    words: np.ndarray,
    w_at: Int,
    width: Int,
    leading_zeros: Int,
    scale: np.float32,
    seed: np.uint64,
    fid: np.uint64,
) -> None:
    """Write a row's initial float32 weights to words[w_at:w_at + width].

    The first `leading_zeros` columns are 0. This does not change the values of the other columns.
    """
    zeros = width if kind == ZEROS else min(leading_zeros, width)
    for column in range(zeros):
        store(words, w_at + column, np.float32(0.0))
    if kind == UNIFORM:
        stream = _random_stream(seed, fid)
        for column in range(zeros, width):
            store(words, w_at + column, scale * _sample_uniform(stream, np.uint64(column)))
    elif kind == NORMAL:
        stream = _random_stream(seed, fid)
        for column in range(zeros, width):
            store(words, w_at + column, scale * _sample_normal(stream, np.uint64(column)))
