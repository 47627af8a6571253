"""A shard that leads while its coordinator hangs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.ps.server.servers import World, push, wait_for_catch_up

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

AFTER_S = 2.0


def test_epochs_are_sealed_without_coordinator_commands(tmp_path: Path) -> None:
    """Readers get what is learned, the store loses nothing, and whoever comes back counts on from the highest."""
    world = World(tmp_path)
    leader = world.start_leader("a")
    standby = world.standby("b", leader)
    push(leader, 1, 0)
    at = world.seal(leader)
    assert leader.seal_unattended(AFTER_S) is None
    push(leader, 1, 1)
    for _ in range(3):
        world.clock.advance_s(AFTER_S)
        alone = leader.seal_unattended(AFTER_S)
        assert alone is not None
        assert (alone.epoch, alone.generation) == (at.epoch + 1, at.generation)
        at = alone
    wait_for_catch_up(standby, at)
    # The coordinator requests a number that the shard has used. The last push must be sealed nevertheless.
    push(leader, 1, 2)
    assert world.epoch + 1 < at.epoch
    assert world.seal(leader).epoch == at.epoch + 1
    world.save(leader)
    assert world.restored().digest() == leader.digest()
    world.close()


def test_only_the_leader_seals_automatically(tmp_path: Path) -> None:
    world = World(tmp_path)
    leader = world.start_leader("a")
    standby = world.standby("b", leader)
    push(leader, 1, 0)
    wait_for_catch_up(standby, world.seal(leader))
    world.clock.advance_s(10 * AFTER_S)
    assert standby.seal_unattended(AFTER_S) is None
    leader.step_down(1)
    assert leader.seal_unattended(AFTER_S) is None
    world.close()
