"""Order per-example predictions and updates, so that no label leaks into a prediction of its own slate."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64

_EMPTY: I64 = np.empty(0, np.int64)


class SlateSteps(NamedTuple):
    """The order in which a kernel predicts and trains on examples. It is empty if there are no slates.

    steps: An entry i means "train on example i", and an entry ~i means "only predict example i".
    scored: For each example, the index of the step that gives its prediction.
    ends: For each example, the end of its group of overlapping slates. longest: The most IDs in such a group.
    """

    steps: I64
    ends: I64
    scored: I64 | slice
    longest: int


def plan_slate_steps(slates: I64 | None, offsets: I64) -> SlateSteps:
    """Return steps that train in stream order, and predict a whole slate before training on any of it.

    slates: int64[n] slate IDs, or None for no slates. offsets: int64[n + 1], the start of each example's
        fids.
    """
    if slates is None or not len(slates):
        return SlateSteps(_EMPTY, _EMPTY, slice(None), 0)
    n = len(slates)
    examples = np.arange(n)
    _, firsts, numbers = np.unique(slates, return_index=True, return_inverse=True)
    first = firsts[numbers]
    later = np.flatnonzero(first != examples)
    order = np.argsort(np.append(2 * examples + 1, 2 * first[later]), kind="stable")
    step_of = np.empty(len(order), np.int64)
    step_of[order] = np.arange(len(order))
    scored = step_of[:n].copy()
    scored[later] = step_of[n:]
    cuts = np.append(np.flatnonzero(np.minimum.accumulate(first[::-1])[::-1] == examples), n)
    return SlateSteps(
        np.append(examples, ~later)[order],
        np.repeat(cuts[1:], np.diff(cuts)),
        scored,
        int(np.diff(offsets[cuts]).max()),
    )
