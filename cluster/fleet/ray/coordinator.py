"""The coordinator's Ray actor, which starts and controls the job's processes and reports progress.

A *run* is one launch of a job. `trilith serve --replace` makes the old run *hand over* to a new one: it stops, but its
replicas keep serving. A *successor* is a coordinator process that Ray has restarted within one run. A *follower* is a
CLI command that monitors the job by polling look().
"""

from __future__ import annotations

import logging
import sys
import threading
import uuid
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from trilith.base import phrases
from trilith.base.clock import SystemClock
from trilith.base.errors import (
    JobBusyError,
    NotSharedError,
    PsError,
    StoreError,
    StoreUnavailableError,
    TrilithError,
)
from trilith.base.redaction import redact_url
from trilith.base.rpc.tracing import start_tracing
from trilith.cluster.admin.replica_addresses import AddressWriter
from trilith.cluster.coordinator.coordinator import Coordinator
from trilith.cluster.coordinator.operations.retirement import OffsetRetirement
from trilith.cluster.coordinator.pace import heartbeat_scan_interval_s
from trilith.cluster.coordinator.retry_deadline import RetryDeadline
from trilith.cluster.coordinator.status import replica_heartbeats
from trilith.cluster.errors import ProcessStartError
from trilith.cluster.fleet.job_ports import JobPorts
from trilith.cluster.fleet.ray.actor_factory import JobActorFactory, reachable_events_address
from trilith.cluster.fleet.ray.exits import exit_causes
from trilith.cluster.fleet.ray.followers import FollowerRegistry
from trilith.cluster.fleet.ray.internals import is_current_process, swap_recorded_process
from trilith.cluster.fleet.ray.old_replicas import ReplicaTakeover
from trilith.cluster.fleet.ray.ray_fleet import RayFleet
from trilith.cluster.fleet.ray.report import JobPoll, JobResult, total_stage_seconds
from trilith.cluster.fleet.ray.shard_actor import set_up_process
from trilith.cluster.fleet.ray.spreading import Spreader
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.ingest.errors import SourceError
from trilith.job.model_spec import TrainedModel
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe_model
from trilith.ps.store.opening import open_location
from trilith.worker.reporting.heartbeat_deltas import DeltaReceiver

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.sharing import SharedPaths
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.ps.net.access import DataAccess
    from trilith.ps.store.resume import ResumeSpec
    from trilith.ps.withdrawals import WithdrawalChange
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat
    from trilith.worker.reporting.heartbeat_deltas import DesiredDelta, HeartbeatDelta

    # The training progress, which is None during startup, and the workers' seconds per stage.
    _Progress = tuple[RunProgress | None, dict[str, float]]

logger = logging.getLogger(__name__)

# Time for each process to compile its kernels, which is slow the first time on a machine.
_COMPILE_S = 240.0
# Running processes respond within this time. A successor waits for the others in the background.
_ADOPT_S = 3.0
# How often to update the displayed step and renew the lease while the processes start.
_STARTUP_POLL_S = 1.0
# How often to refresh the shards' table statistics and the replicas' addresses.
_POLL_S = 1.0
# A successor's pause between attempts to start.
_AGAIN_S = 2.0
# How long a successor retries errors other than outages. This leaves time for another holder's lease to expire.
_GIVE_UP_S = 600.0
# How long to wait for Ray to list this actor as alive.
_LISTED_S = 60.0
_LISTED_POLL_S = 0.02
# How long workers and replicas get to exit gracefully, including requests in flight.
_END_S = 20.0
# A thread that waits for the GIL wakes up this often, and a large job has a hundred such threads.
_SWITCH_INTERVAL_S = 0.01
# The limit on the messages that are kept for monitoring commands.
_MAX_MESSAGES = 10_000


