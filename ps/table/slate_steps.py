"""The order in which per-example training predicts and updates, so that no label reaches a prediction of its own slate."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64

_EMPTY: I64 = np.empty(0, np.int64)


class SlateSteps(NamedTuple):
    """The steps of a kernel. Both arrays are empty if each example is a slate: step i then predicts and trains on example i.

    steps: i trains on example i, and ~i only predicts it. ends: int64[n], for each example the end of the examples whose slates
    overlap with its own. scored: for each example, the step whose prediction counts. longest: the most fids between two such ends.
    """

    steps: I64
    ends: I64
    scored: I64 | slice
    longest: int


def slate_steps(slates: I64 | None, offsets: I64) -> SlateSteps:
    """Return steps that train in stream order, and predict all of a slate just before its first example is trained on.

    slates: int64[n], equal within a slate; None: each example is one. offsets: int64[n + 1], where each example's fids begin.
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
