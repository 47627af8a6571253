"""Saving: whatever fails on the way, the store's chain has no gap and the next save makes up for it."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.ps.server.servers import DEADLINE_S, World, push, seal_until_synced, wait_for_catch_up
from trilith.base.errors import BlockGapError, StoreUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.server import replication
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.store.reading.verify import verify_store

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ps.store.location import Buffer


def learn(world: World, first: int, steps: int) -> None:
    """An epoch for each push."""
    for step in range(first, first + steps):
        push(world.servers["a"], 1, step)
        world.seal(world.servers["a"])


def test_epochs_are_saved_as_one_block(world: World) -> None:
    leader = world.start_leader("a")
    learn(world, 0, 5)
    saved = world.save(leader)
    assert (saved.head.previous_cursor, saved.head.cursor) == (Cursor(0, 0), Cursor(5, 1))
    assert (saved.head.tables, saved.head.dense, saved.head.filters) == ({}, {}, {})
    assert saved.head.positions == {"p": 5}
    status = leader.hello().status
    assert status is not None
    assert sum(saved.rows.values()) == status.rows
    assert saved.n_bytes > 0
    assert world.restored().digest() == leader.digest()


def test_save_is_idempotent(world: World) -> None:
    leader = world.start_leader("a")
    learn(world, 0, 2)
    first = leader.save(1, world.store_cursor)
    assert leader.save(1, world.store_cursor) == first
    world.commit(first)
    again = leader.save(1, world.store_cursor)
    assert again.quiet
    assert (again.head.previous_cursor, again.head.cursor) == (first.head.cursor, first.head.cursor)
    assert world.restored().digest() == leader.digest()


def test_empty_epochs_are_not_written(world: World) -> None:
    leader = world.start_leader("a")
    learn(world, 0, 1)
    world.save(leader)
    files = len(list(world.location.list("blocks")))
    for _ in range(150):
        world.seal(leader)
        assert world.save(leader).quiet
    assert len(list(world.location.list("blocks"))) == files
    at = world.store_cursor
    learn(world, 1, 1)
    saved = world.save(leader)
    assert (saved.quiet, saved.head.previous_cursor) == (False, at)
    assert world.restored().digest() == leader.digest()


@pytest.mark.parametrize("written", [False, True])
def test_save_recovers_after_store_failures(
    world: World, written: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether the file was there before the store said that it was not, or was not."""
    leader = world.start_leader("a")
    learn(world, 0, 2)
    write = world.location.write

    def failing(name: str, parts: Iterable[Buffer]) -> None:
        if written:
            write(name, parts)
        raise StoreUnavailableError("no answer")

    with monkeypatch.context() as patched:
        patched.setattr(world.location, "write", failing)
        for _ in range(3):
            with pytest.raises(StoreUnavailableError):
                leader.save(1, world.store_cursor)
            learn(world, int(leader.positions()["p"]), 1)
    assert world.save(leader).head.previous_cursor == Cursor(0, 0)
    assert world.restored().digest() == leader.digest()
    assert not verify_store(world.location).problems


@pytest.mark.system
@pytest.mark.parametrize("committed", [False, True])
def test_crash_of_all_servers_between_save_and_commit_is_recoverable(
    world: World, committed: bool
) -> None:
    """The leader, and the coordinator: nobody knows whether the commit was made but the store."""
    leader = world.start_leader("a")
    standby = world.standby("b", leader)
    learn(world, 0, 3)
    world.save(leader)
    learn(world, 3, 3)
    wait_for_catch_up(standby, world.sealed)
    saved = leader.save(1, world.store_cursor)
    if committed:
        world.commit(saved)
    world.kill(leader)
    world.lead(standby)
    assert world.save(standby).quiet == committed
    assert world.restored().digest() == standby.digest()
    assert standby.positions() == {"p": 6}


