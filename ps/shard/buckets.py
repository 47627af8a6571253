"""Assign feature IDs to 1,024 hash buckets, and buckets and dense variables to shards."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

import numpy as np
import xxhash

from trilith.base.errors import SpecError
from trilith.ps.dense.slices import Slice, is_sliced, parse_slice_key
from trilith.ps.kernels.routing import BUCKETS, fill_buckets

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import U16, U64
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.shard.spec import ShardSpec

MAX_SHARDS = BUCKETS


def fid_buckets(fids: U64) -> U16:
    """Return each feature ID's bucket, the top 10 bits of its hash: uint64[n] -> uint16[n]."""
    buckets = np.empty(fids.shape[0], dtype=np.uint16)
    fill_buckets(np.ascontiguousarray(fids), buckets)
    return buckets


def dense_name_bucket(name: str) -> int:
    """Return the bucket of a dense variable's name, so that variables are sharded like feature IDs."""
    fids = np.array([xxhash.xxh3_64_intdigest(name.encode())], dtype=np.uint64)
    return int(fid_buckets(fids)[0])


@cache
def even_shard_map(shards: int) -> U16:
    """Return each bucket's shard as uint16[1024], in contiguous ranges of nearly equal size. Do not modify it.

    Raises SpecError if the number of shards is out of range.
    """
    if not 1 <= shards <= MAX_SHARDS:
        raise SpecError(
            f"cannot divide {BUCKETS:,} buckets among {shards} shards; use 1 to {BUCKETS:,} shards"
        )
    return (np.arange(BUCKETS) * shards // BUCKETS).astype(np.uint16)


def dense_owner_shard(key: str, shard_map: U16) -> int:
    """Return the shard that holds a dense variable, or a slice of one."""
    piece = parse_slice_key(key)
    return int(shard_map[dense_name_bucket(key)]) if piece is None else piece.shard


def specs_by_shard(whole: ShardSpec, shards: int) -> tuple[ShardSpec, ...]:
    """Split the spec of a whole model into one spec per shard.

    Each shard gets all tables, the dense variables that it owns, and a slice of each large variable.
    """
    shard_map = even_shard_map(shards)
    dense: list[list[DenseSpec]] = [[] for _ in range(shards)]
    for variable in whole.dense:
        for piece in _slice_dense_spec(variable, shards):
            dense[dense_owner_shard(piece.key, shard_map)].append(piece)
    return tuple(
        replace(whole, dense=tuple(variables), shard=number)
        for number, variables in enumerate(dense)
    )


def _slice_dense_spec(variable: DenseSpec, shards: int) -> Iterator[DenseSpec]:
    if shards > 1 and is_sliced(variable.size, variable.optimizer):
        for shard in range(shards):
            yield replace(variable, held=Slice(variable.name, variable.shape, shard, shards))
    else:
        yield replace(variable, held=None)
