"""Heartbeats are answered and remembered, and determine the counts and the state of training."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.cluster.coordinator.scripted import Job, heartbeat, replica_heartbeat
from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.heartbeats import HeartbeatHandler
from trilith.cluster.coordinator.state.members import Members
from trilith.cluster.coordinator.training_state import TrainingState
from trilith.ps.status import ReplicaStatus
from trilith.serving.heartbeat import ReplicaHeartbeat
from trilith.worker.accounting.state import WorkerState
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.reporting.heartbeat import WorkerHeartbeat

METRICS = ProgressiveMetrics(MetricsSpec(total_bins=2, frozen_s=None)).to_dict()


def worker(number, generation=1, examples=0, process="first", **fields):
    state = WorkerState(METRICS, examples=examples)
    return WorkerHeartbeat(
        number, process, "node", "code", "learning", generation, state, examples=examples, **fields
    )


def replica(number):
    status = ReplicaStatus("address", True, [1], [1], 0, None, None, None)
    return ReplicaHeartbeat(number, "first", "node", "code", 1, status)


def test_process_is_unresponsive_only_after_ten_seconds():
    clock = ManualClock(5_000_000)
    members = Members(clock)
    members.record(worker(0))
    members.record_replica(replica(1))
    for _ in range(10):
        clock.advance_s(1.0)
        assert members.silent_processes() == {}
        assert (list(members.recent_heartbeats(10.0)), len(members.replica_heartbeats(10.0))) == (
            [0],
            1,
        )
    clock.advance_s(1.0)
    assert members.silent_processes() == dict.fromkeys(
        ("worker-0", "replica-1"), "no heartbeat for 11 s"
    )
    assert (members.recent_heartbeats(10.0), members.replica_heartbeats(10.0)) == ({}, [])
    assert members.replica_heartbeats() == [replica(1)]


def test_coordinator_pause_does_not_count_toward_worker_timeouts():
    clock = ManualClock()
    members = Members(clock)
    members.record(worker(0))
    clock.advance_s(600.0)
    assert members.silent_processes() == {}


def test_removed_processes_are_forgotten_but_their_examples_are_kept():
    members = Members(ManualClock(), workers=3, replicas=3)
    for _ in range(2):  # removed processes may report once more
        for number in range(3):
            members.record(worker(number, examples=10))
            members.record_replica(replica(number))
        assert len(members.worker_heartbeats()) == len(members.replica_heartbeats()) in (3, 1)
        members.resize(1, 1)
        assert (list(members.worker_heartbeats()), members.replica_heartbeats()) == (
            [0],
            [replica(0)],
        )
    assert members.merged_state().examples == 30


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
    for sent in heartbeats:
        members.record(sent)
    assert members.merged_state().examples == examples
    assert members.progress() == (examples, 0)


@pytest.mark.parametrize(
    ("reported", "applied", "shown"),
    [
        pytest.param([0, 10, 20, 30, 40], [10, 20, 30, 40, 50], [0, 10, 20, 30, 40], id="delayed"),
        pytest.param([5, 5, 5, 5, 6], [9, 9, 9, 9, 10], [5, 5, 5, 9, 10], id="lost"),
        pytest.param([9, 9, 9, 9, 10], [5, 5, 5, 5, 6], [9, 9, 9, 5, 6], id="repeated"),
        pytest.param([5, 5, 5, 5, 9, 9], [9, 9, 9, 9, 9, 12], [5, 5, 5, 9, 9, 9], id="caught up"),
    ],
)
def test_the_count_of_the_shards_replaces_a_count_that_stays_wrong(reported, applied, shown):
    members, counts = Members(ManualClock()), []
    for second, (by_worker, by_shards) in enumerate(zip(reported, applied, strict=True)):
        members.record(worker(0, examples=by_worker))
        members.record_applied(by_shards, second)
        counts.append(members.merged_state().examples)
    assert counts == shown


def test_examples_that_no_shard_has_counted_are_added_once_in_every_run():
    clock, saved = ManualClock(), WorkerState(METRICS, examples=100).encode()
    for applied in (0, 7, 20):
        members = Members(clock)
        members.reset(WorkerState.decode(saved), since=5)
        members.record_applied(applied, clock.monotonic_s() + 1, is_paused=True)
        members.record_applied(3, clock.monotonic_s())  # an earlier poll that ends late
        saved = members.merged_state().encode()
        assert WorkerState.decode(saved).examples == 100 + applied


def test_a_poll_at_a_barrier_counts_even_if_a_later_poll_ended_first():
    members = Members(ManualClock())
    members.record(worker(0, examples=26))
    members.record_applied(50, 2.0)
    members.record_applied(50, 1.0, is_paused=True)
    assert members.merged_state().examples == 50


def test_a_poll_from_before_a_rollback_is_ignored_even_at_a_barrier():
    clock = ManualClock()
    members = Members(clock)
    members.reset(WorkerState(METRICS, examples=100), since=5)
    members.record_applied(7, clock.monotonic_s() - 1, is_paused=True)
    assert members.merged_state().examples == 100


def test_counted_offsets_never_decrease(scheduler):
    members = Members(scheduler)
    members.record(worker(0, counted={"p": 7, "q": 0}, event_ts_us=3))
    members.record(worker(1, counted={"p": 5}, event_ts_us=9))
    assert (members.metrics_positions, members.progress()) == ({"p": 7, "q": 0}, (0, 9))
    assert members.wait_for_metrics({"p": 7, "unread": 0}, 0.0)
    assert members.wait_for_metrics({"p": 6}, 0.0)
    assert not members.wait_for_metrics({"p": 8}, 0.0)
    assert not members.wait_for_metrics({"unread": 1}, 0.0)


def make_assigned_job(**train):
    """Return a job whose only worker has its partitions, and the state of its training."""
    job = Job(ManualClock(5_000_000), workers=1, **train)
    job.send_heartbeat()
    job.ownership.rebalance()
    return job, TrainingState(job)


@pytest.mark.parametrize(
    ("changes", "is_finished"),
    [
        ({}, True),
        ({"phase": "learning"}, False),
        ({"phase": "failed"}, False),
        ({"generation": 1}, False),
        ({"generation": 3}, False),
        ({"routing_version": (1, 1)}, False),
        ({"routing_version": (2, 1)}, False),
        ({"process": "other"}, False),
    ],
)
def test_training_is_finished_only_on_the_current_assignment_and_leaders(changes, is_finished):
    job, training = make_assigned_job()
    version = job.leaders.routing_table.version
    job.send_heartbeat(
        **{"phase": "finished", "generation": 2, "routing_version": version} | changes
    )
    assert (training.is_finished, training.has_read_all) == (is_finished, is_finished)
    job.ownership.returned = {"retired"}
    assert not training.is_finished


def test_empty_source_is_finished_once_listed_and_all_shards_have_leaders():
    job = Job(ManualClock(), names="")
    training = TrainingState(job)
    assert not training.is_finished
    job.ownership.rebalance()
    assert training.is_finished
    job.leaders.remove_leader(0)
    assert not training.is_finished


@pytest.mark.parametrize(
    ("phase", "generation", "has_failed"),
    [
        ("failed", 2, True),
        ("failed", 1, False),
        ("failed", 3, False),
        ("learning", 2, False),
        ("dropped", 2, False),
    ],
)
def test_only_a_failure_of_the_current_assignment_counts(phase, generation, has_failed):
    job, training = make_assigned_job()
    job.send_heartbeat(phase=phase, generation=generation, error=ValueError())
    assert (training.failed_heartbeat is not None, training.has_unusable_data) == (
        has_failed,
        False,
    )


@pytest.mark.parametrize(
    ("most", "unusable", "seconds", "is_saved"),
    [
        (0.25, 9, 0, True),
        (0.25, 10, 0, True),
        (0.25, 11, 59.5, False),
        (0.25, 11, 60, True),
        (0.25, 11, 61, True),
        (None, 99, 0, True),
    ],
)
def test_a_run_with_too_many_invalid_records_is_not_saved_in_its_first_minute(
    most, unusable, seconds, is_saved
):
    job = Job(ManualClock(5_000_000), max_unusable=most)
    state = SimpleNamespace(examples=500, quarantine=SimpleNamespace(records=500))
    job.members.states = lambda: [state]
    training = TrainingState(job)
    state.examples, state.quarantine.records = 530, 500 + unusable
    job.clock.advance_s(seconds)
    assert training.has_enough_valid_records(True) == is_saved
    assert training.has_enough_valid_records(False) == is_saved


def test_a_run_is_not_saved_while_its_first_metrics_are_late():
    job = Job(ManualClock(5_000_000), max_unusable=0.25)
    training = TrainingState(job)
    assert training.has_enough_valid_records(True)
    assert not training.has_enough_valid_records(False)
    job.clock.advance_s(60)
    assert training.has_enough_valid_records(False)


def heartbeats_of(job):
    supervisor = Mock()
    cutter = SimpleNamespace(state_request=3, is_cutting=False)
    checkpoints = SimpleNamespace(cutter=cutter, awaits_layers=False)
    return HeartbeatHandler(job, supervisor, checkpoints, Mock(), Mock()), supervisor


def test_assignment_state_is_resent_until_the_worker_acknowledges_it():
    job = Job(ManualClock(), workers=1)
    job.members.reset(WorkerState(METRICS, examples=9), 0)
    heartbeats, _ = heartbeats_of(job)
    assert (
        heartbeats.on_worker_heartbeat(heartbeat()).assignment,
        job.lifecycle.woken.is_set(),
    ) == (
        None,
        True,
    )
    job.ownership.rebalance()
    job.lifecycle.woken.clear()
    for generation in (None, 1, 2, 3):
        desired = heartbeats.on_worker_heartbeat(heartbeat(generation=generation))
        assert (desired.assignment.state is None, desired.state_request, desired.stop) == (
            generation == 2,
            3,
            False,
        )
    assert not job.lifecycle.woken.is_set()
    for job.processes[0] in ("another", "second"):
        heartbeats.on_worker_heartbeat(heartbeat(process=job.processes[0]))
        assert job.lifecycle.woken.is_set()
        job.lifecycle.woken.clear()
    heartbeats.request_exit()
    assert heartbeats.on_worker_heartbeat(heartbeat()).stop
    assert heartbeats.on_replica_heartbeat(replica_heartbeat()).stop


@pytest.mark.parametrize(
    "sent", [heartbeat(1), heartbeat(2), heartbeat(process="old"), heartbeat(fingerprint="other")]
)
def test_a_surplus_replaced_or_incompatible_worker_is_not_recorded(sent):
    job = Job(ManualClock(), workers=1)
    desired = heartbeats_of(job)[0].on_worker_heartbeat(sent)
    assert (desired.routing_table, job.members.worker_heartbeats()) == (
        job.leaders.routing_table,
        {},
    )


def test_only_shards_with_a_leader_are_reported_as_unresponsive():
    job = Job(ManualClock(), workers=1, shards=2)
    heartbeats, supervisor = heartbeats_of(job)
    job.leaders.remove_leader(0)
    heartbeats.on_worker_heartbeat(heartbeat())
    supervisor.report_unresponsive.assert_not_called()
    heartbeats.on_worker_heartbeat(heartbeat(suspects=(0, 1, 2, 3)))
    assert list(supervisor.report_unresponsive.call_args.args[0]) == [1]


def test_replica_with_mismatched_code_gets_no_leaders_and_is_reported_once():
    job = Job(ManualClock(), shards=2)
    heartbeats, _ = heartbeats_of(job)
    for process, code, messages in (
        ("b", "older", 1),
        ("b", "older", 1),
        ("a", "an older", 2),
        ("c", "older", 3),
    ):
        desired = heartbeats.on_replica_heartbeat(
            replica_heartbeat(process=process, fingerprint=code)
        )
        assert (desired.routing_table.leaders, len(job.messages)) == ((None, None), messages)
    assert job.members.replica_heartbeats() == []
    assert heartbeats.on_replica_heartbeat(replica_heartbeat()).routing_table.has_all_leaders
    assert job.compatibility.rejection_reason("replica 0") is None


def test_only_heartbeats_with_new_examples_or_offsets_count_as_changes():
    members, changes = Members(ManualClock()), []
    assert members.changes == 0
    for examples, at in ((5, 1), (5, 1), (6, 1), (6, 2), (6, 2), (4, 2)):
        members.record(worker(0, examples=examples, counted={"p": at}))
        changes.append(members.changes)
    assert changes == [1, 1, 2, 3, 3, 4]


def test_merged_worker_state_is_cached_until_the_next_heartbeat():
    members = Members(ManualClock())
    assert (members.merged_state(), members.progress()) == (None, (0, 0))
    for number in range(3):
        members.record(worker(number, examples=2))
        assert members.merged_state() is members.merged_state()
        assert members.merged_state().examples == 2 * (number + 1)


def test_a_delayed_heartbeat_does_not_lower_the_count_of_examples():
    members = Members(ManualClock())
    for examples in (25, 0):
        state = WorkerState(METRICS, examples=examples)
        members.record(
            heartbeat(generation=3, examples=examples, state=state, counted={"p": examples})
        )
    assert members.merged_state().examples == 25
