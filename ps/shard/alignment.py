"""Event-time alignment, which keeps a job's workers at about the same event time in the stream (docs/design/parallel-training.md#alignment).

Workers train in shared windows of event time. Each worker reports the event times of its next records. When
all have finished the current window, the next one opens at the earliest reported time. Times are measured in
ticks of two seconds. The state is not saved, so workers report again after a failover.

A worker (also called a reader) repeats each report until the response is a Window:
- "waiting" requests a window for its next batch, and implies that its earlier batches have read their statistics. The
  worker counts as "working" once it has a window.
- "read" reports that it has read its batch's statistics, if it cannot request the next window yet.
- "idle" reports that it has no records, so the others do not wait for it.

If a window has a *barrier*, neither "waiting" nor "read" gets a response until all workers have read their statistics.
A worker pushes only after that response, so that its labels cannot leak into another worker's features. If the barrier
opens and there is no window for a waiting worker, the response is BARRIER_PASSED.

The *horizon* is the latest tick whose events the shards may hold. A worker whose next record is earlier is *behind*. A
worker that times out is *skipped*: it trains up to the horizon on its own, and then rejoins the others.

For example, let the next records of the workers A and B have the ticks 10 and 12, and let their batches fill up after
the ticks 15 and 20. Once both are waiting, the window from 10 to 15 opens, unless a budget ends it earlier. The horizon
moves to 15 at once or, if the window has a barrier, after both workers have reported again.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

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
_Activity = Literal["waiting", "working", "idle"]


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


# These responses to "waiting" grant no window, so the worker must repeat its report. With the first, it may push its last
# batch. With the second, it was skipped while it was working, so the statistics that it read may include later events.
BARRIER_PASSED = Window(-1)
LEFT_BEHIND = Window(-1, is_behind=True)


class TrainedProgress(NamedTuple):
    """The number of records that the shard has applied, and the latest event time among them."""

    records: int
    event_ts_us: int
    examples: int = 0


@dataclass(slots=True, eq=False)
class _WorkerState:
    """The aligner's record of one worker. Only _Roster changes `state` and `is_skipped` of a registered worker.

    state: A worker that has just registered counts as "working", so that the others wait for its first request.
    report: Its last "waiting" report, if any.
    is_skipped: Whether the other workers no longer wait for it.
    """

    partitions: set[str]
    last_report_s: float
    state: _Activity = "working"
    report: Report | None = None
    # Granted, and not yet fetched by the worker.
    window: Window | None = None
    # BARRIER_PASSED or LEFT_BEHIND, until some response has given the worker this information.
    notice: Window | None = None
    is_skipped: bool = False
    waiting_since_s: float = 0.0

    @property
    def tick(self) -> int | None:
        """The event time of the worker's next record in two-second ticks, as last reported."""
        return None if self.report is None else self.report.ticks[0]

    @property
    def is_live(self) -> bool:
        return self.report is not None and self.report.is_live


class _Roster:
    """The registered workers, indexed by their states so that a report need not visit them all."""

    def __init__(self) -> None:
        self.by_key: dict[tuple[int, str], _WorkerState] = {}
        # The workers that are not skipped, by state. `early` has the waiting ones with a record from before the window.
        self.working = set[_WorkerState]()
        self.waiting = set[_WorkerState]()
        self.early = set[_WorkerState]()
        self.working_with_skipped = set[_WorkerState]()
        # The workers of a window whose barrier is closed, and those of them that have yet to read their statistics.
        self.at_barrier = set[_WorkerState]()
        self.reading = set[_WorkerState]()
        # The last reported tick of each worker that is not idle, and their cached minimum.
        self._ticks: dict[_WorkerState, int] = {}
        self._slowest_tick: int | None = None

    @property
    def slowest_tick(self) -> int:
        if self._slowest_tick is None:
            self._slowest_tick = min(self._ticks.values())
        return self._slowest_tick

    def set_state(self, worker: _WorkerState, state: _Activity, *, is_skipped: bool) -> None:
        """Change a worker's state, and index its latest report."""
        worker.state = state
        worker.is_skipped = is_skipped
        self.working.discard(worker)
        self.waiting.discard(worker)
        self.early.discard(worker)
        self.working_with_skipped.discard(worker)

        if state == "working":
            self.working_with_skipped.add(worker)
        if state != "idle" and not is_skipped:
            (self.working if state == "working" else self.waiting).add(worker)

        tick = None if state == "idle" else worker.tick
        if tick != self._ticks.get(worker):
            self._slowest_tick = None
            if tick is None:
                del self._ticks[worker]
            else:
                self._ticks[worker] = tick

    def remove(self, key: tuple[int, str]) -> None:
        worker = self.by_key.pop(key)
        self.set_state(worker, "idle", is_skipped=False)
        self.at_barrier.discard(worker)
        self.reading.discard(worker)


