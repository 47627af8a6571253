"""Watch the other jobs whose models this job serves: whether they are alive, and the verdicts of their guards."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import PsError
from trilith.base.redaction import redact_url
from trilith.cluster.coordinator.reports import Trainer
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease_record import newest_lease
from trilith.ps.store.records.verdict import read_verdict

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.reports import TrainerState
    from trilith.ps.store.location import Location
    from trilith.ps.store.records.lease_record import LeaseRecord
    from trilith.ps.store.records.verdict import GuardVerdict
    from trilith.serving.server.served_models import FollowedModel

_POLL_S = 1.0
# After this long without a response from its store, a job's state is unknown.
_UNANSWERED_S = 10.0
# A cluster needs a few seconds to start another coordinator, and may have to wait for capacity.
REPLACED_WITHIN_S = 30.0
# The grace period after two missed renewals.
_LATE_S = 2.0
# A job is assumed to renew its lease at least every lease / _RENEWALS_PER_LEASE + _PAUSE_S seconds. That is the
# interval of the first release, plus the pause between two of its checks. A shorter interval applies once it is measured.
_RENEWALS_PER_LEASE = 4
_PAUSE_S = 5.0
# Renewals that are closer together than this are not periodic: the holder was updating the record.
_SHORTEST_INTERVAL_S = 4.0


class VerdictReport(NamedTuple):
    """The result of reading a job's store. `verdict` is None if the job's guard has never judged its model."""

    verdict: GuardVerdict | None


class TrainerLeaseMonitor:
    """A read-only monitor of the lock that a job holds on its checkpoint store. Not thread-safe.

    The death of a local process is seen at once. For a remote process, the time since it last renewed the
    lock is measured on this process's clock, so clock skew does not matter.
    """

    def __init__(self, job: str, location: Location, clock: Clock) -> None:
        self._job = job
        self._location = location
        self._clock = clock
        self._newest: LeaseRecord | None = None
        # The time of the last renewal on this process's monotonic clock, and the measured interval between renewals.
        self._last_renewal_s = 0.0
        self._every_s: float | None = None

    def poll(self) -> Trainer:
        """Return the job's current state. Raises StoreUnavailableError."""
        _, record = newest_lease(self._location)
        url = redact_url(self._location.url)
        if record is None:
            return Trainer(self._job, url, "unknown")

        if record != self._newest:
            self._observe_lease(record)
        silent_s = self._clock.monotonic_s() - self._last_renewal_s
        state = self._trainer_state(record, silent_s)
        return Trainer(
            job=self._job,
            store=url,
            state=state,
            host=record.holder.host,
            pid=record.holder.pid,
            silent_s=silent_s,
            ended_us=record.renewed_us if state == "ended" else None,
        )

    def _observe_lease(self, record: LeaseRecord) -> None:
        """Record a lease record that differs from the previous one, which shows a renewal or a new holder."""
        before = self._newest
        self._newest = record
        self._last_renewal_s = self._clock.monotonic_s()
        # The first record may be old, but its timestamp is comparable only if it comes from this machine. A different
        # nonce means a new holder, whose renewal interval is not known yet.
        if before is None:
            if record.holder.is_same_machine_and_boot():
                self._last_renewal_s -= max(0.0, (self._clock.now_us() - record.renewed_us) / 1e6)
        elif before.holder.nonce != record.holder.nonce:
            self._every_s = None
        else:
            every_s = (record.renewed_us - before.renewed_us) / 1e6  # both on the holder's clock
            if every_s >= _SHORTEST_INTERVAL_S:
                self._every_s = every_s

    def _trainer_state(self, record: LeaseRecord, silent_s: float) -> TrainerState:
        lease_s = record.lease_us / 1e6
        # None means that this machine cannot see the holder's process.
        is_running = record.holder.is_running()
        if record.released:
            return "ended"
        if is_running is False:
            is_replaced = record.holder.is_replaced_on_failure and silent_s < REPLACED_WITHIN_S
            return "replacing" if is_replaced else "vanished"
        if silent_s > lease_s and is_running is None:
            return "vanished"

        usual_s = lease_s / _RENEWALS_PER_LEASE + _PAUSE_S
        every_s = min(self._every_s or usual_s, usual_s)
        return "silent" if silent_s > 2 * every_s + _LATE_S else "alive"


class TrainerMonitors:
    """Monitors whether the jobs that train the served models are alive, with one thread per job. Thread-safe."""

    def __init__(self, clock: Clock, stopped: threading.Event) -> None:
        self._clock = clock
        self._stopped = stopped
        self._lock = threading.Lock()
        # The key is a model's name and the version that added it, so a model that is added again gets a new thread.
        self._watches: dict[tuple[str, int], _MonitorThread] = {}

    def monitor(self, models: Iterable[FollowedModel]) -> None:
        """Start monitoring the training jobs of these models, and stop monitoring all others."""
        wanted = {(model.name, model.added): model for model in models}
        with self._lock:
            for key in self._watches.keys() - wanted.keys():
                self._watches.pop(key).is_wanted = False
            for key in wanted.keys() - self._watches.keys():
                watch = self._watches[key] = _MonitorThread(wanted[key], self._clock)
                threading.Thread(
                    target=watch.run, args=(self._stopped.wait,), name="trainer", daemon=True
                ).start()

    def trainer_of(self, name: str) -> Trainer | None:
        """Return the state of the job that trains a model, or None if it has not been checked yet."""
        watch = self._watch_of(name)
        return None if watch is None else watch.current_status()

    def verdict_of(self, name: str) -> VerdictReport | None:
        """Return the last report on a model, or None if no other job trains it, or its store has not been read yet."""
        watch = self._watch_of(name)
        return None if watch is None else watch.verdict_report

    def _watch_of(self, name: str) -> _MonitorThread | None:
        with self._lock:
            watches = [watch for (known, _), watch in self._watches.items() if known == name]
        return watches[0] if watches else None


class _MonitorThread:
    """The monitor thread of one job. It exits when `is_wanted` becomes False."""

    def __init__(self, model: FollowedModel, clock: Clock) -> None:
        self.is_wanted = True
        self.verdict_report: VerdictReport | None = None
        self._model = model
        self._clock = clock
        self._last_status: Trainer | None = None
        self._last_status_s = clock.monotonic_s()

    def current_status(self) -> Trainer | None:
        """Return the training job's last polled status, with the state "unknown" if the poll is too old."""
        status = self._last_status
        ago_s = self._clock.monotonic_s() - self._last_status_s
        if ago_s <= _UNANSWERED_S:
            return status
        status = status or Trainer(self._model.name, redact_url(self._model.store), "unknown")
        return replace(status, state="unknown")

    def run(self, wait: Callable[[float], bool]) -> None:
        monitor: TrainerLeaseMonitor | None = None
        while self.is_wanted:
            try:
                if monitor is None:
                    location = open_location(self._model.store)
                    monitor = TrainerLeaseMonitor(self._model.name, location, self._clock)
                self._last_status = monitor.poll()
                self._last_status_s = self._clock.monotonic_s()
                self.verdict_report = VerdictReport(read_verdict(location))
            except PsError:
                pass  # current_status() reports a lasting failure, and the replicas report its reason
            if wait(_POLL_S):
                return
