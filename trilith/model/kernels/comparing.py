"""A SIMD comparison for ranking values (see ps.kernels.lanes)."""

from __future__ import annotations

from typing import Any

from trilith.ps.kernels.intrinsics import intrinsic


@intrinsic
def compare_half_ranks(typingctx: Any, left: Any, right: Any) -> Any:
    """Return in each lane 2 if `left` is below `right`, 1 if they are equal, and otherwise 0."""

    def codegen(_context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        below, at_most = (
            builder.uitofp(builder.fcmp_ordered(relation, *args), args[0].type)
            for relation in ("<", "<=")
        )
        return builder.fadd(below, at_most)

    return left(left, right), codegen
