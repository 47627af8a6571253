"""Kernels that number the distinct keys of a batch, and add rows by those numbers."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I32, I64, U32, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.sums import add_scaled


@kernel
def number_keys(keys: U64, buckets: I32, unique: U64, places: I64) -> Int:
    """Write the distinct keys to `unique` in order of first occurrence, and return their number.

    buckets: A zeroed hash table, whose size is a power of two above len(keys).
    places: int64[n], receives each key's index in `unique`.
    """
    mask = buckets.shape[0] - 1
    n_unique = 0
    for i in range(keys.shape[0]):
        # Probe linearly. A bucket holds a key's place plus 1, or 0 if it is empty.
        key = load(keys, i)
        bucket = np.int64(mix64(key)) & mask
        place: Int = np.int64(load(buckets, bucket)) - 1
        while place >= 0 and load(unique, place) != key:
            bucket = (bucket + 1) & mask
            place = np.int64(load(buckets, bucket)) - 1

        if place < 0:
            place = n_unique
            n_unique += 1
            store(unique, place, key)
            store(buckets, bucket, np.int32(n_unique))
        store(places, i, place)
    return n_unique


@kernel
def add_at_places(
    places: I64,
    grads: F32,
    counts: U32,
    width: Int,
    scale: np.float32,
    out_grads: F32,
    out_counts: U32,
) -> None:
    """Add `scale` times each row of `grads` (float32[n * width]), and its count, to the outputs at its place."""
    for i in range(places.shape[0]):
        place = load(places, i)
        add_scaled(out_grads, place * width, scale, grads, i * width, width)
        store(out_counts, place, np.uint32(load(out_counts, place) + load(counts, i)))
