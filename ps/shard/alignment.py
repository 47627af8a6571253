"""Event-time alignment, which keeps a job's workers at about the same event time in the stream (docs/design/parallel-training.md#alignment).

Workers train in shared windows of event time. Each worker reports the event times of its next records. When
all have finished the current window, the next one opens at the earliest reported time. Times are measured in
ticks of two seconds. The state is not saved, so workers report again after a failover.

A worker (also called a reader) repeats each report until the response is a Window:
- "waiting" requests a window for its next batch. The worker counts as "working" once it has one.
- "read" reports that it has read the batch's statistics. If the window has a barrier, the response comes only after all
  workers have read theirs, so that one worker's labels cannot leak into another's features.
- "idle" reports that it has no records, so the others do not wait for it.

The *horizon* is the latest tick whose events the shards may hold. A worker whose next record is earlier is *behind*. A
worker that times out is *skipped*: it trains up to the horizon on its own, and then rejoins the others.

For example, let the next records of the workers A and B have the ticks 10 and 12, and let their batches fill up after
the ticks 15 and 20. Once both are waiting, the window from 10 to 15 opens, unless a budget ends it earlier. The horizon
moves to 15 at once or, if the window has a barrier, after both workers have reported "read".
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

import numpy as np

from trilith.ps.kernels.counters import MOST_TICK, TICK_S

# A window holds at most this share of the records trained on so far, but at least one batch. A young model changes
# quickly, so it needs fresh gradients; a mature one tolerates a full batch from every worker.
_WINDOW_SHARE = 1 / 1_024
# The first steps of a new model are so large that even one batch in flight makes it oscillate.
# So the examples in flight are limited to this number, or to this share of the records trained on if that is more.
_FIRST_WINDOW = 64
_FIRST_SHARE = 1 / 8
# Statistics lack the other workers' events of the same window. So a window ends after 30 minutes, once it has _FIRST_WINDOW examples.
_LONGEST_TICKS = 1_800 // TICK_S
# Smaller batches cost more in calls than they gain in freshness.
_SMALLEST_BATCH = 8
# A report has ticks only at powers of two, so the true count of examples up to a tick is on average this much higher.
_UNREPORTED = 1.4
# The weight of the newest window in the moving average `spread_s`.
_SPREAD_RATE = 1 / 64

State = Literal["waiting", "read", "idle"]


@dataclass(frozen=True, slots=True)
class Membership:
    """A worker's partitions and the settings that keep workers close in event time, sent in its first report.

    partitions_in_job: The total over all workers. stage: Increases when the job moves on to other partitions.
    batch_size: The size that the workers share while the model is young. If None, each trains on full batches.
    drift_ticks: How many ticks a window extends beyond its first, at least. If None, the job's statistics and
        histories decide: a window is limited for their sake, and has a barrier if it spans several ticks.
    timeout_s: How long the other workers wait for an unresponsive worker.
    """

    partitions: tuple[str, ...]
    partitions_in_job: int
    stage: int
    batch_size: int | None
    drift_ticks: int | None
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Report:
    """A worker's report of its progress in event time. Times are in units of two seconds.

    reader: The worker's fencing token and first partition, which together identify its assignment.
    state: "waiting" for a time window, "read" after fetching its batch's statistics, or "idle".
    ticks: The event times of a waiting worker's 1st, 2nd, 4th, 8th, ... next example.
    fits_until: The latest event time up to which the worker's records fit into one batch.
    is_live: Whether the worker has ever caught up with a live stream, which limits how long it waits.
    """

    reader: tuple[int, str]
    state: State
    ticks: tuple[int, ...] = ()
    fits_until: int = 0
    is_live: bool = False
    membership: Membership | None = None


@dataclass(frozen=True, slots=True)
class Window:
    """A worker's permission to train on records up to the event time `end`, in units of two seconds.

    batch_size: The maximum number of examples per batch, or None for no limit.
    has_barrier: Whether the worker may push only after all workers have read their statistics.
    is_behind: Whether the shards may hold events that are later than the worker's records.
    """

    end: int
    batch_size: int | None = None
    has_barrier: bool = False
    is_behind: bool = False


class TrainedProgress(NamedTuple):
    """The number of records that the shard has applied, and the latest event time among them."""

    records: int
    event_ts_us: int
    examples: int = 0


@dataclass(slots=True)
class _WorkerState:
    """The aligner's record of one worker.

    state: A worker that has just registered counts as "working", so that the others wait for its first request.
    report: Its last "waiting" report, if any.
    is_skipped: Whether the other workers no longer wait for it.
    """

    partitions: set[str]
    last_report_s: float
    state: Literal["waiting", "working", "idle"] = "working"
    report: Report | None = None
    # Granted, and not yet fetched by the worker.
    window: Window | None = None
    # Whether the worker has yet to read its statistics, before which no worker may push.
    must_read: bool = False
    is_skipped: bool = False
    waiting_since_s: float = 0.0

    @property
    def tick(self) -> int | None:
        """The event time of the worker's next record in two-second ticks, as last reported."""
        return None if self.report is None else self.report.ticks[0]

    @property
    def is_live(self) -> bool:
        return self.report is not None and self.report.is_live


