"""The coordinator as workers and replicas reach it: by the name of its actor.

Nobody commands those who command. So whoever reports to a coordinator that hangs ends it, and Ray starts another.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

from ray.exceptions import GetTimeoutError, RayError

from trilith.base.errors import JobBusyError, ShardUnavailableError
from trilith.cluster.fleet.ray.actors import end_hung, find_coordinator
from trilith.cluster.fleet.ray.calls import call, said
from trilith.cluster.fleet.ray.internals import begun_actors
from trilith.cluster.fleet.ray.names import coordinator_name
from trilith.cluster.fleet.ray.watch import Patience
from trilith.worker.heartbeat_deltas import DeltaSender

if TYPE_CHECKING:
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.internals import ActorProcess
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.worker.heartbeat import DesiredWorkerState, WorkerHeartbeat

logger = logging.getLogger(__name__)

# A report that is not answered by then is made up for by the next.
_REPORT_S = 2.5


class ActorCoordination:
    """See cluster.coordinator.orders.Coordination. One thread's."""

    def __init__(self, job: str, clock: Clock, run: int = 0) -> None:
        """run: of a replica, which the coordinator of no other run answers."""
        self._job = job
        self._run = run
        self._clock = clock
        self._handle: ActorHandle | None = None
        # Which process has answered; None: this one has not yet. One that is starting is waited for.
        self._process: ActorProcess | None = None
        self._patience = Patience()
        self._deltas = DeltaSender(partial(self._call, "worker_delta"))

    def worker_heartbeat(self, report: WorkerHeartbeat) -> DesiredWorkerState:
        return self._deltas.worker_heartbeat(report)

    def replica_heartbeat(self, report: ReplicaHeartbeat) -> DesiredReplicaState:
        desired: DesiredReplicaState = self._call("replica_heartbeat", report, self._run)
        return desired

    def _call(self, method: str, *report: object) -> Any:
        """Raises JobBusyError if there is no response, also if a lookup at Ray's head times out."""
        try:
            return self._call_current(method, *report)
        except RayError as error:
            raise JobBusyError(
                f"the coordinator of {self._job} cannot be looked up: {said(error)}"
            ) from error

    def _call_current(self, method: str, *report: object) -> Any:
        if self._handle is None:
            self._handle = find_coordinator(self._job)
        try:
            answer = call("the coordinator", self._handle, method, _REPORT_S, *report)
        except JobBusyError:  # it answers, but is starting or has been replaced
            self._note_answer()
            raise
        except ShardUnavailableError as error:
            self._note_silence(error)
            self._handle = None  # perhaps there is another one by now
            raise JobBusyError(
                f"the coordinator of {self._job} does not answer: {error.why}"
            ) from error
        self._note_answer()
        return answer

    def _note_answer(self) -> None:
        if self._process is None:
            self._process = self._process_now()

    def _process_now(self) -> ActorProcess | None:
        return begun_actors().get(coordinator_name(self._job))

    def _note_silence(self, error: ShardUnavailableError) -> None:
        """It may be at a long operation, or this process was stopped itself: it hangs if it gives no sign of life either."""
        before, self._process = self._process, None
        if before is None or not isinstance(error.__cause__, GetTimeoutError):
            return  # its process is gone, or the next has yet to answer
        longest_s = self._patience.seconds(self._clock.monotonic_s())
        try:
            call("the coordinator", self._handle, "pulse", longest_s - _REPORT_S)
        except ShardUnavailableError as silence:
            self._patience.spend(self._clock.monotonic_s())
            if isinstance(silence.__cause__, GetTimeoutError) and self._process_now() == before:
                logger.warning("the coordinator of %s hangs; it is replaced", self._job)
                end_hung(self._handle, coordinator_name(self._job))
        else:
            self._process = before
