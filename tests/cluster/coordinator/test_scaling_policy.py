"""The policy of automatic scaling, on single periods and on days of synthetic traffic."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING

import pytest

from tests.more import extra_cases
from trilith.cluster.coordinator.autoscaling.policy import PERIOD_S, Load, ScalingPolicy
from trilith.cluster.coordinator.partitions.parallelism import WorkerLimit

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.autoscaling.policy import Decision

MINUTE = round(60 / PERIOD_S)
HOUR = 60 * MINUTE
DAY = 24 * HOUR
# The examples per second of one worker.
SPEED = 10_000.0
SEEDS = [0, 1, *extra_cases(range(2, 20))]


@dataclass
class Queue:
    """A job as a queue of examples. Its speed varies by 8% between periods, and new workers take up to 3 minutes.

    speed_up: The speed of some workers relative to one. room: The most workers that the cluster can hold.
    """

    seed: int = 0
    least: int = 1
    most: int = 32
    backlog: float = 0.0
    speed_up: Callable[[int], float] = lambda workers: workers**0.85
    partitions: int = 1_024
    room: int = 1_024
    changes: list[tuple[int, Decision]] = field(default_factory=list)
    # The workers and the backlog after each period.
    sizes: list[int] = field(default_factory=list)
    backlogs: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)  # noqa: S311
        self.workers = self.least
        self.policy = ScalingPolicy(self.least, self.most, self._usable)
        self._pending: Decision | None = None
        self._due = 0
        self._is_steady = False

    def run(self, periods: int, traffic: Callable[[int], float]) -> None:
        """Run some periods. `traffic` gives the arrivals in a period, in multiples of one worker's speed."""
        for period in range(len(self.sizes), len(self.sizes) + periods):
            load = self._train(SPEED * traffic(period) * self.random.gauss(1, 0.05))
            if self._pending is None:
                self._pending = self.policy.decide(load)
                is_adding = self._pending is not None and self._pending.kind == "add"
                self._due = period + (self.random.randint(0, 3 * MINUTE) if is_adding else 0)
            elif not load.is_behind:
                self._pending = None

            if self._pending is not None and period >= self._due:
                self._carry_out(period, self._pending)
            self.sizes.append(self.workers)
            self.backlogs.append(self.backlog)
        assert self.least <= min(self.sizes) <= max(self.sizes) <= self.most

    def kinds(self, since: int = 0) -> list[str]:
        return [decision.kind for period, decision in self.changes if period >= since]

    def _usable(self, workers: int) -> WorkerLimit:
        return WorkerLimit(min(workers, self.partitions), "few partitions")

    def _train(self, arrivals_per_s: float) -> Load:
        speed = SPEED * self.speed_up(self._usable(self.workers).workers)
        had_backlog = self.backlog > 0
        self.backlog += arrivals_per_s * PERIOD_S
        trained = min(self.backlog, speed * self.random.gauss(1, 0.08) * PERIOD_S)
        self.backlog -= trained

        is_behind = had_backlog and self.backlog > 0
        load = Load(self.workers, trained / PERIOD_S, is_behind, self._is_steady)
        self._is_steady = True
        return load

    def _carry_out(self, period: int, decision: Decision) -> None:
        self._pending = None
        if decision.workers > self.room:
            self.policy.record_failure(decision)
            return
        self.workers = decision.workers
        self._is_steady = False
        self.policy.record_success(decision)
        self.changes.append((period, decision))


def hours_of_work(hours: float) -> float:
    return hours * 3_600 * SPEED


@pytest.mark.parametrize("seed", SEEDS)
def test_a_job_catches_up_with_many_workers_and_then_releases_them(seed):
    queue = Queue(seed, backlog=hours_of_work(24))
    queue.run(DAY, lambda _: 0.3)
    caught_up = queue.backlogs.index(0)
    assert caught_up < 4 * HOUR
    assert max(queue.sizes) >= 16
    assert set(queue.sizes[caught_up + 6 * MINUTE :]) == {1}


