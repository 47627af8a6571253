"""A replica that follows a store or shard leaders retries on schedule and reports each fault. Time is simulated."""

from __future__ import annotations

from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.serving.blocks import MODEL, TABLE, DictStore, block, fids
from tests.simulation.environment import simulation
from trilith.base.errors import (
    ForeignBlockError,
    NoCheckpointError,
    NotLeadingError,
    StoreUnavailableError,
)
from trilith.ps.block.block import Cursor
from trilith.ps.net.routing_table import RoutingTable
from trilith.serving.replica import replication as replication_module
from trilith.serving.replica.changeover import Changeover
from trilith.serving.replica.follower import Follower, replica_status
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.store_replication import StoreReplication


class Stored:
    """A store of one shard that has only a base snapshot, whose single weight is its epoch."""

    def __init__(self, scheduler):
        self.scheduler, self.epoch, self.error, self.polls_s, self.loads = scheduler, 1, None, [], 0

    def shard_count(self):
        self.polls_s.append(self.scheduler.monotonic_s())
        if self.error is not None:
            raise self.error
        return 1 if self.epoch else None

    def read(self, *_):
        return []

    def base(self, _shard, _shards, beyond=None):
        return (
            None
            if beyond and beyond.epoch >= self.epoch
            else self.snapshots_at(Cursor(self.epoch, 1))[0]
        )

    def snapshots_at(self, at):
        self.loads += 1
        return [[block(at.epoch, {1: at.epoch}, generation=1, base=True)]]

    def delays_s(self):
        polls_s, self.polls_s = self.polls_s, []
        return [round(later - earlier, 2) for earlier, later in pairwise(polls_s)]


@pytest.fixture
def scheduler():
    with simulation(0) as running:
        yield running


@pytest.fixture
def replica(scheduler):
    return Replica(MODEL, {TABLE: DictStore}, scheduler)


def served(replica):
    return replica.read({TABLE: fids(1)}).rows[TABLE][0, 0]


def logged(scheduler, text):
    return sum(text in event for event in scheduler.events)


def test_a_newer_base_snapshot_is_loaded_if_no_block_leads_to_it(scheduler, replica):
    stored = Stored(scheduler)
    replication, stored.epoch = StoreReplication(replica, stored), 0
    with pytest.raises(NoCheckpointError, match="has no checkpoint of this model"):
        replication.catch_up()
    for epoch in (1, 5):
        stored.epoch = epoch
        replication.catch_up()
        assert served(replica) == epoch


def test_paused_replica_loads_its_pinned_checkpoint_once_and_gets_no_updates(scheduler, replica):
    stored = Stored(scheduler)
    replication, stored.epoch = StoreReplication(replica, stored), 5
    replication.catch_up()
    stored.epoch = 9
    for checkpoint, weight in ((None, 5), (Cursor(3, 1), 3), (Cursor(2, 1), 2), (Cursor(4, 1), 4)):
        replication.set_publishing(publishing=False, checkpoint=checkpoint)
        replication.catch_up()
        loads = stored.loads
        replication.catch_up()
        assert (served(replica), replica.held_at, replica.is_held) == (weight, checkpoint, True)
        assert stored.loads == loads
    replication.set_publishing(publishing=True, checkpoint=None)
    replication.catch_up()
    assert (served(replica), replica.held_at, replica.is_held) == (9, None, False)


def test_a_store_is_polled_every_second_and_less_often_while_it_fails(scheduler, replica):
    stored = Stored(scheduler)
    replication = StoreReplication(replica, stored)
    replication.start()
    for _ in range(2):
        scheduler.sleep(10.0)
        stored.delays_s()
        scheduler.sleep(3.0)
        assert (replication.fault, stored.delays_s()) == (None, [1, 1])
        stored.error = StoreUnavailableError("down")
        scheduler.sleep(37.0)
        assert (replication.fault, stored.delays_s()) == ("down", [0.5, 1, 2, 4, 8, 10, 10])
        stored.error = None
    replication.stop()
    scheduler.sleep(20.0)
    assert stored.polls_s == []


