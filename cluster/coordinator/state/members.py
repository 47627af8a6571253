"""The latest heartbeats of workers and replicas, and the merged state of all workers."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace
from math import inf
from operator import is_not
from typing import TYPE_CHECKING

from trilith.base.stopwatch import Stopwatch
from trilith.cluster.coordinator.pace import max_metrics_age_s
from trilith.worker.accounting.merging import merge_states

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.clock import Clock
    from trilith.ps.stream import Positions
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat


@dataclass(frozen=True, slots=True)
class _MergedStateCache:
    """The workers' combined offsets and metrics, cached with the inputs and the time they were read."""

    states: list[WorkerState]
    state: WorkerState | None
    at_s: float

    def is_merged_from(self, states: list[WorkerState]) -> bool:
        """Return whether the states are the same objects as before. New reports replace them instead of changing them."""
        return len(states) == len(self.states) and not any(
            map(is_not, states, self.states, strict=True)
        )


@dataclass(slots=True)
class _MergeInputs:
    """The inputs from which the offsets and metrics of all workers are combined.

    carried: The totals from the checkpoint and from partition assignments that have ended.
    since: The generation of the oldest assignment that counts. Older ones were rolled back or are already in `carried`.
    prior_examples: The examples in the job's total that the shards' own count does not include.
    counted: The highest offset of each partition up to which workers have reported metrics.
    last: Each worker's latest heartbeat.
    reset_s: When these inputs replaced the previous ones.
    polled_s: When the latest poll of the shards began.
    expected, due_s: Both the shards' and the workers' count of examples must reach `expected` by the time `due_s`.
    corrected: The true count of examples while that of the workers is wrong, and otherwise None.
    """

    carried: WorkerState | None = None
    since: int = 0
    prior_examples: int = 0
    reset_s: float = -inf
    polled_s: float = -inf
    expected: int = 0
    due_s: float = -inf
    corrected: int | None = None
    counted: Positions = field(default_factory=dict)
    last: dict[int, WorkerHeartbeat] = field(default_factory=dict)
    merged: _MergedStateCache | None = None

    def states(self) -> list[WorkerState]:
        reported = [self.carried, *(report.state for report in self.last.values())]
        return [state for state in reported if state is not None]


# A process that is silent for longer counts as gone. If it returns, it is told what it missed.
HEARD_WITHIN_S = 10.0
# Heartbeats and queries come more often, so a longer gap means that this process was paused.
_POLL_S = 2.0
# Workers report a batch within a second, so a count that lags for this long is wrong.
_REPORT_S = 3.0


