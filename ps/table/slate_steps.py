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
    ends: For each example, the index after the last example of its group. A *group* is a shortest run of examples that
        holds only whole slates. The slates [a, b, a, c] form the groups [a, b, a] and [c], so `ends` is [3, 3, 3, 4].
    longest: The most IDs in a group.
    """

    steps: I64
    ends: I64
    scored: I64 | slice
    longest: int


def plan_slate_steps(slates: I64 | None, offsets: I64) -> SlateSteps:
    """Return steps that train in stream order, and predict a whole slate before training on any of it.

    For example, the slates [a, a, b] give the steps [~1, 0, 1, 2]. The first example of a slate needs no step of
    its own for the prediction, because a training step also predicts.

    slates: int64[n] slate IDs, or None for no slates.
    offsets: int64[n + 1], the start of each example's fids.
    """
    if slates is None or not len(slates):
        return SlateSteps(_EMPTY, _EMPTY, slice(None), 0)

    n = len(slates)
    examples = np.arange(n)
    _, first_examples, slate_numbers = np.unique(slates, return_index=True, return_inverse=True)
    slate_start = first_examples[slate_numbers]  # for each example, the first example of its slate
    later_examples = np.flatnonzero(slate_start != examples)

    # Example i trains at time 2i + 1. Later examples are predicted just before the first one of their slate trains.
    unsorted_steps = np.append(examples, ~later_examples)
    step_times = np.append(2 * examples + 1, 2 * slate_start[later_examples])
    order = np.argsort(step_times, kind="stable")

    # Invert the sort. The first n positions are those of the training steps, and the others of the predictions.
    step_positions = np.empty(len(order), np.int64)
    step_positions[order] = np.arange(len(order))
    scored = step_positions[:n].copy()
    scored[later_examples] = step_positions[n:]

    # A group starts at example i if no example from i onward belongs to a slate that started before i.
    # earliest_start[i] is the minimum of slate_start[i:].
    earliest_start = np.minimum.accumulate(slate_start[::-1])[::-1]
    group_bounds = np.append(np.flatnonzero(earliest_start == examples), n)
    return SlateSteps(
        steps=unsorted_steps[order],
        ends=np.repeat(group_bounds[1:], np.diff(group_bounds)),
        scored=scored,
        longest=int(np.diff(offsets[group_bounds]).max()),
    )
