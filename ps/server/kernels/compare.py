"""The kernel that compares saved rows with the rows of a table."""

from __future__ import annotations

from trilith.base.arrays import I64, U32, U64, Bool
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.intrinsics import load
from trilith.ps.kernels.layout import ReadArrays, RowLayout
from trilith.ps.kernels.lookup import GROUP, STAGES, advance, verified_row


@kernel
def compare_rows(
    t: ReadArrays,
    layout: RowLayout,
    fids: U64,
    seen_s: U32,
    weights: U32,
    state: U32,
    mixed: U64,
    found: I64,
    numbers: I64,
    differs: Bool,
) -> None:
    """Write each ID's row number (negative if none), and compare the bits of the first len(seen_s) rows.

    seen_s, weights, state: The saved rows of the first IDs, flattened, with floats viewed as uint32. The remaining IDs
        are only looked up.
    mixed, found: Scratch for the pipelined lookup (ps.kernels.lookup).
    numbers, differs: The outputs. differs[i] is left unchanged if fids[i] has no row.
    """
    groups = (fids.shape[0] + GROUP - 1) // GROUP
    for group in range(groups + STAGES - 1):
        advance(t, layout.stride, layout.stride, fids, group, groups, mixed, found)
        # The lookup is pipelined, so the group that is ready now entered it STAGES - 1 calls ago, if any did.
        begin = (group - STAGES + 1) * GROUP
        for i in range(max(begin, 0), min(fids.shape[0], begin + GROUP)):
            key_stride = layout.stride // 2  # in 64-bit keys, instead of 32-bit words
            row = numbers[i] = verified_row(t, key_stride, fids, i, mixed, found)
            if row < 0 or i >= seen_s.shape[0]:
                continue

            at = row * layout.stride
            width = layout.width
            state_width = layout.state_width
            differing_bits = load(t.meta, at + layout.last_seen_at) ^ load(seen_s, i)
            for k in range(width):
                live_bits = load(t.meta, at + layout.weights_at + k)
                differing_bits |= live_bits ^ load(weights, i * width + k)
            for k in range(state_width):
                live_bits = load(t.meta, at + layout.state_at + k)
                differing_bits |= live_bits ^ load(state, i * state_width + k)
            differs[i] = differing_bits != 0
