"""Fill a long slate by sorting, for the policies that always choose the highest bound."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64, Bool


class RankedSlate(NamedTuple):
    """The arrays of a policies.Slate, with logits as the scores."""

    candidates: I64
    scores: F64
    propensities: F64
    greedy: Bool
    greedy_scores: F64


def rank_slate(logits: F64, bounds: F64, places: int, chosen: I64 | None) -> RankedSlate:
    """Return the slate that kernels.slates.fill_slate() gives at temperature 0 without shares, in O(n log n).

    chosen: The candidates of a slate that is already drawn, whose propensities are then 0 or 1.
    """
    by_bound = np.argsort(-bounds, kind="stable")
    if chosen is None:
        chosen = by_bound[:places]

    best = _first_remaining(np.argsort(-logits, kind="stable"), chosen)
    propensities = (chosen == _first_remaining(by_bound, chosen)).astype(np.float64)
    return RankedSlate(chosen, bounds[chosen], propensities, chosen == best, logits[best])


def _first_remaining(order: I64, chosen: I64) -> I64:
    """Return, for each place of a slate, the first candidate in `order` that no earlier place has taken."""
    places = np.arange(len(chosen))
    taken_at = np.full(len(order), len(chosen))
    taken_at[chosen] = places

    # A prefix of the order has a remaining candidate up to the latest place at which one of its members is taken.
    lasts_until = np.maximum.accumulate(taken_at[order])
    return order[lasts_until.searchsorted(places)]
