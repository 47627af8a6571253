"""Feature IDs (fids): 64-bit keys with a 16-bit slot for the feature and a 48-bit identity for the value.

The identity (the low bits) depends only on the value's canonical string (model.columns.canonical), not on its type:

- An integer i with 0 <= i < 2^48 is its own identity. Other signed or unsigned 64-bit integers use xxh3_64 of
  their 8 little-endian bytes (two's complement).
- Strings such as "12", "-7" and "12.0" count as integers, but "012", "+12" and " 12" do not. Integers beyond
  64 bits count as strings.
- Null, the empty string and missing-value markers (model.columns.missing) use the hash of no bytes.
- Other strings use xxh3_64 of their UTF-8 bytes.

Hashes are truncated to their low 48 bits.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.types as pt
from xxhash import xxh3_64_intdigest

from trilith.model.columns.arrow import (
    dictionary_encode,
    null_mask,
    take_rows,
    text_buffers,
    to_int64_filled,
)
from trilith.model.columns.canonical import BOOLEANS, FRACTION, as_string, is_integer_text
from trilith.model.columns.missing import PLACEHOLDERS, USUAL_MISSING
from trilith.model.errors import FeatureError
from trilith.model.kernels.fids import ALIAS_SLOTS, integers_to_fids, texts_to_fids

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings

IDENTITY_BITS = 48
IDENTITY_MASK = (1 << IDENTITY_BITS) - 1
SLOTS = 1 << 16
MISSING_IDENTITY = xxh3_64_intdigest(b"") & IDENTITY_MASK
# Predictions flip these bits of a deleted ID, which gives an ID that the model has never seen.
STRANGER_SALT = 0xD6E8_FEB8_6659
# Python hashes this many strings in less time than it takes to pass them to a kernel.
_FEW_TEXTS = 32
# The length of the longest 64-bit integers, -2^63 and 2^64 - 1, as strings.
_LONGEST_INTEGER = 20


def make_fid(slot: int, identity: int | str | None) -> int:
    """Return the feature ID of one value in a slot. None stands for the missing value.

    Raises FeatureError if the slot is outside 0..65535.
    """
    column = pa.array([None if identity is None else str(identity)], pa.string())
    return int(column_fids(slot_prefix(f"slot {slot}", slot), column)[0])


def value_identity(value: object, missing: MissingStrings = USUAL_MISSING) -> int | None:
    """Return the identity of a Python value, or None if the caller must use column_fids() instead.

    The result is None for unusual types, and for non-ASCII strings with unprintable characters.

    missing: Must have the usual markers, because this function does not match markers that are numbers by value.
    """
    if type(value) is int and 0 <= value <= IDENTITY_MASK:
        return value
    if value is not None and not isinstance(value, str | int | float | np.integer | np.bool_):
        return None
    text = as_string(value) or ""
    if not text.isascii() and not text.isprintable():
        return None  # it may have surrogates
    return MISSING_IDENTITY if text in missing.texts else _to_identity(missing.canonical(text))


def text_identities(texts: Sequence[str], missing: MissingStrings = USUAL_MISSING) -> I64:
    """Return the identities (int64[n]) of strings."""
    if len(texts) <= _FEW_TEXTS and missing.is_usual:
        identities = [value_identity(text, missing) for text in texts]
        if None not in identities:
            return np.array(identities, np.int64)
    return column_fids(np.uint64(0), pa.array([*texts], pa.string()), missing).view(np.int64)


def slot_prefix(feature: str, slot: int) -> np.uint64:
    """Shift a slot number into the high 16 bits of a feature ID. Raises FeatureError if out of range."""
    if not 0 <= slot < SLOTS:
        raise FeatureError(feature, f"slot {slot} is outside 0..{SLOTS - 1}")
    return np.uint64(slot << IDENTITY_BITS)


def integer_fids(prefix: np.uint64, words: I64) -> U64:
    """Return the feature IDs (uint64[n]) of integer values. Pass uint64 values viewed as int64."""
    out = np.empty(len(words), np.uint64)
    integers_to_fids(words.view(np.uint64), prefix, out)
    return out


def column_fids(prefix: np.uint64, column: Column, missing: MissingStrings = USUAL_MISSING) -> U64:
    """Return the feature IDs (uint64[n]) of an integer, string, dictionary or null column.

    prefix: The slot's prefix. Convert other column types with model.columns.values.to_identifiers first.
    """
    kind = column.type
    if pt.is_integer(kind):
        fids = integer_fids(prefix, to_int64_filled(column))
        if column.null_count:
            fids[null_mask(column)] = missing_fid(prefix)
    elif pt.is_dictionary(kind):
        values, codes = dictionary_encode(column)
        # A null has the code -1, which selects the appended missing ID.
        return np.append(column_fids(prefix, values, missing), missing_fid(prefix))[codes]
    elif pt.is_null(kind):
        return np.full(len(column), missing_fid(prefix), np.uint64)
    else:
        fids = _text_fids(prefix, column, missing)

    numeric_markers = missing_integer_identities(missing)
    if len(numeric_markers):
        fids[np.isin(fids, numeric_markers | prefix)] = missing_fid(prefix)
    return fids


def missing_fid(prefix: np.uint64) -> np.uint64:
    """Return a slot's feature ID for null and the empty string."""
    return prefix | np.uint64(MISSING_IDENTITY)


