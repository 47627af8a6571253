"""The coordinator's Ray actor, which starts and controls the job's processes and reports progress.

A *run* is one launch of a job. `trilith serve --replace` makes the old run *hand over* to a new one: it stops, but its
replicas keep serving. A *successor* is a coordinator process that Ray has restarted within one run. A *follower* is a
CLI command that monitors the job by polling look().
"""

from __future__ import annotations

import sys
import threading
import uuid
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import ray

from trilith.base.clock import SystemClock
from trilith.base.errors import (
    JobBusyError,
    StoreError,
)
from trilith.base.module_calls import delegate_module_calls
from trilith.base.rpc.tracing import start_tracing
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.pace import heartbeat_scan_interval_s
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray.actor_factory import JobActorFactory
from trilith.cluster.fleet.ray.actors import coordinator_runs, kill_actor
from trilith.cluster.fleet.ray.address_list import ReplicaAddresses
from trilith.cluster.fleet.ray.ending import remove_stopped_run
from trilith.cluster.fleet.ray.followers import FollowerRegistry
from trilith.cluster.fleet.ray.handover import Replacement
from trilith.cluster.fleet.ray.message_log import log_message
from trilith.cluster.fleet.ray.names import coordinator_name
from trilith.cluster.fleet.ray.replacing import is_lock_held
from trilith.cluster.fleet.ray.report import JobPoll, JobResult, total_stage_seconds
from trilith.cluster.fleet.ray.shard_actor import set_up_process
from trilith.cluster.fleet.ray.startup import RunStartup
from trilith.cluster.fleet.ray.takeover import ReplicaTakeover
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.worker.reporting.heartbeat_deltas import DeltaReceiver

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.sharing import SharedPaths
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.cluster.fleet.running_job import RunningJob
    from trilith.job.model_spec import TrainedModel
    from trilith.ps.net.access import DataAccess
    from trilith.ps.store.resume import ResumeSpec
    from trilith.ps.withdrawals import WithdrawalChange
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat
    from trilith.worker.reporting.heartbeat_deltas import DesiredDelta, HeartbeatDelta

    # The training progress, which is None during startup, and the workers' seconds per stage.
    _Progress = tuple[RunProgress | None, dict[str, float]]

# How often to refresh the shards' table statistics.
_POLL_S = 1.0
# How long workers and replicas get to exit gracefully, including requests in flight.
_END_S = 20.0
# How long the command that has stopped the run gets to fetch its result and to remove its processes.
_REMOVAL_S = 5.0
# A thread that waits for the GIL wakes up this often, and a large job has a hundred such threads.
_SWITCH_INTERVAL_S = 0.01
# The limit on the messages that are kept for monitoring commands.
_MAX_MESSAGES = 10_000


class HandoverPoll(NamedTuple):
    """The progress of a run that replaces another. is_in_charge: Whether it has stopped the old run."""

    step: str | None
    failure: Exception | None
    is_in_charge: bool


