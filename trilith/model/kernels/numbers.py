"""Kernels that parse integers and short decimal numbers from strings, with correct rounding."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import inlined, kernel, with_signature

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I32, I64, U8, Bool

# Every constant is a uint64, since numba turns uint64 with a plain int into a float.
INT64_MIN_MAGNITUDE = np.uint64(1 << 63)
_UINT64_MAX_TENTH = np.uint64((1 << 64) // 10)  # the largest number that may take another digit
_UINT64_MAX_LAST = np.uint64(((1 << 64) - 1) % 10)
_EXACT = np.uint64(1 << 53)  # a float64 represents every integer up to this one
# The powers of ten that a float64 represents exactly.
_POWERS = np.array([10.0**places for places in range(23)])

ZERO, POINT, MINUS = 48, 46, 45  # in ASCII
# The number of strings sampled to decide whether most of a column needs the slow path.
_TRIAL = 64

# Every number with this many digits fits in a uint64.
_SAFE_DIGITS = 19


@inlined
def parse_digits(text: U8, begin: int, end: int) -> tuple[np.uint64, int, bool]:
    """Parse the leading digits of text[begin:end]; return (value, end offset, whether it fits 64 bits)."""
    value = np.uint64(0)
    fits = True
    at = begin
    while at < end:
        digit = np.uint64(text[at]) - np.uint64(48)  # bytes below "0" wrap to a large number
        if digit > np.uint64(9):
            break
        if at - begin >= _SAFE_DIGITS and (
            value > _UINT64_MAX_TENTH or (value == _UINT64_MAX_TENTH and digit > _UINT64_MAX_LAST)
        ):
            fits = False
        value = value * np.uint64(10) + digit
        at += 1
    return value, at, fits


@with_signature(read_only="starts text")
@kernel
def parse_integers(starts: I32, text: U8, out: I64, other: Bool) -> int:
    """Parse strings of digits with an optional minus sign as int64, and return how many failed to parse.

    starts: int32[n + 1], offsets into text (uint8[m]).
    out: int64[n], 0 where other (bool[n]) is True.
    """
    others = 0
    for i in range(len(out)):
        begin, end = int(starts[i]), int(starts[i + 1])
        negative = begin < end and text[begin] == MINUS
        first = begin + 1 if negative else begin
        value, at, fits = parse_digits(text, first, end)
        other[i] = at == first or at < end or not fits or value >= INT64_MIN_MAGNITUDE
        out[i] = 0
        if other[i]:
            others += 1
        else:
            out[i] = -np.int64(value) if negative else np.int64(value)
    return others


@with_signature(read_only="starts text")
@kernel
def parse_decimals(starts: I32, text: U8, out: F64, other: Bool) -> int:
    """Parse plain decimal strings such as "-12.50" as float64, and return how many failed to parse.

    starts: int32[n + 1], offsets into text (uint8[m]).
    out: float64[n], correctly rounded. It is NaN for an empty string and where other (bool[n]) is True:
        exponents, spaces or too many digits. If most of the first strings fail, the kernel stops early and
        returns n.
    """
    n = len(out)
    failures = 0
    for i in range(n):
        begin, end = int(starts[i]), int(starts[i + 1])
        out[i] = np.nan
        other[i] = False
        if begin == end:
            continue

        # Read all digits as one integer. `places` counts those after the point, and is -1 before it.
        negative = text[begin] == MINUS
        at = begin + 1 if negative else begin
        digits = 0
        places = -1
        mantissa = np.uint64(0)
        while at < end:
            digit = np.uint64(text[at]) - np.uint64(ZERO)  # bytes below "0" wrap to a large number
            if digit <= np.uint64(9):
                mantissa = mantissa * np.uint64(10) + digit
                digits += 1
                places += places >= 0
            elif text[at] == POINT and places < 0:
                places = 0
            else:
                break
            at += 1

        if at < end or digits == 0 or digits > _SAFE_DIGITS or mantissa > _EXACT:
            other[i] = True
            failures += 1
            if i < _TRIAL and failures > _TRIAL // 2:
                return n
            continue

        # Both operands are exact, so the one division rounds correctly.
        value = np.float64(mantissa)
        if places > 0:
            value /= _POWERS[places]
        out[i] = -value if negative else value
    return failures
