"""Decide when a run on a cluster serves, and how long `trilith serve --detach` waits for that."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.old_replicas import FoundReplica
    from trilith.cluster.fleet.ray.report import JobPoll

# The coordinator gives each startup step cluster.start_timeout, plus four minutes to compile kernels. Its error is
# more precise than ours, so we wait a little longer.
_STARTUP_MARGIN_S = 300.0


class NotServingError(RunError):
    """A run has made no progress toward serving for too long. It keeps running."""


class Wait(NamedTuple):
    """The reason why a run does not serve yet.

    margin_s: How much longer than cluster.start_timeout this wait may take.
    examples: The examples trained on, if more of them bring the end of this wait closer.
    """

    reason: str
    margin_s: float = 0.0
    examples: int = 0


def find_wait(
    poll: JobPoll, replicas: Sequence[FoundReplica], run: int, *, is_catching_up: bool = False
) -> Wait | None:
    """Return why the run does not serve yet, or None once all its replicas serve and no older replica is left.

    replicas: The job's replicas, of all runs. A run without replicas only has to train.
    is_catching_up: Whether the old replicas serve until the model of a new store has caught up.
    """
    if poll.step is not None:
        return Wait(poll.step, _STARTUP_MARGIN_S)

    current = [replica for replica in replicas if replica.run == run]
    serving = [replica for replica in current if replica.state and replica.state["is_answering"]]
    old_count = len(replicas) - len(current)
    is_announced = bool(poll.serving) or not current
    if len(serving) == len(current) and is_announced and not old_count:
        return None

    reason = f"{len(serving)} of {len(current)} replica(s) serve"
    if old_count:
        reason += f", and {old_count} old replica(s) have not stopped"
    progress = poll.progress
    if progress is not None and (is_catching_up or progress.history is not None):
        return Wait(f"the model is catching up; {reason}", examples=progress.examples)
    return Wait(reason)


class ServingDeadline:
    """Limits the time for which a run may make no progress toward serving."""

    def __init__(self, start_timeout_s: float, clock: Clock) -> None:
        self._start_timeout_s = start_timeout_s
        self._clock = clock
        # Only a new reason is progress, so that a process that fails again and again does not extend the deadline.
        self._reasons: set[str] = set()
        self._examples = 0
        self._progressed_s = clock.monotonic_s()

    def check(self, wait: Wait) -> None:
        """Record the current wait. Raises NotServingError if the run has made no progress for too long."""
        now_s = self._clock.monotonic_s()
        if wait.reason not in self._reasons or wait.examples > self._examples:
            self._reasons.add(wait.reason)
            self._examples = max(self._examples, wait.examples)
            self._progressed_s = now_s

        timeout_s = self._start_timeout_s + wait.margin_s
        if now_s - self._progressed_s >= timeout_s:
            raise NotServingError(
                f"the job has made no progress toward serving for {timeout_s:g} s ({wait.reason}); see "
                "ps-admin status for the cause. If the job only needs more time, run this command again "
                "without --replace, and raise cluster.start_timeout for the next deploy"
            )
