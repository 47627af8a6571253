"""What a feed has from the store: bases, and blocks that no leader can give."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.ps.net.readers import WAIT_S, assert_equal, reading, stored_blocks
from tests.ps.pieces import assemble_base
from trilith.base.errors import BlockGapError, ForeignBlockError, PsError
from trilith.ps.net.block_source import FallbackSource
from trilith.ps.net.receiver import LeaderReceiver
from trilith.ps.shard.shard import Shard
from trilith.ps.store.names import base_name
from trilith.serving.replica.follower import Follower

if TYPE_CHECKING:
    from tests.ps.net.leaders import Leaders

pytestmark = pytest.mark.system


def test_base_snapshots_come_from_the_store_and_blocks_from_the_leaders(leaders: Leaders) -> None:
    leaders.learn(5)
    leaders.save()
    leaders.learn(2)
    leaders.seal()
    with reading(leaders) as reader:
        reader.wait_for(leaders)
        counts = reader.feed.status().counts
        assert (counts.bases_from_store, counts.bases_from_leader) == (2, 0)
        assert counts.blocks_from_leader > 0
        assert_equal(reader.replica, leaders)


def test_without_a_checkpoint_base_snapshots_come_from_the_leaders(leaders: Leaders) -> None:
    leaders.learn(5)
    leaders.seal()
    with reading(leaders) as reader:
        reader.wait_for(leaders)
        counts = reader.feed.status().counts
        assert (counts.bases_from_store, counts.bases_from_leader) == (0, 2)


def test_replica_catches_up_from_the_store_while_leaders_are_unreachable(
    leaders: Leaders,
) -> None:
    leaders.learn(3)
    leaders.save()
    with reading(leaders) as reader:
        leaders.learn(2)
        leaders.seal()
        reader.wait_for(leaders)
        leaders.disconnect_all()
        leaders.learn(4)
        leaders.save()
        reader.wait_for(leaders)
        counts = reader.feed.status().counts
        assert counts.blocks_from_store >= 2
        assert counts.bases_from_store == 2
        assert_equal(reader.replica, leaders)
        until(lambda: set(reader.feed.status().faults) == {0, 1})
        leaders.learn(1)
        leaders.seal()
        leaders.reconnect_all()
        reader.wait_for(leaders)
        assert_equal(reader.replica, leaders)
        until(lambda: not reader.feed.status().faults)


def test_blocks_evicted_from_the_leader_log_come_from_the_store(leaders: Leaders) -> None:
    leaders.learn(3)
    leaders.save()
    with reading(leaders) as reader:
        reader.wait_for(leaders)
        leaders.disconnect_all()
        for _ in range(12):  # three times what the leaders keep
            leaders.learn(1)
            leaders.seal()
        reader.feed.close()  # as if it had hung all the while
        leaders.save()
        leaders.reconnect_all()
        again = LeaderReceiver(
            leaders.tell(), leaders.connect, store=stored_blocks(leaders), wait_s=WAIT_S
        )
        follower = Follower(reader.replica, again, poll_s=0.01)
        with follower:
            reader.wait_for(leaders)
        again.close()
        counts = again.status().counts
        assert counts.blocks_from_store == 2
        assert (counts.bases_from_store, counts.bases_from_leader) == (0, 0)
        assert_equal(reader.replica, leaders)


def test_updates_missed_during_a_pause_never_come_from_the_store(leaders: Leaders) -> None:
    leaders.learn(3)
    leaders.save()
    with reading(leaders) as reader:
        reader.wait_for(leaders)
        cursors = leaders.cursors()
        reader.feed.pause()
        leaders.learn(2)
        leaders.save()
        leaders.disconnect_all()
        reader.feed.resume()
        for _ in range(3):
            assert reader.feed.read(0, cursors[0].epoch, generation=cursors[0].generation) == []
        assert reader.has(cursors)
        # A prefetch from before the pause may still read the store, and then discards its result. So the
        # counts of the feed prove nothing here, but the replica must advance only once a leader is back.
        reader.wait_briefly(leaders)
        assert reader.has(cursors)
        leaders.reconnect_all()
        reader.wait_for(leaders)
        assert_equal(reader.replica, leaders)


@pytest.mark.parametrize("seed", range(8))
def test_base_snapshot_from_the_store_reproduces_the_shard(leaders: Leaders, seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311
    for _ in range(rng.randrange(1, 6)):
        leaders.learn(rng.randrange(5))
        leaders.save()
        if rng.random() < 0.4:
            leaders.compact()
    stored = stored_blocks(leaders)
    for number, shard in enumerate(leaders.shards):
        base = stored.base(number, 2)
        assert base is not None
        copy = Shard(leaders.specs[number])
        copy.apply(assemble_base(base))
        assert copy.digest() == shard.digest()
        assert copy.cursor == shard.cursor
        assert stored.base(number, 2, beyond=shard.cursor) is None
        assert stored.base(number, 3) is None


def test_a_standby_follows_through_the_store_and_a_leader(leaders: Leaders) -> None:
    leaders.learn(3)
    leaders.save()
    leader = leaders.leaders[0]
    assert leader is not None
    [first, _] = leaders.routing_table.leaders
    assert first is not None
    source = FallbackSource(0, 2, leaders.connect(first, 2), stored_blocks(leaders))
    standby = Shard(leaders.specs[0])
    for step in range(12):
        leaders.learn(1)
        if step % 4 == 3:
            leaders.save()
        else:
            leaders.seal()
        leader.reachable = step % 5 != 4
        if step % 3 == 2:
            try:
                for block in source.read(standby.cursor, 0.0):
                    standby.apply(block)
            except BlockGapError, ForeignBlockError:
                standby = Shard(leaders.specs[0])
                standby.apply(assemble_base(source.base()))
            except PsError as error:
                print(error)
    leader.reachable = True
    while blocks := source.read(standby.cursor, 0.0):
        for block in blocks:
            standby.apply(block)
    assert standby.digest() == leader.shard.digest()


def test_replica_falls_back_to_blocks_if_a_base_snapshot_is_corrupt_midway(
    leaders: Leaders,
) -> None:
    leaders.learn(5)
    leaders.save()
    leaders.compact()
    name = base_name(0, leaders.save().shards[0].base)
    data = bytearray(leaders.location.read(name))
    data[len(data) // 2] ^= 1
    leaders.location.write(name, [bytes(data)])
    assert sum(piece.base for piece in stored_blocks(leaders).base(0, 2)) == 2
    with reading(leaders) as reader:
        reader.wait_for(leaders)
        assert_equal(reader.replica, leaders)
        assert reader.feed.status().counts.bases_from_leader == 0
