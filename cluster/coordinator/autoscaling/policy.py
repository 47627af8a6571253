"""Decide how many workers a job needs, from its backlog and its speed (docs/design/control-plane.md#automatic-scaling).

The policy has no clock. It gets one Load for each period of PERIOD_S, and counts all times in these periods.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from statistics import fmean
from typing import TYPE_CHECKING, Literal, NamedTuple

from trilith.base.formatting import format_elapsed

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.partitions.parallelism import WorkerLimit

# A period spans several heartbeats of even the largest job, and usually several checkpoints.
PERIOD_S = 30.0
# A backlog must last this long, because a shorter one would be gone before a new machine is up.
BACKLOG_PERIODS = 2
# A speed is the mean of up to this many periods. A doubtful gain is measured for that long.
SPEED_PERIODS = 6
# Workers are released once they have not been needed for five minutes, as in Kubernetes' autoscaler.
RELEASE_PERIODS = 10
# One hour. If workers are needed again within this time of their release, they must from then on be unneeded for this
# long. The load can thus cause at most one release and one return per hour. An operator's number lasts as long.
HOLD_PERIODS = 120
# After workers have brought no gain, the next attempt waits half an hour. The wait doubles each time, up to eight hours.
RETRY_PERIODS = 60
_LONGEST_RETRY_PERIODS = 960
# After a request for workers has failed, smaller requests are tried for ten minutes.
_NO_ROOM_PERIODS = 20
# An added worker must bring at least this share of the mean speed of the earlier ones, so twice the workers must be
# 20% faster. A lower share could not be told from the noise of two measurements.
_LEAST_GAIN = 0.2
# A gain of this share is beyond doubt after BACKLOG_PERIODS, so more workers may follow at once.
_CLEAR_GAIN = 0.5
# The workers that remain after a release may be at most this busy. Workers are added only if they are fully busy, so
# the load must rise by over 40% to undo a release.
_MOST_BUSY = 0.7


@dataclass(frozen=True, slots=True)
class Load:
    """The measurements of one period.

    is_behind: Whether some worker had unread records throughout the period.
    is_steady: Whether training was undisturbed, so that the speed is typical for this number of workers.
    """

    workers: int
    examples_per_s: float
    is_behind: bool
    is_steady: bool = True


@dataclass(frozen=True, slots=True)
class Decision:
    """A change from `before` to `workers` workers. "revert" takes back added workers that brought no gain."""

    kind: Literal["add", "revert", "release"]
    before: int
    workers: int
    reason: str


class _Speed(NamedTuple):
    """The examples per second that a number of workers reached during a backlog."""

    workers: int
    examples_per_s: float


class _Need(NamedTuple):
    """The number of workers that one period needed, and the reason why it needed no more."""

    workers: int
    reason: str


class _Ceiling(NamedTuple):
    """A limit on the number of workers, which applies before the period `until`."""

    workers: int = 0
    until: int = 0


class ScalingPolicy:
    """Doubles the workers while there is a backlog and they bring a gain, and releases them when they are not needed.

    The caller reports the outcome of each decision with record_success() or record_failure(). Not thread-safe.

    usable: Returns how many of a given number of workers could train at once.
    """

    def __init__(self, least: int, most: int, usable: Callable[[int], WorkerLimit]) -> None:
        self._least = least
        self._most = most
        self._usable = usable
        self._period = 0
        self._held_until = 0
        self._was_behind = False

        # The speeds of the latest consecutive steady periods with a backlog.
        self._backlog_speeds: list[float] = []
        # The needs of the latest periods since the number of workers changed, oldest first.
        self._needs: list[_Need] = []
        # The examples per second that each number of workers is known to manage.
        self._capacities: dict[int, float] = {}
        # The speed before workers were added, until their gain has been checked.
        self._baseline: _Speed | None = None

        self._no_gain = _Ceiling()
        self._no_room = _Ceiling()
        self._retry_periods = RETRY_PERIODS
        self._release_periods = RELEASE_PERIODS
        # The period of the latest release, or None if workers were added since.
        self._released_at: int | None = None

    def decide(self, load: Load) -> Decision | None:
        """Record the next period, and return the change that it calls for, if any."""
        self._period += 1
        self._record(load)

        is_in_range = self._least <= load.workers <= self._most
        if not is_in_range or self._period < self._held_until:
            return None
        if len(self._backlog_speeds) < BACKLOG_PERIODS:
            return self._release(load.workers)

        speed = _Speed(load.workers, fmean(self._backlog_speeds))
        baseline = self._baseline
        if baseline is not None and baseline.workers < speed.workers:
            gain = _gain(baseline, speed)
            if gain < _CLEAR_GAIN and len(self._backlog_speeds) < SPEED_PERIODS:
                return None
            if gain < _LEAST_GAIN:
                return self._revert(baseline, speed)

        self._baseline = None
        return self._add(speed) or self._release(load.workers)

    def record_success(self, decision: Decision) -> None:
        """Record that the job now has the workers of a decision."""
        self._restart_measuring()
        if decision.kind == "add":
            self._adapt_release_time()
        elif decision.kind == "revert":
            self._baseline = None
            self._no_gain = _Ceiling(decision.workers, self._period + self._retry_periods)
            self._retry_periods = min(2 * self._retry_periods, _LONGEST_RETRY_PERIODS)
        else:
            self._baseline = None
            self._released_at = self._period

    def record_failure(self, decision: Decision) -> None:
        """Record that a decision could not be carried out. The next request for workers is half as large."""
        self._restart_measuring()
        if decision.kind == "add":
            half = (decision.workers - decision.before) // 2
            self._no_room = _Ceiling(decision.before + half, self._period + _NO_ROOM_PERIODS)

    def hold(self) -> None:
        """Change nothing for HOLD_PERIODS, because an operator has intervened."""
        self._restart_measuring()
        self._baseline = None
        self._held_until = self._period + HOLD_PERIODS

    def forget_bottleneck(self) -> None:
        """Forget the attempts that did not pay, because the job now has other shards or reads another source."""
        self._backlog_speeds.clear()
        self._baseline = None
        self._no_gain = _Ceiling()
        self._retry_periods = RETRY_PERIODS
        self._release_periods = RELEASE_PERIODS
        self._released_at = None

    def _restart_measuring(self) -> None:
        self._backlog_speeds.clear()
        self._needs.clear()

    def _record(self, load: Load) -> None:
        if load.is_behind and load.is_steady:
            self._backlog_speeds.append(load.examples_per_s)
            del self._backlog_speeds[:-SPEED_PERIODS]
        else:
            self._backlog_speeds.clear()

        if len(self._backlog_speeds) >= BACKLOG_PERIODS:
            self._record_capacity(_Speed(load.workers, fmean(self._backlog_speeds)))
        elif self._capacities and load.is_steady and not load.is_behind:
            # The workers had time to spare, so they manage at least this speed.
            known = self._capacities.get(load.workers, 0.0)
            self._capacities[load.workers] = max(known, load.examples_per_s)

        self._needs.append(self._need(load))
        del self._needs[:-HOLD_PERIODS]
        self._was_behind = load.is_behind

    def _record_capacity(self, speed: _Speed) -> None:
        """Record a measured capacity, and drop the earlier ones that it may have outdated."""
        self._capacities = {
            workers: examples_per_s
            for workers, examples_per_s in self._capacities.items()
            if workers < speed.workers and examples_per_s <= speed.examples_per_s
        }
        self._capacities[speed.workers] = speed.examples_per_s

    def _need(self, load: Load) -> _Need:
        """Return the fewest workers that would have been enough for a period."""
        usable = self._usable(load.workers)
        by_limit = _Need(usable.workers, f"only {usable.workers} can train: {usable.reason}")
        # The period in which a backlog ends does not show the traffic either, because its speed includes that backlog.
        if load.is_behind or self._was_behind:
            return by_limit
        by_traffic = self._need_without_backlog(load)
        return by_limit if by_limit.workers < by_traffic.workers else by_traffic

    def _need_without_backlog(self, load: Load) -> _Need:
        if load.examples_per_s == 0:
            return _Need(self._least, "there is nothing to train on")

        reason = f"there is no backlog at {load.examples_per_s:,.0f} examples/s"
        steps = self._steps_below(load.workers)
        if not self._capacities:
            # No backlog has been measured, as after a restart of the coordinator. Try the next lower step.
            return _Need(max(steps, default=load.workers), reason)
        enough = (
            step for step in steps if load.examples_per_s <= _MOST_BUSY * self._capacity(step)
        )
        return _Need(min(enough, default=load.workers), reason)

    def _steps_below(self, workers: int) -> list[int]:
        """Return the minimum and its doublings below a number of workers."""
        steps = []
        step = self._least
        while step < workers:
            steps.append(step)
            step *= 2
        return steps

    def _capacity(self, workers: int) -> float:
        """Return a lower bound on the speed of some workers. Half the workers manage at least half the speed."""
        return max(
            examples_per_s * min(1.0, workers / measured)
            for measured, examples_per_s in self._capacities.items()
        )

    def _revert(self, baseline: _Speed, speed: _Speed) -> Decision:
        wait = format_elapsed(self._retry_periods * PERIOD_S)
        reason = (
            f"they train on {speed.examples_per_s:,.0f} examples/s, and {baseline.workers} trained on "
            f"{baseline.examples_per_s:,.0f}, so the shards, the source or its partitions limit the speed; "
            f"the next attempt is in {wait}"
        )
        return Decision("revert", speed.workers, baseline.workers, reason)

    def _add(self, speed: _Speed) -> Decision | None:
        ceilings = [
            ceiling.workers
            for ceiling in (self._no_gain, self._no_room)
            if self._period < ceiling.until
        ]
        allowed = min(2 * speed.workers, self._most, *ceilings)
        workers = self._usable(allowed).workers
        if workers <= speed.workers:
            return None

        self._baseline = speed
        reason = f"training has a backlog at {speed.examples_per_s:,.0f} examples/s"
        return Decision("add", speed.workers, workers, reason)

    def _release(self, workers: int) -> Decision | None:
        """Release the workers that no recent period has needed."""
        recent = self._needs[-self._release_periods :]
        if len(recent) < self._release_periods:
            return None

        # Of equal needs, the latest gives the reason.
        need = max(reversed(recent), key=lambda need: need.workers)
        remaining = max(need.workers, self._least)
        if remaining >= workers:
            return None
        return Decision("release", workers, remaining, need.reason)

    def _adapt_release_time(self) -> None:
        """After adding workers, keep them longer if the latest release has turned out to be premature."""
        if self._released_at is None:
            return
        was_premature = self._period - self._released_at < HOLD_PERIODS
        self._release_periods = HOLD_PERIODS if was_premature else RELEASE_PERIODS
        self._released_at = None


def _gain(baseline: _Speed, speed: _Speed) -> float:
    """Return the speed that each added worker has brought, as a share of the mean speed of the earlier workers."""
    if baseline.examples_per_s == 0:
        return inf if speed.examples_per_s else 0.0
    added_speed = speed.examples_per_s / baseline.examples_per_s - 1
    added_workers = speed.workers / baseline.workers - 1
    return added_speed / added_workers
