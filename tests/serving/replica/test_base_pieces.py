"""Base snapshots reach replicas and standbys in bounded pieces, from a leader that trains and from the store."""

import weakref
from dataclasses import replace

import numpy as np
import pytest

from tests.ps.net.readers import assert_equal
from tests.ps.store.models import TABLES, Job, push, specs
from trilith.base.clock import ManualClock
from trilith.base.errors import BlockGapError, NotLeadingError
from trilith.ps.server.concurrent_shard import ConcurrentShard, ShardServerLimits
from trilith.ps.server.standby_bootstrap import StandbyBootstrap
from trilith.ps.shard.shard import Shard
from trilith.serving.multiprocess.shared_model import AttachedRows, describe_shared_shards
from trilith.serving.replica.served_blocks import build_replica


def trained(shards, steps=10):
    job = Job(None, shards)
    job.learn(steps)
    return job


def bases(job):
    return [[shard.export(0)] for shard in job.shards]


def make_leader(shard):
    leader = ConcurrentShard("leader", shard, 1, ShardServerLimits(log_blocks=2))
    leader.lead(2, 0)
    leader.seal(None, 0)
    return leader


@pytest.mark.parametrize("seed", range(6))
def test_standby_matches_a_leader_that_trained_and_evicted_between_chunks(monkeypatch, seed):
    monkeypatch.setattr("trilith.ps.table.sealing._PIECE_WORDS", 200)
    full = replace(TABLES[1], capacity_rows=150, on_full="evict")
    spec = replace(specs(1)[0], tables=(TABLES[0], full))
    shard, rng = Shard(spec), np.random.default_rng(seed)
    for step in range(10):
        push([shard], step)
    leader = make_leader(shard)
    assert (
        max(len(delta.fids) for p in leader.base(ManualClock()) for delta in p.tables.values()) < 30
    )

    def pieces():
        for step, piece in enumerate(leader.base(ManualClock()), 10):
            yield piece
            push([shard], step)
            if step % 3 == seed % 3:
                (leader.seal if rng.random() < 0.5 else leader.close_epoch)(None, 0)

    bootstrap = StandbyBootstrap(None, lambda shard, _: shard, None, spec, 1, None, newest=False)
    standby = bootstrap.from_leader_snapshot(pieces())
    assert standby.cursor.epoch > 4, "more blocks were published than the log keeps"
    leader.seal(None, 0)
    for block in leader.read(standby.cursor, 0.0):
        standby.apply(block)
    assert standby.digest() == shard.digest()


def test_a_transfer_fails_if_it_would_miss_changes():
    leader = make_leader(trained(1).shards[0])
    slow, outdated = leader.base(ManualClock()), leader.base(ManualClock())
    next(slow)
    for _ in range(3):
        leader.seal(None, 0)
    with pytest.raises(BlockGapError):
        next(slow)
    next(outdated)
    leader.lead(3, 9)
    with pytest.raises(NotLeadingError):
        next(outdated)


def test_old_weights_are_served_until_a_restarted_snapshot_transfer_ends():
    old, abandoned, new = trained(1, 5), trained(1, 30), trained(1, 2)
    replica = build_replica(specs(1), ManualClock())
    replica.reshard(bases(old))

    def pieces():
        for piece in (*bases(abandoned)[0], *make_leader(new.shards[0]).base(ManualClock())):
            yield piece
            assert_equal(replica, old)

    assert replica.apply_base(0, pieces())
    assert_equal(replica, new)


def test_reshard_frees_old_shards_early_and_serves_all_rows_if_interrupted():
    job, rows = trained(2), AttachedRows()
    replica, child = (build_replica(specs(2), ManualClock(), shared=True) for _ in range(2))
    replica.set_change_listener(
        lambda shards: child.switch(rows.shard_set(*describe_shared_shards(shards)))
    )
    replica.reshard(bases(job))
    old = [weakref.ref(reader.memory) for reader in replica.row_readers("factors")]
    loading = replica.load(bases(trained(3)), replica.store_factories)
    for is_freed in ([False, False], [True, False]):
        replica.switch(next(loading))
        assert [ref() is None for ref in old] == is_freed
        assert not any(map(replica.has_shard_count, (2, 3)))
        assert_equal(child, job)
    for count in (5, 2, 1):
        for shards in replica.load(bases(trained(count)), replica.store_factories):
            replica.switch(shards)
            assert_equal(replica, job)
            assert_equal(child, job)
        assert replica.has_shard_count(count)


def test_a_starting_replica_reports_the_rows_read_so_far():
    [shard], replica, seen = trained(1).shards, build_replica(specs(1), ManualClock()), []
    pieces = make_leader(shard).base(ManualClock())
    replica.apply_base(0, (seen.append(replica.stats().rows) or piece for piece in pieces))
    factors, linear = (len(shard.table(name)) for name in ("factors", "linear"))
    assert seen == [0, 0, factors, factors + linear]
