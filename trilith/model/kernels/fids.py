"""Kernels that compute feature IDs (fids) from integers, strings and feature crosses."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.model.kernels.numbers import INT64_MIN_MAGNITUDE, MINUS, POINT, ZERO, parse_digits
from trilith.model.kernels.xxh3 import LONGEST, xxh3_of_text, xxh3_of_word
from trilith.ps.kernels.intrinsics import load, load_bytes, store

if TYPE_CHECKING:
    from trilith.base.arrays import I32, U8, U64, Bool

# Every constant is a uint64, since numba turns uint64 with a plain int into a float.
_IDENTITY_MASK = np.uint64((1 << 48) - 1)
_IDENTITY_LIMIT = np.uint64(1 << 48)
_PAIR = np.uint64(0x9E3779B97F4A7C15)  # 2^64 / golden ratio: makes a pair's order matter

_PLUS, _E, _CAPITAL_E = 43, 101, 69  # in ASCII

# Each of these has the same value in all eight bytes.
_ZEROS = np.uint64(0x3030303030303030)
_HIGH_BITS = np.uint64(0x8080808080808080)
_ABOVE_NINE = np.uint64(0x7676767676767676)  # sets the high bit of a byte above 9

# The size of the hash table for the few strings that are aliases of other values. A power of two.
ALIAS_SLOTS = 512

_CASE_BIT = 32  # turns "E" into "e"


@inlined
def integer_identity(word: np.uint64) -> np.uint64:
    """Return the integer itself if it is in [0, 2^48), and otherwise 48 bits of its hash."""
    if word < _IDENTITY_LIMIT:
        return word
    return xxh3_of_word(word) & _IDENTITY_MASK


@with_signature()
@with_signature(read_only="words")
@kernel
def integers_to_fids(words: U64, prefix: np.uint64, out: U64) -> None:
    """Compute the feature ID of each integer in `words` as `prefix` plus 48 bits. Arrays are uint64[n]."""
    all_bits = np.uint64(0)
    for i in range(len(words)):
        all_bits |= load(words, i)
    if all_bits < _IDENTITY_LIMIT:
        # Small IDs, the common case, need no hashing. This loop has no branch, so it vectorizes.
        for i in range(len(words)):
            store(out, i, prefix | load(words, i))
        return
    for i in range(len(words)):
        out[i] = prefix | integer_identity(words[i])


@inlined
def _is_zero_fraction(text: U8, at: int, end: int) -> bool:
    """Return whether text[at:end] is a decimal point followed by one or more zeros."""
    if end - at < 2 or text[at] != POINT:
        return False
    for i in range(at + 1, end):
        if text[i] != ZERO:
            return False
    return True


@inlined
def _resolve_alias(identity: np.uint64, aliases: U64) -> np.uint64:
    """Look up a string hash in the alias table, and return its replacement, or the hash itself if absent."""
    slot = np.int64(identity & np.uint64(ALIAS_SLOTS - 1))
    while aliases[2 * slot] != np.uint64(0):
        if aliases[2 * slot] == identity:
            return np.uint64(aliases[2 * slot + 1])
        slot = (slot + 1) & (ALIAS_SLOTS - 1)
    return identity


@inlined
def _are_digits(digits: np.uint64) -> bool:
    """Return whether all 8 bytes of a word are at most 9. The word is text from which _ZEROS was subtracted."""
    return bool((digits | (digits + _ABOVE_NINE)) & _HIGH_BITS == 0)


@inlined
def _parse_eight_digits(digits: np.uint64) -> np.uint64:
    """Return the number whose 8 decimal digits are the bytes of a word, starting with the lowest byte."""
    # Each step joins neighbors: into numbers of 2 digits, then of 4, and then of 8.
    digits = (digits * np.uint64(10) + (digits >> np.uint64(8))) & np.uint64(0x00FF00FF00FF00FF)
    digits = (digits * np.uint64(100) + (digits >> np.uint64(16))) & np.uint64(0x0000FFFF0000FFFF)
    return (digits * np.uint64(10_000) + (digits >> np.uint64(32))) & np.uint64(0xFFFFFFFF)


@inlined
def fid_of_text(
    text: U8, begin: int, end: int, prefix: np.uint64, missing: np.uint64, aliases: U64
) -> tuple[np.uint64, bool]:
    """Return the feature ID of text[begin:end], and whether Python code must compute it instead.

    A string that spells an integer, such as "42", "-7" or "42.0", gets the ID of that integer. Other strings,
    including those with leading zeros such as "042", are hashed.
    """
    if begin == end:
        return missing, False

    # Two fast paths parse up to 8 and up to 16 plain digits. The shifts drop the surplus bytes of a word, and
    # leave leading zeros in their place: load_bytes() is little-endian, so "42" becomes the digits 0 0 0 0 0 0 4 2.
    # It always reads 8 bytes, which must lie within `text`.
    may_be_number = True
    if end - begin <= 8 <= len(text) - begin:
        # Most IDs fit in a word. Test all its bytes at once, because a loop's exit would be mispredicted.
        unused_bits = np.uint64(64 - 8 * (end - begin))
        word = load_bytes(text, begin) << unused_bits
        zeros = _ZEROS << unused_bits
        digits = word - zeros
        if _are_digits(digits) and ((text[begin] != ZERO) | (end - begin == 1)):
            return prefix | _parse_eight_digits(digits), False
        # The string is no plain integer. It can be another number only if it has a sign or a decimal point. Those
        # precede "0" in ASCII, so the subtraction set the high bit of their byte.
        may_be_number = digits & ~word & _HIGH_BITS != 0
    elif 8 < end - begin <= 16:
        unused_bits = np.uint64(128 - 8 * (end - begin))
        high = (load_bytes(text, begin) << unused_bits) - (_ZEROS << unused_bits)
        low = load_bytes(text, end - 8) - _ZEROS
        if _are_digits(high) & _are_digits(low) & (text[begin] != ZERO):
            whole = _parse_eight_digits(high) * np.uint64(10**8) + _parse_eight_digits(low)
            return prefix | integer_identity(whole), False

    # The general path handles signs, fractions and longer integers.
    if may_be_number:
        negative = text[begin] == MINUS
        first = begin + 1 if negative else begin
        value, digits_end, fits = parse_digits(text, first, end)
        # A number starts with digits, of which the first may be 0 only if it is the only one.
        if digits_end > first and (text[first] != ZERO or digits_end == first + 1):
            has_zero_fraction = digits_end < end and _is_zero_fraction(text, digits_end, end)
            if digits_end == end or has_zero_fraction:
                if negative and value > INT64_MIN_MAGNITUDE:
                    fits = False
                if fits:
                    value = ~value + np.uint64(1) if negative else value  # two's complement
                    return prefix | integer_identity(value), False

            # Python must handle the numbers that may have another canonical spelling.
            if has_zero_fraction and not fits:
                return missing, True
            if end - first > 3 and _has_exponent(text, first, end):
                return missing, True
            # Only a fraction with at least two decimals and at most seven leading digits is tested for shortening.
            if (
                digits_end + 2 < end
                and digits_end - first < 8
                and _may_be_shortened(text, first, digits_end, end)
            ):
                return missing, True

    if end - begin > LONGEST:
        return missing, True
    return prefix | _resolve_alias(xxh3_of_text(text, begin, end) & _IDENTITY_MASK, aliases), False


@with_signature(read_only="starts text")
@kernel
def texts_to_fids(
    starts: I32,
    text: U8,
    prefix: np.uint64,
    missing: np.uint64,
    aliases: U64,
    out: U64,
    other: Bool,
) -> int:
    """Compute the feature IDs of strings. Flag the strings that Python must handle, and return their count.

    starts: int32[n + 1], offsets into text (uint8[m]).
    missing: The feature ID of the empty string.
    aliases: A hash table of ALIAS_SLOTS (hash, replacement) pairs; 0 is empty.
    out: uint64[n], set where other (bool[n]) is False. Flagged are strings over LONGEST bytes, possible
        floats with an exponent or many digits, and integers over 64 bits that have a fractional part.
    """
    others = 0
    for i in range(len(out)):
        fid, other[i] = fid_of_text(
            text, int(starts[i]), int(starts[i + 1]), prefix, missing, aliases
        )
        if other[i]:
            others += 1
        else:
            out[i] = fid
    return others


@inlined
def _has_exponent(text: U8, begin: int, end: int) -> bool:
    """Return whether text[begin:end] (4 bytes or more) may end in an exponent, such as e+10 or .5E7."""
    for i in range(max(begin + 1, end - 5), end - 1):
        if text[i] == _E and text[i + 1] == _PLUS:
            return True
        if text[i] == _CAPITAL_E and text[begin + 1] == POINT:
            return True
    return False


@inlined
def _may_be_shortened(text: U8, begin: int, point: int, end: int) -> bool:
    """Return whether FractionRules.canonical() may change a string whose leading digits end at `point`.

    A wrong True only costs time, because the caller then applies the exact rule.
    """
    decimals, digits_end, _ = parse_digits(text, point + (text[point] == POINT), end)
    if digits_end < end:
        # Only a negative exponent of one or two digits, such as e-05, may follow the decimals.
        return bool(
            2 < end - digits_end < 5
            and text[digits_end] | _CASE_BIT == _E
            and text[digits_end + 1] == MINUS
        )

    places = end - point - 1
    divisor = 1
    for _ in range(places):  # 5**places could raise, which a kernel without the GIL must not
        divisor *= 5

    # The rule shortens exact float32 values, tiny numbers, and numbers with many decimals and few leading
    # digits. A fraction is exact in binary only if 5^places divides its decimals.
    # Examples of the three cases are 123.4375, 0.00001 and 0.1234567.
    is_binary = end - begin > 7 and places < 8 and np.int64(decimals) % divisor == 0
    is_tiny = places > 4 and decimals < 100 and text[begin] == ZERO
    is_long = places > 6 and point - begin <= 5
    return bool(is_binary or is_tiny or is_long)


@kernel
def cross_fids(left: U64, right: U64, prefix: np.uint64, out: U64) -> None:
    """Hash each ordered pair (left[i], right[i]) to the ID of a feature cross. All arrays are uint64[n]."""
    for i in range(len(left)):
        word = xxh3_of_word(left[i]) * _PAIR ^ right[i]
        out[i] = prefix | (xxh3_of_word(word) & _IDENTITY_MASK)
