"""The kernel that chooses keys for rows that must share a shard."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U64
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.routing import bucket_of_fid


@kernel
def advance_to_bucket(keys: U64, anchor: U64) -> None:
    """Increase each key until it is in the hash bucket of anchor[0], which takes 1,024 steps on average."""
    bucket = bucket_of_fid(load(anchor, 0))
    for i in range(keys.shape[0]):
        key = load(keys, i)
        while bucket_of_fid(key) != bucket:
            key += np.uint64(1)
        store(keys, i, key)
