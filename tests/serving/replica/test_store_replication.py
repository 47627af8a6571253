"""A replica that follows another job's store retries on schedule and reports each fault. Time is simulated."""

from itertools import pairwise
from types import SimpleNamespace

import pytest

from tests.serving.blocks import MODEL, TABLE, DictStore, block, fids
from tests.simulation.environment import simulation
from trilith.base.errors import NoCheckpointError, NotLeadingError, StoreUnavailableError
from trilith.ps.block.block import Cursor
from trilith.serving.replica.changeover import Changeover
from trilith.serving.replica.follower import Follower
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.store_replication import StoreReplication


class Stored:
    """A store of one shard that has only a base snapshot, whose single weight is its epoch."""

    def __init__(self, scheduler):
        self.scheduler, self.epoch, self.error, self.polls_s, self.loads = scheduler, 1, None, [], 0

    def shards(self):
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
            else self.bases_at(Cursor(self.epoch, 1))[0]
        )

    def bases_at(self, at):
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


def test_a_hold_loads_its_checkpoint_once_and_no_update(scheduler, replica):
    stored = Stored(scheduler)
    replication, stored.epoch = StoreReplication(replica, stored), 5
    replication.catch_up()
    stored.epoch = 9
    for checkpoint, weight in ((None, 5), (Cursor(3, 1), 3), (Cursor(2, 1), 2), (Cursor(4, 1), 4)):
        replication.turn_to(publishing=False, checkpoint=checkpoint)
        replication.catch_up()
        loads = stored.loads
        replication.catch_up()
        assert (served(replica), replica.held_at, replica.is_held) == (weight, checkpoint, True)
        assert stored.loads == loads
    replication.turn_to(publishing=True, checkpoint=None)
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
def test_a_follower_backs_off_and_excuses_a_moved_leader_for_ten_seconds(
    scheduler, replica, error, delays_s, failures
):
    stored = Stored(scheduler)
    feed = SimpleNamespace(
        read=lambda *_, **__: stored.shards() and [], base=lambda _: stored.base(0, 1)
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
def test_a_changeover_logs_its_fault_once_and_retries_until_it_is_cancelled(
    scheduler, from_leaders, what, delays_s
):
    stored = Stored(scheduler)
    stored.error = StoreUnavailableError("down")
    feed = SimpleNamespace(routing_table=SimpleNamespace(shards=3), close=lambda timeout_s: None)  # noqa: ARG005
    change = Changeover(feed if from_leaders else None, stored.shards, pytest.fail)
    change.start()
    scheduler.sleep(11.5)
    change.cancel()
    scheduler.sleep(10.0)
    assert (stored.delays_s(), change.fault) == (delays_s, "StoreUnavailableError: down")
    assert logged(scheduler, f"cannot switch to {what} yet") == 1