@dataclass(slots=True)
class Aligner:
    """A scheduler that keeps workers close together in event time. It has no clock or lock of its own.

    `version` increases whenever a report lets another worker proceed. ps.status.ShardStatus explains the metrics
    `spread_s` and `batches_behind`. Only a registration, the opening of a window and a timeout visit all workers.
    """

    version: int = 0
    spread_s: float = 0.0
    batches_behind: int = 0
    # The settings of the worker that registered last.
    _rules: Membership | None = None
    _workers: _Roster = field(default_factory=_Roster)
    # The workers whose last report has got no response.
    _unanswered: set[_WorkerState] = field(default_factory=set)
    # The partitions that must register before a stage's first window opens. It is 0 afterwards.
    _awaited_partitions: int = 0
    # The open window covers the ticks from `_begin` to `_window.end`. An end of -1 means that none has opened yet.
    _begin: int = 0
    _window: Window = Window(-1)
    # The time at which a worker began to wait for the others, or None if no worker is waiting.
    _blocked_s: float | None = None
    # No worker of a live stream has been waiting since before this time.
    _live_wait_s: float = math.inf
    # The shards may hold events up to this tick.
    _horizon: int = -1

    def report(self, report: Report, now_s: float, trained: TrainedProgress) -> Window | None:
        """Record a worker's report, and return its next event-time window, or None if it must wait.

        A repeated report must omit `membership`, which would register the worker again.
        """
        records = trained.records
        if report.membership is not None:
            self._register_worker(report.reader, report.membership, now_s, trained)
        workers = self._workers
        reader = workers.by_key.get(report.reader)
        if reader is None:
            # Its partitions have other owners, and the shards will reject its pushes.
            return Window(report.ticks[0] if report.ticks else 0, is_behind=True)

        reader.last_report_s = now_s
        # A worker without statistics may send "read" as a sign of life, while its request for a window still waits.
        if report.state != "read" or reader.state != "waiting":
            self._unanswered.discard(reader)
        if report.state != "waiting":
            workers.reading.discard(reader)
        elif reader.notice is not LEFT_BEHIND:
            self._request_window(reader, report, now_s)
        if report.state == "idle":
            workers.set_state(reader, "idle", is_skipped=False)
            reader.window = None
        self._advance_window(now_s, records)

        window = self._response(reader, report, records)
        if window is not None:
            reader.notice = None
            return window
        self._unanswered.add(reader)
        if self._blocked_s is None:
            self._blocked_s = now_s
        return None

    def _response(self, reader: _WorkerState, report: Report, records: int) -> Window | None:
        if report.state == "waiting":
            # The worker collects the window that it was granted, by this call or by another worker's.
            window = reader.window
            reader.window = None
            if window is None or reader.notice is LEFT_BEHIND:
                return reader.notice
            return self._grant_window(window, report, records)

        if report.state == "read" and not reader.is_skipped and self._workers.reading:
            return None  # it waits at the barrier
        # The open window only acknowledges the report.
        return Window(self._window.end, is_behind=reader.is_skipped)

    def _grant_window(self, window: Window, report: Report, records: int) -> Window:
        """Update the worker skew metrics, and return the worker's time window with a batch size limit."""
        assert self._rules is not None  # noqa: S101  # a reader has joined
        last_tick_of_batch = max(min(window.end, report.fits_until), report.ticks[0])
        spread_ticks = last_tick_of_batch - self._workers.slowest_tick
        # No event time exceeds MOST_TICK, so a larger spread means that the workers are in different passes over the
        # stream. They are not compared.
        spread_s = spread_ticks * TICK_S if spread_ticks <= MOST_TICK else 0
        self.spread_s += _SPREAD_RATE * (spread_s - self.spread_s)
        if window.is_behind and self._rules.drift_ticks is None:
            self.batches_behind += 1

        size = self._rules.batch_size
        if window.has_barrier or size is None:
            return window
        share = batch_size_share(size, records, len(self._workers.working_with_skipped))
        return Window(window.end, share, is_behind=window.is_behind) if share < size else window

    def _register_worker(
        self, key: tuple[int, str], member: Membership, now_s: float, trained: TrainedProgress
    ) -> None:
        """Register a worker, and remove its partitions from their previous owners.

        A worker of an earlier stage is ignored. The first worker of a later stage discards all workers and the window.
        """
        if self._rules is not None and member.stage < self._rules.stage:
            return
        if self._rules is None or member.stage > self._rules.stage:
            self._workers = _Roster()
            self._unanswered.clear()
            self._window = Window(-1)
            self._awaited_partitions = 0
            # Some workers may have been behind when the job stopped or this shard failed, so the horizon starts at the
            # latest event that the shard has trained on.
            latest_tick = trained.event_ts_us // (TICK_S * 1_000_000) + 1  # ticks start at 1
            self._horizon = latest_tick if trained.records else -1
        self._rules = member
        self._blocked_s = None

        # A partition belongs to the worker with the highest fencing token, and in a tie to the joining worker.
        workers = self._workers
        generation, _ = key
        joining = _WorkerState(set(member.partitions), last_report_s=now_s)
        for other_key, other in list(workers.by_key.items()):
            other_generation, _ = other_key
            if other_generation > generation:
                joining.partitions -= other.partitions
            elif not other.partitions.isdisjoint(member.partitions):
                other.partitions -= set(member.partitions)
                joining.is_skipped |= other.is_skipped
            if not other.partitions or other_key == key:
                workers.remove(other_key)
                self._unanswered.discard(other)
        if joining.partitions:
            workers.by_key[key] = joining
            workers.set_state(joining, "working", is_skipped=joining.is_skipped)

        has_opened_window = self._window.end >= 0
        if not has_opened_window:
            self._awaited_partitions = member.partitions_in_job

    def _request_window(self, reader: _WorkerState, report: Report, now_s: float) -> None:
        """Mark a worker as waiting, or give it a window at once if it is skipped or fits into the open one."""
        # A repeated request keeps the window that was granted since the last one.
        if reader.window is not None and _is_same_request(report, reader.report):
            return

        workers = self._workers
        tick = report.ticks[0]
        window = self._window
        if reader.state == "idle":
            # Records that arrive late see the events that arrived before them, as they do with one worker.
            self._horizon = min(self._horizon, tick)
        if reader.state != "waiting":
            reader.waiting_since_s = now_s
        reader.report = report
        reader.window = None
        workers.reading.discard(reader)
        workers.early.discard(reader)

        # A skipped worker rejoins once it has reached the horizon.
        is_skipped = reader.is_skipped and self._is_behind(tick)
        # A window with a barrier admits only the workers with which it opened.
        can_join_window = self._begin <= tick <= window.end and not window.has_barrier
        if is_skipped:
            # It trains alone on the ticks before the horizon.
            reader.window = Window(self._horizon - 1, is_behind=True)
        elif can_join_window and not workers.early:
            reader.window = Window(window.end, is_behind=self._is_behind(tick))
        if reader.window is not None:
            workers.set_state(reader, "working", is_skipped=is_skipped)
            return

        workers.set_state(reader, "waiting", is_skipped=False)
        if tick < self._begin:
            workers.early.add(reader)
        if report.is_live:
            self._live_wait_s = min(self._live_wait_s, reader.waiting_since_s)

    def _advance_window(self, now_s: float, records: int) -> None:
        """Skip workers that have timed out, and open the next time window if all others are ready."""
        assert self._rules is not None  # noqa: S101  # a reader has joined
        workers = self._workers
        timeout_s = self._rules.timeout_s
        is_overdue = self._blocked_s is not None and now_s - self._blocked_s > timeout_s
        if is_overdue or now_s - self._live_wait_s > timeout_s:
            self._skip_slow_workers(now_s, self._rules, is_overdue=is_overdue)

        if workers.reading:
            return
        if self._window.has_barrier:
            self._open_barrier()

        if workers.working or not workers.waiting:
            return
        have_all_joined = not self._awaited_partitions or self._awaited_partitions <= sum(
            len(reader.partitions) for reader in workers.by_key.values()
        )
        if have_all_joined or is_overdue:
            self._open_window(self._rules, records)

    def _wake(self, reader: _WorkerState) -> None:
        """Record that a worker's next report will get a response. This matters only if the worker is waiting for one."""
        if reader in self._unanswered:
            self._unanswered.remove(reader)
            self.version += 1

    def _open_barrier(self) -> None:
        """Let the window's workers push, because all of them have read their statistics."""
        if self._horizon < self._window.end:
            self._horizon = self._window.end
            self._blocked_s = None

        for reader in self._workers.at_barrier:
            reader.notice = reader.notice or BARRIER_PASSED
            self._wake(reader)
        self._workers.at_barrier.clear()

    def _skip_slow_workers(self, now_s: float, rules: Membership, *, is_overdue: bool) -> None:
        """Stop waiting for workers that no longer report, or that hold up a live stream for too long.

        is_overdue: Whether any worker has been blocked for longer than the timeout.
        """
        workers = self._workers
        awaited = [reader for reader in workers.by_key.values() if not reader.is_skipped]
        live = [reader for reader in awaited if reader.state == "waiting" and reader.is_live]
        longest_waiter = min(live, key=lambda reader: reader.waiting_since_s, default=None)
        self._live_wait_s = math.inf if longest_waiter is None else longest_waiter.waiting_since_s
        has_live_worker_timed_out = now_s - self._live_wait_s > rules.timeout_s

        for reader in awaited:
            is_silent = reader.state != "idle" and now_s - reader.last_report_s > rules.timeout_s
            delays_live_stream = has_live_worker_timed_out and _is_behind_in_event_time(
                reader, longest_waiter
            )
            if (is_overdue and is_silent) or delays_live_stream:
                workers.set_state(reader, reader.state, is_skipped=True)
                workers.reading.discard(reader)
                if reader.state == "working" and rules.drift_ticks is None:
                    reader.notice = LEFT_BEHIND
                self._wake(reader)

    def _open_window(self, rules: Membership, records: int) -> None:
        """Open a window at the earliest reported tick, for all workers whose next record lies within it."""
        workers = self._workers
        reports = {reader: reader.report for reader in workers.waiting if reader.report is not None}
        begin = min(report.ticks[0] for report in reports.values())
        end = _choose_window_end(begin, list(reports.values()), rules, records)
        # Only statistics and histories need a barrier (drift_ticks is None). They have a resolution of one tick, so a
        # window of one tick has none.
        has_barrier = rules.drift_ticks is None and end > begin

        self._begin = begin
        self._window = Window(end, has_barrier=has_barrier)
        self._awaited_partitions = 0
        self._blocked_s = None
        workers.early.clear()

        behind = Window(end, has_barrier=has_barrier, is_behind=True)
        admitted = [reader for reader, report in reports.items() if report.ticks[0] <= end]
        for reader in admitted:
            reader.window = behind if self._is_behind(reports[reader].ticks[0]) else self._window
            workers.set_state(reader, "working", is_skipped=False)
            self._wake(reader)

        if has_barrier:
            workers.at_barrier.update(admitted)
            workers.reading.update(admitted)
        else:
            self._horizon = max(self._horizon, end)

    def _is_behind(self, tick: int) -> bool:
        return tick < self._horizon


