"""Kernels that decode a serving row to float32, or produce the initial value of a missing row."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from trilith.base.arrays import F32, I64, U8, Int
from trilith.base.jit.decorators import inlined
from trilith.ps.kernels.admit import has_admission_policy
from trilith.ps.kernels.initialize import init_weights
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.rows import copy_floats
from trilith.serving.kernels.intrinsics import bits_to_float
from trilith.serving.kernels.layout import FLOAT16, FLOAT32, INT8, SCALE_BYTES, RowArrays, RowFormat

_SLOT_SHIFT = np.uint64(48)
_Q2_13_STEP = np.float32(2.0**-13)
_Q2_13_NAN = -(1 << 15)
_SHIFT_16 = np.uint32(16)
# The exponent biases of float16 and float32 differ by 112.
_HALF_SCALE = np.float32(2.0**112)

# The bits of a float16. A float32 has 13 more bits of mantissa.
_HALF_SIGN = 0x8000
_HALF_MAGNITUDE = 0x7FFF
_HALF_EXPONENT = 0x7C00
_MANTISSA_SHIFT = 13


class ReadRules(NamedTuple):
    """The expiry, admission and initializer settings that reads need; see ps.kernels.policy.SlotPolicies."""

    slot_policy: U8
    ttl_s: I64
    admit_slot_policy: U8
    init_kind: Int
    leading_zeros: Int
    init_scale: np.float32
    seed: np.uint64


@inlined
def decode_row(arrays: RowArrays, form: RowFormat, slot: Int, out: F32, at: Int) -> None:
    """Decode a row's stored weights to float32, and write them to out[at:at + width]."""
    # `source` counts 32-bit words, so it is doubled to index `halves`, and multiplied by 4 to index `octets`.
    source = slot * form.stride + form.weights_at
    if form.encoding == FLOAT32:
        copy_floats(out, at, arrays.floats, source, form.width)
    elif form.encoding == INT8:
        # The row starts with the upper half of a float32 scale, which is followed by one int8 for each weight.
        scale = bits_to_float(np.uint32(load(arrays.halves, 2 * source)) << _SHIFT_16)
        octet = 4 * source + SCALE_BYTES
        for column in range(form.width):
            store(
                out,
                at + column,
                np.float32(np.int8(load(arrays.octets, octet + column))) * scale,
            )
    elif form.encoding == FLOAT16:
        for column in range(form.width):
            bits = np.int64(load(arrays.halves, 2 * source + column))
            magnitude = (
                bits_to_float(np.uint32((bits & _HALF_MAGNITUDE) << _MANTISSA_SHIFT)) * _HALF_SCALE
            )
            if bits & _HALF_EXPONENT == _HALF_EXPONENT:  # infinity or NaN
                magnitude = np.float32(np.nan)
            store(out, at + column, -magnitude if bits & _HALF_SIGN else magnitude)
    else:  # Q2_13
        for column in range(form.width):
            steps = np.int16(load(arrays.halves, 2 * source + column))
            number = np.float32(steps) * _Q2_13_STEP
            store(out, at + column, np.float32(np.nan) if steps == _Q2_13_NAN else number)


@inlined
def is_row_expired(
    arrays: RowArrays, form: RowFormat, rules: ReadRules, slot: Int, fid: np.uint64, clock_s: Int
) -> bool:
    """Return whether a row has outlived its TTL."""
    if form.seen_at == 0:
        return False
    seen_s = np.int64(load(arrays.words, slot * form.stride + form.seen_at))
    policy = np.int64(load(rules.slot_policy, np.int64(fid >> _SLOT_SHIFT)))
    return bool(seen_s + load(rules.ttl_s, policy) < clock_s)


@inlined
def write_initial_weights(
    form: RowFormat, rules: ReadRules, fid: np.uint64, out: F32, at: Int
) -> None:
    """Write the initial embedding of a feature ID that has no row, the same one that training would use."""
    # An ID that must first be admitted reads as zeros.
    if has_admission_policy(fid, rules.admit_slot_policy):
        for column in range(form.width):
            store(out, at + column, np.float32(0.0))
    else:
        init_weights(
            rules.init_kind,
            out,
            at,
            form.width,
            rules.leading_zeros,
            rules.init_scale,
            rules.seed,
            fid,
        )
