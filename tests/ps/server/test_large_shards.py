"""Restores and rollbacks work in bounded pieces, and never hold a shard twice."""

import weakref
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest

from tests.conditions import until
from tests.more import extra_cases
from tests.ps.server.servers import push, wait_for_catch_up
from tests.ps.server.test_shard_rollback import roll_back, train_leader
from tests.ps.shards import SPEC
from tests.ps.store.models import Job, specs
from trilith.base.errors import CorruptFileError, JobBusyError
from trilith.ps.block import codec
from trilith.ps.server import rollback
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.server.port import RollbackResult
from trilith.ps.shard.shard import Shard
from trilith.ps.store.formats import block_file
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.names import block_name
from trilith.ps.store.reading.restore import restore_shards


def use_small_pieces(monkeypatch):
    monkeypatch.setattr(codec, "PIECE_BYTES", 100)
    monkeypatch.setattr(block_file, "PIECE_BYTES", 100)
    monkeypatch.setattr(rollback, "_PIECE_ROWS", 7)


def rows_of(block):
    return {
        (name, fid): (seen, weights.tobytes(), state.tobytes())
        for name, t in block.tables.items()
        for fid, seen, weights, state in zip(t.fids, t.last_seen_s, t.weights, t.state, strict=True)
    }


def trained(world):
    """Return a job with two shards whose rows come and expire, and its checkpoints."""
    job, manifests = Job(world.location, 2), []
    for _ in range(4):
        job.learn(8)
        job.seal()
        manifests.append(job.commit())
    return job, manifests


def test_blocks_read_in_chunks_are_fully_restored_and_compacted(world, monkeypatch):
    use_small_pieces(monkeypatch)
    job, [*_, manifest] = trained(world)
    monkeypatch.setattr(world.location, "read", None)
    first, second = manifest.shards
    compact(world.location, first, memory_bytes=4_000)
    manifest = replace(manifest, shards=(replace(first, base=first.cursor, blocks=()), second))
    found = restore_shards(world.location, manifest, specs(2))
    assert [shard.digest() for shard in found] == [shard.digest() for shard in job.shards]


def test_corrupt_block_yields_no_chunks(world, monkeypatch):
    use_small_pieces(monkeypatch)
    train_leader(world, 1)
    whole = world.location.read(name := block_name(0, world.store_cursor))
    for at in (4, 30, len(whole) // 2, len(whole) - 1):
        world.location.write(name, [whole[:at], bytes([whole[at] ^ 1]), whole[at + 1 :]])
        with pytest.raises(CorruptFileError):
            block_file.read_in_pieces(world.location, 0, world.store_cursor, lambda _: None)


@pytest.mark.parametrize(
    ("to", "shards"), [(1, 1), (1, 2), (1, 3), (3, 2), *extra_cases([(3, 1), (3, 3)])]
)
def test_a_rollback_publishes_exactly_the_rows_that_differ(world, monkeypatch, shards, to):
    _, manifests = trained(world)
    spec, server = specs(shards)[shards // 2], world.server("a")
    now, then = (
        restore_shards(world.location, manifests[n], [spec], shards=shards)[0] for n in (3, to)
    )
    new, old = rows_of(now.export(0)), rows_of(then.export(0))
    changed, removed = dict(old.items() - new.items()), new.keys() - old.keys()
    assert bool(changed) == bool(removed) == bool(old.keys() - new.keys()) == (to != 3)
    server.restore(1, spec, shards, manifests[3])
    # The later blocks are not needed, so neither their number nor pruning matters.
    world.location.delete(
        block_name(c.shard, at) for c in manifests[3].shards for at in c.blocks[to + 1 :]
    )
    use_small_pieces(monkeypatch)
    expected = RollbackResult(len(changed), len(removed))
    assert server.compare(manifests[to]) == expected
    assert server.digest() == now.digest()
    assert server.roll_back(1, manifests[to], manifests[3], 9, epoch=9) == expected
    server.seal(1, 10, 0)
    [block] = server.read(now.cursor, 0.0)
    assert rows_of(block) == changed
    now.apply(block)
    assert server.digest() == now.digest() == then.digest()


@pytest.mark.parametrize("column", ["last_seen_s", "weights", "state"])
def test_single_bit_change_marks_a_row_as_different(world, column):
    train_leader(world, 1)
    table = world.restored().table(SPEC.tables[1].name)
    rows = table.export()
    values = getattr(rows, column).copy()
    values.reshape(-1).view(np.uint32)[-1] ^= 1
    _, differs = rollback.compare_table(table, replace(rows, **{column: values}))
    assert np.flatnonzero(differs).tolist() == [rows.fids.size - 1]


def test_a_rollback_that_is_too_large_for_one_update_changes_nothing(world):
    train_leader(world, 4)
    leader = world.start_leader("a", ShardServerLimits(rollback_bytes=0))
    assert roll_back(world, 0).is_too_large
    assert leader.digest() == world.restored().digest()


def test_push_while_computing_the_rollback_diff_cancels_the_rollback(world, monkeypatch):
    train_leader(world, 3)
    leader, read = world.servers["a"], world.location.read
    monkeypatch.setattr(world.location, "read", lambda name: (push(leader, 1, 3), read(name))[1])
    with pytest.raises(JobBusyError, match="changed while the workers were paused"):
        roll_back(world, 0)
    assert push(leader, 1, 4)


@pytest.mark.parametrize("how", ["restore", pytest.param("follow", marks=pytest.mark.system)])
def test_old_shard_is_freed_before_its_replacement_loads(world, monkeypatch, how):
    train_leader(world, 2)
    server, successor, load, freed = world.servers["a"], world.start_leader("b"), Shard.load, set()
    old = server._held_shard.call_under_lock(
        lambda shard: weakref.ref(shard.table(SPEC.tables[0].name))
    )

    def load_after_the_release(*args, **kwargs):
        # A status call on another thread holds the old shard until it returns.
        with suppress(AssertionError):
            until(lambda: old() is None, "the release of the old shard")
        freed.add(old() is None)
        load(*args, **kwargs)

    monkeypatch.setattr(Shard, "load", load_after_the_release)
    if how == "restore":
        server.restore(1, SPEC, 1, world.newest)
    else:
        world.follow(server, successor)
        wait_for_catch_up(server, world.seal(successor))
    assert freed == {True}
