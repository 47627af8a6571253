"""Kernels that compute the feature IDs of a request's categorical features directly from its bytes."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I32, I64, U8, U64, Int
from trilith.base.jit.decorators import BRIEF, gil_kernel, inlined, out_of_line, with_signature
from trilith.model.kernels.fids import fid_of_text, integer_identity
from trilith.ps.kernels.intrinsics import release_gil_if, restore_gil
from trilith.serving.kernels.wire import CANDIDATES, INTEGER, NOTHING, SIZE, TEXT, read_cells

_LOW_HALF = 0xFFFFFFFF


@inlined
def _value_to_fid(
    body: U8, kind: Int, word: Int, prefix: np.uint64, missing: np.uint64, aliases: U64
) -> tuple[np.uint64, bool]:
    """Return the feature ID of one request value, and whether Python code must compute it instead."""
    if kind == INTEGER:
        return prefix | integer_identity(np.uint64(word)), False
    if kind == TEXT:
        return fid_of_text(
            body, int(word >> 32), int(word & _LOW_HALF), prefix, prefix | missing, aliases
        )
    return prefix | missing, kind != NOTHING


@out_of_line
def _compute_cell_fids(
    body: U8,
    kinds: U8,
    words: I64,
    origins: U8,
    size: Int,
    columns: I64,
    prefixes: U64,
    missing: np.uint64,
    aliases: U64,
    order: I64,
    fids: U64,
) -> int:
    """Compute the feature IDs of the parsed values; see read_features()."""
    shared = 0
    for feature in range(len(columns)):
        if origins[columns[feature]] != CANDIDATES:
            order[shared] = feature
            shared += 1
    others = shared
    for feature in range(len(columns)):
        if origins[columns[feature]] == CANDIDATES:
            order[others] = feature
            others += 1
    at = 0
    for place in range(len(columns)):
        feature = order[place]
        cell, prefix = columns[feature] * size, prefixes[feature]
        for i in range(1 if place < shared else size):
            fids[at], is_other = _value_to_fid(
                body, kinds[cell + i], words[cell + i], prefix, missing, aliases
            )
            if is_other:
                return -1
            at += 1
    return shared


REJECTED, UNUSUAL = -2, -1


@with_signature(read_only="body")
@gil_kernel
def read_features(
    body: U8,
    outline: I64,
    names: U8,
    starts: I32,
    kinds: U8,
    words: I64,
    origins: U8,
    columns: I64,
    prefixes: U64,
    missing: np.uint64,
    aliases: U64,
    order: I64,
    fids: U64,
) -> int:
    """Parse a serialized request and compute its feature IDs, with the context features first.

    Returns the number of context features, REJECTED if parsing fails, or UNUSUAL if Python code must handle a
    value, such as a string over 240 bytes.
    columns, prefixes: Each feature's column and ID prefix. missing: The ID bits of a missing value.
    aliases: See texts_to_fids(). order: int64[features], receives the output order of the features.
    fids: uint64[>= features * size], receives one ID per context feature, then one per candidate and feature.
    """
    thread, shared = release_gil_if(len(words) > BRIEF), REJECTED
    if read_cells(body, outline, names, starts, kinds, words, origins):
        size = outline[SIZE]
        shared = _compute_cell_fids(
            body, kinds, words, origins, size, columns, prefixes, missing, aliases, order, fids
        )
    restore_gil(thread)
    return shared
