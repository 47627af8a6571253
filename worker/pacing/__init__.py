"""Keep several workers in step, by shared windows of event time or by turns (worker.stream.pacing).

Interface: `choose_pacing` and `item_arrivals`.
"""

from __future__ import annotations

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

    # Creates a pacing from the shards' client and two callbacks. The first checks for an interruption, and is only for
    # the training thread. The second returns whether training is over, and is thread-safe.
    StartPacing = Callable[[RoutingClient, Callable[[], object], Callable[[], bool]], Pacing]


def choose_pacing(
    stream: AssignedStream, parts: ModelParts, settings: TrainingSettings, stages: StageTimer
) -> StartPacing:
    """Return the function that creates an assignment's pacing each time that the worker opens its stream."""
    assignment = stream.assignment
    if assignment.members > 1:
        from trilith.worker.pacing.turns import RotationMember, Turns

        member = RotationMember(stream, stages, settings.max_wait_s)
        return lambda _, interruption, __: Turns(member, interruption)
    if 0 < len(assignment.partitions) < assignment.partitions_in_job:
        from trilith.worker.pacing.windows import start_windows

        return lambda client, _, is_over: start_windows(
            client, assignment, parts, settings, stages.clock, is_over
        )
    return lambda *_: ALONE
