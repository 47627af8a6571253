"""Kernels that map feature IDs to buckets and group a batch's IDs by the shard that owns them."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I64, U16, U64
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import load, store

BUCKETS = 1024
# 64 bits minus the 10 bits of a bucket number
_BUCKET_SHIFT = np.uint64(54)


@inlined
def bucket_of_fid(fid: np.uint64) -> np.int64:
    """Return the hash bucket (0 to 1023) that determines a feature ID's shard: the top 10 bits of its hash."""
    return np.int64(mix64(fid) >> _BUCKET_SHIFT)


@with_signature()
@with_signature(read_only="fids")
@kernel
def fill_buckets(fids: U64, buckets: U16) -> None:
    """Write the bucket of each feature ID (uint64) to `buckets` (uint16)."""
    for i in range(fids.shape[0]):
        store(buckets, i, np.uint16(bucket_of_fid(load(fids, i))))


@kernel
def group_by_shard(
    fids: U64,
    shard_map: U16,
    order: I64,
    grouped: U64,
    starts: I64,
) -> None:
    """Stably sort a batch's feature IDs by the shard that owns them.

    fids: uint64[n]. shard_map: uint16[BUCKETS]. The outputs are grouped (uint64[n]), order (int64[n], each
        grouped fid's index in fids) and starts (int64[shards + 2], zeroed by the caller). Shard s owns
        grouped[starts[s]:starts[s + 1]].
    """
    n = fids.shape[0]
    # This is a counting sort. Counts are offset by two, so that filling advances starts[s + 1] from shard s's start to
    # its end. For shards with 2 and 3 IDs, `starts` is [0, 0, 2, 3] after counting, [0, 0, 2, 5] after summing, and
    # [0, 2, 5, 5] after filling.
    for i in range(n):
        shard = np.int64(load(shard_map, bucket_of_fid(load(fids, i))))
        starts[shard + 2] += 1
    for place in range(2, starts.shape[0]):
        starts[place] += starts[place - 1]
    for i in range(n):
        fid = load(fids, i)
        shard = np.int64(load(shard_map, bucket_of_fid(fid)))
        at = starts[shard + 1]
        starts[shard + 1] = at + 1
        store(order, at, np.int64(i))
        store(grouped, at, fid)
