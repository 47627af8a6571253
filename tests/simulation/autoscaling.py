"""Automatic scaling in a simulated run: its short times, changes of traffic and capacity, and its invariants."""

from __future__ import annotations

import random
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import pytest

from tests.simulation.files import FILES
from trilith.cluster.coordinator.autoscaling import autoscaler, policy
from trilith.cluster.coordinator.autoscaling.policy import ScalingPolicy

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterator

    from tests.simulation.cluster import Cluster
    from tests.simulation.settings import Setup
    from trilith.cluster.coordinator.autoscaling.policy import Decision

BOUNDED = "automatic scaling stays within its range"
SETTLES = "automatic scaling does not oscillate"
RELEASES = "workers without work are released"

# The product's times, shortened so that a run of some seconds reaches them.
_PERIOD_S = 0.5
_SPEED_PERIODS = 3
_RELEASE_PERIODS = 4
_RETRY_PERIODS = 12
_HOLD_PERIODS = 24
_POLL_S = 0.1
# An operator's hold, and two halvings that each wait as long, end within this time.
_RELEASE_S = 90.0
# The stream pauses, and the cluster lacks capacity, for up to this long.
_LONGEST_GAP_S = 12.0


class _Change(NamedTuple):
    decision: Decision
    at_s: float


def draw_autoscaling(setup: Setup, seed: int) -> Setup:
    """Give every seventh job on a cluster a maximum of workers, and a stream that is long enough for a backlog."""
    if setup.is_local or seed % 7 != 4:
        return setup
    draw = random.Random(f"autoscaling {seed}")  # noqa: S311
    workers = draw.choice([1, 1, 2])
    lengths = {name: 2 if name in FILES else 4 * length for name, length in setup.lengths.items()}
    return replace(
        setup,
        workers=workers,
        max_workers=workers + draw.choice([1, 2, 3]),
        lengths=lengths,
        pace_s=0.4,
        push_s=0.0,
    )


@contextmanager
def checked_autoscaling(cluster: Cluster, counts: Counter[str]) -> Iterator[Autoscaling]:
    """Shorten the times of automatic scaling, and check each change that it completes."""
    checker = Autoscaling(cluster, counts)
    record_success = ScalingPolicy.record_success
    forget_bottleneck = ScalingPolicy.forget_bottleneck

    def check_success(own: ScalingPolicy, decision: Decision) -> None:
        checker.check_change(own, decision)
        record_success(own, decision)

    def forget_changes(own: ScalingPolicy) -> None:
        checker.changes[own].clear()
        forget_bottleneck(own)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(policy, "PERIOD_S", _PERIOD_S)
        patch.setattr(policy, "SPEED_PERIODS", _SPEED_PERIODS)
        patch.setattr(policy, "RELEASE_PERIODS", _RELEASE_PERIODS)
        patch.setattr(policy, "HOLD_PERIODS", _HOLD_PERIODS)
        patch.setattr(policy, "RETRY_PERIODS", _RETRY_PERIODS)
        patch.setattr(autoscaler, "_POLL_S", _POLL_S)
        patch.setattr(ScalingPolicy, "record_success", check_success)
        patch.setattr(ScalingPolicy, "forget_bottleneck", forget_changes)
        yield checker


class Autoscaling:
    """Varies the traffic and the cluster's capacity, and checks the automatic changes.

    changes: the completed changes of each coordinator's policy, since the job was last resharded.
    """

    def __init__(self, cluster: Cluster, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._counts = counts
        self._scheduler = cluster.scheduler
        self._random = cluster.scheduler.random
        self._active = 0
        self.changes: dict[ScalingPolicy, list[_Change]] = defaultdict(list)

    @property
    def is_idle(self) -> bool:
        return self._active == 0

    def schedule(self) -> None:
        """Perhaps pause the stream halfway, and perhaps let the cluster be full at first."""
        cluster = self._cluster
        if cluster.setup.max_workers is None:
            return
        if self._random.random() < 0.6:
            cluster.stream.limit = cluster.setup.lengths["p"] // 2
            self._undo_later(cluster.stream, "limit", None)
        if self._random.random() < 0.3:
            cluster.has_room = False
            self._undo_later(cluster, "has_room", True)

    def check_change(self, own: ScalingPolicy, decision: Decision) -> None:
        scheduler, setup = self._scheduler, self._cluster.setup
        self._counts[f"autoscaling: {decision.kind}"] += 1
        if not all(self._is_in_range(workers) for workers in (decision.before, decision.workers)):
            scheduler.fail(BOUNDED, f"{decision} leaves {setup.workers} to {setup.max_workers}")

        changes = self.changes[own]
        changes.append(_Change(decision, scheduler.now_s))
        if _is_hasty_retry(changes) or _is_second_hasty_release(changes):
            scheduler.fail(SETTLES, f"the last changes were {changes[-3:]}")

    def check_released(self) -> None:
        """Check that a job which has nothing left to train on returns to its minimum."""
        cluster = self._cluster
        if cluster.setup.max_workers is None:
            return

        def is_released() -> bool:
            workers = len(cluster.worker_instances)
            return workers == cluster.setup.workers or not self._is_in_range(workers)

        if not self._scheduler.until(is_released, _RELEASE_S, _PERIOD_S):
            self._scheduler.fail(RELEASES, f"{len(cluster.worker_instances)} workers remain")

    def _is_in_range(self, workers: int) -> bool:
        setup = self._cluster.setup
        return setup.workers <= workers <= setup.max_workers

    def _undo_later(self, owner: object, name: str, value: object) -> None:
        def undo() -> None:
            self._scheduler.sleep(_LONGEST_GAP_S * self._random.uniform(0.3, 1.0))
            setattr(owner, name, value)
            self._active -= 1

        self._active += 1
        self._scheduler.spawn("autoscaling", undo)


def _is_hasty_retry(changes: list[_Change]) -> bool:
    """Return whether workers that brought no gain were added again too soon."""
    if [change.decision.kind for change in changes[-2:]] != ["revert", "add"]:
        return False
    revert, add = changes[-2:]
    return add.at_s - revert.at_s < _RETRY_PERIODS * _PERIOD_S


def _is_second_hasty_release(changes: list[_Change]) -> bool:
    """Return whether workers were released, needed again and released again in quick succession."""
    if [change.decision.kind for change in changes[-3:]] != ["release", "add", "release"]:
        return False
    first, _, second = changes[-3:]
    return second.at_s - first.at_s < _HOLD_PERIODS * _PERIOD_S