@dataclass(slots=True)
class Aligner:
    """A scheduler that keeps workers close together in event time. It has no clock or lock of its own.

    `version` increases whenever a waiting worker may be able to proceed. ps.status.ShardStatus explains the
    metrics `spread_s` and `batches_behind`.
    """

    version: int = 0
    spread_s: float = 0.0
    batches_behind: int = 0
    # The settings of the worker that registered last.
    _rules: Membership | None = None
    _readers: dict[tuple[int, str], _WorkerState] = field(default_factory=dict)
    # The partitions that must register before a stage's first window opens. It is 0 afterwards.
    _awaited_partitions: int = 0
    # The open window covers the ticks from `_begin` to `_window.end`. An end of -1 means that none has opened yet.
    _begin: int = 0
    _window: Window = Window(-1)
    # The time at which a worker began to wait for the others, or None if no worker is waiting.
    _blocked_s: float | None = None
    # The shards may hold events up to this tick.
    _horizon: int = -1

    def report(self, report: Report, now_s: float, trained: TrainedProgress) -> Window | None:
        """Record a worker's report, and return its next event-time window, or None if it must wait.

        A repeated report must omit `membership`, which would register the worker again.
        """
        records = trained.records
        if report.membership is not None:
            self._register_worker(report.reader, report.membership, now_s, trained)
            report = replace(report, membership=None)
        reader = self._readers.get(report.reader)
        if reader is None:
            # Its partitions have other owners, and the shards will reject its pushes.
            return Window(report.ticks[0] if report.ticks else 0, is_behind=True)

        reader.last_report_s = now_s
        if report.state == "waiting":
            self._request_window(reader, report, now_s)
        else:
            reader.must_read = False
        if report.state == "idle":
            reader.state = "idle"
            reader.window = None
            reader.is_skipped = False
        self._advance_window(now_s, records)

        window: Window | None
        if report.state == "waiting":
            # The worker collects the window that it was granted, by this call or by another worker's.
            window = reader.window
            reader.window = None
            if window is not None:
                window = self._grant_window(window, report, records)
        elif report.state == "read" and not reader.is_skipped and self._is_any_worker_reading():
            window = None  # it waits at the barrier
        else:
            # The open window only acknowledges the report.
            window = Window(self._window.end, is_behind=reader.is_skipped)

        if window is None and self._blocked_s is None:
            self._blocked_s = now_s
        return window

    def _grant_window(self, window: Window, report: Report, records: int) -> Window:
        """Update the worker skew metrics, and return the worker's time window with a batch size limit."""
        assert self._rules is not None  # noqa: S101  # a reader has joined
        ticks = [reader.tick for reader in self._readers.values() if reader.state != "idle"]
        slowest_tick = min(tick for tick in ticks if tick is not None)
        last_tick_of_batch = max(min(window.end, report.fits_until), report.ticks[0])
        spread_ticks = last_tick_of_batch - slowest_tick
        # No event time exceeds MOST_TICK, so a larger spread means that the workers are in different passes over the
        # stream. They are not compared.
        spread_s = spread_ticks * TICK_S if spread_ticks <= MOST_TICK else 0
        self.spread_s += _SPREAD_RATE * (spread_s - self.spread_s)
        if window.is_behind and self._rules.drift_ticks is None:
            self.batches_behind += 1

        size = self._rules.batch_size
        if window.has_barrier or size is None:
            return window
        working = sum(reader.state == "working" for reader in self._readers.values())
        share = batch_size_share(size, records, working)
        return replace(window, batch_size=share if share < size else None)

    def _register_worker(
        self, key: tuple[int, str], member: Membership, now_s: float, trained: TrainedProgress
    ) -> None:
        """Register a worker, and remove its partitions from their previous owners.

        A worker of an earlier stage is ignored. The first worker of a later stage discards all workers and the window.
        """
        if self._rules is not None and member.stage < self._rules.stage:
            return
        if self._rules is None or member.stage > self._rules.stage:
            self._readers.clear()
            self._window = Window(-1)
            self._awaited_partitions = 0
            # Some workers may have been behind when the job stopped or this shard failed, so the horizon starts at the
            # latest event that the shard has trained on.
            latest_tick = trained.event_ts_us // (TICK_S * 1_000_000) + 1  # ticks start at 1
            self._horizon = latest_tick if trained.records else -1
        self._rules = member
        self._blocked_s = None

        # A partition belongs to the worker with the highest fencing token, and in a tie to the joining worker.
        generation, _ = key
        joining = _WorkerState(set(member.partitions), last_report_s=now_s)
        for other_key, other in list(self._readers.items()):
            other_generation, _ = other_key
            if other_generation > generation:
                joining.partitions -= other.partitions
            elif not other.partitions.isdisjoint(member.partitions):
                other.partitions -= set(member.partitions)
                joining.is_skipped |= other.is_skipped
                if not other.partitions:
                    del self._readers[other_key]
        if joining.partitions:
            self._readers[key] = joining

        has_opened_window = self._window.end >= 0
        if not has_opened_window:
            self._awaited_partitions = member.partitions_in_job

    def _request_window(self, reader: _WorkerState, report: Report, now_s: float) -> None:
        """Mark a worker as waiting, or give it a window at once if it is skipped or fits into the open one."""
        # A repeated request keeps the window that was granted since the last one.
        if reader.window is not None and reader.report == report:
            return

        tick = report.ticks[0]
        window = self._window
        if reader.state == "idle":
            # Records that arrive late see the events that arrived before them, as they do with one worker.
            self._horizon = min(self._horizon, tick)
        if reader.state != "waiting":
            reader.waiting_since_s = now_s
        reader.report = report
        reader.window = None
        reader.must_read = False
        if tick >= self._horizon:
            reader.is_skipped = False  # a skipped worker rejoins once it has reached the horizon
        reader.state = "waiting"

        # A window with a barrier admits only the workers with which it opened.
        can_join_window = self._begin <= tick <= window.end and not window.has_barrier
        if reader.is_skipped:
            # It trains alone on the ticks before the horizon.
            reader.window = Window(self._horizon - 1, is_behind=True)
        elif can_join_window and not self._has_earlier_waiter():
            reader.window = Window(window.end, is_behind=self._is_behind(tick))
        if reader.window is not None:
            reader.state = "working"

    def _advance_window(self, now_s: float, records: int) -> None:
        """Skip workers that have timed out, and open the next time window if all others are ready."""
        assert self._rules is not None  # noqa: S101  # a reader has joined
        timeout_s = self._rules.timeout_s
        is_overdue = self._blocked_s is not None and now_s - self._blocked_s > timeout_s
        self._skip_slow_workers(now_s, timeout_s, is_overdue=is_overdue)

        if self._is_any_worker_reading():
            return
        is_barrier_closed = self._window.has_barrier and self._horizon < self._window.end
        if is_barrier_closed:
            # All workers have read their statistics, so they may push.
            self._horizon = self._window.end
            self._blocked_s = None
            self.version += 1

        awaited = self._awaited_workers()
        waiting = [reader for reader in awaited if reader.state == "waiting"]
        is_anyone_working = any(reader.state == "working" for reader in awaited)
        if is_anyone_working or not waiting:
            return

        joined_partitions = sum(len(reader.partitions) for reader in self._readers.values())
        if joined_partitions >= self._awaited_partitions or is_overdue:
            self._open_window(waiting, self._rules, records)

    def _awaited_workers(self) -> list[_WorkerState]:
        return [reader for reader in self._readers.values() if not reader.is_skipped]

    def _skip_slow_workers(self, now_s: float, timeout_s: float, *, is_overdue: bool) -> None:
        """Stop waiting for workers that no longer report, or that hold up a live stream for too long.

        is_overdue: Whether any worker has been blocked for longer than the timeout.
        """
        awaited = self._awaited_workers()
        live = [reader for reader in awaited if reader.state == "waiting" and reader.is_live]
        longest_waiter = min(live, key=lambda reader: reader.waiting_since_s, default=None)
        has_live_worker_timed_out = (
            longest_waiter is not None and now_s - longest_waiter.waiting_since_s > timeout_s
        )

        for reader in awaited:
            is_silent = reader.state != "idle" and now_s - reader.last_report_s > timeout_s
            delays_live_stream = has_live_worker_timed_out and _is_behind_in_event_time(
                reader, longest_waiter
            )
            if (is_overdue and is_silent) or delays_live_stream:
                reader.is_skipped = True
                reader.must_read = False
                self.version += 1

    def _open_window(self, waiting: list[_WorkerState], rules: Membership, records: int) -> None:
        """Open a window at the earliest reported tick, for all workers whose next record lies within it."""
        reports = [reader.report for reader in waiting if reader.report is not None]
        begin = min(report.ticks[0] for report in reports)
        end = _choose_window_end(begin, reports, rules, records)
        # Only statistics and histories need a barrier (drift_ticks is None). They have a resolution of one tick, so a
        # window of one tick has none.
        has_barrier = rules.drift_ticks is None and end > begin

        self._begin = begin
        self._window = Window(end, has_barrier=has_barrier)
        self._awaited_partitions = 0
        self._blocked_s = None

        for reader in waiting:
            if reader.tick is not None and reader.tick <= end:
                is_behind = self._is_behind(reader.tick)
                reader.window = Window(end, has_barrier=has_barrier, is_behind=is_behind)
                reader.state = "working"
                reader.must_read = has_barrier

        if not has_barrier:
            self._horizon = max(self._horizon, end)
        self.version += 1

    def _is_any_worker_reading(self) -> bool:
        return any(reader.must_read for reader in self._readers.values())

    def _is_behind(self, tick: int) -> bool:
        return tick < self._horizon

    def _has_earlier_waiter(self) -> bool:
        """Return whether an awaited worker waits with a record from before the open window."""
        return any(
            reader.state == "waiting" and reader.tick is not None and reader.tick < self._begin
            for reader in self._readers.values()
            if not reader.is_skipped
        )


