"""Elections choose each shard's leader, supervision replaces it, and standbys follow it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest

from tests.cluster.coordinator.scripted import (
    Attempts,
    Job,
    hang,
    replica_heartbeat,
    virtual_duration_s,
)
from tests.ps.store.manifests import make_manifest
from trilith.base.clock import ManualClock
from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    JobBusyError,
    StaleTermError,
    StoreError,
)
from trilith.cluster.coordinator.partitions.parallelism import WorkerLimit
from trilith.cluster.coordinator.shards.election import Candidate, elect_leader
from trilith.cluster.coordinator.shards.leadership import LeaderElector
from trilith.cluster.coordinator.shards.standbys import Standbys
from trilith.cluster.coordinator.supervisor import Supervisor
from trilith.ps.block.block import Cursor
from trilith.ps.server.port import ShardServerStatus

if TYPE_CHECKING:
    from trilith.ps.server.port import Role

SAVED = Cursor(10, 3)


@dataclass
class Instance:
    name: str

    @property
    def process(self) -> str | None:
        return self.name

    @property
    def port(self) -> Any:
        raise AssertionError("nobody is asked while choosing")


def process(
    name: str, role: Role, cursor: tuple[int, int] | None = None, shard: int = 0, shards: int = 2
) -> Candidate:
    at = None if cursor is None else Cursor(*cursor)
    return Candidate(
        Instance(name),
        ShardServerStatus(name, "node", 1, "a", role, "f", shard, shards, cursor=at),
    )


def test_no_leader_is_elected_without_candidates() -> None:
    assert elect_leader([], 0, 2, SAVED) is None


@pytest.mark.parametrize(
    ("there", "expected"),
    [
        ([process("a", "empty")], ("restore", "a")),
        ([process("a", "leading", (12, 3)), process("b", "following", (13, 3))], ("adopt", "a")),
        # Of two that think they lead, the one of the later generation.
        ([process("a", "leading", (99, 4)), process("b", "leading", (11, 5))], ("adopt", "b")),
        (
            [process("a", "following", (12, 3)), process("b", "following", (14, 3))],
            ("promote", "b"),
        ),
        # What is behind the store cannot be saved, be its epoch what it may.
        ([process("a", "following", (99, 2)), process("b", "empty")], ("restore", "b")),
        ([process("a", "leading", (9, 3))], ("restore", "a")),
        ([process("a", "following", (10, 3))], ("promote", "a")),
        # Of another set of shards.
        ([process("a", "leading", (12, 9), shards=3)], ("restore", "a")),
        ([process("a", "leading", (12, 9), shard=1)], ("restore", "a")),
        ([process("a", "following"), process("b", "empty")], ("restore", "b")),
    ],
)
def test_most_up_to_date_candidate_is_elected(
    there: list[Candidate], expected: tuple[str, str]
) -> None:
    choice = elect_leader(there, 0, 2, SAVED)
    assert choice is not None
    assert (choice.how, choice.candidate.instance.name) == expected


def test_election_restores_from_the_store_if_memory_state_must_be_discarded() -> None:
    choice = elect_leader([process("a", "leading", (12, 3))], 0, 2, SAVED, may_keep=False)
    assert choice is not None
    assert choice.how == "restore"


def test_process_being_replaced_is_elected_only_as_a_last_resort() -> None:
    old, standby = process("a", "leading", (12, 3)), process("b", "following", (11, 3))
    choice = elect_leader([old, standby], 0, 2, SAVED, avoid="a")
    assert choice is not None
    assert (choice.how, choice.candidate.instance.name) == ("promote", "b")
    choice = elect_leader([old], 0, 2, SAVED, avoid="a")
    assert choice is not None
    assert choice.how == "restore"


def test_failing_election_backs_off_but_retries_at_once_after_a_change(scheduler):
    job = Job(scheduler)
    attempts = job.instances[0][0].port.lead.side_effect = Attempts(scheduler, StoreError("full"))
    leadership = LeaderElector(job)
    leadership.ensure_leader(0)
    scheduler.sleep(4.0)
    leadership.retry_elections()
    scheduler.sleep(0.1)
    assert attempts.delays_s == [0.05, 0.1, 0.2, 0.4, 0.8, 1, 1, 0.45]
    assert (leadership.is_electing(0), job.leaders.leader_of(0)) == (True, None)
    attempts.error = StaleTermError(2, 1)
    scheduler.sleep(2.0)
    assert (leadership.is_electing(0), job.lifecycle.replaced) == (False, attempts.error)


@pytest.mark.parametrize(
    ("requests", "source"),
    [([True, True], "standby"), ([True, False], "store"), ([False, True], "store")],
)
def test_suspended_election_waits_and_restores_if_any_request_requires_it(
    scheduler, requests, source
):
    job = Job(scheduler)
    leadership, port = LeaderElector(job), job.instances[0][0].port
    with leadership.suspend_elections(1.0):
        for may_keep in requests:
            leadership.ensure_leader(0, may_keep=may_keep)
        leadership.ensure_leader(1)  # a resharding has removed this shard
        scheduler.sleep(1.0)
        assert (leadership.is_suspended, leadership.sources) == (True, {})
    scheduler.sleep(1.0)
    assert (leadership.is_suspended, leadership.sources, leadership.is_electing(1)) == (
        False,
        {0: source},
        False,
    )
    assert port.restore.called == port.step_down.called == (source == "store")
    assert job.messages == []


def test_leader_with_an_uncommitted_rollback_is_restored(scheduler):
    job = Job(scheduler)
    [instance], leadership = job.instances[0], LeaderElector(job)
    instance.port.lead.side_effect = [replace(instance.status, rolled_back_at=1), instance.status]
    leadership.ensure_leader(0)
    scheduler.sleep(1.0)
    assert (leadership.sources, job.leaders.has_all_leaders) == ({0: "store"}, True)
    assert ["never committed" in message for message in job.messages] == [True]


def test_an_operation_cannot_suspend_elections_while_a_restore_hangs(scheduler):
    job = Job(scheduler)
    job.instances[0][0].port.restore.side_effect = hang
    leadership = LeaderElector(job)
    leadership.ensure_leader(0, may_keep=False)
    scheduler.sleep(1.0)

    def suspend():
        with pytest.raises(JobBusyError, match="more than 3 s"), leadership.suspend_elections(3.0):
            pass

    assert (virtual_duration_s(scheduler, suspend), leadership.is_suspended) == (3, False)


@pytest.mark.parametrize(("failures", "left_s"), [(0, 4), (2, 4), (3, 0)])
def test_only_the_first_three_restores_of_an_election_count_as_progress(
    scheduler, failures, left_s
):
    job = Job(scheduler)
    [instance], leadership = job.instances[0], LeaderElector(job)
    errors = [StoreError("down")] * failures
    instance.port.restore.side_effect = lambda *_: (
        Attempts(scheduler, errors.pop())() if errors else hang()
    )
    instance.report(idle_s={"load": 1.0})
    countdown = leadership.make_stall_timer(5.0)
    leadership.ensure_leader(0, may_keep=False)
    scheduler.sleep(2.0)
    assert countdown() == pytest.approx(3, abs=0.01)
    scheduler.sleep(4.0)
    assert countdown() == pytest.approx(left_s, abs=0.01)


def test_avoided_process_is_a_candidate_only_if_no_other_responds_in_time(scheduler):
    job = Job(scheduler, standbys=1)
    (leader, standby), leadership = job.instances[0], LeaderElector(job)

    def names(avoid=None):
        return [candidate.instance.name for candidate in leadership.candidates(0, avoid)]

    assert (names(), names(leader.process), names(standby.process)) == (
        [leader.name, standby.name],
        [standby.name],
        [leader.name],
    )
    for restarted in ("a restarted process", "this restarted process"):
        standby.report(process=restarted)
        assert names() == [leader.name]
    standby.port.hello.side_effect = hang
    assert virtual_duration_s(scheduler, lambda: names(leader.process)) == 5
    assert names(leader.process) == [leader.name]


def make_supervisor(job):
    leadership = Mock(is_suspended=False, is_electing=lambda _: False)
    return Supervisor(job, leadership, Mock()), leadership


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"process": "another"},
        {"role": "following"},
        {"role": "restoring"},
        {"shard": 1},
        {"shards": 0},
        {"cursor": None},
        {"cursor": Cursor(1, 0)},
        {"cursor": Cursor(1, 2)},
    ],
)
def test_a_suspected_leader_is_replaced_if_it_contradicts_the_routing_table(scheduler, changes):
    job = Job(scheduler)
    supervisor, leadership = make_supervisor(job)
    job.instances[0][0].report(**changes)
    supervisor.step()
    leadership.ensure_leader.assert_not_called()
    supervisor.report_unresponsive([0])
    supervisor.step()
    assert leadership.ensure_leader.call_args == (
        ((0,), {"avoid": "shard-0.0"}) if changes else None
    )


def test_a_running_election_does_not_hide_other_lost_leaders(scheduler):
    job = Job(scheduler, shards=3)
    supervisor, leadership = make_supervisor(job)
    leadership.is_electing = lambda shard: shard == 0
    job.leaders.remove_leader(0)
    job.leaders.remove_leader(1)
    job.instances[2][0].process = "restarted"
    for leadership.is_suspended, elections in ((True, []), (False, [(1,), (2,)])):
        supervisor.step()
        assert [call.args for call in leadership.ensure_leader.call_args_list] == elections
    assert job.messages == ["shard 2: its leader shard-2.0 is gone"]


def test_many_shards_are_polled_less_often_unless_their_leaders_change():
    job = Job(ManualClock(), shards=32)
    supervisor, _ = make_supervisor(job)
    supervisor.poll_shards, polls = Mock(), []
    for seconds in (0, 1.75, 0.25, None, 0):
        job.lead(0) if seconds is None else job.clock.advance_s(seconds)
        supervisor.step()
        polls.append(supervisor.poll_shards.call_count)
    assert polls == [1, 1, 2, 3, 3]


def test_process_that_misses_a_poll_keeps_its_last_status(scheduler):
    job = Job(scheduler, standbys=1)
    (leader, standby), (supervisor, _) = job.instances[0], make_supervisor(job)
    supervisor.poll_shards()
    leader.port.hello.side_effect, standby.process = hang, None
    assert virtual_duration_s(scheduler, supervisor.poll_shards) == 1
    assert supervisor.seen == {leader.name: leader.status}


@pytest.mark.parametrize(
    ("generation", "partitions"), [(0, ("p",)), (1, ("gone", "p")), (2, ("p",))]
)
def test_offsets_are_compared_only_among_leaders_of_the_routing_table(
    scheduler, generation, partitions
):
    job = Job(scheduler, workers=1, shards=2, names="p")
    job.instances[1][0].report(positions={"gone": 1}, cursor=Cursor(1, generation))
    make_supervisor(job)[0].poll_shards()
    job.send_heartbeat()
    job.ownership.rebalance()
    assert job.assignment(0).partitions == partitions


def test_old_shards_stop_as_soon_as_all_replicas_have_switched(scheduler):
    job = Job(scheduler, shards=2)
    job.fleet.replicas, (supervisor, _) = 2, make_supervisor(job)
    job.members.record_replica(replica_heartbeat(0, shards=2))
    supervisor.retire()
    for shards, calls in ((1, 0), (3, 0), (2, 1), (2, 1)):
        job.members.record_replica(replica_heartbeat(1, shards=shards))
        supervisor.step()
        assert job.fleet.retire.call_count == calls


def test_active_worker_count_is_reported_when_it_or_its_reason_changes(scheduler):
    job = Job(scheduler, workers=2)
    limits = [(0, "down"), (1, "young"), (1, "sparse"), (2, ""), (2, "")]

    def review(_):
        job.ownership.active = WorkerLimit(*limits.pop(0))
        if not limits:
            job.lifecycle.stopped.set()
        return [0] if len(limits) == 2 else []

    job.ownership.rebalance = review
    assert (
        virtual_duration_s(scheduler, lambda: make_supervisor(job)[0].run_assignment_loop(None))
        == 5
    )
    assert job.messages == [
        f"active workers: {end}" for end in ("1 of 2 (young)", "1 of 2 (sparse)", "2 of 2")
    ]
    job.fleet.request_heartbeat.assert_called_once()


def test_follow_command_is_resent_if_a_standby_stops_or_its_leader_changes(scheduler):
    job = Job(scheduler, standbys=2)
    (leader, other, standby), standbys = job.instances[0], Standbys(job)

    def told():
        """Review twice, and return the addresses that the last standby was told to follow."""
        standby.port.follow.reset_mock()
        for _ in range(2):
            standbys.reconcile({instance.name: instance.status for instance in job.instances[0]})
        scheduler.sleep(1.0)
        return [call.args[-1] for call in standby.port.follow.call_args_list]

    standby.port.follow.side_effect = [StoreError("down"), *[None] * 9]
    assert [told() for _ in range(3)] == [[leader.name], [leader.name], []]
    leader.port.follow.assert_not_called()
    job.lead(0, 1)
    assert [told() for _ in range(2)] == [[other.name], []]
    for role in ("empty", "leading"):
        standby.report(role=role)
        assert told() == [other.name]
    for replaced in ("a replaced process", "the replaced process"):
        standby.report(process=replaced)
        assert told() == []


@pytest.mark.parametrize(
    "error", [CorruptFileError("file", "is damaged"), FileMissingError("store", "file")]
)
def test_a_restore_avoids_a_damaged_file_or_else_records_it(error):
    job, first, second = Job(ManualClock()), make_manifest(1), make_manifest(2)
    [instance], leadership = job.instances[0], LeaderElector(job)
    job.store = Mock(**{"require_store.return_value.without_damage.side_effect": [second, None]})
    instance.port.restore.side_effect = [error, "restored", error]
    assert (leadership.restore(instance, job.layout.specs[0], 1, first), leadership.damaged) == (
        "restored",
        set(),
    )
    assert instance.port.restore.call_args.args[-1] == replace(second, worker=b"")
    with pytest.raises(type(error)):
        leadership.restore(instance, job.layout.specs[0], 1, first)
    assert (leadership.damaged, len(job.messages)) == ({"file"}, 1)
