"""Kernels that find the fields of delimited text, and convert them to identities (docs/design/sources.md#values)."""

from typing import Any

import numpy as np
from llvmlite import ir
from numba.core import types

from trilith.base.arrays import I32, I64, U8, U64, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.model.kernels.fids import fid_of_text
from trilith.ps.kernels.intrinsics import address_of, intrinsic, load, lowest_bit, store

# The bytes that are compared at once.
LANES = 64
# So many records are converted column by column, which keeps them in cache and makes branches predictable.
_BLOCK = 256

_NEWLINE = 10
_CARRIAGE_RETURN = 13


@intrinsic
def _match_byte_mask(typingctx: Any, text: Any, index: Any, byte: Any) -> Any:  # noqa: ARG001
    """Return a bit mask of the bytes in text[index:index + LANES] that equal `byte`."""

    def codegen(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        lanes = ir.VectorType(ir.IntType(8), LANES)
        first = ir.IntType(32)(0)
        pointer = address_of(context, builder, signature.args[0], args[0], args[1])
        block = builder.load(builder.bitcast(pointer, lanes.as_pointer()), align=1)
        # Copy `byte` to every lane, compare all lanes, and pack the results into one integer.
        wanted = builder.insert_element(lanes(None), args[2], first)
        wanted = builder.shuffle_vector(wanted, wanted, ir.VectorType(first.type, LANES)(None))
        return builder.bitcast(builder.icmp_unsigned("==", block, wanted), ir.IntType(LANES))

    return types.int64(text, types.int64, types.uint8), codegen


@inlined
def _find_byte(text: U8, begin: int, byte: np.uint8) -> Any:
    """Return a bit mask like _match_byte_mask(), but never read beyond the end of the text."""
    if begin + LANES <= len(text):
        return _match_byte_mask(text, begin, byte)
    mask = np.int64(0)
    for at in range(begin, len(text)):
        mask |= np.int64(text[at] == byte) << (at - begin)
    return mask


@with_signature(read_only="text")
@kernel
def find_field_ends(text: U8, delimiter: Int, quote: Int, out: I32) -> Int:
    """Write the positions of delimiters and newlines to `out`, and return their number.

    The result is -1 if `out` has fewer than LANES free elements at the start of a block.

    quote: Unless it is 0, quoted values are skipped, and a quote or carriage return that violates RFC 4180 gives -1.

    The text is scanned in blocks of LANES bytes. Bit i of a mask describes byte i of the block, so `mask << 1`
    selects the bytes that follow those of `mask`.
    """
    # These masks hold the quoted bytes, the closing quotes, the unquoted carriage returns, and the bytes after
    # which a quote may open.
    inside = np.int64(0)
    closing = np.int64(0)
    returns = np.int64(0)
    may_open = np.int64(-1)  # a quote may open at the start of the text
    count = np.int64(0)
    separator = np.uint8(delimiter)
    newline = np.uint8(_NEWLINE)

    for begin in range(0, len(text), LANES):
        if count + LANES > len(out):
            return -1
        newlines = _find_byte(text, begin, newline)
        field_ends = _find_byte(text, begin, separator) | newlines

        if quote:
            # The sign of each earlier mask describes the byte before this block.
            could_open = may_open < 0
            was_closing = closing < 0
            was_return = returns < 0

            # A byte is quoted if the number of quotes up to and including it is odd.
            quotes = _find_byte(text, begin, np.uint8(quote))
            inside = quotes ^ (inside < 0)  # flip bit 0 if the previous block ended inside quotes
            for step in range(6):  # a prefix XOR over 2 ** 6 bits, as in simdjson
                inside ^= inside << (1 << step)
            field_ends = field_ends & ~inside
            closing = quotes & ~inside
            returns = _find_byte(text, begin, np.uint8(_CARRIAGE_RETURN)) & ~inside

            # An opening quote must follow a field's end or a closing quote (the escape ""). A closing quote must
            # precede a field's end, a quote or a carriage return, and a carriage return a newline.
            may_open = field_ends | closing
            stray = quotes & inside & ~(may_open << 1 | could_open)
            stray |= (closing << 1 | was_closing) & ~(field_ends | quotes | returns)
            if stray or (returns << 1 | was_return) & ~newlines:
                return -1

        while field_ends:
            store(out, count, np.int32(begin + lowest_bit(field_ends)))
            count = count + 1
            field_ends = field_ends & (field_ends - 1)  # clear the lowest bit
    return count


@with_signature(read_only="text")
@kernel
def copy_substrings(text: U8, begins: I32, starts: I32, out: U8) -> None:
    """Fill out[starts[i]:starts[i + 1]] with the bytes of `text` from begins[i], for each i."""
    for i in range(len(begins)):
        shift = load(begins, i) - load(starts, i)
        at = np.int64(load(starts, i))
        end = load(starts, i + 1)
        while at < end:
            store(out, at, load(text, at + shift))
            at += 1


@with_signature(matrices="before ends out", read_only="text")
@kernel
def compute_field_ids(
    text: U8, before: I32, ends: I32, ids: I64, missing: np.uint64, aliases: U64, out: U64
) -> bool:
    """Write the identities of the fields at the positions `ids` to `out` (uint64[len(ids), n]).

    Returns False if fid_of_text() flags a value, whose identity Python code must then compute.

    before, ends: int32[n, fields]. Field f of record r is text[before[r, f] + 1 : ends[r, f]].
    missing, aliases: These are passed to fid_of_text().
    """
    n, fields = ends.shape
    for first in range(0, n, _BLOCK):
        for column, field in enumerate(ids):
            for i in range(first, min(first + _BLOCK, n)):
                at = i * fields + field
                begin, end = int(np.int64(load(before, at))) + 1, int(np.int64(load(ends, at)))
                identity, is_flagged = fid_of_text(text, begin, end, np.uint64(0), missing, aliases)
                if is_flagged:
                    return False
                store(out, column * n + i, identity)
    return True
