"""Exact values of numeric attributes for filters, since the model's inputs are transformed and rounded.

A value is a complex128. The real part is the nearest float64, and the imaginary part is the remainder of a
64-bit integer that float64 cannot hold. NumPy sorts by the real part first, so comparisons are exact.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.types as pt

from trilith.model.columns.arrow import take_rows, to_simplest_type, to_string_list
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U64
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings

type Exact = npt.NDArray[np.complex128]

# Integers of these magnitudes have a remainder.
LEAST_ROUNDED = 2**53
MOST_ROUNDED = 2**64
_INTEGER = re.compile(r"\s*([+-]?[0-9]{1,24})(?:\.0*)?\s*")
# A remainder is within ±1,024, so it fits 12 bits with this offset.
_OFFSET = 2_048
_MIX = np.uint64(0x9E3779B97F4A7C15)


def read_exact_numbers(column: Column, missing: MissingStrings) -> Exact:
    """Read a column as numbers without rounding 64-bit integers. A float32 is read as its printed decimal."""
    column = to_simplest_type(column)
    if pt.is_float32(column.type) or pt.is_decimal(column.type):
        column = column.cast(pa.string())
    values = parse_numbers(column, missing).values
    exact: Exact = missing.shorten(values).astype(np.complex128)

    rows = np.flatnonzero((np.abs(values) >= LEAST_ROUNDED) & (np.abs(values) <= MOST_ROUNDED))
    if len(rows):
        texts = to_string_list(as_strings(take_rows(column, rows))[0])
        for row, text in zip(rows.tolist(), texts, strict=True):
            if digits := _INTEGER.fullmatch(text or ""):
                exact.imag[row] = int(digits[1]) - int(values[row])
    return exact


def pack_exact_numbers(numbers: Exact, inputs: F32) -> tuple[U64, U64]:
    """Encode each exact number as two 48-bit integers. `inputs` holds the numbers as the model sees them.

    The two integers and the model input are stored in separate table rows, so the second integer includes a
    checksum of the other two values.

    first:   the high 48 bits of the float64
    second:  its low 16 bits | the remainder (12 bits) | the checksum (20 bits)
    """
    bits = numbers.real.copy().view(np.uint64)
    high = bits >> np.uint64(16)
    remainders = (numbers.imag + _OFFSET).astype(np.uint64)
    low = (bits & np.uint64(0xFFFF)) << np.uint64(32) | remainders << np.uint64(20)
    return high, low | _checksum(high, inputs)


def unpack_exact_numbers(high: U64, low: U64, inputs: F32) -> Exact:
    """Decode the exact numbers that pack_exact_numbers() encoded. Absent entries and checksum mismatches give NaN."""
    bits = (high << np.uint64(16)) | (low >> np.uint64(32))
    remainders = (low >> np.uint64(20)) & np.uint64(0xFFF)
    checksums = low & np.uint64(0xFFFFF)

    exact = bits.view(np.float64).astype(np.complex128)
    exact.imag = remainders.astype(np.float64) - _OFFSET
    exact[(low == 0) | (checksums != _checksum(high, inputs))] = np.nan
    return exact


def _checksum(high: U64, inputs: F32) -> U64:
    mixed = ((high * _MIX) ^ inputs.copy().view(np.uint32)) * _MIX
    checksums: U64 = mixed >> np.uint64(64 - 20)
    return checksums
