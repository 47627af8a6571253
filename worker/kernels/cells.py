"""A kernel that merges sparse histograms, whose cells are sorted by key."""

from __future__ import annotations

from trilith.base.arrays import I64, U64
from trilith.base.jit.decorators import kernel


@kernel
def merge_cells(
    keys: U64, weights: I64, new_keys: U64, new_weights: I64, out_keys: U64, out_weights: I64
) -> int:
    """Write each distinct key of two sorted lists with the sum of its weights, and return the number of cells.

    The output arrays must be as long as both lists together.
    """
    old = 0
    new = 0
    count = 0
    while old < len(keys) or new < len(new_keys):
        is_old_next = new == len(new_keys) or (old < len(keys) and keys[old] <= new_keys[new])
        if is_old_next:
            key = keys[old]
            weight = weights[old]
            old += 1
        else:
            key = new_keys[new]
            weight = new_weights[new]
            new += 1

        if count and out_keys[count - 1] == key:
            out_weights[count - 1] += weight
        else:
            out_keys[count] = key
            out_weights[count] = weight
            count += 1
    return count
