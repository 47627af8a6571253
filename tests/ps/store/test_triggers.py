"""Compaction and pruning start exactly at their thresholds, and retry on schedule. Time is simulated."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.ps.store.blocks_by_hand import random_chain
from tests.ps.store.leases import remote_holder, take_lease
from tests.ps.store.manifests import DESCRIPTION
from tests.ps.store.models import commit
from tests.simulation.environment import simulation
from tests.simulation.store import MemoryStore
from trilith.base.errors import StoreError, StoreUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.block.codec import iter_encoded_chunks
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import DenseDescription
from trilith.ps.store.lifecycle import maintenance
from trilith.ps.store.lifecycle.maintenance import Maintenance, MaintenancePolicy
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.settings import CompactSection, KeepSection
from trilith.ps.store.writer import StoreWriter, WrittenEpoch

FIRST = replace(random_chain(0, 1)[0], shard=0, generation=1, after=None)


def block(epoch):
    return replace(FIRST, epoch=epoch, after=Cursor(epoch - 1, int(epoch > 1)))


BLOCK_BYTES = sum(map(len, iter_encoded_chunks(block(1))))


class Saved:
    """A store whose blocks all have the same rows, and its maintenance."""

    def __init__(self, scheduler, description=DESCRIPTION, **policy):
        self.scheduler, self.store, self.epoch, self.kept = scheduler, MemoryStore(scheduler), 0, []
        lease = take_lease(self.store, scheduler)
        chains = [ShardChain(0, None, ())]
        self.writer = StoreWriter(self.store, lease, "m", description, chains, clock=scheduler)
        self.maintenance = Maintenance(
            self.store,
            self.writer,
            MaintenancePolicy(**policy),
            clock=scheduler,
            on_kept=self.kept.append,
        )
        self.maintenance.start()
        scheduler.sleep(1.0)

    def save(self, count, rows=None):
        """Commit checkpoints a second apart, and return the number of blocks in the chain after each."""
        lengths = []
        for _ in range(count):
            self.epoch += 1
            self.maintenance.record(commit(self.writer, self.store, [block(self.epoch)], rows=rows))
            self.scheduler.sleep(1.0)
            lengths.append(len(self.writer.chains[0].blocks))
        return lengths

    def epochs(self):
        return [info.at.epoch for info in CheckpointCatalog(self.store).checkpoints()]


@pytest.fixture
def saved():
    with simulation(0) as scheduler:
        yield lambda **policy: Saved(scheduler, **policy)


def test_compaction_starts_at_the_block_count_limit_and_is_followed_by_pruning(saved):
    job = saved(compact_after=CompactSection(blocks=3), keep=KeepSection.only(1))
    assert job.save(7) == [1, 2, 0, 1, 2, 0, 1]
    assert (job.epochs(), job.maintenance.compacting) == ([6, 7], False)


@pytest.mark.parametrize(("extra", "lengths"), [(0, [1, 0, 1, 0]), (1, [1, 2, 0, 1])])
def test_compaction_starts_at_the_minimum_size(saved, extra, lengths):
    assert saved(compact_least_bytes=2 * BLOCK_BYTES + extra).save(4) == lengths


def test_compaction_starts_when_blocks_reach_a_fraction_of_the_base_size(saved):
    job = saved(compact_least_bytes=1, compact_after=CompactSection(share=3.0))
    assert job.save(1) == [0]
    (base,) = job.store.list("bases")
    blocks = -(-3 * base.size // BLOCK_BYTES)
    assert job.save(2 * blocks) == [*range(1, blocks), 0] * 2


@pytest.mark.parametrize(("more_rows", "lengths"), [(0, [1, 2, 3, 4, 0]), (1, [1, 2, 3, 4, 5])])
def test_growing_model_is_compacted_when_file_overhead_exceeds_the_threshold(
    saved, more_rows, lengths
):
    job = saved(compact_least_bytes=1, compact_after=CompactSection(share=0.5))
    assert job.save(1) == [0]
    (base,) = job.store.list("bases")
    dense_bytes = 4 * (8 + 8 + 1)
    rows = int(((base.size + 5 * BLOCK_BYTES) / 1.5 - dense_bytes) / 76) + more_rows
    assert job.save(5, {"default": rows}) == lengths


def test_first_block_of_a_model_with_large_layers_is_not_rewritten(saved):
    layer = DenseDescription((BLOCK_BYTES // 8,), BLOCK_BYTES // 8, "adagrad")
    description = replace(DESCRIPTION, dense={"mlp.w": layer})
    job = saved(description=description, compact_least_bytes=1)
    assert job.save(1) == [1]


def test_growing_model_gets_a_base_snapshot_at_the_block_count_limit(saved):
    job = saved(compact_least_bytes=1, compact_after=CompactSection(share=0.5, blocks=4))
    assert job.save(5, {"default": 10**6}) == [1, 2, 3, 0, 1]


@pytest.mark.parametrize(("earlier", "lengths"), [(0, [0]), (1, [1])])
def test_last_checkpoint_starts_a_compaction_only_if_it_is_the_first(saved, earlier, lengths):
    job = saved(compact_least_bytes=1, compact_after=CompactSection(share=0.01))
    job.save(earlier)
    job.maintenance.prepare_to_stop()
    assert job.save(1) == lengths


def test_pruning_runs_every_30_checkpoints_and_reports_the_oldest_offsets(saved):
    job = saved(keep=KeepSection.only(2))
    for count, stored in ((29, 29), (1, 2), (29, 31), (1, 2)):
        job.save(count)
        assert job.maintenance.stored.checkpoint_count == stored
        job.maintenance.prune_now(dry_run=True)
    assert job.kept == [{}, FIRST.positions, FIRST.positions]
    assert job.maintenance.stored.bytes == sum(info.size for info in job.store.list())


def test_retry_delay_grows_from_1_to_60_seconds_and_resets_on_success(saved, monkeypatch):
    job, attempts_s = saved(prune_checkpoints=1), []

    def failing(*_, **__):
        attempts_s.append(job.scheduler.monotonic_s())
        raise StoreError("down")

    for _ in range(2):
        attempts_s.clear()
        with monkeypatch.context() as patch:
            patch.setattr(maintenance, "prune", failing)
            job.save(1)
            job.scheduler.sleep(200.0)
        assert job.maintenance.error == "pruning failed: down"
        assert [round(at_s - attempts_s[0]) for at_s in attempts_s] == [
            0,
            1,
            3,
            7,
            15,
            31,
            63,
            123,
            183,
        ]
        job.scheduler.sleep(60.0)
        assert job.maintenance.error is None
    assert sum("it will be retried" in event for event in job.scheduler.events) == 2


def test_a_writer_that_was_replaced_stops_its_maintenance(saved):
    job = saved(prune_checkpoints=1, keep=KeepSection.only(1))
    job.save(1)
    manifest = commit(job.writer, job.store, [block(2)])
    take_lease(job.store, job.scheduler, remote_holder(), takeover=True)
    job.maintenance.record(manifest)
    job.scheduler.sleep(100.0)
    assert "failed" not in job.maintenance.error
    assert job.epochs() == [1, 2]


def test_checkpoints_of_uncertain_age_are_reported_once(saved, monkeypatch):
    job = saved(prune_checkpoints=1, keep=KeepSection.only(age_s=100.0))
    job.save(2)
    now_us = job.scheduler.now_us
    monkeypatch.setattr(job.scheduler, "now_us", lambda: now_us() + 10**9)
    job.save(3)
    (warning,) = (event for event in job.scheduler.events if "appear older" in event)
    assert "keeping 2 checkpoint(s)" in warning
    job.scheduler.sleep(100.0)
    job.save(1)
    assert job.epochs() == [6]


def test_checkpoint_event_time_decreases_only_on_request(saved):
    job = saved()
    assert job.writer.commit(WrittenEpoch({}, 0, 0)).event_ts_us == 0
    for epoch, event_ts_us in ((1, 9), (2, 5)):
        made = commit(
            job.writer, job.store, [replace(block(epoch), event_ts_us=event_ts_us)], b"state"
        )
        assert made.event_ts_us == event_ts_us  # all shards wrote, as in a rollback
    repeated = job.writer.commit(WrittenEpoch({}, 0, 3))
    assert (repeated.event_ts_us, repeated.worker) == (5, b"state")
    assert job.writer.commit(WrittenEpoch({}, 0, 4, event_ts_us=2)).event_ts_us == 2


def test_a_store_that_cannot_be_listed_at_the_start_is_counted_later():
    with simulation(0) as scheduler:
        store = MemoryStore(scheduler)
        store.write("store.identity", [bytes(7)])
        store.is_down = True
        upkeep = Maintenance(
            store, SimpleNamespace(chains=()), MaintenancePolicy(), clock=scheduler
        )
        upkeep.start()
        scheduler.sleep(0.5)
        assert (upkeep.error.partition(":")[0], upkeep.stored.bytes, upkeep.compacting) == (
            "counting failed",
            0,
            False,
        )
        store.is_down = False
        scheduler.sleep(1.0)
        assert (upkeep.error, upkeep.stored.bytes) == (None, 7)


@pytest.mark.parametrize(
    ("policy", "blocks", "kept_bytes", "is_merged"),
    [
        ({}, 4, 3 * BLOCK_BYTES + 99, True),
        ({}, 3, 3 * BLOCK_BYTES + 99, False),
        ({}, 4, 2 * BLOCK_BYTES + 99, False),
        ({"compact_least_bytes": 1 << 20}, 4, 3 * BLOCK_BYTES + 99, False),
    ],
)
def test_blocks_merge_only_if_their_count_halves_within_an_eighth_of_memory(
    saved, policy, blocks, kept_bytes, is_merged
):
    job = saved(
        **{"compact_least_bytes": 1, "compact_after": CompactSection(1_000, blocks, 8 * kept_bytes)}
        | policy
    )
    job.save(1)
    job.maintenance.compact_now()
    assert job.save(blocks) == [*range(1, blocks), 2 if is_merged else 0]


def test_waiting_for_paused_maintenance_times_out_after_five_minutes(saved):
    job = saved()
    with job.maintenance.paused(), pytest.raises(StoreUnavailableError, match="within 300 s"):
        job.maintenance.compact_now()


def test_pinned_checkpoint_is_kept_and_pinning_works_after_a_dry_run(saved):
    job = saved(keep=KeepSection.only(1))
    job.save(3)
    first, second, _ = (info.at for info in CheckpointCatalog(job.store).checkpoints())
    assert job.maintenance.prune_now(dry_run=True).checkpoints == (first, second)
    with job.maintenance.pin_checkpoint(first):
        assert job.maintenance.prune_now(dry_run=False).checkpoints == (second,)
    with job.maintenance.pin_checkpoint(second):  # the caller finds out that it is gone
        job.maintenance.prune_now(dry_run=False)
    assert job.epochs() == [3]