def _is_same_request(report: Report, earlier: Report | None) -> bool:
    if earlier is None:
        return False
    has_same_records = report.ticks == earlier.ticks and report.fits_until == earlier.fits_until
    return has_same_records and report.is_live == earlier.is_live


def _choose_window_end(begin: int, reports: list[Report], rules: Membership, records: int) -> int:
    """Return the last tick of a window that opens at the tick `begin`.

    It is the earliest of three limits: no worker has more than one batch, all workers together stay within the budget
    of examples in flight, and statistics do not get too stale. However, it is at least `drift_ticks` after `begin`.
    """
    end = min(report.fits_until for report in reports)
    if rules.batch_size is not None:
        budget = _in_flight_budget(rules.batch_size, records, len(reports))
        end = min(end, _estimate_window_end_tick(reports, budget))

    if rules.drift_ticks is None and end > begin + _LONGEST_TICKS:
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
    # A worker reports its 1st, 2nd, 4th, 8th, ... example, so its ticks add 1, 1, 2, 4, ... examples.
    added_examples: dict[int, int] = {}
    for report in reports:
        reported = 0
        for tick in report.ticks:
            added = reported or 1
            added_examples[tick] = added_examples.get(tick, 0) + added
            reported += added

    total = 0
    for tick in sorted(added_examples):
        total += added_examples[tick]
        if total * _UNREPORTED >= examples:
            return tick
    # The workers have fewer examples than that, so the result limits none of their batches.
    return max(report.fits_until for report in reports)
