"""The feed over leaders that fail, and a store: whatever happens, a replica comes to hold what they do."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.conditions import until
from tests.more import extra_cases
from tests.ps.net.leaders import Leaders
from tests.ps.net.readers import DEADLINE_S, Reader, assert_equal, reading
from tests.ps.net.served import ConcurrentShard, remote, serve
from tests.ps.store.models import TABLES, all_fids, push, specs
from tests.seeds import seed_of
from trilith.base.clock import ManualClock
from trilith.base.errors import BlockError, SpecError
from trilith.ps.net.receiver import LeaderReceiver
from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.ps.shard.shard import Shard
from trilith.serving.replica.follower import Follower
from trilith.serving.replica.served_blocks import build_replica

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.block.block import Cursor
    from trilith.serving.replica.replica import Replica

pytestmark = pytest.mark.system

# What may happen, and how often as others do.
_OFTEN = {
    "learn": 3,
    "save": 1,
    "compact": 1,
    "kill": 1,
    "replace": 2,
    "cut": 1,
    "mend": 2,
    "pause": 1,
}
_OFTEN |= {"resume": 2, "tell": 2, "restart": 1, "wait": 4}
HAPPENINGS = [what for what, times in _OFTEN.items() for _ in range(times)]


def _is_at_cursor(replica: Replica, at: Cursor) -> bool:
    found = replica.cursor(0)
    return found is not None and (found.epoch, found.generation) == at


@pytest.mark.parametrize("attempt", [*range(3), *extra_cases(range(3, 12))])
def test_caught_up_replica_matches_the_leaders_after_any_faults(
    tmp_path: Path, attempt: int
) -> None:
    seed = seed_of(attempt)
    print(f"attempt {attempt}, seed {seed}")
    rng = random.Random(seed)  # noqa: S311
    leaders = Leaders(tmp_path, rng.choice([1, 2, 3]), max_blocks=rng.choice([2, 6, 50]))
    reader = Reader(leaders)
    for _ in range(120):
        number = rng.randrange(len(leaders.specs))
        what = rng.choice(HAPPENINGS)
        leader = leaders.leaders[number]
        if what == "learn" and leaders.has_all_leaders:
            leaders.learn(rng.randrange(3))
            leaders.seal()
        elif what == "save" and leaders.has_all_leaders:
            leaders.save()
        elif what == "compact":
            leaders.compact()
        elif what == "kill":
            leaders.kill(number)
        elif what == "replace" and leader is None:
            leaders.replace(number, rng.randrange(4))
        elif what in ("cut", "mend") and leader is not None:
            leader.reachable = what == "mend"
        elif what == "pause":
            reader.feed.pause()
        elif what == "resume":
            reader.feed.resume()
        elif what == "tell":
            reader.feed.set_routing_table(leaders.tell())
        elif what == "restart":
            reader.close()
            reader = Reader(leaders)
        elif what == "wait":
            reader.wait_briefly(leaders)
    for number, leader in enumerate(leaders.leaders):
        if leader is None:
            leaders.replace(number, rng.randrange(4))
        else:
            leader.reachable = True
    leaders.learn(1)
    leaders.seal()
    reader.feed.set_routing_table(leaders.tell())
    reader.feed.resume()
    reader.wait_for(leaders)
    print(reader.feed.status().counts)
    assert_equal(reader.replica, leaders)
    reader.close()
    leaders.close()


def test_a_block_is_applied_when_it_is_sealed_without_polling(leaders: Leaders) -> None:
    leaders.learn(3)
    leaders.save()
    with reading(leaders, poll_s=3600.0) as reader:
        reader.wait_for(leaders)
        for _ in range(5):
            leaders.learn(1)
            leaders.seal()
            reader.wait_for(leaders)
        assert_equal(reader.replica, leaders)


def test_updates_missed_during_a_pause_arrive_as_one_block_from_the_leader(
    leaders: Leaders,
) -> None:
    leaders.learn(3)
    leaders.save()
    with reading(leaders) as reader:
        reader.wait_for(leaders)
        before, cursors = reader.replica.stats().blocks_applied, leaders.cursors()
        reader.feed.pause()
        for _ in range(3):
            leaders.learn(1)
            leaders.seal()
        reader.follower.wake()
        assert reader.feed.read(0, cursors[0].epoch, generation=cursors[0].generation) == []
        assert reader.has(cursors)
        with pytest.raises(BlockError, match="publishing is paused"):
            list(reader.feed.base(0))
        reader.feed.resume()
        reader.wait_for(leaders)
        assert reader.replica.stats().blocks_applied == before + 2
        assert_equal(reader.replica, leaders)


def test_leaders_are_followed_over_the_network() -> None:
    [spec] = specs(1)
    held = ConcurrentShard(Shard(spec))
    held.shard.promote(1)
    push([held.shard], 0)
    held.seal()
    with serve(held) as server:
        routing_table = RoutingTable((1, 1), (Leader(0, server.address, 1),))
        feed = LeaderReceiver(routing_table, lambda *_: remote(server))
        replica = build_replica([spec], ManualClock())
        follower = Follower(replica, feed, poll_s=3600.0)
        feed.on_new_block(follower.wake)
        with follower:
            assert replica.wait_ready(DEADLINE_S)
            for step in range(1, 4):
                push([held.shard], step)
                at = held.seal().cursor
                until(lambda at=at: _is_at_cursor(replica, at), f"{at}")  # type: ignore[misc]
            table = TABLES[0].name
            rows = replica.read({table: all_fids(table)}).rows[table]
            np.testing.assert_array_equal(rows, held.shard.pull({table: all_fids(table)})[table])
            # Nobody leads, then another one does: what is under way to the first is given up.
            feed.set_routing_table(RoutingTable((1, 2), (None,)))
            assert 0 in feed.status().faults
            feed.set_routing_table(RoutingTable((1, 3), (Leader(0, server.address, 1),)))
            push([held.shard], 4)
            at = held.seal().cursor
            until(lambda: _is_at_cursor(replica, at), f"{at}")
        feed.close()


def test_stale_routing_tables_and_different_shard_counts_are_rejected(leaders: Leaders) -> None:
    with reading(leaders) as reader:
        old = leaders.routing_table
        new = leaders.tell()
        reader.feed.set_routing_table(new)
        reader.feed.set_routing_table(old)
        assert reader.feed.routing_table == new
        leaders.leaders.pop()
        with pytest.raises(SpecError, match="cannot switch to 1"):
            reader.feed.set_routing_table(leaders.tell())
