"""Quantized encodings of serving weights, which save memory and are decoded on each read.

float16 and int8 round to nearest. q2.13 (McMahan et al. 2013, 4.1) has steps of 2^-13 and rounds
stochastically, so sums of weights are unbiased. The random numbers are a hash of the feature ID, column and
event time, which makes the rounding identical on every replica.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import TYPE_CHECKING

import numpy as np

from trilith.serving.kernels import layout

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, U32, U64

# In int8, the largest magnitude in a row becomes about this many steps.
_INT8_STEPS = 127.0
# The largest finite float16.
_LARGEST_HALF = 65_504.0
# A q2.13 value is an int16 that counts steps of 2^-13. The lowest int16 is reserved for NaN.
_Q2_13_STEPS = 2.0**13
_Q2_13_LEAST = -32_767.0
_Q2_13_MOST = 32_767.0
_Q2_13_NAN = -32_768
# 2^64 over the golden ratio. It and the constants of _hashed_uniforms() are those of SplitMix64.
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


class Encoding(Enum):
    """The storage format of a table's weights in serving; see ps.table.spec.ServedAs."""

    FLOAT32 = "float32"
    FLOAT16 = "float16"
    INT8 = "int8"
    Q2_13 = "q2.13"

    @property
    def code(self) -> int:
        """The number that identifies this encoding in kernels."""
        return _CODES[self]

    def word_count(self, width: int) -> int:
        """Return the number of 32-bit words that `width` encoded weights occupy."""
        if self is Encoding.FLOAT32:
            return width
        if self is Encoding.INT8:
            return math.ceil((layout.SCALE_BYTES + width) / 4)
        return math.ceil(width / 2)

    def encode(self, weights: F32, fids: U64, last_seen_s: U32) -> U32:
        """Encode weights (float32[n, width]) as uint32[n, word_count(width)], preserving NaN.

        Values out of range are clipped: to ±65,504 in float16, and to ±4 in q2.13.
        """
        if self is Encoding.FLOAT32:
            return np.ascontiguousarray(weights).view(np.uint32)

        n, width = weights.shape
        words = np.zeros((n, self.word_count(width)), dtype=np.uint32)
        if self is Encoding.FLOAT16:
            words.view(np.float16)[:, :width] = np.clip(weights, -_LARGEST_HALF, _LARGEST_HALF)
        elif self is Encoding.INT8:
            # A row is its scale as a bfloat16, followed by each weight as a multiple of that scale. A NaN weight
            # makes the scale NaN, and so the whole row.
            scales = _round_up_to_bfloat16(np.abs(weights).max(axis=1) / np.float32(_INT8_STEPS))
            words.view(np.uint16)[:, 0] = scales.view(np.uint32) >> 16
            with np.errstate(invalid="ignore"):
                steps = weights / np.where(scales > 0, scales, 1)[:, None]
            octets = words.view(np.int8)[:, layout.SCALE_BYTES :][:, :width]
            octets[:] = np.rint(np.nan_to_num(steps, posinf=0, neginf=0))
        else:
            steps = np.floor(weights * _Q2_13_STEPS + _hashed_uniforms(fids, last_seen_s, width))
            steps = np.clip(steps, _Q2_13_LEAST, _Q2_13_MOST)
            words.view(np.int16)[:, :width] = np.where(np.isnan(steps), _Q2_13_NAN, steps)
        return words


_CODES = {
    Encoding.FLOAT32: layout.FLOAT32,
    Encoding.FLOAT16: layout.FLOAT16,
    Encoding.INT8: layout.INT8,
    Encoding.Q2_13: layout.Q2_13,
}


def _round_up_to_bfloat16(scales: F32) -> F32:
    """Round non-negative float32 values up to bfloat16 precision, preserving NaN."""
    # A bfloat16 is the high half of a float32. NaNs get the standard bit pattern first, so that the carry from the
    # low half cannot turn one into a number.
    bits = np.where(np.isnan(scales), np.float32(np.nan), scales).view(np.uint32)
    rounded: F32 = ((bits + np.uint32(0xFFFF)) & np.uint32(0xFFFF_0000)).view(np.float32)
    return rounded


def _hashed_uniforms(fids: U64, last_seen_s: U32, width: int) -> F64:
    """Return uniform float64[n, width] draws in [0, 1), hashed from feature ID, event time and column."""
    columns = np.arange(1, width + 1, dtype=np.uint64) * _GOLDEN
    mixed = (fids ^ (last_seen_s.astype(np.uint64) * _GOLDEN))[:, None] + columns
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        mixed = (mixed ^ (mixed >> np.uint64(shift))) * np.uint64(factor)
    # The top 53 bits are as many as a float64 holds exactly.
    draws: F64 = (mixed >> np.uint64(11)).astype(np.float64) * 2.0**-53
    return draws
