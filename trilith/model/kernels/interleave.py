"""A kernel that transposes feature IDs from one array per column to example-major order."""

from __future__ import annotations

from trilith.base.arrays import I64, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load, load_word, store

# Examples per block. With 40 columns, a block's input and output fit in the L1 cache.
_BLOCK = 64
_WORD_BYTES = 8


@kernel
def interleave(addresses: I64, n: Int, out: U64) -> None:
    """Interleave k uint64[n] columns, given by their memory addresses: out[i * k + c] = columns[c][i]."""
    k = addresses.shape[0]
    for begin in range(0, n, _BLOCK):
        end = min(n, begin + _BLOCK)
        for c in range(k):
            column = load(addresses, c)
            for i in range(begin, end):
                store(out, i * k + c, load_word(column + _WORD_BYTES * i))
