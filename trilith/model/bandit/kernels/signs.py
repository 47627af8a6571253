"""A random projection of feature IDs, in which the bits of an ID's hash are the signs of its direction."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, U64
from trilith.base.jit.decorators import kernel, with_signature
from trilith.ps.kernels.hashing import mix64


@with_signature(matrices="out")
@kernel
def add_projections(fids: U64, offsets: I64, mask: np.uint64, missing: np.uint64, out: F32) -> None:
    """Add the direction of each ID to its example's row of `out`, divided by the root of its list's length.

    offsets: As in posterior.Terms. An ID adds nothing if its bits in `mask` are `missing` or all set.
    """
    n, size = out.shape
    for cell in range(len(offsets) - 1):
        row = out[cell % n]
        for at in range(offsets[cell], offsets[cell + 1]):
            bits = fids[at]
            magnitude = np.float32(1 / math.sqrt(offsets[cell + 1] - offsets[cell]))
            if (bits & mask) == missing or (bits & mask) == mask:
                continue

            # Each round of hashing gives the signs of 64 more dimensions.
            for begin in range(0, size, 64):
                bits = mix64(bits)
                part = row[begin : begin + 64]
                for i in range(len(part)):
                    part[i] += magnitude if (bits >> np.uint64(i)) & np.uint64(1) else -magnitude
