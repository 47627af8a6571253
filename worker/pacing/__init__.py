"""Keep several workers in step, by shared windows of event time or by turns (worker.stream.pacing).

Interface: `choose_pacing`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from trilith.worker.stream.pacing import ALONE

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.client import RoutingClient
    from trilith.worker.assigned_stream import AssignedStream
    from trilith.worker.learner_factory import ModelParts
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.pacing import Pacing

    # Returns the pacing, given the shards' client and a thread-safe function that returns whether training is over.
    StartPacing = Callable[[RoutingClient, Callable[[], bool]], Pacing]


def choose_pacing(
    stream: AssignedStream, parts: ModelParts, settings: TrainingSettings, stages: StageTimer
) -> StartPacing:
    """Choose an assignment's pacing. The worker calls the returned function each time that it opens its stream."""
    assignment = stream.assignment
    if assignment.members > 1:
        from trilith.worker.pacing.turns import Turns

        turns = Turns(stream, settings, stages)
        return lambda *_: turns
    if 0 < len(assignment.partitions) < assignment.partitions_in_job:
        from trilith.worker.pacing.windows import start_windows

        # Each opening needs a new object, because the previous reader thread may still be using the old one.
        return partial(start_windows, assignment, parts, settings, stages.clock)
    return lambda *_: ALONE
