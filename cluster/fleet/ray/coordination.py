"""The client through which workers and replicas send heartbeats to the coordinator's Ray actor.

If the coordinator hangs, this client kills it so that Ray restarts it.
"""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from ray.exceptions import GetTimeoutError, RayError

from trilith.base.errors import JobBusyError, ShardUnavailableError
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray.actors import find_coordinator, kill_hung_actor
from trilith.cluster.fleet.ray.calls import call_actor, ray_error_reason
from trilith.cluster.fleet.ray.internals import live_actors
from trilith.cluster.fleet.ray.names import coordinator_name
from trilith.cluster.fleet.ray.watch import HangTimeout
from trilith.worker.reporting.heartbeat_deltas import DeltaSender

if TYPE_CHECKING:
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.internals import ActorProcess
    from trilith.job.model_spec import TrainedModel
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat

logger = logging.getLogger(__name__)

# The deadline of a heartbeat. The next heartbeat makes up for a missed one.
_HEARTBEAT_DEADLINE_S = 2.5


def wait_for_model(job: str, run: int, member: str, poll_s: float) -> TrainedModel:
    """Report that a member has loaded, and wait until the coordinator has chosen the model to resume from.

    The coordinator's deadlines for a start bound the wait. Raises RunError if the run has no coordinator any more.
    """
    pause = threading.Event()
    handle = None
    while True:
        with suppress(RayError):  # the head is unreachable
            handle = handle or find_coordinator(job, run)
            if handle is None:
                raise RunError(f"the run of {job} that {member} belongs to has ended")
        try:
            model: TrainedModel | None = call_actor(
                "the coordinator", handle, "chosen_model", _HEARTBEAT_DEADLINE_S, member
            )
        except ShardUnavailableError:
            handle = None  # it may be gone
        else:
            if model is not None:
                return model
        pause.wait(poll_s)


class ActorCoordination:
    """A connection from a worker or replica to the coordinator's actor. Not thread-safe."""

    def __init__(self, job: str, clock: Clock, hang_s: float, run: int = 0) -> None:
        """Create the client. `hang_s` is cluster.hang_timeout. It calls only the coordinator of `run`."""
        self._job = job
        self._run = run
        self._name = coordinator_name(job, run)
        self._hang_s = hang_s
        self._clock = clock
        self._handle: ActorHandle | None = None
        # The coordinator process that has responded, if any. A starting process never counts as hung.
        self._process: ActorProcess | None = None
        self._timeout = HangTimeout()
        self._deltas = DeltaSender(partial(self._call, "worker_delta"))

    def worker_heartbeat(self, report: WorkerHeartbeat) -> DesiredWorkerState:
        return self._deltas.worker_heartbeat(report)

    def replica_heartbeat(self, report: ReplicaHeartbeat) -> DesiredReplicaState:
        desired: DesiredReplicaState = self._call("replica_heartbeat", report, self._run)
        return desired

    def _call(self, method: str, *report: object) -> Any:
        """Call a coordinator method. Raises JobBusyError if the coordinator or Ray's head does not respond."""
        try:
            return self._call_coordinator(method, *report)
        except RayError as error:
            raise JobBusyError(
                f"cannot look up the coordinator of {self._job}: {ray_error_reason(error)}"
            ) from error

    def _call_coordinator(self, method: str, *report: object) -> Any:
        if self._handle is None:
            self._handle = find_coordinator(self._job, self._run)
        try:
            response = call_actor(
                "the coordinator", self._handle, method, _HEARTBEAT_DEADLINE_S, *report
            )
        except JobBusyError:  # it responds, but is starting or has been replaced
            self._record_response()
            raise
        except ShardUnavailableError as error:
            self._handle_heartbeat_timeout(error)
            self._handle = None  # there may be a new coordinator by now
            raise JobBusyError(
                f"the coordinator of {self._job} does not respond: {error.why}"
            ) from error
        self._record_response()
        return response

    def _record_response(self) -> None:
        if self._process is None:
            self._process = self._current_process()

    def _current_process(self) -> ActorProcess | None:
        return live_actors().get(self._name)

    def _handle_heartbeat_timeout(self, error: ShardUnavailableError) -> None:
        """Handle a failed heartbeat. If it timed out, ping the coordinator, and kill it if the ping also times out.

        The error's cause is Ray's GetTimeoutError after a timeout, and something else if the process is gone.
        """
        suspect = self._process
        self._process = None
        if suspect is None or not isinstance(error.__cause__, GetTimeoutError):
            return  # the process is gone, or its successor has not responded yet

        hang_timeout_s = self._timeout.timeout_s(self._hang_s, self._clock.monotonic_s())
        remaining_s = hang_timeout_s - _HEARTBEAT_DEADLINE_S  # the heartbeat has used the rest
        try:
            call_actor("the coordinator", self._handle, "pulse", remaining_s)
        except ShardUnavailableError as ping_error:
            self._timeout.record_restart(self._clock.monotonic_s())
            has_timed_out = isinstance(ping_error.__cause__, GetTimeoutError)
            # Kill only the suspected process, because another client may have had it restarted meanwhile.
            if has_timed_out and self._current_process() == suspect:
                logger.warning("the coordinator of %s is hung; restarting it", self._job)
                kill_hung_actor(self._handle, self._name)
        else:
            self._process = suspect