def is_anonymous(fids: U64) -> Bool:
    """Return a mask of the feature IDs that stand for a missing value or a placeholder like "undefined"."""
    anonymous = _anonymous_identities()
    identities = fids & np.uint64(IDENTITY_MASK)
    # The list is sorted, so a binary search finds the only entry that can equal each identity.
    is_listed: Bool = anonymous.take(anonymous.searchsorted(identities), mode="clip") == identities
    return is_listed


@cache
def _anonymous_identities() -> U64:
    return np.array(sorted(map(_to_identity, ("", *PLACEHOLDERS))), np.uint64)


def _to_identity(canonical: str) -> int:
    """Return the low 48 bits of the feature ID for a value's canonical string."""
    if is_integer_text(canonical) and len(canonical) <= _LONGEST_INTEGER:
        value = int(canonical)
        if 0 <= value <= IDENTITY_MASK:
            return value
        if -(1 << 63) <= value < 1 << 64:
            return xxh3_64_intdigest((value % (1 << 64)).to_bytes(8, "little")) & IDENTITY_MASK
    return xxh3_64_intdigest(canonical.encode()) & IDENTITY_MASK


def _text_fids(prefix: np.uint64, column: Column, missing: MissingStrings) -> U64:
    n = len(column)
    fids = np.empty(n, np.uint64)
    if n == 0:
        return fids

    needs_python = np.empty(n, np.bool_)
    starts, text = text_buffers(column)
    python_count = texts_to_fids(
        starts, text, prefix, missing_fid(prefix), aliases(missing), fids, needs_python
    )
    if column.null_count:  # the text buffer of a null need not be empty
        absent = null_mask(column)
        fids[absent] = missing_fid(prefix)
        needs_python &= ~absent

    # The kernel leaves the strings that may not be canonical to Python.
    if python_count:
        rows = np.flatnonzero(needs_python)
        distinct, codes = dictionary_encode(take_rows(column, rows))
        identities = [_to_identity(missing.canonical(str(text))) for text in distinct.to_pylist()]
        fids[rows] = np.array(identities, np.uint64)[codes] | prefix
    return fids


@cache
def missing_integer_identities(missing: MissingStrings) -> U64:
    """Return the low 48 ID bits of the numbers configured as missing values. The default is none."""
    texts = map(missing.canonical, missing.texts)
    numbers = [text for text in texts if is_integer_text(text) or FRACTION.fullmatch(text)]
    return np.array([*map(_to_identity, numbers)], np.uint64)


@cache
def aliases(missing: MissingStrings) -> U64:
    """Build the hash table that maps missing-value strings and boolean spellings to their standard IDs.

    Keys and values are identities. For example, that of "TRUE" maps to that of "true", and that of "NULL" to
    MISSING_IDENTITY. The result is uint64[2 * ALIAS_SLOTS], with each key followed by its value.
    """
    booleans = {_to_identity(word): _to_identity(value) for word, value in BOOLEANS.items()}
    markers = {_to_identity(missing.canonical(text)) for text in missing.texts if text}
    # If "false" is a marker, its other spellings are missing values too.
    standard_of = {
        word: MISSING_IDENTITY if value in markers else value for word, value in booleans.items()
    }
    standard_of |= dict.fromkeys(markers, MISSING_IDENTITY)

    # The table may be at most half full, and the four spellings in BOOLEANS count toward that.
    if 2 * len(standard_of) > ALIAS_SLOTS:
        raise FeatureError(
            "missing",
            f"the list of missing-value strings is too long ({len(standard_of)}); list at most "
            f"{ALIAS_SLOTS // 2 - 4}",
        )

    # The table uses linear probing. The key 0 marks a free entry.
    table = np.zeros(2 * ALIAS_SLOTS, np.uint64)
    for word, value in standard_of.items():
        entry = word % ALIAS_SLOTS
        while table[2 * entry]:
            entry = (entry + 1) % ALIAS_SLOTS
        table[2 * entry : 2 * entry + 2] = word, value
    return table
