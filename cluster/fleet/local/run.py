"""Run a whole job in one process and report its progress."""

from __future__ import annotations

import math
import threading
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.contexts import CloseOnExit
from trilith.base.errors import StoreError, StoreUnavailableError
from trilith.base.job_code.pinning import pin_entries
from trilith.base.rpc.tracing import start_tracing
from trilith.cluster.coordinator.coordinator import Coordinator
from trilith.cluster.coordinator.start import start_coordinator
from trilith.cluster.errors import RunError, UnsavedError
from trilith.cluster.fleet.closed_loop import ClosedLoop
from trilith.cluster.fleet.job_ports import JobPorts
from trilith.cluster.fleet.job_processes import stop_replicas
from trilith.cluster.fleet.local.local_fleet import LocalFleet
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.job.own_code import code_entries
from trilith.job.ray_upload import check_outside_upload

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.admin.job_target import JobTarget
    from trilith.cluster.fleet.job_ports import Service
    from trilith.cluster.fleet.local.waiting import WaitingProcess
    from trilith.job.plan import Plan
    from trilith.ps.store.resume import ResumeSpec
    from trilith.worker.accounting.ledger import BatchObserver, ScoreObserver
    from trilith.worker.batch_loop import OpenStream
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics

_PROGRESS_INTERVAL_S = 0.5
# How often to check for a stop request. Other events are noticed at once.
_POLL_S = 0.05
# How long the shards may load without progress. This is generous, because the user can press Ctrl-C.
_LEADERS_TIMEOUT_S = 3_600.0
# How long training waits for a serving process to warm up.
_SERVING_S = 60.0
# A shard that is saving or loading reports progress at least this often.
_PROGRESSING_S = 5.0