def _choose_window_end(begin: int, reports: list[Report], rules: Membership, records: int) -> int:
    """Return the last tick of a window that opens at the tick `begin`.

    It is the earliest of three limits: no worker has more than one batch, all workers together stay within the budget
    of examples in flight, and statistics do not get too stale. However, it is at least `drift_ticks` after `begin`.
    """
    end = min(report.fits_until for report in reports)
    if rules.batch_size is not None:
        budget = _in_flight_budget(rules.batch_size, records, len(reports))
        end = min(end, _estimate_window_end_tick(reports, budget))

    if rules.drift_ticks is None:
        limit_for_statistics = max(
            begin + _LONGEST_TICKS, _estimate_window_end_tick(reports, _FIRST_WINDOW)
        )
        end = min(end, limit_for_statistics)
    return max(end, begin + (rules.drift_ticks or 0))


def batch_size_share(batch_size: int, records: int, workers: int) -> int:
    """Return the batch size of each of several workers, if a model has trained on this many records."""
    share = int(_in_flight_budget(batch_size, records, workers)) // max(workers, 1)
    return min(max(share, 1), batch_size)


def _in_flight_budget(batch_size: int, records: int, workers: int) -> float:
    """Return how many examples all workers together may have in flight."""
    usual = max(batch_size, records * _WINDOW_SHARE, _SMALLEST_BATCH * workers)
    return min(usual, max(_FIRST_WINDOW, records * _FIRST_SHARE))


def _is_behind_in_event_time(reader: _WorkerState, waiting: _WorkerState | None) -> bool:
    """Return whether `reader` is behind the worker `waiting`. An idle worker is not, and one without a tick is."""
    if waiting is None or waiting.tick is None or reader.state == "idle":
        return False
    return reader.tick is None or reader.tick < waiting.tick


def _estimate_window_end_tick(reports: list[Report], examples: float) -> int:
    """Estimate the event time, in ticks, up to which the workers together have this many examples."""
    ticks = np.concatenate([report.ticks for report in reports])
    # A worker reports its 1st, 2nd, 4th, 8th, ... example, so its ticks add 1, 1, 2, 4, ... examples.
    added_examples = np.concatenate(
        [2.0 ** np.arange(-1, len(report.ticks) - 1).clip(0) for report in reports]
    )

    order = np.argsort(ticks, kind="stable")
    examples_up_to_tick = np.cumsum(added_examples[order]) * _UNREPORTED
    position = np.searchsorted(examples_up_to_tick, examples)
    if position < len(order):
        return int(ticks[order[position]])
    # The workers have fewer examples than that, so the result limits none of their batches.
    return max(report.fits_until for report in reports)
