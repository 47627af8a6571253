"""Kernels that compute feature IDs and dense inputs from a request's cells (serving.kernels.wire).

They flag each feature that has an unusual or invalid value. The caller then runs that feature's own code.

A *cell* c holds one value or a list. kinds[c] is its type, and words[c] is an integer, the bits of a float64, or the range
begin << 32 | end. For a string, that is a range of bytes in `body`, and for a list, a range of cells. A column's cell for
candidate i is firsts[column] + i if varies[column], and otherwise firsts[column].

A feature ID is slot << 48 | *identity*, in which the identity stands for the value. A *gap* is the ID of a missing value.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from trilith.base.arrays import F32, F64, I64, U8, U64, Bool, Int
from trilith.base.jit.decorators import BRIEF, gil_kernel, inlined, with_signature
from trilith.model.kernels.fids import fid_of_text, integer_identity
from trilith.ps.kernels.intrinsics import load, release_gil_if, restore_gil, store
from trilith.serving.kernels.wire import BOOLEAN, INTEGER, LIST, LOW_HALF, NOTHING, NUMBER, TEXT

TRANSFORMS = ("none", "log1p", "signed_log1p", "sqrt")
NO_SEPARATOR = NO_COLUMN = NO_PADDING = -1
# The positions of the fields of IdRule, in whose order they must stay.
_COLUMN, _FIELD, _SLOT, _SEPARATOR, _LONGEST, _WEIGHTS, _LAST, _REVERSES, _PADDING, _GAPS = range(
    10
)
# `identities` holds the identities of false, of true, of the missing value, and then of the integers that count as missing.
_MISSING = 2
_SPACE = 0x20
# As in model.features.numeric: fixed scaling rejects inputs beyond _LARGEST, learned scaling clips values at
# _CLIP, and log1p is extended below its edge. _LARGEST also limits the weights of lists.
_LARGEST, _CLIP, _LOG1P_EDGE = 1e12, 1e14, -0.999

# The columns of the rules of cells_to_inputs(). _SOURCE is the column of the request.
_SOURCE, _INPUT, _TRANSFORM, _MEAN, _SCALE, _IS_REQUIRED, _IS_LEARNED, _ROUNDS = range(8)
# Indices into TRANSFORMS.
_LOG1P, _SIGNED_LOG1P, _SQRT = range(1, 4)

_PARENTHESIS = ord("(")
_BRACE = ord("{")
_CASE_BIT = 0x20  # turns "[" into "{"
_SLOT_SHIFT = 48


class IdRule(NamedTuple):
    """A feature's settings for cells_to_fids().

    column: The request's column. field: The model's field.
    separator: The byte at which a string is split into a list.
    longest: The longest valid list, or 0 for a single ID.
    weights: The column of the weights.

    The remaining fields are those of IdSequence:

    last: The number of entries to keep, or 0 for other kinds of features.
    oldest_first: Whether the list is reversed before it is cut.
    padding: The identity that is removed before the list is cut.
    keeps_gaps: Whether missing values keep their places in the result.
    """

    column: int
    field: int
    slot: int
    separator: int = NO_SEPARATOR
    longest: int = 0
    weights: int = NO_COLUMN
    last: int = 0
    oldest_first: bool = False
    padding: int = NO_PADDING
    keeps_gaps: bool = False


@inlined
def _next_part(body: U8, at: Int, end: Int, separator: Int) -> tuple[Int, Int, Int, bool]:
    """Return the trimmed range of a string's first value, the start of the next, and whether it is unusual.

    A value is unusual if it has an opening bracket, which may enclose a list, or a character that may be whitespace: a
    control character, or one from some ranges of Unicode.
    """
    begin = at
    is_unusual = False
    while at < end and load(body, at) != separator:
        byte = np.int64(load(body, at))
        is_unusual |= (byte < _SPACE) | (byte == _PARENTHESIS) | (byte | _CASE_BIT == _BRACE)
        if byte >= 0xC2:
            # In UTF-8, these prefixes cover U+0085 and U+00A0, U+1680, U+2000 to U+205F, and U+3000.
            pair = byte << 8 | np.int64(body[at + 1])
            is_unusual |= byte == 0xC2 or pair == 0xE19A or pair | 1 == 0xE281 or pair == 0xE380
        at += 1

    end = at
    if separator != NO_SEPARATOR:
        while begin < end and body[begin] == _SPACE:
            begin += 1
        while begin < end and body[end - 1] == _SPACE:
            end -= 1
    return begin, end, at + 1, bool(is_unusual)


@inlined
def _scalar_identity(kind: Int, word: Int, identities: U64) -> tuple[np.uint64, bool]:
    """Return the identity of a value other than a string, and whether it is unusual."""
    if kind == INTEGER:
        return integer_identity(np.uint64(word)), False
    if kind == BOOLEAN:
        return identities[word], False

    # A whole float counts as an integer, and NaN as missing. Any other float is unusual.
    number = np.int64(word).view(np.float64)
    if kind == NUMBER and abs(number) < 2.0**53 and number == np.int64(number):
        return integer_identity(np.uint64(np.int64(number))), False
    return identities[_MISSING], bool(
        kind == NUMBER and number == number
    )  # NaN differs from itself


@inlined
def _append_fid(
    fids: U64, at: Int, prefix: np.uint64, identity: np.uint64, identities: U64, drops: bool
) -> Int:
    """Write an ID to fids[at], unless it is missing and `drops` is set, and return the next index."""
    missing = load(identities, _MISSING)
    for marker in range(_MISSING + 1, len(identities)):
        if identity == load(identities, marker):
            identity = missing
            break
    store(fids, at, prefix | identity)
    return at if drops and identity == missing else at + 1


@inlined
def _value_cells(kinds: U8, words: I64, cell: Int) -> tuple[Int, Int]:
    """Return the range of cells that hold a list's values. A scalar is a list of one value."""
    if load(kinds, cell) & LIST:
        return load(words, cell) >> 32, load(words, cell) & LOW_HALF
    return cell, cell + (load(kinds, cell) != NOTHING)


