"""Feature ids (fids): the slot in the high 16 bits, the identity in the low 48 bits.

A value has the same identity whatever carries it: that of its canonical text (model.canonical).

- An integer i with 0 <= i < 2^48 is its own identity. Any other integer of 64 bits, signed or not:
  xxh3_64 of its 8 little-endian bytes (two's complement).
- Text that is how a whole number prints is that number: "12", "-7", "12.0"; not "012", "+12" or " 12".
  Integers beyond 64 bits are text.
- Null, the empty text and what is spelled as missing (model.missing) have the identity "missing": the
  hash of no bytes.
- Other text: xxh3_64 of its UTF-8 bytes.

A hash keeps its low 48 bits.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.types as pt
from xxhash import xxh3_64_intdigest

from trilith.model.arrow import dictionary, filled_words, nulls, take, text_buffers
from trilith.model.canonical import BOOLEANS, canonical_text, is_whole
from trilith.model.errors import FeatureError
from trilith.model.kernels.fids import ALIAS_SLOTS, fids_of_texts, fids_of_words
from trilith.model.missing import PLACEHOLDERS, USUAL_MISSING

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.arrow import Column
    from trilith.model.missing import MissingTexts

IDENTITY_BITS = 48
IDENTITY_MASK = (1 << IDENTITY_BITS) - 1
SLOTS = 1 << 16
MISSING_IDENTITY = xxh3_64_intdigest(b"") & IDENTITY_MASK


def fid(slot: int, identity: int | str | None) -> int:
    """The fid of one value in a slot; None: the missing value.

    Raises FeatureError for a slot outside 0..65535.
    """
    column = pa.array([None if identity is None else str(identity)], pa.string())
    return int(column_fids(slot_prefix(f"slot {slot}", slot), column)[0])


def slot_prefix(feature: str, slot: int) -> np.uint64:
    """A fid of the slot with identity 0. Raises FeatureError for a slot outside 0..65535."""
    if not 0 <= slot < SLOTS:
        raise FeatureError(feature, f"slot {slot} is outside 0..{SLOTS - 1}")
    return np.uint64(slot << IDENTITY_BITS)


def integer_fids(prefix: np.uint64, words: I64) -> U64:
    """The fids of integers, uint64[n]; words: int64[n], with the bits of a uint64 if unsigned."""
    out = np.empty(len(words), np.uint64)
    fids_of_words(words.view(np.uint64), prefix, out)
    return out


def column_fids(prefix: np.uint64, column: Column, missing: MissingTexts = USUAL_MISSING) -> U64:
    """The fids, uint64[n], of integers or UTF-8 text, plain or dictionary-encoded, or of nulls.

    prefix: of the slot. model.values.identifiers makes such a column of any other.
    """
    kind = column.type
    if pt.is_integer(kind):
        fids = integer_fids(prefix, filled_words(column))
        if column.null_count:
            fids[nulls(column)] = missing_fid(prefix)
    elif pt.is_dictionary(kind):
        values, codes = dictionary(column)
        return np.append(column_fids(prefix, values, missing), missing_fid(prefix))[codes]
    elif pt.is_null(kind):
        return np.full(len(column), missing_fid(prefix), np.uint64)
    else:
        fids = _text_fids(prefix, column, missing)
    numbers = _missing_numbers(missing)
    if len(numbers):
        fids[np.isin(fids, numbers | prefix)] = missing_fid(prefix)
    return fids


def missing_fid(prefix: np.uint64) -> np.uint64:
    """The fid of null and of the empty text in a slot."""
    return prefix | np.uint64(MISSING_IDENTITY)


def identify_nothing(fids: U64) -> Bool:
    """Return which fids are of a missing ID or a placeholder, bool[n]. Records that share one have nothing in common."""
    known, identities = _anonymous_identities(), fids & np.uint64(IDENTITY_MASK)
    found: Bool = known.take(np.searchsorted(known, identities), mode="clip") == identities
    return found


@cache
def _anonymous_identities() -> U64:
    return np.array(sorted(map(_identity, ("", *PLACEHOLDERS))), np.uint64)


def _identity(canonical: str) -> int:
    """The identity of a canonical text."""
    if is_whole(canonical) and len(canonical) <= 20:
        value = int(canonical)
        if 0 <= value <= IDENTITY_MASK:
            return value
        if -(1 << 63) <= value < 1 << 64:
            return xxh3_64_intdigest((value % (1 << 64)).to_bytes(8, "little")) & IDENTITY_MASK
    return xxh3_64_intdigest(canonical.encode()) & IDENTITY_MASK


def _text_fids(prefix: np.uint64, column: Column, missing: MissingTexts) -> U64:
    n = len(column)
    fids = np.empty(n, np.uint64)
    if n == 0:
        return fids
    other = np.empty(n, np.bool_)
    starts, text = text_buffers(column)
    others = fids_of_texts(starts, text, prefix, missing_fid(prefix), aliases(missing), fids, other)
    if column.null_count:  # the text buffer of a null need not be empty
        absent = nulls(column)
        fids[absent] = missing_fid(prefix)
        other &= ~absent
    if others:
        rows = np.flatnonzero(other)
        texts: list[Any] = take(column, rows).to_pylist()
        identities = [_identity(canonical_text(each)) for each in texts]
        fids[rows] = np.array(identities, np.uint64) | prefix
    return fids


@cache
def _missing_numbers(missing: MissingTexts) -> U64:
    """The identities of whole numbers that stand for no value: few, and none by default."""
    whole = [canonical_text(text) for text in missing.texts]
    return np.array([_identity(text) for text in whole if is_whole(text)], np.uint64)


@cache
def aliases(missing: MissingTexts) -> U64:
    """The table of model.kernels.fids: hashed identities that stand for another one."""
    means = {_identity(word): _identity(value) for word, value in BOOLEANS.items()}
    gone = {_identity(canonical_text(text)) for text in missing.texts if text}
    means = {word: MISSING_IDENTITY if value in gone else value for word, value in means.items()}
    means |= dict.fromkeys(gone, MISSING_IDENTITY)
    if 2 * len(means) > ALIAS_SLOTS:
        raise FeatureError(
            "missing", f"{len(means)} texts are too many; give {ALIAS_SLOTS // 2 - 4} at most"
        )
    table = np.zeros(2 * ALIAS_SLOTS, np.uint64)
    for word, value in means.items():
        at = word % ALIAS_SLOTS
        while table[2 * at]:
            at = (at + 1) % ALIAS_SLOTS
        table[2 * at : 2 * at + 2] = word, value
    return table
