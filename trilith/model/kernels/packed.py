"""Kernels that copy, transpose and hash the feature IDs of all columns of a batch.

They take the arrays of PackedColumns (model.fid_columns): the IDs that example i has in column c begin at
fids[starts[c] + offsets[lines[c], i]]. Line 0 serves all columns that have one ID per example.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, U64
from trilith.base.jit.decorators import BRIEF, gil_kernel, inlined, with_signature
from trilith.model.kernels.pooling import ATTENTION, pooling_weight
from trilith.ps.kernels.intrinsics import load, release_gil_if, restore_gil, store

# Examples per block. With 40 columns, a block's input and output fit in the L1 cache.
_BLOCK = 64
# Copying an ID takes about a tenth of the time that BRIEF assumes for an element.
_BRIEF_COPY = 10 * BRIEF


@with_signature(matrices="begins lengths")
@gil_kernel
def copy_ranges(
    fids: U64, starts: I64, lines: I64, begins: I64, lengths: I64, out: U64, out_starts: I64
) -> None:
    """Copy m ranges of each column to `out`, and write the start of each copied column to `out_starts`.

    begins, lengths: int64[lines, m], the offset and the number of IDs of each range.
    """
    thread = release_gil_if(len(out) > _BRIEF_COPY)
    out_at = 0
    m = begins.shape[1]

    for c in range(len(starts)):
        store(out_starts, c, out_at)
        start = load(starts, c)
        first = load(lines, c) * m
        for cell in range(first, first + m):
            begin = start + load(begins, cell)
            length = load(lengths, cell)
            for k in range(length):
                store(out, out_at + k, load(fids, begin + k))
            out_at += length
    restore_gil(thread)


@with_signature(matrices="offsets")
@gil_kernel
def interleave(
    fids: U64,
    starts: I64,
    lines: I64,
    offsets: I64,
    poolings: U8,
    out: U64,
    out_offsets: I64,
    values: F32,
) -> None:
    """Copy the IDs of k columns to `out`, ordered by example and then by column. Attention-pooled columns are left empty.

    out_offsets: int64[n * k + 1], receives the start of each example's IDs of each column.
    values: Receives each ID's pooling weight. Both arrays are empty if all columns have one ID per example.
    """
    thread = release_gil_if(len(out) > _BRIEF_COPY)
    k = len(starts)
    n = offsets.shape[1] - 1

    if len(out_offsets):
        out_at = 0
        for i in range(n):
            for c in range(k):
                store(out_offsets, i * k + c, out_at)
                cell = load(lines, c) * (n + 1) + i
                pooling = load(poolings, c)
                begin = load(starts, c) + load(offsets, cell)
                length = (
                    0 if pooling == ATTENTION else load(offsets, cell + 1) - load(offsets, cell)
                )
                weight = pooling_weight(pooling, length)
                for j in range(length):
                    store(out, out_at + j, load(fids, begin + j))
                    store(values, out_at + j, weight)
                out_at += length
        store(out_offsets, n * k, out_at)
    else:
        # With one ID per example, this is a blocked transpose.
        for first in range(0, n, _BLOCK):
            for c in range(k):
                begin = load(starts, c) + load(offsets, 0)
                for i in range(first, min(n, first + _BLOCK)):
                    store(out, i * k + c, load(fids, begin + i))
    restore_gil(thread)


@inlined
def _split_mix(value: np.uint64) -> np.uint64:
    """Hash a value with SplitMix64 (Steele, Lea and Flood 2014)."""
    value += np.uint64(0x9E3779B97F4A7C15)
    value = (value ^ value >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ value >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return value ^ value >> np.uint64(31)


@with_signature(matrices="offsets")
@gil_kernel
def hash_examples(
    fids: U64, starts: I64, lines: I64, offsets: I64, factors: U64, hashes: U64
) -> None:
    """Add each example's ID of column c, times factors[c], to its hash. A list counts as the sum of its hashed IDs."""
    thread = release_gil_if(len(fids) > _BRIEF_COPY)
    n = len(hashes)
    for c in range(len(starts)):
        start = load(starts, c)
        factor = load(factors, c)
        line_at = load(lines, c) * (n + 1)
        if line_at == 0:
            # The column has one ID per example.
            start += load(offsets, 0)
            for i in range(n):
                store(hashes, i, load(hashes, i) + factor * load(fids, start + i))
            continue
        for i in range(n):
            total = np.uint64(0)
            for at in range(load(offsets, line_at + i), load(offsets, line_at + i + 1)):
                total += _split_mix(load(fids, start + at))
            store(hashes, i, load(hashes, i) + factor * total)
    restore_gil(thread)