class CoordinatorActor:
    """The coordinator as a Ray actor. It needs many threads, since all heartbeats may arrive at once.

    If Ray restarts the actor, it recovers its state from the checkpoint store and the running processes.

    Only the startup thread writes `_running`, `_step` and `_failure`, and other threads read them without a lock.
    `_running` is set as soon as heartbeats can be handled, and is reset if that attempt to start fails. `_step` becomes
    None last, once the whole job is up. `_result` is written once, under `_finish_lock`.
    """

    def __init__(
        self,
        job: JobText,
        paths: SharedPaths,
        access: DataAccess,
        wanted: ResumeSpec,
        events: EventsPlace | None,
        run: int,
    ) -> None:
        """Start the job in the background. Raises an error if the job's configuration is invalid.

        `wanted` says how to resume, on a fresh start only. See JobActorFactory for the other arguments.
        """
        set_up_process(self)
        sys.setswitchinterval(_SWITCH_INTERVAL_S)

        self._job = job
        self._plan = job.config()
        start_tracing(self._plan.tracing, job.name)
        self._events_address = None if events is None else events.address
        self._paths = paths
        self._is_successor = bool(ray.get_runtime_context().was_current_actor_reconstructed)
        self._process = uuid.uuid4().hex
        self._clock = SystemClock()
        self._wanted = wanted
        self._messages: list[str] = []
        self._incidents = IncidentLog(self._clock)

        # Workers must see the inputs that this process lists.
        readers = (ray.get_runtime_context().get_node_id(), *paths.readers)
        self._factory = JobActorFactory(job, replace(paths, readers=readers), access, events, run)
        self._take_over = ReplicaTakeover(job.name, run, self._clock, self._notify)
        self._is_handed_over = False
        spreader = Spreader(job.name, self._plan.serve.parts)
        self._fleet = RayFleet(
            job.name, self._plan.cluster, self._factory, spreader, self._clock, self._notify
        )

        self._running: RunningJob | None = None
        # The current startup step for display, or None once the job has started.
        self._step: str | None = "starting"
        # The error with which the start has failed for good.
        self._failure: Exception | None = None
        self._finish_lock = threading.Lock()
        self._result: JobResult | None = None
        # The time at which the cached progress expires, and that progress.
        self._recent: tuple[float, _Progress] = 0.0, (None, {})
        self._followers = FollowerRegistry(self._clock)
        self._deltas = DeltaReceiver(self.worker_heartbeat)
        self._ended = threading.Event()
        threading.Thread(target=self._start_with_retries, name="begin", daemon=True).start()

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
        if self._step is None:
            return "running"
        return "starting" if self._failure is None else "failed"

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
                return desired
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
        running = self._running
        # A count of another process's messages does not apply to this one's.
        first_unseen = seen if process == self._process else 0
        messages = tuple(self._messages[first_unseen:])
        if running is None:
            failure = self._failure or self._fleet.restart_failure()
            return JobPoll(self._process, self._step, messages, failure=failure)

        coordinator = running.coordinator
        ended = coordinator.is_finished
        progress, stages = self._recent_progress(running, ended=ended)
        replicas = coordinator.job.members.replica_heartbeats()
        return JobPoll(
            process=self._process,
            step=self._step,
            said=messages,
            progress=progress,
            ended=ended,
            failure=self._failure or self._fleet.restart_failure() or _job_failure(coordinator),
            serving=tuple(beat.status.address for beat in replicas if beat.status.address),
            http=tuple(beat.http_url for beat in replicas if beat.http_url),
            admin=running.admin_address,
            page=running.page_url,
            events=self._events_address,
            stages=stages,
            result=self._result,
        )

    def _recent_progress(self, running: RunningJob, *, ended: bool) -> _Progress:
        """Return the training progress and the workers' seconds per stage. Large jobs cache both."""
        job = running.coordinator.job
        now_s = self._clock.monotonic_s()
        expires_s, (progress, stages) = self._recent
        if ended or progress is None or now_s >= expires_s:
            progress = running.progress(ended=ended) if self._step is None else None
            stages = total_stage_seconds(job.members.worker_heartbeats().values())
            expires_s = now_s + heartbeat_scan_interval_s(job.fleet.workers)
            self._recent = expires_s, (progress, stages)
        return progress, stages

    def finish(self, follower: str, *, digest: bool = False, to_end: bool = False) -> JobResult:
        """Stop the job gracefully and return its result. Idempotent. See Coordinator.stop for `to_end`."""
        return self._finish(follower, digest=digest, hands_over=False, to_end=to_end)

    def hand_over(self) -> dict[str, Any] | None:
        """Stop the job but leave its replicas serving. The result has only built-in types, and is one of these:

        - {"examples": ..., "unsaved": ...}: The job has stopped. `unsaved` is the error of its last save, or None.
        - {}: The job had failed to start, so there was nothing to stop.
        - None: finish() came first, and has stopped the replicas too.
        """
        if self._running is None and self._failure is not None:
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
                self._take_over.close()
                self._is_handed_over = hands_over
                unsaved = None
                try:
                    running.coordinator.stop(to_end=to_end)  # 1
                except StoreError as error:
                    unsaved = str(error)

                self._fleet.stop_restarting()  # needed even if the coordinator had already stopped
                self._result = JobResult(  # 2
                    progress=running.result(ended=running.coordinator.is_finished),
                    metrics=running.metrics().to_dict(),
                    digest=running.digest() if digest else None,
                    unsaved=unsaved,
                    is_handed_over=hands_over,
                )

                self._fleet.wait_for_exit(_END_S, but_replicas=hands_over)  # 3
                self._fleet.stop_events_actor(_END_S)
                running.stop_admin()
                self._fleet.close()
                self._ended.set()
            result = self._result
        self._followers.wait_all_notified(but=follower)  # 4
        return result

    def _require_running_job(self) -> RunningJob:
        if self._running is None:
            raise JobBusyError("the coordinator is starting; try again")
        return self._running

    def _start_with_retries(self) -> None:
        """Start the job, or set `_failure`. A successor retries until its RetryDeadline."""
        with suppress(RayError):  # the job must start even if the head cannot report the cause
            predecessor = swap_recorded_process()
            if predecessor is not None:
                for cause in exit_causes([predecessor]).values():
                    self._notify(f"the previous coordinator exited: {cause}")

        deadline = RetryDeadline(self._clock, _GIVE_UP_S, self._is_store_down)
        while not self._ended.is_set():
            try:
                self._start()
            except Exception as error:
                logger.exception("the coordinator could not start")
                if not self._may_retry_start(error, deadline):
                    self._failure = _to_picklable_error(error)
                    return
                self._notify(f"{error}; retrying")
                self._ended.wait(_AGAIN_S)
            else:
                return

    def _may_retry_start(self, error: Exception, deadline: RetryDeadline) -> bool:
        """Return whether to try again after a failed start. Only a successor does, because its job is running."""
        is_expected = isinstance(error, PsError | SourceError)
        if not self._is_successor or not is_expected or isinstance(error, NotSharedError):
            return False
        is_source_outage = isinstance(error, SourceError) and error.is_outage
        return is_source_outage or not deadline.has_passed(error)

    def _is_store_down(self) -> bool:
        """Return whether this machine cannot even list the store's checkpoints."""
        try:
            CheckpointCatalog(open_location(self._paths.store)).newest_cursor()
        except StoreUnavailableError:
            return True
        except StoreError:
            pass  # the store has responded
        return False

    def _start(self) -> None:
        """Start the job, or take it over. Reserve the admin ports first, so that a port in use starts no process."""
        ports = JobPorts(self._plan, "admin")
        try:
            self._start_with_ports(ports)
        finally:
            ports.release("admin")

    def _start_with_ports(self, ports: JobPorts) -> None:
        """Run the steps of a start, while `ports` holds the admin ports.

        1. Start the events service, which may serve the source, and open the source.
        2. Acquire the store's lease, so that no further process is started needlessly.
        3. Start the other processes, or find the running ones.
        4. Start coordinating. Unless this is a successor, wait until every shard has a leader.
        5. Start the admin service and the status page.
        6. Stop the replicas of earlier runs once this run's replicas serve.
        """
        limit_s = self._plan.cluster.start_timeout_s
        self._paths.guard_stores()
        self._paths.require("store", self._paths.store)
        for kind, path in self._job.local_inputs(reachable_events_address(self._factory.events)):
            self._paths.require(kind, path)

        self._fleet.start_events()  # 1
        self._step = "opening the source"
        self._plan = plan = self._job.plan(self._events_address)
        self._step = f"opening {redact_url(self._paths.store)}"
        coordinator = Coordinator(  # 2
            plan,
            self._fleet,
            clock=self._clock,
            notify=self._notify,
            resume_from=self._wanted,
            successor=self._is_successor,
            is_replaced=True,  # Ray starts a successor if this process dies
            is_current=self._is_live_coordinator,
        )
        self._factory.learned = TrainedModel(describe_model(coordinator.plan.shards))

        try:
            running = RunningJob(
                coordinator, self._incidents, self._fleet.join_status, is_replaced=True
            )
            self._fleet.start()  # 3
            if self._is_successor:
                self._fleet.adopt_existing_actors(_ADOPT_S)
            else:
                self._wait_for_processes(coordinator, limit_s + _COMPILE_S)

            self._step = "restoring the shards"
            coordinator.start(OffsetRetirement(coordinator).step)  # 4
            # Otherwise no replica would appear to be serving until its next heartbeat.
            for report in self._fleet.replica_reports:
                coordinator.replica_heartbeat(report)
            self._running = running
            if not self._is_successor:
                coordinator.wait_for_leaders(limit_s + _COMPILE_S)
        except BaseException:
            self._running = None
            coordinator.simulate_crash()  # stop its threads without saving a checkpoint
            coordinator.job.store.close()
            raise

        ports.release("admin")  # so that the services can bind them
        running.start_admin()  # 5
        running.mark_training_started()
        threading.Thread(target=self._run_refresh_loop, args=(running,), daemon=True).start()
        threading.Thread(target=self._write_addresses, args=(coordinator,), daemon=True).start()
        self._take_over.start(coordinator.job)  # 6
        self._step = None

    def _is_live_coordinator(self) -> bool:
        """Return whether Ray considers this process the live coordinator. May block during startup."""
        until_s = self._clock.monotonic_s() + _LISTED_S
        while True:
            is_current = is_current_process()  # None while Ray lists the actor as starting
            if is_current is not None or self._clock.monotonic_s() >= until_s:
                return bool(is_current)
            self._ended.wait(_LISTED_POLL_S)

    def _wait_for_processes(self, coordinator: Coordinator, limit_s: float) -> None:
        """Wait for all processes. Raises ProcessStartError, or FencedError if the store was taken over."""
        until_s = self._clock.monotonic_s() + limit_s
        total = len(self._fleet.watched_actors)
        while missing := self._fleet.wait_up(_STARTUP_POLL_S):
            # Starting may take minutes, so renew and check the lease.
            with suppress(StoreUnavailableError):
                coordinator.job.store.renew_lease()
            up = total - len(missing)
            self._step = f"starting processes: {up} of {total} are up (a machine's first start takes minutes)"

            for member in missing:
                if member.is_broken:
                    raise ProcessStartError(member.name, member.fault or "its process exited")
            if self._clock.monotonic_s() >= until_s:
                why = missing[0].fault or f"no response in {limit_s:g} s"
                raise ProcessStartError(missing[0].name, why)

    def _run_refresh_loop(self, running: RunningJob) -> None:
        while not self._ended.wait(_POLL_S):
            running.refresh()

    def _write_addresses(self, coordinator: Coordinator) -> None:
        """Keep the store's list of the ready replicas' addresses up to date, until the job stops."""
        with coordinator.job.store.require_store("discovery").open_catalog() as catalog:
            writer = AddressWriter(catalog.location)
        while not self._ended.is_set() and not coordinator.job.lifecycle.stopped.is_set():
            replicas = (heartbeat.status for heartbeat in replica_heartbeats(coordinator.job))
            writer.update(
                [replica.address for replica in replicas if replica.ready and replica.address]
            )
            self._ended.wait(_POLL_S)

    def _notify(self, message: str) -> None:
        """Log a message for the CLI commands that are monitoring the job, dropping consecutive repeats."""
        self._incidents.record(message)
        is_repeat = self._messages[-1:] == [message]
        if not is_repeat and len(self._messages) < _MAX_MESSAGES:
            self._messages.append(message)
        elif len(self._messages) == _MAX_MESSAGES:
            # This warning takes the list past its limit, so it is the last message.
            self._messages.append(
                f"{phrases.WARNING_PREFIX} further events appear only on the status page"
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


def _to_picklable_error(error: Exception) -> Exception:
    if isinstance(error, TrilithError):
        return error
    return RuntimeError(f"{type(error).__name__}: {error}")
