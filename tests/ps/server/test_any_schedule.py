"""Through a shard server, any schedule leaves what a bare shard has; the store has what the shard server has."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.server.servers import World, push
from tests.ps.shards import SPEC, make_push
from trilith.base.errors import (
    BlockGapError,
    NotLeadingError,
    SpecError,
    StaleGenerationError,
    StaleTermError,
)
from trilith.ps.block.block import Cursor
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.shard.shard import Shard

if TYPE_CHECKING:
    from trilith.ps.server.shard_server import ShardServer

FIDS = {"linear": np.arange(120, dtype=np.uint64), "factors": np.arange(120, dtype=np.uint64)}
ACTS = st.lists(
    st.sampled_from(["push", "push", "seal", "seal", "jump", "save", "unheard save", "restore", "lead"]),
    max_size=30,
)  # fmt: skip


def assert_reads_the_same(server: ShardServer, shard: Shard) -> None:
    pulled, rows, dense = server.pull(FIDS, dense=True), shard.pull(FIDS), shard.pull_dense()
    assert {n: a.tobytes() for n, a in pulled.rows.items()} == {
        n: a.tobytes() for n, a in rows.items()
    }
    assert {n: a.tobytes() for n, a in pulled.dense.items()} == {
        n: a.tobytes() for n, a in dense.items()
    }


@given(acts=ACTS, seed=st.integers(0, 1 << 32), blocks=st.sampled_from([1, 64]))
@settings(max_examples=40, deadline=None)
def test_shard_server_matches_a_plain_shard_under_any_schedule(
    acts: list[str], seed: int, blocks: int
) -> None:
    """Saves that the coordinator never hears of and restores included: what they lose is pushed again."""
    with tempfile.TemporaryDirectory() as folder:
        world = World(Path(folder))
        server, shard, step = (
            world.start_leader("a", ShardServerLimits(unsaved_blocks=blocks)),
            Shard(SPEC),
            0,
        )
        saved = shard.digest()
        for act in acts:
            match act:
                case "push":
                    assert push(server, seed, step)
                    assert shard.push(make_push(seed, step, step + 1)).applied
                    step += 1
                case "seal" | "jump":
                    world.seal(server, 1 if act == "seal" else 4)
                case "save":
                    at = world.seal(server)
                    result = world.save(server)
                    assert result.head.previous_cursor <= result.head.cursor == at or result.quiet
                    saved = shard.digest()
                case "unheard save":
                    server.save(1, world.store_cursor)
                case "restore":
                    server = world.start_leader("a", ShardServerLimits(unsaved_blocks=blocks))
                    assert server.digest() == saved
                    for again in range(server.positions().get("p", 0), step):
                        assert push(server, seed, again)
                case "lead":
                    world.lead(server)
            assert server.digest() == shard.digest()
        assert_reads_the_same(server, shard)
        world.seal(server)
        world.save(server)
        assert world.restored().digest() == shard.digest()
        world.close()


def test_server_without_a_shard_rejects_all_operations(world: World) -> None:
    server = world.server("a")
    status = server.hello()
    assert (status.role, status.shard, status.cursor, status.address) == ("empty", None, None, "a")
    for call in (
        lambda: server.pull({}, dense=True),
        lambda: server.push(make_push(1, 0, 1)),
        server.positions,
        lambda: server.check_can_serve(0, 1, "read"),
        lambda: server.seal(1, 1, 0),
    ):
        with pytest.raises(NotLeadingError, match="holds no shard"):
            call()
    with pytest.raises(SpecError, match="restore"):
        server.lead(1, 1, epoch=0)


def test_only_the_leader_accepts_pulls_and_pushes(world: World) -> None:
    server = world.server("a")
    assert server.restore(1, SPEC, 1, None).role == "following"
    with pytest.raises(NotLeadingError):
        push(server, 1, 0)
    server.check_can_serve(0, 1, "read")
    with pytest.raises(NotLeadingError):
        server.check_can_serve(0, 1, "push")
    world.lead(server)
    server.check_can_serve(0, 1, "push")
    assert push(server, 1, 0)
    assert server.step_down(1).role == "following"
    for requested in ("pull", "push", "positions", "fence"):
        with pytest.raises(NotLeadingError):
            server.check_can_serve(0, 1, requested)
    with pytest.raises(NotLeadingError):
        server.positions()
    world.lead(server)
    assert server.positions() == {"p": 1}
    with pytest.raises(NotLeadingError, match="shard 1 of 2"):
        server.check_can_serve(1, 2, "read")
    # What was meant for a leader that has been restored since, in this very process.
    generation = server.hello().cursor.generation  # type: ignore[union-attr]
    server.check_can_serve(0, 1, "push", generation)
    server.check_can_serve(0, 1, "read", generation - 1)
    with pytest.raises(NotLeadingError, match=f"leader has fencing token {generation}"):
        server.check_can_serve(0, 1, "push", generation - 1)


def test_lead_command_is_idempotent_within_a_generation(world: World) -> None:
    server = world.start_leader("a")
    push(server, 1, 0)
    before = server.hello()
    server.lead(1, world.generation, epoch=50)
    assert server.hello() == before
    with pytest.raises(SpecError, match="higher"):
        server.lead(1, world.generation - 1, epoch=50)


def test_command_from_an_earlier_coordinator_term_is_rejected(world: World) -> None:
    server = world.start_leader("a")
    push(server, 1, 0)
    assert server.step_down(5).role == "following"
    before = server.digest()
    for command in (
        lambda: server.restore(4, SPEC, 1, None),
        lambda: server.follow(4, SPEC, 1, None, "b"),
        lambda: server.lead(4, 9, epoch=0),
        lambda: server.step_down(4),
        lambda: server.seal(4, 9, 0),
        lambda: server.save(4, Cursor(0, 0)),
        lambda: server.expire(4),
    ):
        with pytest.raises(StaleTermError) as caught:
            command()
        assert (caught.value.current, caught.value.sent) == (5, 4)
    assert (server.digest(), server.hello().role) == (before, "following")
    assert server.lead(5, 9, epoch=0).role == "leading"


def test_fence_survives_failover_and_restore(world: World) -> None:
    server = world.start_leader("a")
    push(server, 1, 0, generation=1)
    server.fence({"p": 7})
    world.seal(server)
    world.save(server)
    again = world.start_leader("b")
    for instance in (server, again):
        with pytest.raises(StaleGenerationError):
            push(instance, 1, 1, generation=6)
        assert push(instance, 1, 1, generation=7)


def test_sealed_epoch_is_not_sealed_again(world: World) -> None:
    server = world.start_leader("a")
    push(server, 1, 0)
    assert server.seal(1, 5, 0) == server.seal(1, 5, 0) == server.seal(1, 3, 0) == Cursor(5, 1)
    [block] = server.read(Cursor(0, 0), 0.0)
    assert (block.cursor, block.previous_cursor) == (Cursor(5, 1), Cursor(0, 0))


def test_save_with_a_mismatched_store_cursor_raises_a_gap_error(world: World) -> None:
    server = world.start_leader("a")
    push(server, 1, 0)
    world.seal(server)
    world.save(server)
    world.seal(server)
    for wrong in (Cursor(1, 0), Cursor(3, 1), Cursor(0, 0)):
        server.save(1, world.store_cursor)
        with pytest.raises(BlockGapError):
            server.save(1, wrong)


def test_server_supports_expiry_and_row_inspection(world: World) -> None:
    server = world.start_leader("a")
    for step in range(3):
        push(server, 1, step)
    [row] = server.inspect_fid(3, "linear")
    assert (row.shard, row.table) == (0, "linear")
    assert {table.name: table.rows_by_shard for table in server.tables()}.keys() == FIDS.keys()
    [slot] = server.inspect_slot(1, "factors", 2)
    assert len(slot.examples) == 2
    assert server.expire(1) == {"linear": 0, "factors": 0}
    status = server.hello().status
    assert status is not None
    assert status.pushes_applied == 3
