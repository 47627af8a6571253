"""Who reports to the coordinator ends it where it hangs, and only there."""

from __future__ import annotations

from typing import Any

import pytest
from ray.exceptions import GetTimeoutError

from trilith.base.clock import ManualClock
from trilith.base.errors import JobBusyError, ShardUnavailableError
from trilith.cluster.fleet.ray import coordination
from trilith.cluster.fleet.ray.coordination import ActorCoordination
from trilith.cluster.fleet.ray.internals import ActorProcess
from trilith.cluster.fleet.ray.names import coordinator_name
from trilith.worker.reporting.heartbeat import WorkerHeartbeat
from trilith.worker.reporting.heartbeat_deltas import DesiredDelta


class Coordinator:
    """Answers to the methods in `answers`; waits says how long it was waited for the others."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.answers = {"worker_delta", "pulse"}
        self.process = ActorProcess("here", 1)
        self.waits: list[tuple[str, float]] = []
        self.ended: list[str] = []
        monkeypatch.setattr(coordination, "call_actor", self._call)
        monkeypatch.setattr(coordination, "find_coordinator", lambda *_: self)
        monkeypatch.setattr(
            coordination, "live_actors", lambda: {coordinator_name("job"): self.process}
        )
        monkeypatch.setattr(
            coordination, "kill_hung_actor", lambda _, name: self.ended.append(name)
        )

    def _call(self, where: str, handle: object, method: str, deadline_s: float, *_: object) -> Any:
        assert handle is self
        if method in self.answers:
            return DesiredDelta(is_accepted=True)
        self.waits.append((method, deadline_s))
        raise ShardUnavailableError(where, "no answer") from GetTimeoutError()


def report(to: ActorCoordination) -> None:
    to.worker_heartbeat(WorkerHeartbeat(0, "process", "here", "same", "waiting"))


@pytest.fixture
def coordinator(monkeypatch: pytest.MonkeyPatch) -> Coordinator:
    return Coordinator(monkeypatch)


def test_unresponsive_coordinator_is_killed_after_5_then_10_seconds(
    coordinator: Coordinator,
) -> None:
    reports = ActorCoordination("job", ManualClock(), 5.0)
    for waited_s in (5.0, 10.0):
        coordinator.answers = {"worker_delta", "pulse"}
        report(reports)
        coordinator.answers, coordinator.waits, coordinator.ended = set(), [], []
        with pytest.raises(JobBusyError, match="does not respond"):
            report(reports)
        assert sum(seconds for _, seconds in coordinator.waits) == waited_s
        assert coordinator.ended == [coordinator_name("job")]


def test_busy_starting_or_replaced_coordinator_is_not_killed(
    coordinator: Coordinator,
) -> None:
    reports = ActorCoordination("job", ManualClock(), 5.0)
    coordinator.answers = set()
    with pytest.raises(JobBusyError):  # it has not answered yet
        report(reports)
    coordinator.answers = {"worker_delta"}
    report(reports)
    coordinator.answers = {"pulse"}
    with pytest.raises(JobBusyError):  # it is at a long operation
        report(reports)
    coordinator.answers, coordinator.process = set(), ActorProcess("here", 2)
    with pytest.raises(JobBusyError):
        report(reports)
    assert coordinator.ended == []


def test_coordinator_lookup_timeout_does_not_fail_the_worker(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(*_: object) -> None:
        raise GetTimeoutError

    reports = ActorCoordination("job", ManualClock(), 5.0)
    with monkeypatch.context() as patch:
        patch.setattr(coordination, "find_coordinator", time_out)
        with pytest.raises(JobBusyError, match="cannot look up the coordinator"):
            report(reports)
    report(reports)
    assert coordinator.ended == []
