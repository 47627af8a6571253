"""Heartbeats are remembered for a limited time, and each assignment's examples are counted once."""

import pytest

from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.members import Members
from trilith.ps.status import ReplicaStatus
from trilith.serving.heartbeat import ReplicaHeartbeat
from trilith.worker.heartbeat import WorkerHeartbeat
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.state import WorkerState

METRICS = ProgressiveMetrics(MetricsSpec(total_bins=2, frozen_s=None)).to_dict()


def worker(number, generation=1, examples=0, process="first", **fields):
    state = WorkerState(METRICS, examples=examples)
    return WorkerHeartbeat(
        number, process, "node", "code", "learning", generation, state, examples=examples, **fields
    )


def replica(number):
    status = ReplicaStatus("address", True, [1], [1], 0, None, None, None)
    return ReplicaHeartbeat(number, "first", "node", "code", 1, status)


def test_a_process_is_silent_only_after_ten_seconds():
    clock = ManualClock(5_000_000)
    members = Members(clock)
    members.record(worker(0))
    members.record_replica(replica(1))
    for _ in range(10):
        clock.advance_s(1.0)
        assert members.silent() == {}
        assert (list(members.heard_within(10.0)), len(members.replicas(10.0))) == ([0], 1)
    clock.advance_s(1.0)
    assert members.silent() == dict.fromkeys(("worker-0", "replica-1"), "no heartbeat for 11 s")
    assert (members.heard_within(10.0), members.replicas(10.0)) == ({}, [])
    assert members.replicas() == [replica(1)]


def test_a_pause_of_the_coordinator_is_not_the_silence_of_a_worker():
    clock = ManualClock()
    members = Members(clock)
    members.record(worker(0))
    clock.advance_s(600.0)
    assert members.silent() == {}


def test_removed_processes_are_forgotten_but_their_examples_are_kept():
    members = Members(ManualClock(), workers=3, replicas=3)
    for _ in range(2):  # removed processes may report once more
        for number in range(3):
            members.record(worker(number, examples=10))
            members.record_replica(replica(number))
        assert len(members.workers()) == len(members.replicas()) in (3, 1)
        members.resize(1, 1)
        assert (list(members.workers()), members.replicas()) == ([0], [replica(0)])
    assert members.merged().examples == 30


@pytest.mark.parametrize(
    ("heartbeats", "examples"),
    [
        ([worker(0, 5, 10), worker(0, 5, 12)], 112),
        ([worker(0, 4, 10), worker(1, None, 10)], 100),
        ([worker(0, 5, 10), worker(0, 6, 3)], 113),
        ([worker(0, 5, 10), worker(0, 5, 3, process="second")], 113),
        ([worker(0, 5, 10), worker(0, 6, 3), worker(0, 5, 10)], 113),
        ([worker(1, 5, 10), worker(0, 6, 115, continues=True), worker(1, 5, 10)], 115),
        (
            [worker(0, 6, 115, continues=True), worker(1, 7, 1), worker(0, 6, 120, continues=True)],
            121,
        ),
    ],
)
def test_the_examples_of_each_assignment_are_counted_once(heartbeats, examples):
    members = Members(ManualClock())
    members.reset(WorkerState(METRICS, examples=100), since=5)
    for heartbeat in heartbeats:
        members.record(heartbeat)
    assert members.merged().examples == examples
    assert members.progress() == (examples, 0)


def test_counted_offsets_only_rise(scheduler):
    members = Members(scheduler)
    members.record(worker(0, counted={"p": 7, "q": 0}, event_ts_us=3))
    members.record(worker(1, counted={"p": 5}, event_ts_us=9))
    assert (members.counted, members.progress()) == ({"p": 7, "q": 0}, (0, 9))
    assert members.wait_counted({"p": 7, "unread": 0}, 0.0)
    assert members.wait_counted({"p": 6}, 0.0)
    assert not members.wait_counted({"p": 8}, 0.0)
    assert not members.wait_counted({"unread": 1}, 0.0)
