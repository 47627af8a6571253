"""A shard's default memory limit follows the share that comes with each command to load it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.conditions import until
from tests.ps.server.servers import World, push
from tests.ps.shards import SPEC
from trilith.ps.server.concurrent_shard import ShardServerLimits

PROCESS = ShardServerLimits(rows_bytes=1_000_000)


def test_running_server_accepts_a_new_memory_share_up_to_the_process_limit(tmp_path) -> None:
    server = World(tmp_path).server("a", PROCESS)
    found = [server.restore(1, SPEC, 1, None, share) for share in (400, 800, 10**9, None)]
    limits = [server.status.memory_limit_bytes for server in found]
    assert limits == [400, 800, 1_000_000, 1_000_000]


@pytest.mark.parametrize("evicts", [False, True])
def test_store_larger_than_the_memory_share_loads_fully_and_never_shrinks(tmp_path, evicts) -> None:
    world = World(tmp_path, replace(SPEC, evicts=evicts))
    before = world.start_leader("a")
    for step in range(20):
        push(before, step, step)
    world.seal(before)
    world.save(before)
    after = world.server("b")
    assert after.restore(1, world.spec, 1, world.newest, 100).status.memory_fill > 10
    assert after.digest() == before.digest()
    world.lead(after)
    assert push(after, 20, 20)
    assert after.tables()[0].rows == before.tables()[0].rows  # this table has no ttl


def test_unsaved_bytes_count_removed_ids_and_blocks_until_their_commit(tmp_path) -> None:
    world = World(tmp_path)
    leader = world.start_leader("a", ShardServerLimits(has_readers=False))
    push(leader, 1, 0)
    changed_bytes = leader.hello().unsaved_bytes
    leader.cut(1, 1, 0)
    assert leader.hello().unsaved_bytes == changed_bytes > 0

    world.seal(leader)
    world.save(leader)
    assert leader.hello().unsaved_bytes == changed_bytes
    leader.drop_saved(world.store_cursor)
    assert leader.hello().unsaved_bytes == 0

    tables = [SPEC.tables[0].name]
    fids = leader.list_fids(tables)
    leader.remove(1, tables, fids)
    assert leader.hello().unsaved_bytes == fids.nbytes > 0


@pytest.mark.system
def test_standby_also_applies_the_memory_share(tmp_path) -> None:
    world = World(tmp_path)
    leader, standby = world.start_leader("a"), world.server("b", PROCESS)
    standby.follow(1, SPEC, 1, None, leader.address, 400)
    until(lambda: world.seal(leader) and standby.hello().status)
    assert standby.hello().status.memory_limit_bytes == 400
    world.close()