@pytest.mark.parametrize(
    ("error", "delays_s", "failures"),
    [
        (StoreUnavailableError("down"), [0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5], 9),
        (
            NotLeadingError("here", "a", "b"),
            [0.05, 0.1, 0.2, 0.4, *[0.5] * 21, 0.05, 0.1, 0.2, 0.4],
            5,
        ),
    ],
)
def test_follower_backs_off_and_tolerates_a_leader_change_for_ten_seconds(
    scheduler, replica, error, delays_s, failures
):
    stored = Stored(scheduler)
    feed = SimpleNamespace(
        read=lambda *_, **__: stored.shard_count() and [], base=lambda _: stored.base(0, 1)
    )
    follower = Follower(replica, feed)
    assert (follower.status().running, follower.catch_up()) == (False, 1)
    follower.start()
    for series in (1, 2):
        scheduler.sleep(1.0)
        assert set(stored.delays_s()[-2:]) == {0.25}
        stored.error = error
        scheduler.sleep(12.5)
        assert stored.delays_s() == delays_s
        status = follower.status()
        assert (status.failures, status.failures_in_a_row) == (series * failures, failures)
        assert (status.running, status.bases_read, logged(scheduler, "will retry")) == (
            True,
            1,
            series,
        )
        stored.error = None
        scheduler.sleep(5.0)
    assert follower.stop()
    assert not follower.status().running


@pytest.mark.parametrize(
    ("from_leaders", "what", "delays_s"),
    [
        (False, "the held checkpoint", [0.2, 0.4, 0.8, 1.6, 3.2, 5]),
        (True, "3 shard(s)", [0.2] * 57),
    ],
)
def test_reshard_switch_logs_its_fault_once_and_retries_until_canceled(
    scheduler, from_leaders, what, delays_s
):
    stored = Stored(scheduler)
    stored.error = StoreUnavailableError("down")
    feed = SimpleNamespace(
        routing_table=SimpleNamespace(shard_count=3),
        close=lambda timeout_s: None,  # noqa: ARG005
    )
    change = Changeover(feed if from_leaders else None, stored.shard_count, pytest.fail)
    change.start()
    scheduler.sleep(11.5)
    change.cancel()
    scheduler.sleep(10.0)
    assert (stored.delays_s(), change.fault) == (delays_s, "StoreUnavailableError: down")
    assert logged(scheduler, f"cannot switch to {what} yet") == 1


def routing(version, shards=1):
    return RoutingTable((1, version), (None,) * shards)


class Leaders:
    """The replication of a replica, from leaders whose feeds record their calls and serve epoch 7."""

    def __init__(self, scheduler, replica, monkeypatch, *, has_checkpoints=True):
        self.scheduler, self.feeds, self.stored = scheduler, [], Stored(scheduler)
        monkeypatch.setattr(replication_module, "LeaderReceiver", self.open)
        monkeypatch.setattr(
            replication_module, "make_store_factories", lambda *_, **__: replica.store_factories
        )
        self.replication = replication_module.LeaderReplication(
            replica, Mock(), None, None, self.stored if has_checkpoints else None
        )

    def open(self, routing_table, _, *, paused, **__):
        feed = Mock(routing_table=routing_table, began_paused=paused, **{"read.return_value": []})
        feed.base.side_effect = lambda shard: [
            block(7, {1: 7}, shard=shard, generation=1, base=True)
        ]
        feed.status.return_value.faults = {}
        self.feeds.append(feed)
        return feed

    def set_routing_table(self, table, checkpoint=None, *, publishing=True):
        self.replication.set_routing_table(table, publishing=publishing, checkpoint=checkpoint)
        self.scheduler.sleep(0.1)


