"""A job in one process: put together over the local fleet, run to its end, and told of meanwhile."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Self

from trilith.base.errors import StoreError, StoreUnavailableError
from trilith.base.rpc.tracing import start_tracing
from trilith.cluster.coordinator.coordinator import Coordinator
from trilith.cluster.errors import RunError, UnsavedError
from trilith.cluster.fleet.closed_loop import ClosedLoop
from trilith.cluster.fleet.job_ports import JobPorts
from trilith.cluster.fleet.job_processes import stop_together
from trilith.cluster.fleet.local.local_fleet import LocalFleet
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import Incidents

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.admin.job_target import JobTarget
    from trilith.cluster.fleet.job_ports import Service
    from trilith.cluster.fleet.local.waiting import WaitingProcess
    from trilith.cluster.progress import RunProgress
    from trilith.job.plan import Plan
    from trilith.ps.store.resume import ResumeSpec
    from trilith.worker.batch_loop import OpenStream
    from trilith.worker.ledger import BatchObserver
    from trilith.worker.metrics.progressive import ProgressiveMetrics

_PROGRESS_INTERVAL_S = 0.5
# How often a stop is looked for; whatever else happens is noticed at once.
_POLL_S = 0.05
# Reading a whole model from the store takes its time; whoever waits may press Ctrl-C.
_WHOLE_S = 3_600.0


class LocalRun:
    """Learns from the plan's source and, if asked to, serves what it learned from its replicas.

    With a store it goes on where the store stands. One thread calls start_servers, run and close;
    stop may be set from any other, or from a signal handler.
    """

    def __init__(
        self,
        plan: Plan,
        *,
        clock: Clock,
        serve: bool,
        on_progress: Callable[[RunProgress], None] | None = None,
        on_batch: BatchObserver | None = None,
        open_stream: OpenStream | None = None,
        go_on_from: ResumeSpec | None = None,
        say: Callable[[str], None] | None = None,
        prepare: Callable[[], None] | None = None,
        waiting: WaitingProcess | None = None,
    ) -> None:
        """say: told what a person should know, by any thread: where it goes on, what takes long, what is
        damaged, what an operator did. on_batch: called by the workers' threads. open_stream: what they learn from; None:
        the plan's stream. prepare: called once
        the store is this run's, and what it holds fits the job, before anything of it is read.
        waiting: has waited for the store; its replicas become this run's.

        Raises what JobPorts raises, before the store is touched; with a store, what Coordinator raises.
        """
        if not serve:
            plan = replace(plan, serve=replace(plan.serve, replicas=0))
        self._clock = clock
        self._on_progress = on_progress
        start_tracing(plan.tracing, plan.name)  # before servers and clients are made
        incidents = Incidents(clock)
        self._say = incidents.beside(say or _nobody)
        self.fleet = LocalFleet(
            plan,
            clock,
            replicas=plan.serve.replicas,
            on_batch=on_batch,
            open_stream=open_stream,
        )
        self._waiting = waiting if waiting and waiting.replicas else None
        # A process that waited has seen to the ports of its servers.
        own: tuple[Service, ...] = ("admin", "events") if waiting else ("admin", "events", "serve")
        self._ports = JobPorts(plan, *own)
        try:
            self.coordinator = Coordinator(
                plan, self.fleet, clock=clock, say=self._say, go_on_from=go_on_from
            )
        except BaseException:
            self._ports.release()
            raise
        try:
            if prepare is not None:
                prepare()
                # A start may take minutes; who writes would be anybody's guess after one.
                with suppress(StoreUnavailableError):
                    self.coordinator.job.store.check()
            self.job = RunningJob(
                self.coordinator,
                incidents,
                lambda: None if self._loop is None else self._loop.joining,
            )
        except BaseException:
            self._ports.release()
            self.coordinator.abandon(0.0)
            self.coordinator.job.store.close()
            raise
        self._loop = ClosedLoop(plan, clock, self._say) if serve else None
        self._is_started = self._is_closed = False
        self._told_s = clock.monotonic_s()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def addresses(self) -> tuple[str, ...]:
        """host:port of every server that was started."""
        return self.fleet.addresses

    @property
    def metrics(self) -> ProgressiveMetrics:
        """Progressive validation of everything learned so far."""
        return self.job.metrics()

    @property
    def admin_address(self) -> str | None:
        """host:port of the admin service; None before start_servers, and where the job has none."""
        return self.job.admin_address

    @property
    def page_url(self) -> str | None:
        """Of the status page; None before start_servers, and where the job has none."""
        return self.job.page_url

    @property
    def events_address(self) -> str | None:
        """host:port of the events service; None before start_servers, and where the job has none."""
        return None if self._loop is None else self._loop.address

    @property
    def target(self) -> JobTarget:
        return self.job.target

    def start_servers(self) -> None:
        """Restore the shards and listen: the admin service, the events service, and the replicas.

        Raises cluster.admin.errors.AdminStartError, ingest.errors.EventsStartError,
        serving.errors.ServerStartError, StoreError; what was started is then stopped by close().
        """
        if self.fleet.replicas and self._loop is not None:
            # First of all: events do not wait for a model that takes long to be read.
            self._ports.release("events")
            self._loop.start()
            self.fleet.impressions = self._loop.append_impressions
        self._start()
        self._ports.release("admin")
        self.job.start_admin()
        if not self.fleet.replicas:
            return
        # Where the shards go on under a new generation, replicas can follow from this epoch on.
        self.coordinator.checkpoints.seal()
        if self._waiting is not None:
            self.fleet.adopt_replicas(self.coordinator, self._waiting.hand_over)
            return
        self._ports.release("serve")
        self.fleet.start_replicas(self.coordinator)

    def leave(self, notice_s: float) -> None:
        """End what others call, while learning goes on; from any thread. Whoever has the lease next finds ports and streams free.

        1. servers say that they are not ready, and answer for notice_s more
        2. they finish the calls under way, and write what they have shown
        3. the events service and the joiner end
        """
        stop_together(self.fleet.replica_processes, notice_s)  # 1, 2
        if self._loop is not None:
            self._loop.close()  # 3

    def run(self, stop: threading.Event | None = None, *, hold: bool = False) -> RunProgress:
        """Learn until the stream ends or stop is set; with hold, go on serving until stop is set.

        Raises ingest.errors.SourceError where the source cannot be read to its end (what came before
        has been learned, published and saved), FencedError where another process has taken over the
        store, UnsavedError where not all could be saved in the end, and what features and shards raise.
        """
        stop = stop or threading.Event()
        self._start()
        self.job.begin()
        self._told_s = self._clock.monotonic_s()
        self.fleet.start_workers(self.coordinator, stop)
        failure = self._follow(stop, hold=hold)
        if failure is not None and hold:
            raise failure
        progress = self._finish(to_end=failure is None and not stop.is_set())
        if failure is not None:
            raise failure
        return progress

    def hold(self, stop: threading.Event) -> None:
        """After an error of the source, go on serving what was learned, and doing what is asked.

        Ends once stop is set. A source that breaks off again, after a rollback, is told of.
        """
        told = self.coordinator.failure
        while not stop.is_set():
            failure = self.coordinator.failure
            if failure is not None and (told is None or failure.generation != told.generation):
                self._say(str(failure.error))
            told = failure
            self._raise_if_over()
            self._pause()
        self._finish()

    def progress(self) -> RunProgress:
        self.job.look()
        return self.job.progress(ended=self.coordinator.is_finished)

    def digest(self) -> str:
        """A hash of the state of all shards: equal digests, equal models, bit for bit."""
        return self.job.digest()

    def close(self) -> None:
        """Stop servers and replicas, within their grace, and give up the store; may be called again."""
        if self._is_closed:
            return
        self._is_closed = True
        self._ports.release()
        self.job.stop_admin()
        if not self.coordinator.job.lifecycle.stopped.is_set():
            self.coordinator.abandon(0.0)
        self.coordinator.job.store.close()
        self.fleet.close()
        if self._loop is not None:
            self._loop.close()

    def _start(self) -> None:
        if self._is_started:
            return
        self._is_started = True
        self.coordinator.start()
        self.coordinator.wait_whole(_WHOLE_S)

    def _follow(self, stop: threading.Event, *, hold: bool) -> Exception | None:
        """Tell how it goes until the stream ends, or stop is set; why it goes no further, if so."""
        while not stop.is_set():
            failure = self.coordinator.failure
            if failure is not None:
                return failure.error or RunError(f"worker {failure.worker} failed")
            self._raise_if_over()
            if self.coordinator.is_finished and not hold:
                return None
            self._pause()
        return None

    def _pause(self) -> None:
        """Tell how it goes, where it is time to; wait for news, or a little."""
        now_s = self._clock.monotonic_s()
        if self._on_progress is not None and now_s - self._told_s >= _PROGRESS_INTERVAL_S:
            self._told_s = now_s
            self._on_progress(self.progress())
        self.coordinator.job.members.wait_for_heartbeat(_POLL_S)

    def _raise_if_over(self) -> None:
        error = self.coordinator.job.lifecycle.replaced or self.coordinator.schedule.state_error
        if error is None:
            unreported = self.fleet.worker_error
            if unreported is not None:
                raise unreported
            return
        raise error

    def _finish(self, *, to_end: bool = False) -> RunProgress:
        """End the job in order; everything is saved. to_end: see Coordinator.stop. Raises UnsavedError."""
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


def _nobody(message: str) -> None:
    del message