@pytest.mark.system
def test_standby_reports_falling_behind_the_store(world: World) -> None:
    """It began with a base of the leader, beyond the store: then the store is what to go on from."""
    leader = world.start_leader("a", ShardServerLimits(log_blocks=1))
    learn(world, 0, 3)
    standby = world.standby("b", leader)
    seal_until_synced(standby, world, leader)
    world.kill(leader)
    world.lead(standby)
    world.seal(standby)
    with pytest.raises(BlockGapError):
        standby.save(1, world.store_cursor)


@pytest.mark.system
def test_standby_discovers_the_store_cursor_by_itself(world: World) -> None:
    """It looks where the store is before it merges blocks between which it may stand."""
    leader = world.start_leader("a")
    standby = world.standby("b", leader, ShardServerLimits(unsaved_blocks=16))
    for step in range(40):
        push(leader, 1, step)
        wait_for_catch_up(standby, world.seal(leader))
        if step % 10 == 9:
            world.save(leader)
    world.kill(leader)
    world.lead(standby)
    assert world.save(standby).quiet
    push(standby, 1, 40)
    world.seal(standby)
    assert world.save(standby).head.positions == {"p": 41}
    assert world.restored().digest() == standby.digest()


@pytest.mark.system
def test_standby_frees_a_large_saved_block_when_the_next_one_arrives(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication, "_TRIM_AFTER_BYTES", 1)
    leader = world.start_leader("a")
    standby = world.standby("b", leader)
    learn(world, 0, 1)
    wait_for_catch_up(standby, world.sealed)
    world.save(leader)
    learn(world, 1, 1)
    until(lambda: standby._held_shard.uncommitted.saved_cursor == world.store_cursor)


@pytest.mark.system
def test_standby_drops_an_outdated_checkpoint_before_it_copies_the_leader(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.start_leader("a", ShardServerLimits(log_blocks=1))
    learn(world, 0, 1)
    world.save(leader)
    learn(world, 1, 3)

    held_at_copy = []
    base = leader.base
    monkeypatch.setattr(
        leader, "base", lambda: held_at_copy.append(world.servers["b"].hello().cursor) or base()
    )
    standby = world.standby("b", leader)
    seal_until_synced(standby, world, leader)
    assert held_at_copy[0] is None


@pytest.mark.system
@pytest.mark.parametrize("reachable", [True, False])
def test_standby_keeps_following_when_the_store_is_unreachable(
    world: World, reachable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.start_leader("a")
    standby = world.standby("b", leader, ShardServerLimits(unsaved_blocks=16))
    push(leader, 1, 0)
    wait_for_catch_up(standby, world.seal(leader))

    def unreachable(prefix: str) -> object:
        raise StoreUnavailableError("no answer")

    with monkeypatch.context() as patched:
        if not reachable:
            patched.setattr(world.location, "list", unreachable)
        for step in range(1, 40):
            push(leader, 1, step)
            wait_for_catch_up(standby, world.seal(leader))
        assert standby.hello().last_error is None
    world.kill(leader)
    world.lead(standby)
    assert world.save(standby).head.positions == {"p": 40}
    assert world.restored().digest() == standby.digest()


@pytest.mark.system
def test_slow_store_does_not_block_seals_or_pushes(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.start_leader("a")
    learn(world, 0, 1)
    entered, leave = threading.Event(), threading.Event()
    write = world.location.write

    def slow(name: str, parts: Iterable[Buffer]) -> None:
        entered.set()
        assert leave.wait(DEADLINE_S)
        write(name, parts)

    monkeypatch.setattr(world.location, "write", slow)
    saved = []
    thread = threading.Thread(target=lambda: saved.append(leader.save(1, Cursor(0, 0))))
    thread.start()
    assert entered.wait(DEADLINE_S)
    learn(world, 1, 2)
    assert leader.hello().positions == {"p": 3}
    leave.set()
    thread.join()
    assert saved[0].head.positions == {"p": 1}
    monkeypatch.undo()
    world.commit(saved[0])
    assert world.save(leader).head.positions == {"p": 3}
    assert world.restored().digest() == leader.digest()
