"""The progress reporting, status page and admin service of a running job, local or on Ray."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

import xxhash

from trilith.base.errors import PsError
from trilith.base.metrics import sum_records
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.admin.job_target import JobTarget
from trilith.cluster.admin.server import AdminServer
from trilith.cluster.coordinator.operations.skip_watch import SkipWatch
from trilith.cluster.coordinator.pace import seal_interval_s, shard_poll_interval_s
from trilith.cluster.coordinator.staleness import job_staleness_s
from trilith.cluster.coordinator.status import (
    live_worker_heartbeats,
    replica_heartbeats,
    shard_statuses,
    standby_faults,
    unusable_processes,
)
from trilith.cluster.coordinator.stream_state import restore_metrics, summarize_metrics
from trilith.cluster.fleet.catalog_watch import CatalogWatch
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.learning_health import stall_problems
from trilith.cluster.status_page.snapshot import DesiredProcesses, JobSnapshot
from trilith.engine.checkpoint_store import without_deleted_groups
from trilith.job.model_recipe import explained_decisions
from trilith.job.training_setup import diagnose, training_setup
from trilith.ps.status import GAP_ADVICE, TableStats
from trilith.ps.store.records.verdict import delete_normal_verdict
from trilith.serving.server.request_counts import RequestCounts
from trilith.worker.accounting.state import WorkerState
from trilith.worker.counters import TrainingCounters
from trilith.worker.metrics.loop_diagnosis import LoopProblem, diagnose_closed_loop
from trilith.worker.metrics.progress import LABEL_METRICS, RunProgress
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operations.stream_watch import StreamWatch
    from trilith.cluster.coordinator.reports import JobStatus
    from trilith.cluster.status_page.incidents import IncidentLog
    from trilith.cluster.status_page.server import StatusPage
    from trilith.ingest.joiner.status import JoinStatus
    from trilith.ps.status import ShardStatus, TableStatus
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.progressive import ProgressiveMetrics

# If a leader does not respond within this time, its previous table statistics are used.
_TABLES_S = 1.0
# An idle job's table statistics are fetched this often.
_IDLE_TABLES_S = 5.0
# Comparing the model with the baseline takes milliseconds, and the result changes slowly.
_COMPARE_S = 5.0
# A lasting problem of a closed loop is logged this often.
_WARN_S = 3_600.0


class RunningJob:
    """A job's thread-safe progress reports, status page and admin service. `target` runs the commands."""

    def __init__(
        self,
        coordinator: Coordinator,
        incidents: IncidentLog,
        joining: Callable[[], JoinStatus | None] = lambda: None,
        *,
        is_replaced: bool = False,
    ) -> None:
        """Set up the services.

        incidents: The job's message log.
        joining: Returns the joiner's status, or None if the job has no joiner.
        is_replaced: Whether another coordinator is started if this one dies.
        """
        self.coordinator = coordinator
        plan = coordinator.plan
        self._guard: StreamWatch | None = None
        if plan.active_guard and plan.serve.replicas:
            from trilith.cluster.coordinator.operations.guard import PublishingGuard

            self._guard = PublishingGuard(coordinator, plan.active_guard)
        elif plan.active_guard:
            from trilith.cluster.coordinator.operations.trainer_guard import TrainerGuard

            self._guard = TrainerGuard(coordinator, plan.active_guard)
        elif plan.store is not None:
            _delete_verdict(coordinator)
        self.target = JobTarget(coordinator, self._guard)

        self._skip_watch = SkipWatch(coordinator)

        self._incidents = incidents
        self._joining = joining
        self._is_replaced = is_replaced
        self.target.diagnose = self._diagnose
        self._admin: AdminServer | None = None
        self._page: StatusPage | None = None

        # The caches below have no lock. Each value is replaced whole, so a race at worst repeats some work or a warning.
        self._tables: dict[int, list[TableStatus]] = {}
        self._state_tables = {
            table.name for table in coordinator.job.plan.shards[0].tables if table.is_state_table
        }
        # The table statistics are not fetched again before this time, which limits the load of a job with many shards.
        self._tables_due_s = float("-inf")
        # When an idle job's statistics are due, and the job's activity at the last refresh.
        self._last_refresh: tuple[float, object] = 0.0, None

        # Each cache holds the time at which it expires, and the diagnosis.
        self._cached_underperformance: tuple[float, Underperformance | None] = float("-inf"), None
        self._cached_loop_problem: tuple[float, LoopProblem | None] = float("-inf"), None
        # The time from which a problem of a closed loop may be logged again, by its cause.
        self._warn_at_s: dict[str, float] = {}
        # The latest gap in the stream that a shard has reported, and the time from which another may be logged.
        self._expiry_gap = ""
        self._gap_warning_due_s = float("-inf")
        self._catalog_watch = CatalogWatch(plan.shards[0], coordinator.job.notify)

        state = coordinator.job.members.merged_state()
        self._examples_before = 0 if state is None else state.examples
        self._began_s = coordinator.job.clock.monotonic_s()

    @property
    def admin_address(self) -> str | None:
        """The admin service's host:port, or None if it is not listening."""
        return None if self._admin is None else self._admin.address

    @property
    def admin_secret(self) -> str | None:
        """The admin service's generated token, or None if it has `admin.tokens` or is not listening."""
        return None if self._admin is None else self._admin.secret

    @property
    def page_url(self) -> str | None:
        """The status page's URL, or None if it is not listening."""
        return None if self._page is None else self._page.url

    def start_admin(self) -> None:
        """Start the admin service and the status page, if configured. Raises AdminStartError, RunError."""
        plan = self.coordinator.plan
        if plan.status_page is not None and self._page is None:
            from trilith.cluster.status_page.server import StatusPage

            clock = self.coordinator.job.clock
            self._page = StatusPage(plan.status_page, self.snapshot, self._incidents, clock)
        if plan.admin is None or self._admin is not None:
            return
        job = self.coordinator.job
        admin = AdminServer(self.target, plan.admin, job.store.admin_secret)
        admin.start()
        self._admin = admin
        job.store.publish_admin_address(admin.address)
        if job.loop is not None:
            job.loop.expect_writer()

    def close(self) -> None:
        """Stop the status page and the admin service, completing work in flight. Idempotent."""
        page = self._page
        self._page = None
        if page is not None:
            page.close()
        admin = self._admin
        self._admin = None
        if admin is not None:
            admin.stop()

    def mark_training_started(self) -> None:
        """Mark the start of training: reset the elapsed time, and start the guard and the exchange of removals."""
        self._began_s = self.coordinator.job.clock.monotonic_s()
        if self._guard is not None:
            threading.Thread(target=self._guard.run, name="guard", daemon=True).start()
        self.coordinator.start_thread("removals", self.coordinator.removals.run)
        self.coordinator.start_thread("skips", self._skip_watch.run)

    def refresh_table_stats(self) -> None:
        """Fetch the leaders' table statistics. An unavailable shard keeps its previous values."""
        job = self.coordinator.job
        leaders = job.leaders.by_shard()
        if not job.lifecycle.stopped.is_set():
            now_s = job.clock.monotonic_s()
            if now_s < self._tables_due_s:
                return
            self._tables_due_s = now_s + shard_poll_interval_s(job.shard_count)
            replies = job.fanout.call_all(
                "tables", leaders, lambda _, leader: leader.instance.port.tables(), _TABLES_S
            )
            self._tables.update(replies.results)
            return

        # A stopped coordinator has closed its thread pool, so call the leaders directly.
        for shard, leader in leaders.items():
            with suppress(PsError):
                self._tables[shard] = leader.instance.port.tables()

    def refresh(self) -> None:
        """Call refresh_table_stats(), unless the job has been idle since a recent refresh."""
        job = self.coordinator.job
        idle_due_s, last_activity = self._last_refresh
        now_s = job.clock.monotonic_s()
        loop = self.coordinator.supervisor.loop_progress
        activity = job.members.changes, loop, job.leaders.routing_table.version
        may_be_stale = activity != last_activity or now_s >= idle_due_s
        if may_be_stale and now_s >= self._tables_due_s:
            self._last_refresh = now_s + _IDLE_TABLES_S, activity
            self.refresh_table_stats()

    def snapshot(self) -> JobSnapshot:
        """Return the current state of the job and all its processes, for the status page."""
        self.refresh()
        return self._take_snapshot(self.target.status())

    def _embedding_tables(self) -> dict[int, list[TableStatus]]:
        """Return the latest status of each shard's tables, without the state tables."""
        return {
            shard: [
                table
                for table in self._tables.get(shard, ())
                if table.name not in self._state_tables
            ]
            for shard in range(self.coordinator.job.shard_count)
        }

    def _latest_state_tables(self) -> list[TableStatus]:
        """Return the latest status of the state tables of all shards."""
        shards = range(self.coordinator.job.shard_count)
        tables = chain.from_iterable(self._tables.get(shard, ()) for shard in shards)
        return [table for table in tables if table.name in self._state_tables]

    def _diagnose(self, status: JobStatus) -> JobStatus:
        snapshot = self._take_snapshot(status)
        problems = tuple(find_problems(snapshot))
        return replace(status, problems=problems, balances=snapshot.balances)

    def _take_snapshot(self, status: JobStatus) -> JobSnapshot:
        job = self.coordinator.job
        plan = self.coordinator.plan
        page = self._page
        worker_state = job.members.cached_merged_state()
        absent = unusable_processes(job)
        joining = self._joining()

        return JobSnapshot(
            status=status,
            is_resumed=self._examples_before > 0,
            wanted=DesiredProcesses(
                shards=job.shard_count,
                standbys=self._wanted_standbys(),
                workers=job.fleet.workers,
                replicas=job.fleet.replicas,
            ),
            ranked_labels=plan.train.metrics.ranked,
            tables=self._embedding_tables(),
            workers=live_worker_heartbeats(job),
            replicas=replica_heartbeats(job),
            absent=absent,
            blocked_moves=self.coordinator.blocked_moves,
            leaders={
                shard: leader.instance.name for shard, leader in job.leaders.by_shard().items()
            },
            standby_faults=standby_faults(self.coordinator),
            joined=None if joining is None else joining.counts,
            joining=joining,
            is_replaced=self._is_replaced,
            admin_address=self.admin_address,
            lately=RequestCounts() if page is None else page.lately,
            counters=TrainingCounters() if worker_state is None else worker_state.counters,
            outcomes={} if worker_state is None else worker_state.outcomes,
            underperformance=self._compare_with_baseline(status.shards),
            loop_problem=self._diagnose_closed_loop(),
            logged_share=1.0 if plan.serve.impressions is None else plan.serve.impressions.sample,
            sync_interval_s=seal_interval_s(
                job.shard_count, job.fleet.replicas, plan.serve.sync_interval_s
            ),
            backdated_s=job.version_clock.backdated_s(),
            evicts=plan.shards[0].evicts,
            guard_problems=[
                *(() if self._guard is None else self._guard.problems()),
                *self._skip_watch.problems(),
            ],
        )

    def _wanted_standbys(self) -> int:
        """Return the number of a shard's instances that are neither its leader nor a replacement for a move."""
        fleet = self.coordinator.job.fleet
        departures = () if fleet.mover is None else fleet.mover.departures()
        replacements = {move.replacement.name for move in departures if move.replacement}
        return sum(instance.name not in replacements for instance in fleet.instances(0)) - 1

    def _diagnose_closed_loop(self, final: ProgressiveMetrics | None = None) -> LoopProblem | None:
        """Diagnose a closed loop, and log a new problem. Until the metrics are final, a recent result is reused."""
        job = self.coordinator.job
        spec = self.coordinator.plan.train.metrics
        now_s = job.clock.monotonic_s()
        due_s, problem = self._cached_loop_problem
        is_due = final is not None or now_s >= due_s
        if spec.loop is None or not is_due:
            return problem

        metrics = final or restore_metrics(job.members.cached_merged_state(), spec)
        problem = diagnose_closed_loop(metrics.earnings)
        self._cached_loop_problem = now_s + _COMPARE_S, problem
        if problem and final is None and now_s >= self._warn_at_s.get(problem.cause, now_s):
            self._warn_at_s[problem.cause] = now_s + _WARN_S
            job.notify(WarningMessage(str(problem), WarningLevel.JOB))
        return problem

    def _report_expiry_gap(self, shards: Sequence[ShardStatus]) -> str:
        """Log a new gap that has expired most embeddings, and return the warning for the latest gap of this run, or ""."""
        job = self.coordinator.job
        latest = max(shards, key=lambda shard: shard.refilled_us, default=None)
        if latest is None or not latest.expiry_gap:
            return self._expiry_gap

        warning = f"{latest.expiry_gap}; {GAP_ADVICE}"
        now_s = job.clock.monotonic_s()
        if warning != self._expiry_gap and now_s >= self._gap_warning_due_s:
            self._gap_warning_due_s = now_s + _WARN_S
            job.notify(WarningMessage(warning, WarningLevel.JOB))
        self._expiry_gap = warning
        return warning

    def _compare_with_baseline(
        self, shards: Sequence[ShardStatus], final: ProgressiveMetrics | None = None
    ) -> Underperformance | None:
        """Compare the model with the base-rate baseline. Until the metrics are final, a recent result is reused."""
        job = self.coordinator.job
        plan = self.coordinator.plan
        now_s = job.clock.monotonic_s()
        due_s, underperformance = self._cached_underperformance
        if final is not None or now_s >= due_s:
            metrics = final or restore_metrics(
                job.members.cached_merged_state(), plan.train.metrics
            )
            # Only the single-process fleet pauses at checkpoints.
            setup = training_setup(
                plan,
                in_one_process=job.fleet.stops_at_checkpoints,
                staleness=plan.cluster.staleness,
            )
            underperformance = diagnose(plan, metrics, WorkerSkew.from_shards(shards), setup)
            self._cached_underperformance = now_s + _COMPARE_S, underperformance
        return underperformance

    def metrics(self) -> ProgressiveMetrics:
        """Return the progressive validation metrics that the workers have reported so far."""
        job = self.coordinator.job
        state = job.members.merged_state()
        if state is not None and (deleted := job.deletions.current.ids):
            state = WorkerState.decode(without_deleted_groups(state.encode(), deleted))
        return restore_metrics(state, job.plan.train.metrics)

    def progress(self, *, ended: bool, stopped: bool = False) -> RunProgress:
        """Return the progress from the latest reports.

        ended, stopped: Whether training has reached the end of the stream, or was stopped before it. Either makes the
            result final, so that it uses no cached metrics.
        """
        job = self.coordinator.job
        is_final = ended or stopped
        shards = shard_statuses(self.coordinator)

        worker_state = job.members.merged_state() if is_final else job.members.cached_merged_state()
        metrics = restore_metrics(worker_state, job.plan.train.metrics)
        progress = self._progress_of_stream(worker_state or WorkerState({}))
        progress.state = self._state(ended=ended, stopped=stopped)

        _add_metrics(progress, metrics)
        self._add_workers(progress, is_final=is_final)
        self._add_loop(progress)
        self._add_shards(progress, shards)
        self._add_store(progress)
        self._add_publishing(progress)

        final_metrics = metrics if is_final else None
        progress.loop_problem = self._diagnose_closed_loop(final_metrics)
        progress.underperformance = self._compare_with_baseline(shards, final_metrics)
        return progress

    def _progress_of_stream(self, worker_state: WorkerState) -> RunProgress:
        """Return a report with the counts of the records that were read. Its other fields have their defaults."""
        job = self.coordinator.job
        return RunProgress(
            elapsed_s=job.clock.monotonic_s() - self._began_s,
            recipe=explained_decisions(job.plan.recipe, job.plan.mode),
            examples=worker_state.examples,
            examples_before=self._examples_before,
            passes=worker_state.passes.pass_count_summary() if worker_state.passes else None,
            quarantined=dict(worker_state.quarantine.reasons),
            drifting_columns=self.coordinator.drifting_columns,
            **worker_state.counters.counts(),
        )

    def _add_workers(self, progress: RunProgress, *, is_final: bool) -> None:
        """Fill in the workers' activity. `progress.state` must be set."""
        job = self.coordinator.job
        progress.workers = job.fleet.workers
        progress.active_workers = job.ownership.active.workers
        progress.idle_workers_reason = job.ownership.active.reason

        heartbeats = live_worker_heartbeats(job)
        if progress.state == "training":
            progress.examples_per_s = sum(heartbeat.examples_per_s for heartbeat in heartbeats)
            progress.history = self.coordinator.history

        if not is_final:
            stalls = stall_problems(progress.state, heartbeats, self._joining())
            progress.stall = next((problem.text for problem in stalls), "")

    def _add_loop(self, progress: RunProgress) -> None:
        """Fill in the progress of the user's own loop, if it trains the tables. `progress.state` must be set."""
        loop = self.coordinator.supervisor.loop_progress
        if loop is not None:
            progress.steps = loop.steps
            progress.examples = loop.examples
            progress.examples_per_s = loop.examples_per_s if progress.state == "training" else None

    def _add_shards(self, progress: RunProgress, shards: Sequence[ShardStatus]) -> None:
        progress.event_ts_us = max((shard.event_ts_us for shard in shards), default=0)
        progress.epoch = max((shard.epoch for shard in shards), default=0)
        progress.allocated_bytes = sum(shard.allocated_bytes for shard in shards)
        progress.skew = WorkerSkew.from_shards(shards)
        progress.expiry_gap = self._report_expiry_gap(shards)

        tables = sum_records(TableStats, chain.from_iterable(self._embedding_tables().values()))
        progress.rows = tables.rows
        progress.rows_admitted = tables.rows_admitted
        progress.rows_expired = tables.rows_expired

        state_tables = self._latest_state_tables()
        progress.state_rows = sum(table.rows for table in state_tables)
        self._catalog_watch.observe(shards, state_tables, self.coordinator.job.clock.monotonic_s())

    def _add_store(self, progress: RunProgress) -> None:
        store = self.coordinator.job.store.status()
        if store is not None:
            progress.store = store.state
            progress.saved_epoch = store.committed_epoch

    def _add_publishing(self, progress: RunProgress) -> None:
        job = self.coordinator.job
        hold = job.publishing.hold
        progress.is_publishing = job.publishing.is_enabled
        progress.held = () if hold is None else hold.reasons

        heartbeats = replica_heartbeats(job)
        replicas = [heartbeat.status for heartbeat in heartbeats]
        progress.staleness_s = job_staleness_s(heartbeats)
        progress.staleness_p50_s = _max_or_none(replica.staleness_p50_s for replica in replicas)
        progress.staleness_p99_s = _max_or_none(replica.staleness_p99_s for replica in replicas)

    def _state(self, *, ended: bool, stopped: bool) -> str:
        if ended:
            return "finished"
        if stopped:
            return "stopped"
        return self.target.state()

    def result(self, *, ended: bool) -> RunProgress:
        """Return the final progress after training has ended, querying each shard that is still reachable."""
        self.refresh_table_stats()
        self.coordinator.supervisor.poll_final_statuses()
        return self.progress(ended=ended, stopped=not ended)

    def digest(self) -> str:
        """Return a hash of all shards' state. Equal digests mean bit-identical models."""
        digest = xxhash.xxh3_128()
        for _, leader in sorted(self.coordinator.job.leaders.by_shard().items()):
            digest.update(leader.instance.port.digest().encode())
        return digest.hexdigest()


def _add_metrics(progress: RunProgress, metrics: ProgressiveMetrics) -> None:
    summary = summarize_metrics(metrics)
    progress.has_labels = metrics.spec.has_labels
    for name in LABEL_METRICS:
        setattr(progress, name, summary.get(name))
    progress.loop = {name: value for name, value in summary.items() if name.startswith("loop_")}

    ranking = metrics.ranking()
    if ranking is not None:
        progress.ranking = ranking.metrics()
    if metrics.retrieval is not None:
        progress.retrieval = metrics.retrieval.total()


def _max_or_none(seconds: Iterable[float | None]) -> float | None:
    return max((value for value in seconds if value is not None), default=None)


def _delete_verdict(coordinator: Coordinator) -> None:
    """Delete the verdict of an earlier run's guard, which a job without a guard would never update. An alarm stays."""
    job = coordinator.job
    try:
        delete_normal_verdict(job.store.require_store("the guard").location)
    except PsError as error:
        job.notify(
            WarningMessage(
                f"cannot delete the verdict of an earlier run: {error}", WarningLevel.GUARD
            )
        )