class LocalRun(CloseOnExit):
    """A job that runs in a single process, where it trains the model and optionally serves it.

    With a store, it resumes from the newest checkpoint. Call start_servers(), run() and close() from one
    thread. The stop event may be set from any thread or a signal handler.
    """

    def __init__(
        self,
        plan: Plan,
        *,
        clock: Clock,
        serve: bool,
        on_progress: Callable[[RunProgress], None] | None = None,
        on_batch: BatchObserver | None = None,
        on_scored: ScoreObserver | None = None,
        open_stream: OpenStream | None = None,
        resume_from: ResumeSpec | None = None,
        notify: Callable[[str], None] | None = None,
        prepare: Callable[[], None] | None = None,
        waiting: WaitingProcess | None = None,
    ) -> None:
        """Reserve the ports, then become the job's coordinator. Raises as JobPorts and Coordinator do.

        notify: Receives messages for the user, from any thread.
        on_batch, on_scored: Observe batches (worker.accounting.ledger), in the workers' threads.
        open_stream: Replaces the job's configured data source.
        prepare: Called after the checkpoint store is locked and validated, before weights are read.
        waiting: Set if this process waited for the checkpoint store lock. The run takes over its replicas.
        """
        if plan.builder is not None:  # the plan has a job file
            job = plan.builder.job
            keeps_state = serve or plan.store is not None
            if keeps_state:
                check_outside_upload(job, plan)
            plan = replace(plan, code_hash=pin_entries(code_entries(job)).hash)

        if not serve:
            plan = replace(plan, serve=replace(plan.serve, replicas=0))
        elif not plan.serve.in_child and not plan.serve.why_in_threads:
            # The status reports why a job serves from threads instead of a child process.
            why = "the job was not started by trilith serve"
            plan = replace(plan, serve=replace(plan.serve, why_in_threads=why))

        self._clock = clock
        self._on_progress = on_progress
        start_tracing(plan.tracing, plan.name)  # before servers and clients are created
        incidents = IncidentLog(clock)
        self._notify = incidents.wrap_notify(notify or (lambda _: None))
        self.fleet = LocalFleet(
            plan,
            clock,
            replicas=plan.serve.replicas,
            on_batch=on_batch,
            on_scored=on_scored,
            open_stream=open_stream,
        )

        self._waiting_process = waiting if waiting and waiting.replicas else None
        # A process that waited for the lease already has its serving ports.
        services: tuple[Service, ...] = (
            ("admin", "events") if waiting else ("admin", "events", "serve")
        )
        self._ports = JobPorts(plan, *services)
        try:
            self.coordinator = Coordinator(
                plan, self.fleet, clock=clock, notify=self._notify, resume_from=resume_from
            )
        except BaseException:
            self._ports.release()
            raise

        try:
            if prepare is not None:
                prepare()
                # prepare() may take minutes, so renew and check the lease.
                with suppress(StoreUnavailableError):
                    self.coordinator.job.store.renew_lease()
            self.job = RunningJob(
                self.coordinator,
                incidents,
                lambda: None if self._loop is None else self._loop.join_status,
            )
        except BaseException:
            self._ports.release()
            self.coordinator.simulate_crash(join_s=0.0)  # stop it without a checkpoint
            self.coordinator.job.store.close()
            raise

        self._loop = ClosedLoop(plan, clock, self._notify, self.coordinator) if serve else None
        self._is_started = self._is_closed = False
        self._reported_s = clock.monotonic_s()

    @property
    def addresses(self) -> tuple[str, ...]:
        return self.fleet.addresses

    @property
    def metrics(self) -> ProgressiveMetrics:
        return self.job.metrics()

    @property
    def admin_address(self) -> str | None:
        return self.job.admin_address

    @property
    def page_url(self) -> str | None:
        return self.job.page_url

    @property
    def events_address(self) -> str | None:
        return None if self._loop is None else self._loop.address

    @property
    def target(self) -> JobTarget:
        return self.job.target

    @property
    def is_saving_or_loading(self) -> bool:
        """Whether part of a checkpoint was recently written or loaded, as also in a resharding or a rollback."""
        job = self.coordinator.job
        if job.lifecycle.stopped.is_set():  # the shards are no longer polled
            return False

        servers = self.coordinator.supervisor.seen.values()
        since_loads_s = [server.idle_s.get("load", math.inf) for server in servers]
        return min([job.store.since_write_s, *since_loads_s]) < _PROGRESSING_S

    def start_servers(self, stop: threading.Event | None = None) -> None:
        """Restore the shards, and start the admin service, the events service and the replicas.

        Raises AdminStartError, EventsStartError, ServerStartError, the error of a shard that cannot be loaded, or
        OperationCancelledError if `stop` is set while the shards load. Even then, call close().
        """
        if self.fleet.replicas and self._loop is not None:
            # Accept events first, because loading the model may take long.
            self._ports.release("events")
            self._loop.start()
            self.fleet.impressions = self._loop.append_impressions

        self._start(stop)
        self._ports.release("admin")
        self.job.start_admin()
        if not self.fleet.replicas:
            return

        # Seal an epoch of the new generation, from which the replicas can follow.
        self.coordinator.checkpoints.seal()
        if self._waiting_process is not None:
            self.fleet.reuse_replicas(self.coordinator, self._waiting_process.hand_over)
            return
        self._ports.release("serve")
        self.fleet.start_replicas(self.coordinator)
        for replica in self.fleet.replica_processes:
            replica.wait_serving(_SERVING_S)

    def stop_serving(self, notice_s: float) -> None:
        """Stop serving, and free the ports and event streams for the next process. Training continues. Thread-safe.

        1. The servers report not ready, and keep serving for `notice_s`.
        2. The servers finish the requests in flight and write their impressions.
        3. The events service and the joiner stop.
        """
        stop_replicas(self.fleet.replica_processes, notice_s)  # 1, 2
        if self._loop is not None:
            self._loop.close()  # 3

    def run(self, stop: threading.Event | None = None, *, hold: bool = False) -> RunProgress:
        """Train until the stream ends or `stop` is set. With `hold`, keep serving until `stop` is set.

        Raises SourceError if reading fails (earlier updates are published and saved), FencedError if another
        process took the store, UnsavedError if the last checkpoint fails, and the errors of features and
        shards.
        """
        stop = stop or threading.Event()
        self._start()
        self.job.mark_training_started()
        self._reported_s = self._clock.monotonic_s()
        self.fleet.start_workers(self.coordinator, stop)

        failure = self._monitor_training(stop, hold=hold)
        # Leave the job running, so that the caller can continue with serve_until_stopped().
        if failure is not None and hold:
            raise failure
        progress = self._finish(to_end=failure is None and not stop.is_set())
        if failure is not None:
            raise failure
        return progress

    def serve_until_stopped(self, stop: threading.Event) -> None:
        """After a source error, keep serving and accepting admin commands until `stop` is set.

        If the source fails again after a rollback, that is logged.
        """
        reported = self.coordinator.failed_worker_heartbeat
        while not stop.is_set():
            failure = self.coordinator.failed_worker_heartbeat
            # A rollback gives the workers new assignments, so another generation shows a new failure.
            if failure is not None and (
                reported is None or failure.generation != reported.generation
            ):
                self._notify(str(failure.error))
            reported = failure
            self._raise_if_failed()
            self._report_and_wait()
        self._finish()

    def progress(self) -> RunProgress:
        self.job.refresh_table_stats()
        return self.job.progress(ended=self.coordinator.is_finished)

    def digest(self) -> str:
        """Return a hash of all shards' state. Equal digests mean bit-identical models."""
        return self.job.digest()

    def close(self) -> None:
        """Stop the servers and replicas gracefully, and release the store. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True

        self._ports.release()
        self.job.close()
        if not self.coordinator.job.lifecycle.stopped.is_set():
            self.coordinator.simulate_crash(join_s=0.0)  # stop it without a checkpoint
        self.coordinator.job.store.close()
        self.fleet.close()
        delayed_examples_folder = self.coordinator.plan.train.waiting
        if delayed_examples_folder is not None:
            delayed_examples_folder.close()
        if self._loop is not None:
            self._loop.close()

    def _start(self, stop: threading.Event | None = None) -> None:
        if self._is_started:
            return
        self._is_started = True
        start_coordinator(self.coordinator)
        self.coordinator.wait_for_leaders(_LEADERS_TIMEOUT_S, stop)

    def _monitor_training(self, stop: threading.Event, *, hold: bool) -> Exception | None:
        """Report progress until the stream ends or `stop` is set. Return a worker's error, if one fails."""
        while not stop.is_set():
            failure = self.coordinator.failed_worker_heartbeat
            if failure is not None:
                return failure.error or RunError(f"worker {failure.worker} failed")
            self._raise_if_failed()
            if self.coordinator.is_finished and not hold:
                return None
            self._report_and_wait()
        return None

    def _report_and_wait(self) -> None:
        now_s = self._clock.monotonic_s()
        if self._on_progress is not None and now_s - self._reported_s >= _PROGRESS_INTERVAL_S:
            self._reported_s = now_s
            self._on_progress(self.progress())
        self.coordinator.job.members.wait_for_heartbeat(_POLL_S)

    def _raise_if_failed(self) -> None:
        error = self.coordinator.failure or self.fleet.worker_error
        if error is not None:
            raise error

    def _finish(self, *, to_end: bool = False) -> RunProgress:
        """Stop the coordinator and the workers. The final progress is reported even if this raises UnsavedError."""
        self.coordinator.job.lifecycle.woken.set()
        try:
            try:
                self.coordinator.stop(to_end=to_end)
            finally:
                self.fleet.stop_workers()
        except StoreError as error:
            raise UnsavedError(str(error)) from error
        finally:
            ended = self.coordinator.is_finished
            progress = self.job.result(ended=ended)
            if self._on_progress is not None:
                self._on_progress(progress)
        return progress
