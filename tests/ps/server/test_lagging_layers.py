"""Checkpoints and standbys have layers that match their offsets, although most model versions omit the layers."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.conditions import until
from tests.ps.server.servers import World, push, wait_for_catch_up
from trilith.ps.net.selection import Selection
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.shard.layer_sync import Layers

pytestmark = pytest.mark.system


@pytest.fixture
def world(tmp_path):
    with closing(World(tmp_path)) as world:
        yield world


def train_and_seal(world, leader, layers, versions=1):
    """Return the last new block."""
    for _ in range(versions):
        push(leader, 1, leader.positions().get("p", 0))
        before = world.sealed
        world.epoch += 1
        world.sealed = leader.seal(1, world.epoch, world.epoch, layers)
    return leader.read(before, 0)[0]


@pytest.mark.parametrize(
    "layers", [Layers.OMITTED, Layers.SAVED, Layers.SERVED, Layers.SAVED | Layers.SERVED]
)
def test_only_the_requested_readers_get_the_layers_after_the_first_version(world, layers):
    leader = world.start_leader("a")
    for expected in (Layers.SAVED | Layers.SERVED, layers):
        block = train_and_seal(world, leader, layers)
        selected = Selection(()).select_from(block)
        for seen, reader in ((block, Layers.SAVED), (selected, Layers.SERVED)):
            assert set(seen.dense) == ({"w", "b"} if reader in expected else set())
            assert seen.lacks_layers == (reader not in expected)


def test_an_idle_shard_does_not_send_its_layers_again(world):
    leader = world.start_leader("a")
    train_and_seal(world, leader, Layers.SERVED)
    leader.seal(1, 2, 2, Layers.SERVED)
    assert leader.read(world.sealed, 0)[0].served == ({}, False)


@pytest.mark.parametrize("later_versions", [0, 1, 40])
def test_a_save_ends_at_the_last_version_with_layers(world, later_versions):
    leader = world.start_leader("a", ShardServerLimits(unsaved_blocks=1))
    for _ in range(2):
        train_and_seal(world, leader, Layers.OMITTED, 20)
        train_and_seal(world, leader, Layers.SAVED)
        digest = leader.digest()
        if later_versions:
            train_and_seal(world, leader, Layers.SERVED, later_versions)
        world.save(leader)
        assert world.restored().digest() == digest
        assert world.save(leader).quiet


def test_a_checkpoint_gets_its_layers_although_a_later_version_overtook_it(world):
    leader = world.start_leader("a")
    train_and_seal(world, leader, Layers.OMITTED, 3)
    late = leader.seal(1, 2, 2, Layers.SAVED)
    assert leader.seal(1, 2, 2, Layers.SAVED) == late
    world.save(leader)
    assert world.restored().digest() == leader.digest()


def test_a_promoted_standby_resumes_at_the_last_version_with_layers(world):
    leader = world.start_leader("a")
    standby = world.standby("b", leader)
    train_and_seal(world, leader, Layers.OMITTED, 40)
    wait_for_catch_up(standby, train_and_seal(world, leader, Layers.SAVED).cursor)
    train_and_seal(world, leader, Layers.SERVED, 5)
    until(lambda: standby.hello().waiting_epoch == 46, lambda: "the standby has all versions")
    world.lead(standby)
    assert [push(standby, 1, step) for step in range(46)] == [False] * 41 + [True] * 5
    assert standby.digest() == leader.digest()


def test_a_shard_without_a_coordinator_omits_the_layers(world):
    leader = world.start_leader("a")
    train_and_seal(world, leader, Layers.SAVED)
    push(leader, 1, 1)
    leader.seal_unattended(0)
    [block] = leader.read(world.sealed, 0)
    assert (block.dense, block.served) == ({}, ({}, True))
