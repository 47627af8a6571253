"""The part that all guards share: collect the workers' statistics, and save the baseline and the verdict."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.base import phrases
from trilith.base.errors import CorruptFileError, FileMissingError, PsError, error_signature
from trilith.cluster.coordinator.pace import heartbeat_interval_s, heartbeat_scan_interval_s
from trilith.ingest.errors import WorkerError
from trilith.ingest.stream.offset_ranges import subtract_ranges
from trilith.ps.store.names import GUARD, VERDICT
from trilith.ps.store.records.verdict import (
    GuardVerdict,
    delete_normal_verdict,
    read_verdict,
    write_verdict,
)
from trilith.worker.errors import GuardError
from trilith.worker.guard.guard import Guard, RollbackState, encode_guard, restore_guard
from trilith.worker.guard.observation import ObservedColumns
from trilith.worker.guard.window_metrics import OF_SERVED
from trilith.worker.guard.windows import GuardWindows

if TYPE_CHECKING:
    from collections.abc import Hashable

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.reports import GuardStatus, Problem
    from trilith.worker.guard.observation import Observation
    from trilith.worker.guard.settings import GuardSection
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# Poll as often as workers report their data statistics, which is twice a second.
_POLL_S = 0.5
# A worker without a heartbeat for this long may be dead, so the guard does not take its silence for an idle stream.
_SILENT_S = 2.0
# The minimum time between two saves of the baseline, which is the guard's statistics of normal data.
_SAVE_S = 60.0


class StreamWatch(ABC):
    """Checks the data and the predictions of a job's workers. A subclass decides what an alarm does.

    Only status(), problems() and accept_alarm() are thread-safe.
    """

    def __init__(self, coordinator: Coordinator, plan: GuardSection) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job
        self._plan = plan
        job_plan = coordinator.plan
        columns = ObservedColumns.from_layout(
            job_plan.examples.features.layout, job_plan.train.metrics
        )
        switch = coordinator.history_switch
        until_us = None if switch is None else switch.until_us
        self._guard = Guard(columns, plan, until_us)
        self._windows = GuardWindows(columns, plan.window_s, until_us)

        # The index of the last guard window that was closed, or -1 before the first.
        self._latest_window = -1
        # The event time at which the latest normal guard window began, or 0 before the first.
        self._good_until_us = 0
        self._saved_verdict: GuardVerdict | None = None
        # Whether the saved verdict is an alarm of an earlier run, which this run has neither confirmed nor ended.
        self._has_restored_alarm = False
        self._acceptance_requested = threading.Event()

        self._polled_s = self._job.clock.monotonic_s()
        self._saved_s: float | None = None
        # Whether the last attempt to save the baseline failed.
        self._is_save_pending = False
        self._reported: set[str] = set()

    def run(self) -> None:
        """Check the training data for anomalies until the job stops."""
        job = self._job
        while not job.lifecycle.stopped.wait(
            max(_POLL_S, heartbeat_scan_interval_s(job.fleet.workers))
        ):
            try:
                self.step()
            except (PsError, WorkerError) as error:
                is_over = job.lifecycle.stopped.is_set() or job.lifecycle.stop_if_replaced(error)
                if not is_over:
                    self._warn_once(str(error))

    @abstractmethod
    def step(self) -> None:
        """Check the workers' latest data statistics for anomalies, and act on them."""

    def status(self) -> GuardStatus | None:
        """Return the state of publishing, or None if the job publishes nothing."""
        return None

    @abstractmethod
    def problems(self) -> list[Problem]:
        """Return the health problems that status() does not show."""

    def accept_alarm(self) -> None:
        """End any alarm and its hold within a second, and accept the data from now on as normal."""
        self._acceptance_requested.set()

    def _accept_as_normal(self) -> None:
        self._guard.accept_as_normal()
        self._has_restored_alarm = False

    def _close_window(self, number: int, seen: Observation) -> None:
        self._guard.close_window(number, seen)
        self._latest_window = number
        if not self._guard.alarms:
            self._good_until_us = round(number * self._plan.window_s * 1e6)

    def _collect_worker_statistics(self) -> dict[Hashable, WorkerHeartbeat]:
        """Record the workers' data statistics, and return the heartbeats of the workers that are training.

        Statistics and heartbeats are keyed by their *source*, which is a worker's process and assignment generation.
        """
        job = self._job
        awaited = set(job.ownership.taking_turns())
        self._windows.waits_for_all = bool(awaited)
        live: dict[Hashable, WorkerHeartbeat] = {}
        now_s = job.clock.monotonic_s()
        passed_s = now_s - self._polled_s
        self._polled_s = now_s

        recently_heard = job.members.recent_heartbeats(
            _SILENT_S + heartbeat_interval_s(job.fleet.workers)
        )
        latest = job.members.worker_heartbeats()
        switch = self._coordinator.history_switch
        # First record the final statistics of the history stage, whose heartbeats newer ones may have replaced.
        while switch is not None and switch.heartbeats:
            _, last = switch.heartbeats.popitem()
            if last.observed is not None:
                self._windows.record((last.process, last.generation), last.observed)

        for worker, heartbeat in latest.items():
            if heartbeat.observed is None:
                continue
            source = heartbeat.process, heartbeat.generation
            self._windows.record(source, heartbeat.observed)
            if heartbeat.phase == "learning" and worker in recently_heard:
                live[source] = heartbeat
                self._windows.add_idle_time(source, passed_s)
                awaited.discard(worker)
        # If workers take turns, return no heartbeats until all have sent statistics. Otherwise the guard would mistake
        # a missing worker's batches for a drop in traffic.
        return {} if awaited else live

    def _warn_once(self, error: str, context: str = "") -> None:
        """Log an error, unless it has already been logged since the guard last saved its baseline."""
        if error_signature(error) not in self._reported:
            self._reported.add(error_signature(error))
            self._job.notify(f"{phrases.GUARD_PREFIX} {context}{error}")

    def _load_baseline(self) -> None:
        """Restore the baseline and any alarm from the store, if it has them. Raises StoreError."""
        job = self._job
        location = job.store.require_store("the guard").location
        with suppress(FileMissingError):
            try:
                restore_guard(self._guard, location.read(GUARD))
            except GuardError as error:
                job.notify(f"{phrases.GUARD_PREFIX} starting with a new baseline: {error}")
                delete_normal_verdict(location)

        # Serving jobs identify an alarm by its start, so a restart must continue the stored one.
        with suppress(CorruptFileError):  # The next verdict replaces a damaged one.
            verdict = read_verdict(location)
            if verdict is not None and verdict.reasons:
                self._saved_verdict = verdict
                self._has_restored_alarm = True

    def _save_baseline(self, *, at_once: bool = False) -> None:
        """Save the anomaly baseline to the store, at most once per _SAVE_S seconds unless `at_once`."""
        job = self._job
        now_s = self._job.clock.monotonic_s()
        was_just_saved = self._saved_s is not None and now_s - self._saved_s < _SAVE_S
        if job.plan.store is None or (was_just_saved and not at_once):
            return
        self._saved_s = now_s
        try:
            with job.store.require_store("the guard").location.writer(GUARD) as file:
                file.write(encode_guard(self._guard))
        except PsError as error:
            self._is_save_pending = True
            self._warn_once(str(error), "cannot save the baseline: ")
        else:
            self._is_save_pending = False
            self._reported.clear()

    def _update_rollback_state(self, *, has_alarm: bool) -> None:
        """Make a rollback due if the shards train on bad data. Save that, and retry a save that has failed."""
        guard = self._guard
        before = guard.rollback
        if before is RollbackState.BEGUN:
            guard.rollback = self._state_of_interrupted_rollback()
            if guard.rollback is RollbackState.DONE:
                self._report_rollback("an interrupted rollback has taken effect")

        # `has_bad_data` is false if the alarms involve only a drop in traffic or the served predictions.
        has_bad_data = has_alarm and guard.has_bad_data
        # The model's metrics may stay anomalous for a while after a rollback.
        is_rolled_back = guard.rollback is RollbackState.DONE and not guard.has_anomalous_records
        if has_bad_data and not is_rolled_back:
            guard.rollback = RollbackState.DUE

        if guard.rollback is not before or self._is_save_pending:
            self._save_baseline(at_once=True)

    def _state_of_interrupted_rollback(self) -> RollbackState:
        """Return whether a rollback is done or still due, after a crash or an error has interrupted it."""
        newest = self._job.store.newest
        if newest is None or subtract_ranges(self._guard.rollback_skips, newest.skips):
            return RollbackState.DUE
        return RollbackState.DONE

    def _report_rollback(self, outcome: str) -> None:
        """Report that the guard's latest rollback was committed."""
        self._job.notify(f"{phrases.GUARD_PREFIX} {outcome}")

    def _save_verdict(self) -> None:
        """Save the verdict if an alarm has begun or ended, so that other jobs that serve the model can act on it."""
        job = self._job
        if job.plan.store is None:
            return

        # Served predictions may come from other models, so they say nothing about this one.
        reasons = tuple(str(alarm) for alarm in self._guard.alarms if alarm.figure not in OF_SERVED)
        is_ready = self._guard.is_ready(self._latest_window)
        if reasons or (is_ready and self._guard.has_learned(self._latest_window)):
            self._has_restored_alarm = False

        saved = self._saved_verdict
        had_alarm = saved is not None and bool(saved.reasons)
        is_first_verdict = saved is None and is_ready
        is_due = is_first_verdict or had_alarm != bool(reasons)
        if self._has_restored_alarm or not is_due:
            return

        if reasons:
            self._store_verdict(GuardVerdict(reasons, job.clock.now_us(), self._good_until_us))
        else:
            self._store_verdict(GuardVerdict() if is_ready else None)

    def _store_verdict(self, verdict: GuardVerdict | None) -> None:
        """Replace the stored verdict. None deletes it, because the guard cannot judge the model yet."""
        location = self._job.store.require_store("the guard").location
        try:
            if verdict is None:
                location.delete([VERDICT])
            else:
                write_verdict(location, verdict)
        except PsError as error:
            self._warn_once(str(error), "cannot save the verdict: ")
        else:
            self._saved_verdict = verdict