def test_replica_accepts_only_newer_routing_tables_and_none_after_stopping(
    scheduler, replica, monkeypatch
):
    leaders = Leaders(scheduler, replica, monkeypatch)
    leaders.set_routing_table(routing(9, shards=0))
    assert (leaders.feeds, leaders.replication.follower, leaders.replication.fault) == (
        [],
        None,
        None,
    )
    for version in (2, 2, 1, 3):
        leaders.set_routing_table(routing(version))
    [feed], follower = leaders.feeds, leaders.replication.follower
    feed.status.return_value.faults = {0: "refused"}
    assert (served(replica), feed.began_paused, leaders.replication.fault) == (7, False, "refused")
    leaders.replication.stop()
    leaders.set_routing_table(routing(4))
    feed.set_routing_table.assert_called_once_with(routing(3))
    assert (feed.close.call_count, follower.status().running, served(replica)) == (1, False, 7)


@pytest.mark.parametrize("has_checkpoints", [True, False])
def test_paused_replica_serves_the_pinned_checkpoint_only_if_it_has_a_store(
    scheduler, replica, monkeypatch, has_checkpoints
):
    leaders, at = (
        Leaders(scheduler, replica, monkeypatch, has_checkpoints=has_checkpoints),
        Cursor(3, 1),
    )
    leaders.set_routing_table(routing(1), at)
    assert (served(replica), replica.is_held, replica.held_at, leaders.feeds[0].pause.called) == (
        7,
        False,
        None,
        False,
    )
    for _ in range(2):
        leaders.set_routing_table(routing(1), at, publishing=False)
    expected = (3, at, 2, True) if has_checkpoints else (7, None, 0, False)
    assert (
        served(replica),
        replica.held_at,
        leaders.stored.loads,
        leaders.replication.follower is None,
    ) == expected
    assert (replica.is_held, leaders.feeds[0].pause.called) == (True, True)
    leaders.feeds[0].resume.reset_mock()
    leaders.set_routing_table(routing(1))
    feed = leaders.feeds[-1]
    assert (replica.is_held, replica.held_at, feed.began_paused, feed.resume.called) == (
        False,
        None,
        has_checkpoints,
        True,
    )


def test_a_replica_that_starts_during_a_pause_gets_no_updates(scheduler, replica, monkeypatch):
    leaders = Leaders(scheduler, replica, monkeypatch)
    leaders.set_routing_table(routing(1), publishing=False)
    assert (leaders.feeds[0].began_paused, leaders.feeds[0].resume.called) == (True, False)


def test_reshard_switch_survives_new_leaders_and_restarts_on_a_new_shard_count(
    scheduler, replica, monkeypatch
):
    leaders = Leaders(scheduler, replica, monkeypatch)
    leaders.set_routing_table(routing(1))
    replica.load = Mock(side_effect=StoreUnavailableError("down"))
    for version, shards, feeds in ((2, 3, 2), (3, 3, 2), (4, 2, 3), (5, 4, 4)):
        leaders.set_routing_table(routing(version, shards))
        assert (len(leaders.feeds), leaders.replication.fault) == (
            feeds,
            "StoreUnavailableError: down",
        )
    leaders.feeds[1].set_routing_table.assert_called_once_with(routing(3, 3))
    assert [feed.close.called for feed in leaders.feeds] == [False, True, True, False]
    leaders.feeds[1].close.assert_called_once_with(timeout_s=0)
    del replica.load
    scheduler.sleep(0.5)
    assert (replica.shard_count, leaders.replication.fault, leaders.feeds[0].close.called) == (
        4,
        None,
        True,
    )


def test_reshard_waits_for_an_in_flight_update_of_the_old_shards(scheduler, replica, monkeypatch):
    leaders = Leaders(scheduler, replica, monkeypatch)
    leaders.set_routing_table(routing(1))
    leaders.feeds[0].read.side_effect = lambda *_, **__: (
        scheduler.sleep(15.0) or [block(8, {1: 8}, generation=1)]
    )
    scheduler.sleep(1.0)
    monkeypatch.setattr("trilith.serving.replica.changeover.logger", Mock())
    leaders.set_routing_table(routing(2, 2))
    for seconds, fault, shards in ((9.5, False, 1), (1.0, True, 1), (6.0, False, 2)):
        scheduler.sleep(seconds)
        assert (
            "still applying an update" in str(leaders.replication.fault),
            replica.shard_count,
            served(replica),
        ) == (fault, shards, 7)