@inlined
def _read_weights(kinds: U8, words: I64, cell: Int, weights: F32, begin: Int, end: Int) -> bool:
    """Fill weights[begin:end] from a cell, and return whether it has exactly that many valid numbers."""
    first, last = _value_cells(kinds, words, cell)
    if last - first != end - begin:
        return False
    for value in range(first, last):
        kind = kinds[value]
        word = words[value]
        weight = np.float64(np.int64(word).view(np.float64) if kind == NUMBER else word)
        if not (kind & (INTEGER | NUMBER) and abs(weight) <= _LARGEST):
            return False
        weights[begin + value - first] = weight
    return True


@inlined
def _remove_fid(fids: U64, weights: F32, begin: Int, end: Int, removed: np.uint64) -> Int:
    """Remove an ID from fids[begin:end], with its weights, and return the new end."""
    kept = begin
    for at in range(begin, end):
        fids[kept] = fids[at]
        if len(weights):
            weights[kept] = weights[at]
        kept += fids[at] != removed
    return kept


@inlined
def _select_entries(
    rule: I64, gap: np.uint64, fids: U64, weights: F32, begin: Int, end: Int
) -> Int:
    """Reduce a list that still has its missing values as IdSequence.extract() does, and return its new end."""
    # A list of a single missing value is empty.
    if end - begin == 1 and fids[begin] == gap:
        return begin

    if rule[_PADDING] != NO_PADDING:
        end = _remove_fid(
            fids, weights, begin, end, np.uint64(rule[_SLOT] << _SLOT_SHIFT | rule[_PADDING])
        )
    if rule[_REVERSES]:
        for low in range(begin, (begin + end) // 2):
            high = begin + end - 1 - low
            fids[low], fids[high] = fids[high], fids[low]
            if len(weights):
                weights[low], weights[high] = weights[high], weights[low]
    if rule[_LAST]:
        end = min(end, begin + rule[_LAST])
    return end if rule[_GAPS] else _remove_fid(fids, weights, begin, end, gap)


@with_signature(read_only="body", matrices="rules")
@gil_kernel
def cells_to_fids(
    body: U8,
    kinds: U8,
    words: I64,
    firsts: I64,
    varies: Bool,
    size: Int,
    rules: I64,
    identities: U64,
    aliases: U64,
    order: I64,
    offsets: I64,
    fids: U64,
    weights: F32,
    unusual: I64,
) -> tuple[Int, Int, Int]:
    """Fill the arrays of a FieldIds, and return its numbers of shared fields, IDs and unusual features.

    An *entry* is one ID or one list of IDs. A shared field has one entry, and any other field has one for each of the
    `size` candidates.

    rules: An IdRule for each feature.
    aliases: See texts_to_fids().
    order: Receives the fields in the order of their entries, with the shared ones first.
    offsets: Entry e gets fids[offsets[e]:offsets[e + 1]]. offsets[0] is not written. Empty if no feature needs offsets.
    weights: Receives the weights of weighted lists, at the indices of their IDs. Empty if no feature needs them.
    unusual: Receives indices of `rules`.
    """
    thread = release_gil_if(len(words) > BRIEF)
    fid_count: Int = np.int64(0)
    # These count the fields, the shared fields, the entries and the unusual features that have been written.
    fields = shared = entries = flagged = 0
    # Without lists and without integers that count as missing, every integer cell simply becomes one ID.
    is_plain = len(offsets) == 0 and len(identities) == _MISSING + 1

    # The first pass writes the features that all candidates share, and the second pass the others.
    for per_candidate in range(2):
        shared = fields  # the second pass sets the final value
        for feature in range(len(rules)):
            rule = rules[feature]
            column = rule[_COLUMN]
            separator = rule[_SEPARATOR]
            longest = rule[_LONGEST]
            if varies[column] != per_candidate:
                continue
            order[fields] = rule[_FIELD]
            fields += 1

            prefix = np.uint64(rule[_SLOT] << _SLOT_SHIFT)
            is_list = longest > 0
            weight_column = rule[_WEIGHTS]
            # It is unusual if only one of a list and its weights differs between the candidates.
            is_unusual = weight_column != NO_COLUMN and varies[weight_column] != per_candidate
            # Missing values keep their places until weights are matched and a sequence is cut.
            is_positional = weight_column != NO_COLUMN or rule[_LAST] > 0
            drops = is_list and not is_positional
            start = firsts[column]
            stop = firsts[column] + (size if per_candidate else 1)

            # Plain integers are the most common values, and take a fraction of the time in a loop of their own.
            while is_plain and start < stop and load(kinds, start) == INTEGER:
                store(fids, fid_count, prefix | integer_identity(np.uint64(load(words, start))))
                start = start + 1
                fid_count = fid_count + 1

            # Each cell becomes one entry, which is an ID or a list of IDs.
            for cell in range(start, stop):
                entry_start = fid_count
                first, last = _value_cells(kinds, words, cell) if is_list else (cell, cell + 1)
                for value in range(first, last):
                    kind = load(kinds, value)
                    word = load(words, value)
                    if kind != TEXT:
                        identity, is_unusual_value = _scalar_identity(kind, word, identities)
                        fid_count = _append_fid(
                            fids, fid_count, prefix, identity, identities, drops
                        )
                        is_unusual |= is_unusual_value
                        continue

                    # A string is one ID, unless the feature is a list, which splits it at the separator.
                    next_part = word >> 32
                    text_end = word & LOW_HALF
                    while next_part <= text_end:
                        begin = next_part
                        end = text_end
                        next_part = text_end + 1
                        if is_list:
                            begin, end, next_part, is_unusual_value = _next_part(
                                body, begin, end, separator
                            )
                            is_unusual |= is_unusual_value
                        # With a prefix of 0, this returns the bare identity.
                        identity, is_unusual_value = fid_of_text(
                            body, begin, end, np.uint64(0), identities[_MISSING], aliases
                        )
                        fid_count = _append_fid(
                            fids, fid_count, prefix, identity, identities, drops
                        )
                        is_unusual |= is_unusual_value

                # Finish the entry: match its weights, cut it, and record its end.
                if len(offsets):
                    if is_positional:
                        if weight_column != NO_COLUMN and not is_unusual:
                            weight_cell = firsts[weight_column] + cell - start
                            is_unusual = not _read_weights(
                                kinds, words, weight_cell, weights, entry_start, fid_count
                            )
                        gap = prefix | identities[_MISSING]
                        fid_count = _select_entries(
                            rule, gap, fids, weights, entry_start, fid_count
                        )
                    is_unusual |= is_list and fid_count - entry_start > longest
                    entries += 1
                    store(offsets, entries, fid_count)

            # The next feature overwrites this index, unless the count advances.
            unusual[flagged] = feature
            flagged += is_unusual
    restore_gil(thread)
    return shared, fid_count, flagged


@with_signature(matrices="rules out")
@gil_kernel
def cells_to_inputs(
    kinds: U8,
    words: I64,
    firsts: I64,
    varies: Bool,
    rules: F64,
    markers: F64,
    out: F32,
    unusual: I64,
) -> Int:
    """Write numeric features to `out` (float32[size, width]), which holds the inputs of missing values.

    rules: float64[features, 8], each feature's column, input, index in TRANSFORMS, mean, scale, whether a
        missing value is invalid, whether the scaling is learned, and whether FractionRules.round() applies.
    markers: The numbers that count as missing.
    unusual: Receives indices of `rules`, whose number is returned.
    """
    thread = release_gil_if(len(words) > BRIEF)
    flagged = 0

    for feature in range(len(rules)):
        column = int(rules[feature, _SOURCE])
        place = int(rules[feature, _INPUT])
        transform = rules[feature, _TRANSFORM]
        is_usual = True
        is_learned = rules[feature, _IS_LEARNED] != 0
        for i in range(len(out)):
            if i and not varies[column]:
                out[i, place] = out[0, place]
                continue

            # Read the value. A missing one leaves `out` as it is.
            kind = kinds[firsts[column] + i]
            word = words[firsts[column] + i]
            x = np.float64(np.int64(word).view(np.float64) if kind == NUMBER else word)
            is_usual &= kind != TEXT
            is_missing = kind == NOTHING or x != x
            for marker in range(len(markers)):
                is_missing |= x == markers[marker]
            if is_missing:
                is_usual &= rules[feature, _IS_REQUIRED] == 0
                continue

            # Round, clip, transform and scale the value. A result of NaN fails the last check. The rounding is to float32,
            # but not from 2^24 on, where that would change integers.
            x = np.float64(np.float32(x)) if rules[feature, _ROUNDS] and abs(x) < 2.0**24 else x
            if is_learned and _CLIP < abs(x) < math.inf:
                x = np.float64(math.copysign(_CLIP, x))
            value = float(x)
            if transform == _LOG1P:
                value = math.log1p(x) if x >= _LOG1P_EDGE else math.nan
            elif transform == _SIGNED_LOG1P:
                value = math.copysign(math.log1p(abs(x)), x)
            elif transform == _SQRT:
                value = math.sqrt(x)
            out[i, place] = value = (value - rules[feature, _MEAN]) / rules[feature, _SCALE]
            is_usual &= bool(abs(value) <= (_CLIP if is_learned else _LARGEST))

        # The next feature overwrites this index, unless the count advances.
        unusual[flagged] = feature
        flagged += not is_usual
    restore_gil(thread)
    return flagged