@pytest.mark.parametrize("seed", SEEDS)
def test_steady_traffic_leads_to_a_fixed_number(seed):
    queue = Queue(seed)
    traffic = queue.random.uniform(0.2, 12.0)
    queue.run(2 * DAY, lambda _: traffic)
    assert len(queue.kinds(since=DAY)) == 0
    assert traffic < queue.speed_up(queue.workers)
    assert queue.workers == 1 or queue.speed_up(queue.workers // 2) < 2 * traffic


@pytest.mark.parametrize("seed", SEEDS)
def test_bursts_cause_at_most_two_releases_in_an_hour(seed):
    queue = Queue(seed)
    every = queue.random.randint(10, 120) * MINUTE
    length = queue.random.randint(2, 6) * MINUTE
    queue.run(2 * DAY, lambda period: 4.0 if period % every < length else 0.3)

    # A release in steps counts once.
    releases = [
        period
        for (_, before), (period, decision) in pairwise(queue.changes)
        if decision.kind == "release" and before.kind != "release"
    ]
    assert all(third - first > HOUR for first, third in zip(releases, releases[2:], strict=False))
    assert max(queue.backlogs) < hours_of_work(0.5)


def test_bursts_of_under_a_minute_get_no_workers():
    queue = Queue()
    queue.run(DAY, lambda period: 1.5 if period % (10 * MINUTE) == 0 else 0.1)
    assert queue.changes == []


@pytest.mark.parametrize("seed", SEEDS)
def test_workers_follow_a_daily_cycle(seed):
    queue = Queue(seed)
    peak = queue.random.uniform(4.0, 12.0)
    queue.run(3 * DAY, lambda period: peak * (0.55 - 0.45 * math.cos(2 * math.pi * period / DAY)))
    assert len(queue.changes) <= 3 * 16
    assert sum(queue.sizes) < 0.75 * max(queue.sizes) * len(queue.sizes)
    assert sum(backlog > 600 * peak * SPEED for backlog in queue.backlogs) < 0.02 * 3 * DAY


@pytest.mark.parametrize("seed", SEEDS)
def test_workers_that_bring_no_gain_are_taken_back_and_rarely_tried(seed):
    queue = Queue(seed, most=256, speed_up=lambda workers: min(workers, 4))
    queue.run(2 * DAY, lambda _: 10.0)
    assert queue.kinds().count("revert") <= 12
    assert max(queue.sizes) <= 16  # the noise of the first, short measurement may pass for a gain
    assert sum(queue.sizes) < 1.05 * queue.workers * 2 * DAY


def test_no_more_workers_are_added_than_can_train():
    queue = Queue(partitions=3)
    queue.run(HOUR, lambda _: 10.0)
    assert (max(queue.sizes), queue.workers) == (3, 3)

    queue.partitions = 2
    queue.run(6 * MINUTE, lambda _: 10.0)
    assert queue.changes[-1][1].reason == "only 2 can train: few partitions"
    assert queue.workers == 2


def test_a_full_cluster_gets_smaller_requests_and_is_tried_again():
    queue = Queue(room=6, most=8, speed_up=float)
    queue.run(HOUR, lambda _: 20.0)
    assert queue.workers == 6
    queue.room = 8
    queue.run(HOUR, lambda _: 20.0)
    assert queue.workers == 8


def test_without_measurements_workers_are_released_step_by_step():
    queue = Queue()
    queue.workers = 12
    queue.run(HOUR, lambda _: 0.3)
    assert [decision.workers for _, decision in queue.changes] == [8, 4, 2, 1]


def test_an_operators_number_lasts_an_hour_or_for_good_outside_the_range():
    policy = ScalingPolicy(2, 8, WorkerLimit)
    policy.hold()
    idle = Load(6, 0.0, is_behind=False)
    assert not any(policy.decide(idle) for _ in range(HOUR - 1))
    assert policy.decide(idle).workers == 2
    for load in (Load(9, 0.0, is_behind=False), Load(1, SPEED, is_behind=True)):
        assert not any(policy.decide(load) for _ in range(DAY))


def test_a_disturbed_job_keeps_its_workers():
    policy = ScalingPolicy(1, 8, WorkerLimit)
    assert not any(policy.decide(Load(4, 0.0, is_behind=True, is_steady=False)) for _ in range(DAY))


def test_more_workers_are_tried_at_once_after_a_resharding():
    queue = Queue(least=2, speed_up=lambda _: 1.0)
    queue.run(15 * MINUTE, lambda _: 10.0)
    assert queue.kinds() == ["add", "revert"]
    queue.policy.forget_bottleneck()
    queue.run(5 * MINUTE, lambda _: 10.0)
    assert queue.kinds()[2] == "add"