def test_leaders_are_polled_every_second_and_twice_as_often_while_they_fail(
    scheduler, replica, monkeypatch
):
    leaders = Leaders(scheduler, replica, monkeypatch)
    leaders.set_routing_table(routing(1))
    leaders.feeds[0].read.side_effect = lambda *_, **__: leaders.stored.shard_count() and []
    scheduler.sleep(2.5)
    leaders.stored.error = StoreUnavailableError("down")
    scheduler.sleep(2.5)
    assert leaders.stored.delays_s() == [1, 1, 0.05, 0.1, 0.2, 0.4, 0.5, 0.5]


def test_a_follower_counts_the_updates_before_a_gap_and_warns_only_of_a_gap(scheduler, replica):
    feed = Mock()
    feed.base.side_effect = [
        [block(epoch, base=True, generation=generation)]
        for epoch, generation in ((1, 0), (5, 0), (9, 1))
    ]
    feed.read.side_effect = [
        [block(2), block(3), block(5)],
        [],
        ForeignBlockError("restored"),
        [],
        [],
    ]
    follower = Follower(replica, feed)
    assert [(follower.catch_up(), logged(scheduler, "reloading")) for _ in range(3)] == [
        (4, 1),
        (1, 1),
        (0, 1),
    ]
    assert (follower.status().bases_read, follower.stop(), follower.catch_up()) == (3, True, 0)


@pytest.mark.parametrize(
    ("is_current", "error", "is_ready"),
    [(True, None, True), (False, None, False), (True, StoreUnavailableError("down"), False)],
)
def test_a_loaded_replica_is_ready_at_once_only_if_it_has_caught_up(
    scheduler, is_current, error, is_ready
):
    replica = Replica(MODEL, {TABLE: DictStore}, scheduler, awaits_catch_up=True)
    feed = Mock(
        **{
            "base.return_value": [block(1, base=True)],
            "read.return_value": [],
            "read.side_effect": error,
        }
    )
    follower = Follower(replica, feed, is_current=lambda: is_current)
    follower.start()
    scheduler.sleep(1.0)
    status = replica_status("here", replica, follower, "another fault")
    assert (status.ready, status.last_error) == (
        is_ready,
        "StoreUnavailableError: down" if error else "another fault",
    )
    with pytest.raises(RuntimeError, match="already been started"):
        follower.start()


def test_an_unexpected_error_of_a_store_is_reported_with_its_type(scheduler, replica, monkeypatch):
    monkeypatch.setattr("trilith.serving.replica.store_replication.logger", logger := Mock())
    stored = Stored(scheduler)
    replication, stored.error = StoreReplication(replica, stored), KeyError("odd")
    replication.start()
    scheduler.sleep(0.1)
    assert (replication.fault, logger.exception.call_count) == ("KeyError('odd')", 1)


def test_replica_adopts_the_shard_count_of_the_store(replica):
    stored = Mock(**{"shard_count.return_value": 2, "read.return_value": []})
    stored.base.side_effect = lambda shard, shards, beyond=None: (
        None if beyond or shards != 2 else [block(1, shard=shard, base=True)]
    )
    StoreReplication(replica, stored).catch_up()
    assert (replica.shard_count, replica.ready) == (2, True)
    stored.shard_count.return_value = 3
    with pytest.raises(NoCheckpointError, match="no complete checkpoint of shard 0"):
        StoreReplication(replica, stored).catch_up()
    assert replica.has_shard_count(2)


def test_base_snapshot_is_not_reloaded_if_blocks_suffice_or_nothing_is_new(scheduler, replica):
    stored = Stored(scheduler)
    replication = StoreReplication(replica, stored)
    replication.catch_up()
    stored.epoch, stored.read = 2, Mock(side_effect=[[block(2, {1: 2}, generation=1)], []])
    replication.catch_up()
    assert (served(replica), stored.loads) == (2, 1)
