"""A shard server that stops before any step of a protocol: its standby, or the command repeated, makes up for it."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import pytest

from tests.faults.crash_points import crash_points_of, on_reaching
from tests.ps.server.servers import World, push, wait_for_catch_up
from tests.ps.shards import SPEC, make_push
from trilith.ps.shard.shard import Shard

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.server.shard_server import ShardServer


class StoppedError(Exception):
    """Where the process would have died."""


@contextmanager
def interrupt_before(point: str) -> Iterator[list[str]]:
    """Abort the block at a crash point. The yielded list then contains the point."""

    def stop() -> None:
        raise StoppedError(point)

    with on_reaching(point, stop) as reached, suppress(StoppedError):
        yield reached


SAVING = crash_points_of("seal", "save")
COMMANDS = crash_points_of("follow", "lead", "shard_rollback")


def expected(steps: int, seed: int = 1) -> str:
    shard = Shard(SPEC)
    for step in range(steps):
        shard.push(make_push(seed, step, step + 1))
    return shard.digest()


def learn_again(server: ShardServer, steps: int) -> None:
    for step in range(server.positions().get("p", 0), steps):
        assert push(server, 1, step)


@pytest.mark.system
@pytest.mark.parametrize("point", SAVING)
def test_leader_crash_at_any_seal_or_save_step_is_recoverable(world: World, point: str) -> None:
    leader = world.start_leader("a")
    standby = world.standby("b", leader)
    push(leader, 1, 0)
    wait_for_catch_up(standby, world.seal(leader))
    world.save(leader)
    push(leader, 1, 1)
    with interrupt_before(point) as came:
        world.seal(leader)
        leader.save(1, world.store_cursor)
    assert came
    world.kill(leader)
    world.lead(standby)
    learn_again(standby, 3)
    world.seal(standby)
    world.save(standby)
    assert world.restored().digest() == standby.digest() == expected(3)


@pytest.mark.parametrize("point", SAVING)
def test_interrupted_seal_and_save_can_be_retried(world: World, point: str) -> None:
    leader = world.start_leader("a")
    reader = Shard(SPEC)
    push(leader, 1, 0)
    with interrupt_before(point) as came:
        world.seal(leader)
        leader.save(1, world.store_cursor)
    assert came
    push(leader, 1, 1)
    world.seal(leader)
    world.save(leader)
    assert world.restored().digest() == leader.digest() == expected(2)
    for block in leader.read(reader.cursor, 0.0):
        assert reader.apply(block)
    assert reader.digest() == leader.digest()


@pytest.mark.system
@pytest.mark.parametrize("point", COMMANDS)
def test_interrupted_follow_lead_and_rollback_can_be_retried(world: World, point: str) -> None:
    """One after another in every world, so that each step is come to."""
    came: list[str] = []
    leader = world.start_leader("a")
    for step in range(3):
        push(leader, 1, step)
        world.seal(leader)
        world.save(leader)
    standby = world.server("b")
    with interrupt_before(point) as found:
        world.follow(standby, leader)
    came += found
    world.follow(standby, leader)
    # Told again when the store is further on.
    push(leader, 1, 3)
    wait_for_catch_up(standby, world.seal(leader))
    world.save(leader)
    with interrupt_before(point) as found:
        world.follow(standby, leader)
    came += found
    world.follow(standby, leader)
    world.kill(leader)
    world.generation += 1
    with interrupt_before(point) as found:
        standby.lead(1, world.generation, epoch=world.epoch)
    came += found
    standby.lead(1, world.generation, epoch=world.epoch)
    assert standby.digest() == expected(4)
    push(standby, 1, 4)
    world.seal(standby)
    world.save(standby)
    world.generation += 1
    back = (world.manifests[1], world.manifests[-1], world.generation)
    with interrupt_before(point) as found:
        standby.roll_back(1, *back, epoch=world.epoch)
    came += found
    standby.roll_back(1, *back, epoch=world.epoch)
    assert standby.digest() == expected(2)
    learn_again(standby, 4)
    world.seal(standby)
    world.save(standby)
    assert world.restored().digest() == standby.digest() == expected(4)
    assert came