class CoordinatorActor:
    """The coordinator as a Ray actor. It needs many threads, since all heartbeats may arrive at once.

    If Ray restarts the actor, it recovers its state from the checkpoint store and the running processes.

    A thread of its own starts the run (see RunStartup). `_result` is written once, under `_finish_lock`.
    """

    def __init__(
        self,
        job: JobText,
        paths: SharedPaths,
        access: DataAccess,
        wanted: ResumeSpec,
        events: EventsPlace | None,
        run: int,
        replacement: Replacement | None = None,
    ) -> None:
        """Start the job in the background. Raises an error if the job's configuration is invalid.

        `wanted` says how to resume, on a fresh start only. See JobActorFactory for the other arguments.
        """
        set_up_process(self)
        delegate_module_calls(job.module_results)
        sys.setswitchinterval(_SWITCH_INTERVAL_S)

        # Workers must see the inputs that this process lists.
        readers = (ray.get_runtime_context().get_node_id(), *paths.readers)
        self._factory = JobActorFactory(job, replace(paths, readers=readers), access, events, run)
        self._job = job
        start_tracing(self._factory.plan.tracing, job.name)
        self._events_address = None if events is None else events.address
        self._process = uuid.uuid4().hex
        self._clock = SystemClock()
        self._messages: list[str] = []
        self._incidents = IncidentLog(self._clock)

        replacement = replacement or Replacement()
        self._take_over = ReplicaTakeover(
            job.name, run, self._clock, self._notify, awaits_catch_up=replacement.awaits_catch_up
        )
        self._addresses: ReplicaAddresses | None = None
        self._is_handed_over = False
        self._finish_lock = threading.Lock()
        self._result: JobResult | None = None
        # The time at which the cached progress expires, and that progress.
        self._recent: tuple[float, _Progress] = 0.0, (None, {})
        self._followers = FollowerRegistry(self._clock)
        self._deltas = DeltaReceiver(self.worker_heartbeat)
        self._ended = threading.Event()

        self._startup = RunStartup(
            self._factory,
            wanted,
            replacement,
            incidents=self._incidents,
            clock=self._clock,
            notify=self._notify,
            on_started=self._start_background_tasks,
            ended=self._ended,
        )
        threading.Thread(target=self._start, name="begin", daemon=True).start()

    def job(self) -> JobText:
        return self._job

    def run(self) -> int:
        return self._factory.run

    def events_place(self) -> EventsPlace | None:
        return self._factory.events

    def phase(self) -> str:
        """Return "starting", "running", "failed" (to start), "ended" or "handed over"."""
        if self._is_handed_over:
            return "handed over"
        if self._result is not None or self._finish_lock.locked():
            return "ended"
        if self._startup.step is None:
            return "running"
        return "starting" if self._startup.failure is None else "failed"

    def poll_handover(self) -> HandoverPoll:
        startup = self._startup
        return HandoverPoll(startup.step, startup.failure, startup.is_in_charge)

    def has_published_addresses(self) -> bool:
        """Return whether the store lists this run's replicas, or has failed to take the list."""
        return self._addresses is not None and self._addresses.has_listed_replicas

    def is_catching_up(self) -> bool:
        """Return whether the old replicas serve until this run's model has caught up with its stream."""
        return self._take_over.is_catching_up

    def chosen_model(self, member: str) -> TrainedModel | None:
        """Record that a worker or replica has loaded, and return the model to resume from once it is chosen.

        Raises RunError if it never will be.
        """
        if self._factory.learned is None and self._startup.failure is not None:
            raise RunError(f"the coordinator has failed to start: {self._startup.failure}")
        self._startup.preloader.record_loaded(member)
        return self._factory.learned

    def pulse(self) -> None:
        """Return at once, to show that the actor is responsive."""

    def hear(self, message: str) -> None:
        """Forward a message from one of the job's processes to the CLI commands that monitor the job."""
        self._notify(message)

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        return self._require_running_job().coordinator.worker_heartbeat(heartbeat)

    def worker_delta(self, request: HeartbeatDelta) -> DesiredDelta:
        return self._deltas.receive(request)

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat, run: int) -> DesiredReplicaState:
        """Handle a replica's heartbeat. Raises JobBusyError if the replica's run has been replaced."""
        if run == self._factory.run:
            desired = self._require_running_job().coordinator.replica_heartbeat(heartbeat)
            # Check this last, because a handover in the meantime would make the response say stop.
            if not self._is_handed_over:
                return self._take_over.limit(desired)
        raise JobBusyError("this replica's run has been replaced by a newer run")

    def forget(self, feature: str, ids: Sequence[str]) -> bool:
        return self._require_running_job().coordinator.forget(feature, ids)

    def change_withdrawals(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        self._require_running_job().coordinator.change_withdrawals(changes, wait=wait)

    def look(self, process: str | None, seen: int, follower: str) -> JobPoll:
        """Return the job's status and the log messages that the caller has not seen yet.

        process: The coordinator's process ID at the previous poll. seen: The message count at that poll.
        follower: Identifies the polling command, so that each command receives the job's final result.
        """
        self._followers.record(follower, ended=self._result is not None)
        running = self._startup.running
        # A count of another process's messages does not apply to this one's.
        first_unseen = seen if process == self._process else 0
        messages = tuple(self._messages[first_unseen:])
        if running is None:
            failure = self._start_failure()
            return JobPoll(self._process, self._startup.step, messages, failure=failure)

        coordinator = running.coordinator
        ended = coordinator.is_finished
        progress, stages = self._recent_progress(running, ended=ended)
        replicas = coordinator.job.members.replica_heartbeats()
        return JobPoll(
            process=self._process,
            step=self._startup.step,
            said=messages,
            progress=progress,
            ended=ended,
            failure=self._start_failure() or _job_failure(coordinator),
            serving=tuple(beat.status.address for beat in replicas if beat.status.address),
            http=tuple(beat.http_url for beat in replicas if beat.http_url),
            admin=running.admin_address,
            admin_secret=running.admin_secret,
            page=running.page_url,
            events=self._events_address,
            stages=stages,
            result=self._result,
        )

    def _start_failure(self) -> Exception | None:
        """Return the error of the run's start, or of a process's restart, or None."""
        fleet = self._startup.fleet
        return self._startup.failure or (None if fleet is None else fleet.restart_failure())

    def _recent_progress(self, running: RunningJob, *, ended: bool) -> _Progress:
        """Return the training progress and the workers' seconds per stage. Large jobs cache both."""
        job = running.coordinator.job
        now_s = self._clock.monotonic_s()
        expires_s, (progress, stages) = self._recent
        if ended or progress is None or now_s >= expires_s:
            progress = running.progress(ended=ended) if self._startup.step is None else None
            stages = total_stage_seconds(job.members.worker_heartbeats().values())
            expires_s = now_s + heartbeat_scan_interval_s(job.fleet.workers)
            self._recent = expires_s, (progress, stages)
        return progress, stages

    def finish(self, follower: str, *, digest: bool = False, to_end: bool = False) -> JobResult:
        """Stop the job gracefully and return its result. Idempotent. See Coordinator.stop for `to_end`."""
        result = self._finish(follower, digest=digest, hands_over=False, to_end=to_end)
        if not result.is_handed_over:
            threading.Thread(target=self._remove_run_later, name="remove", daemon=True).start()
        return result

    def hand_over(self) -> dict[str, Any] | None:
        """Stop the job but leave its replicas serving. The result has only built-in types, and is one of these:

        - {"examples": ..., "unsaved": ...}: The job has stopped. `unsaved` is the error of its last save, or None.
        - {}: The job had failed to start, so there was nothing to stop.
        - None: finish() came first, and has stopped the replicas too.
        """
        if self._startup.running is None and self._startup.failure is not None:
            self._is_handed_over = True
            return {}
        # The caller does not poll this run, so it has no name as a follower.
        result = self._finish("", digest=False, hands_over=True)
        reported = {"examples": result.progress.examples, "unsaved": result.unsaved}
        return reported if result.is_handed_over else None

    def stay(self) -> None:
        """Block until the job has stopped gracefully."""
        self._ended.wait()

    def _finish(
        self, follower: str, *, digest: bool, hands_over: bool, to_end: bool = False
    ) -> JobResult:
        """Stop the job and return its result.

        1. Pause the workers, save, and tell workers and replicas to exit.
        2. Read the shards' final state.
        3. Wait for workers and replicas to exit, then stop the events service.
        4. Wait until all monitoring commands have the result, because the caller kills this process next.
        """
        with self._finish_lock:
            if self._result is None:
                running = self._require_running_job()
                fleet = self._startup.require_fleet()
                self._take_over.close()
                self._is_handed_over = hands_over
                unsaved = None
                try:
                    running.coordinator.stop(to_end=to_end)  # 1
                except StoreError as error:
                    unsaved = str(error)

                fleet.stop_restarting()  # needed even if the coordinator had already stopped
                self._result = JobResult(  # 2
                    progress=running.result(ended=running.coordinator.is_finished),
                    metrics=running.metrics().to_dict(),
                    digest=running.digest() if digest else None,
                    unsaved=unsaved,
                    is_handed_over=hands_over,
                )

                fleet.wait_for_exit(_END_S, but_replicas=hands_over)  # 3
                fleet.stop_events_actor(_END_S)
                running.close()
                fleet.close()
                self._ended.set()
            result = self._result
        self._followers.wait_all_notified(but=follower)  # 4
        return result

    def _require_running_job(self) -> RunningJob:
        running = self._startup.running
        if running is None:
            raise JobBusyError("the coordinator is starting; try again")
        return running

    def _start(self) -> None:
        self._startup.start()
        if not self._startup.is_in_charge:
            self._leave_job()

    def _remove_run_later(self) -> None:
        """Remove the stopped run, because the command that stopped it may be dead by now.

        For example, `ray job stop` kills a command three seconds after it has asked it to stop.
        """
        name = self._job.name
        pause = threading.Event()
        pause.wait(_REMOVAL_S)
        # A command that replaces the job takes over the run's resources, and removes this actor.
        while is_lock_held(name):
            pause.wait(_POLL_S)
        if coordinator_runs(name) == [self._factory.run]:
            remove_stopped_run(name, self._factory.run, self._notify, self._clock)

    def _leave_job(self) -> None:
        """End this actor after a failed handover, once no replacing command waits for the error any more."""
        while is_lock_held(self._job.name):
            self._ended.wait(_POLL_S)
        kill_actor(coordinator_name(self._job.name, self._factory.run))

    def _start_background_tasks(self, running: RunningJob) -> None:
        coordinator = running.coordinator
        threading.Thread(target=self._run_refresh_loop, args=(running,), daemon=True).start()
        self._addresses = addresses = ReplicaAddresses(coordinator.job)
        threading.Thread(target=addresses.run, args=(self._ended,), daemon=True).start()
        self._take_over.start(coordinator, before_stopping=addresses.write)

    def _run_refresh_loop(self, running: RunningJob) -> None:
        while not self._ended.wait(_POLL_S):
            running.refresh()

    def _notify(self, message: str) -> None:
        """Log a message for the CLI commands that are monitoring the job, dropping consecutive repeats."""
        self._incidents.record(message)
        is_repeat = self._messages[-1:] == [message]
        if not is_repeat:
            log_message(self._job.name, message)
        if not is_repeat and len(self._messages) < _MAX_MESSAGES:
            self._messages.append(message)
        elif len(self._messages) == _MAX_MESSAGES:
            # This warning takes the list past its limit, so it is the last message.
            self._messages.append(
                WarningMessage("further events appear only on the status page", WarningLevel.JOB)
            )


def _job_failure(coordinator: Coordinator) -> Exception | None:
    """Return the fatal error of the coordinator or of a worker, or None if there is none."""
    fatal = coordinator.failure
    if fatal is not None:
        return fatal
    failure = coordinator.failed_worker_heartbeat
    if failure is None:
        return None
    where = f"worker {failure.worker} on node {failure.node}"
    if failure.error is None:
        return RuntimeError(f"{where} failed")
    failure.error.add_note(where)
    return failure.error