class Members:
    """A thread-safe registry of heartbeats, which also combines the workers' offsets and metrics.

    A worker reports running totals for its current assignment. The job's totals are the latest of those from each
    worker, plus the carried totals of earlier assignments. `_changed` guards the state, and wakes waiters at every
    heartbeat.
    """

    def __init__(self, clock: Clock, workers: float = inf, replicas: float = inf) -> None:
        self._worker_count = workers
        self._replica_count = replicas
        self._clock = clock
        self._changed = threading.Condition()
        # Time in which this process was paused does not count as silence of others.
        self._stopwatch = Stopwatch(clock, _POLL_S)
        # Each process's latest heartbeat and its arrival time.
        self._workers: dict[int, tuple[WorkerHeartbeat, float]] = {}
        self._replicas: dict[int, tuple[ReplicaHeartbeat, float]] = {}
        self._counting = _MergeInputs()
        # The number of heartbeats that have reported training.
        self.changes = 0
        # Taken before _changed. Heartbeats do not wait for a merge.
        self._merge_lock = threading.Lock()

    def reset(self, carried: WorkerState | None, since: int) -> None:
        """Reset the workers' combined metrics to `carried`, and ignore assignments older than `since`."""
        prior = 0 if carried is None else carried.prior_examples or 0
        with self._changed:
            self._counting = _MergeInputs(
                carried, since, prior_examples=prior, reset_s=self._clock.monotonic_s()
            )

    def record_applied(self, examples: int, polled_s: float, *, is_paused: bool = False) -> None:
        """Check the workers' count against a poll of the shards (docs/design/control-plane.md#count-of-examples).

        Counts that a worker has not yet reported die with it, so the shards' count is the true one.

        examples: The number of examples that the shards have applied.
        polled_s: When the poll began. A poll from before the last reset() is ignored.
        is_paused: Whether the workers are paused. If so, the counts must be equal. If not, a poll that began
            before the previous one is ignored too.
        """
        with self._changed:
            counting = self._counting
            is_superseded = polled_s < counting.polled_s and not is_paused
            if is_superseded or polled_s < counting.reset_s:
                return

            counting.polled_s = max(polled_s, counting.polled_s)
            applied = counting.prior_examples + examples
            reported = sum(state.examples for state in counting.states())

            # During training, the counts differ by the batches in flight. They are wrong only if one of them
            # has not reached what the other had _REPORT_S ago.
            must_match = is_paused or counting.corrected is not None
            if polled_s >= counting.due_s:
                must_match |= min(reported, applied) < counting.expected
                counting.expected = max(reported, applied)
                counting.due_s = polled_s + _REPORT_S
            # The shards' count overrides that of the workers until both agree again.
            counting.corrected = applied if must_match and reported != applied else None

    def resize(self, workers: int, replicas: int) -> None:
        """Forget and ignore the processes beyond these numbers. The metrics of removed workers are kept."""
        with self._changed:
            self._worker_count = workers
            self._replica_count = replicas
            self._workers = {n: beat for n, beat in self._workers.items() if n < workers}
            self._replicas = {n: beat for n, beat in self._replicas.items() if n < replicas}

    def record(self, report: WorkerHeartbeat) -> None:
        with self._changed:
            if report.worker < self._worker_count:
                self._workers[report.worker] = (report, self._stopwatch.elapsed_s())
            self._record_worker_state(report)
            self._changed.notify_all()

    def record_replica(self, report: ReplicaHeartbeat) -> None:
        with self._changed:
            if report.replica < self._replica_count:
                self._replicas[report.replica] = (report, self._stopwatch.elapsed_s())
            self._changed.notify_all()

    def last_heartbeat(self, number: int) -> WorkerHeartbeat | None:
        entry = self._workers.get(number)
        if entry is None:
            return None
        heartbeat, _ = entry
        return heartbeat

    def recent_heartbeats(self, seconds: float) -> dict[int, WorkerHeartbeat]:
        """Return the latest heartbeat of each worker that has sent one in the last `seconds`."""
        with self._changed:
            since_s = self._stopwatch.elapsed_s() - seconds
            return {n: report for n, (report, at_s) in self._workers.items() if at_s >= since_s}

    def worker_heartbeats(self) -> dict[int, WorkerHeartbeat]:
        with self._changed:
            return {number: report for number, (report, _) in sorted(self._workers.items())}

    def replica_heartbeats(self, within_s: float | None = None) -> list[ReplicaHeartbeat]:
        """Return each replica's latest heartbeat in order, optionally only if it is at most `within_s` old."""
        with self._changed:
            now_s = self._stopwatch.elapsed_s()
            return [
                report
                for _, (report, at_s) in sorted(self._replicas.items())
                if within_s is None or now_s - at_s <= within_s
            ]

    def silent_processes(self) -> dict[str, str]:
        """Return a message for each process that has been silent for too long, by name."""
        with self._changed:
            now_s = self._stopwatch.elapsed_s()
            heard_s = {f"worker-{number}": at_s for number, (_, at_s) in self._workers.items()}
            heard_s |= {f"replica-{number}": at_s for number, (_, at_s) in self._replicas.items()}
        return {
            name: f"no heartbeat for {now_s - at_s:.0f} s"
            for name, at_s in heard_s.items()
            if now_s - at_s > HEARD_WITHIN_S
        }

    def merged_state(self) -> WorkerState | None:
        """Return the merged state of all workers as reported so far, or None if there is none."""
        with self._merge_lock:
            with self._changed:
                counting = self._counting
                now_s = self._stopwatch.elapsed_s()
                states = counting.states()
                cached = counting.merged

            # Merge again only if a worker has reported a new state.
            if cached is not None and not cached.is_merged_from(states):
                cached = None
            state = merge_states(states) if cached is None else cached.state

            # Set the count of examples in a new merge, and in a cached one if a correction has changed it.
            examples = counting.corrected
            if examples is None:
                examples = sum(part.examples for part in states)
            if state is not None and (cached is None or state.examples != examples):
                state = replace(state, examples=examples, prior_examples=counting.prior_examples)
            counting.merged = _MergedStateCache(states, state, now_s)
        return state

    def cached_merged_state(self) -> WorkerState | None:
        """Return the merged worker state, possibly cached. Use it for status reports, not checkpoints."""
        with self._changed:
            cached = self._counting.merged
            reports = self._counting.last.values()
            if (
                cached is not None
                and self._stopwatch.elapsed_s() - cached.at_s < max_metrics_age_s(len(reports))
                and any(report.phase == "learning" for report in reports)
            ):
                return cached.state
        return self.merged_state()

    def states(self) -> list[WorkerState]:
        """Return the separate sets of stream offsets and metrics that merged_state() combines."""
        with self._changed:
            return self._counting.states()

    def progress(self) -> tuple[int, int]:
        """Return the number of examples trained on, and the latest event time of the current assignments."""
        with self._changed:
            carried = self._counting.carried
            reports = self._counting.last.values()
            examples = sum(report.examples for report in (carried, *reports) if report is not None)
            return examples, max((report.event_ts_us for report in reports), default=0)

    @property
    def prior_examples(self) -> int:
        """The examples in the job's total that the shards' own count does not include."""
        return self._counting.prior_examples

    @property
    def metrics_positions(self) -> Positions:
        """The stream offsets up to which workers have reported metrics since the last reset(), as a copy."""
        with self._changed:
            return dict(self._counting.counted)

    def wait_for_metrics(self, positions: Mapping[str, int], timeout_s: float) -> bool:
        """Wait until workers have reported metrics up to these stream offsets. Return False on timeout."""

        def has_reached_positions() -> bool:
            counted = self._counting.counted
            return all(
                counted.get(partition, 0) >= offset for partition, offset in positions.items()
            )

        with self._changed:
            return self._changed.wait_for(has_reached_positions, timeout_s)

    def wait_for_heartbeat(self, timeout_s: float) -> None:
        with self._changed:
            self._changed.wait(timeout_s)

    def wait_for(self, holds: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until `holds` is true, checking after each heartbeat. Return False on timeout.

        `holds` runs under the lock, so it must not call merged_state().
        """
        with self._changed:
            return self._changed.wait_for(holds, timeout_s)

    def _record_worker_state(self, report: WorkerHeartbeat) -> None:
        """Record a worker's totals for its assignment, which replace its earlier totals for that assignment."""
        counting = self._counting
        if report.generation is None or report.generation < counting.since:
            return

        before = counting.last.get(report.worker)
        is_new_assignment = before is None or _assignment_key(before) != _assignment_key(report)
        if before is not None and _is_late(report, before):
            return

        if is_new_assignment and report.continues:
            # This worker's state includes everything that was counted before.
            counting.carried = None
            counting.since = report.generation
            counting.last.clear()
        elif is_new_assignment and before is not None:
            # The worker now counts from zero, so carry over the totals of its previous assignment.
            states = [state for state in (counting.carried, before.state) if state is not None]
            counting.carried = merge_states(states)

        if before is None or _shows_training(report, before):
            self.changes += 1
        counting.last[report.worker] = report
        for partition, offset in report.counted.items():
            if partition not in counting.counted or offset > counting.counted[partition]:
                counting.counted[partition] = offset


def _shows_training(report: WorkerHeartbeat, before: WorkerHeartbeat) -> bool:
    return report.examples != before.examples or report.counted != before.counted


def _is_late(report: WorkerHeartbeat, known: WorkerHeartbeat) -> bool:
    """Return whether a heartbeat was sent before the same worker's `known` one."""
    if _assignment_key(report) != _assignment_key(known):
        # An older assignment has ended, and its state is already carried.
        return (report.generation or 0) < (known.generation or 0)
    return report.examples < known.examples and report.counted != known.counted


def _assignment_key(report: WorkerHeartbeat) -> tuple[str, int | None]:
    return report.process, report.generation
