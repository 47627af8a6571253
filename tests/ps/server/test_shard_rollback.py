"""Going back in a shard server equals going back in one process, for the shard and for all who follow."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.server.servers import World, push, wait_for_catch_up
from tests.ps.shards import SPEC, make_push
from trilith.base.errors import JobBusyError, SpecError, StaleGenerationError, StaleTermError
from trilith.ps.block.block import Cursor
from trilith.ps.shard.shard import Shard

if TYPE_CHECKING:
    from trilith.ps.server.port import RollbackResult


def train_leader(world: World, saves: int, seed: int = 1) -> None:
    """A leader "a" that has saved after each of so many pushes."""
    leader = world.start_leader("a")
    for step in range(saves):
        push(leader, seed, step)
        world.seal(leader)
        world.save(leader)


def roll_back(world: World, to: int) -> RollbackResult:
    world.generation += 1
    present = world.manifests[-1]
    return world.servers["a"].roll_back(
        1, world.manifests[to], present, world.generation, epoch=world.epoch
    )


@pytest.mark.system
@given(
    saves=st.integers(2, 5),
    to=st.integers(0, 3),
    quiet=st.integers(0, 2),
    again=st.integers(0, 3),
    seed=st.integers(0, 1 << 32),
)
@settings(max_examples=12, deadline=None)
def test_rollback_returns_all_shard_copies_to_the_checkpoint(
    saves: int, to: int, quiet: int, again: int, seed: int
) -> None:
    """Epochs in which nothing happened come between, and the store,
    the standby and every reader end where a shard does that never learned what was left behind.
    """
    with tempfile.TemporaryDirectory() as folder:
        world = World(Path(folder))
        train_leader(world, saves, seed)
        leader, to = world.servers["a"], min(to, saves - 2)
        standby, reader = world.standby("b", leader), Shard(SPEC)
        for _ in range(quiet):
            world.seal(leader)
        for block in leader.read(reader.cursor, 0.0):
            reader.apply(block)
        wait_for_catch_up(standby, world.sealed)
        gone = roll_back(world, to)
        expected = world.restored(world.manifests[to])
        assert leader.digest() == expected.digest()
        assert gone.rows_changed > 0
        assert repeat_rollback(world, to) == gone
        wait_for_catch_up(standby, world.seal(leader))
        for block in leader.read(reader.cursor, 0.0):
            reader.apply(block)
        assert standby.digest() == reader.digest() == leader.digest() == expected.digest()
        for step in range(to + 1, to + 1 + again):
            assert push(leader, seed + 1, step)
            expected.push(make_push(seed + 1, step, step + 1))
        world.seal(leader)
        saved = world.save(leader)
        assert not saved.quiet
        assert world.restored().digest() == leader.digest() == expected.digest()
        world.close()


def repeat_rollback(world: World, to: int) -> RollbackResult:
    """The same command once more."""
    return world.servers["a"].roll_back(
        1, world.manifests[to], world.manifests[-1], world.generation, epoch=world.epoch
    )


def test_rollback_with_unsaved_updates_is_rejected(world: World) -> None:
    train_leader(world, 3)
    leader = world.servers["a"]
    push(leader, 1, 3)
    before = leader.digest()
    with pytest.raises(JobBusyError, match="changed while the workers were paused"):
        roll_back(world, 0)
    assert leader.digest() == before
    assert push(leader, 1, 4)


def test_rollback_requires_a_newer_generation_and_term(world: World) -> None:
    train_leader(world, 3)
    leader = world.servers["a"]
    before = leader.digest()
    with pytest.raises(SpecError, match="higher"):
        leader.roll_back(1, world.manifests[0], world.manifests[-1], world.generation, epoch=9)
    with pytest.raises(StaleTermError):
        leader.roll_back(0, world.manifests[0], world.manifests[-1], 9, epoch=9)
    assert leader.digest() == before
    with pytest.raises(SpecError, match="restore one first"):
        world.server("b").roll_back(1, world.manifests[0], world.manifests[-1], 9, epoch=9)


def test_rollback_preserves_partition_fences(world: World) -> None:
    train_leader(world, 2)
    leader = world.servers["a"]
    leader.fence({"p": 6})
    roll_back(world, 0)
    with pytest.raises(StaleGenerationError):
        push(leader, 1, 1, generation=5)
    assert push(leader, 1, 1, generation=6)


def test_restored_shard_can_be_rolled_back(world: World) -> None:
    """The leader died just before: its successor from the store stands at the present, too."""
    train_leader(world, 4)
    world.kill(world.servers["a"])
    leader = world.start_leader("a")
    roll_back(world, 1)
    at = world.seal(leader)
    assert world.save(leader).head.cursor == at
    assert world.restored().digest() == world.restored(world.manifests[1]).digest()
    assert leader.hello().positions == {"p": 2}
    assert leader.hello().cursor == Cursor(world.epoch, world.generation)
