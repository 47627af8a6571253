"""The input and the stored state of the guard: collect the workers' statistics, and save the baseline and the verdict."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, PsError, error_signature
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.pace import heartbeat_interval_s, heartbeat_scan_interval_s
from trilith.ingest.errors import WorkerError
from trilith.ps.store.names import GUARD, VERDICT
from trilith.ps.store.records.verdict import (
    GuardVerdict,
    delete_normal_verdict,
    read_verdict,
    write_verdict,
)
from trilith.worker.errors import GuardError
from trilith.worker.guard.guard import Guard, encode_guard, restore_guard
from trilith.worker.guard.observation import ObservedColumns
from trilith.worker.guard.windows import GuardWindows

if TYPE_CHECKING:
    from collections.abc import Hashable

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.reports import GuardStatus, Problem
    from trilith.worker.guard.incident import Incident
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
        # The guard windows that were skipped up to the previous step(), because the job read them too quickly.
        self._unchecked = range(0)
        self._saved_verdict: GuardVerdict | None = None
        self._acceptance_requested = threading.Event()

        self._polled_s = self._job.clock.monotonic_s()
        self._saved_s: float | None = None
        # Whether the last attempt to save the baseline failed.
        self._is_save_pending = False
        self._saved_incident: Incident | None = None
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

    @abstractmethod
    def status(self) -> GuardStatus | None:
        """Return the state of publishing, or None if the job has no replicas."""

    @abstractmethod
    def problems(self) -> list[Problem]:
        """Return the health problems that status() does not show."""

    def accept_alarm(self) -> None:
        """End any alarm and its hold within a second, and accept the data from now on as normal."""
        self._acceptance_requested.set()

    def _take_acceptance(self) -> bool:
        """Return whether an operator has accepted the data since the last call, in this job or in a serving job."""
        if self._acceptance_requested.is_set():
            self._acceptance_requested.clear()
            return True

        saved = self._saved_verdict
        if saved is None or not saved.reasons:
            return False
        try:
            stored = read_verdict(self._job.store.require_store("the guard").location)
        except PsError as error:
            self._warn_once(str(error), "cannot read the verdict: ")
            return False
        return stored is not None and stored.is_accepted and stored.since_us == saved.since_us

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

    def _report_unchecked_windows(self) -> None:
        """Log that the job reads too quickly for the guard's checks. Once they resume, log the unchecked time range.

        `_windows` collects the skipped guard windows in a range, which this method clears once it is reported or
        ignored. Checks have resumed if the range has stopped growing and a later guard window has closed.
        """
        previously_skipped = self._unchecked
        skipped = self._windows.skipped
        is_suspension_logged = bool(previously_skipped)

        if not is_suspension_logged:
            # Do not report a single skipped guard window, which a worker's restart can cause. Also report nothing
            # while the guard is warming up, because it checks nothing then.
            if len(skipped) > 1 and self._guard.is_ready(skipped.start):
                self._job.notify(
                    WarningMessage(
                        "checks are suspended, because event time advances faster than the guard can follow",
                        WarningLevel.GUARD,
                    )
                )
            else:
                skipped = range(0)
        elif skipped == previously_skipped and self._latest_window >= skipped.stop:
            begin, end = (
                datetime.fromtimestamp(number * self._plan.window_s, UTC).isoformat()
                for number in (skipped.start, skipped.stop)
            )
            self._job.notify(
                WarningMessage(
                    "checks have resumed; if the unchecked events were bad, roll back with "
                    f"--skip-time {begin}/{end}",
                    WarningLevel.GUARD,
                )
            )
            skipped = range(0)
        self._unchecked = self._windows.skipped = skipped

    def _warn_once(self, error: str, context: str = "") -> None:
        """Log an error, unless it has already been logged since the guard last saved its baseline."""
        if error_signature(error) not in self._reported:
            self._reported.add(error_signature(error))
            self._job.notify(WarningMessage(f"{context}{error}", WarningLevel.GUARD))

    def _load_baseline(self) -> None:
        """Restore the baseline and any alarm from the store, if it has them. Raises StoreError."""
        job = self._job
        location = job.store.require_store("the guard").location
        with suppress(FileMissingError):
            try:
                restore_guard(self._guard, location.read(GUARD))
            except GuardError as error:
                job.notify(
                    WarningMessage(f"starting with a new baseline: {error}", WarningLevel.GUARD)
                )
                delete_normal_verdict(location)

        # Serving jobs identify an alarm by its start, so a restart must continue the stored one.
        with suppress(CorruptFileError):  # The next verdict replaces a damaged one.
            verdict = read_verdict(location)
            if verdict is not None and verdict.reasons:
                self._saved_verdict = verdict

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
            self._saved_incident = self._guard.incident
            self._reported.clear()

    def _save_incident(self) -> None:
        """Save the guard's state if its incident has changed, and retry a save that has failed."""
        if self._guard.incident != self._saved_incident or self._is_save_pending:
            self._save_baseline(at_once=True)

    def _save_verdict(self, reasons: tuple[str, ...]) -> None:
        """Save the verdict if an alarm has begun or ended, so that other jobs that serve the model can act on it."""
        job = self._job
        if job.plan.store is None:
            return

        is_ready = self._guard.is_ready(self._latest_window)
        saved = self._saved_verdict
        had_alarm = saved is not None and bool(saved.reasons)
        is_first_verdict = saved is None and is_ready
        if not is_first_verdict and had_alarm == bool(reasons):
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
