"""A dictionary that applies a job's changes always equals the model. The job runs on the simulated cluster."""

import random
from collections import Counter
from dataclasses import replace
from functools import cache

import pyarrow as pa
import pytest

from tests.cluster.admin.consumer import Consumer, restored_rows
from tests.cluster.coordinator.world import World
from tests.more import extra_cases
from tests.seeds import seed_of
from tests.simulation import stream
from tests.simulation.cluster import simulated_cluster
from tests.simulation.settings import Setup
from trilith.cluster.admin.offline.change_source import ChangeSource
from trilith.model.fids import make_fid
from trilith.ps.shard import table_updates
from trilith.ps.state.names import name_table_specs
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.reading import changed_rows, expiry_schedule
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.ps.table import SlotPolicy

RECORDS = 1_000
# The stream has one record per second. Groups never expire.
TTL_S = 40
SLOTS = {"record": 1, "group": 2}
ID_COUNTS = {"record": 70, "group": 150}
OPERATIONS = [
    "forget",
    "failover",
    "kill",
    "reshard",
    "rollback",
    "undo",
    "restart",
    "compact",
    "pause",
]


def random_id(column, draw):
    number = draw.randrange(ID_COUNTS[column])
    # A long name continues in a second table.
    return f"{column}-{number}" + "." * 60 * (number % 7 == 0)


def use_changing_job(patch, seed):
    """Give the simulated job recurring string IDs with stored names, a TTL, and a table that evicts."""

    @cache
    def columns(partition, length):
        draw = random.Random(f"{seed}{partition}")  # noqa: S311
        ids = {column: [random_id(column, draw) for _ in range(length)] for column in SLOTS}
        times_us = [(offset + 1) * 1_000_000 for offset in range(length)]
        return pa.record_batch({**ids, "click": [0] * length, "event_ts_us": times_us})

    def specs_for(shards, **_):
        specs = plain_specs_for(shards)
        [table] = specs[0].tables
        slots = (SlotPolicy(SLOTS["record"], ttl_s=TTL_S), SlotPolicy(SLOTS["group"]))
        table = replace(table, slots=slots, capacity_rows=48, on_full="evict")
        tables = (table, *name_table_specs(dict.fromkeys(SLOTS.values())))
        return tuple(replace(spec, tables=tables) for spec in specs)

    plain_specs_for = stream.specs_for
    examples = stream._EXAMPLES
    patch.setattr(stream, "_columns", columns)
    patch.setattr(stream, "specs_for", specs_for)
    patch.setattr(stream, "_EXAMPLES", replace(examples, named=examples.features.features))

    # These limits make a small table behave like a large one: the sweep lags, and a read needs several passes.
    patch.setattr(table_updates, "_EXPIRY_FLOOR_ROWS", 2)
    patch.setattr(table_updates, "_EXPIRY_ROWS_PER_FID", 0)
    patch.setattr(expiry_schedule, "_MOST_ROWS", 12)
    patch.setattr(changed_rows, "_MEMORY_BYTES", 40_000)


class Followers:
    """Three consumers: one keeps its reader, one makes a new reader for each poll, and one seldom polls one feature."""

    def __init__(self, world, draw):
        self.world = world
        self.draw = draw
        self.deleted = set()
        self.seen = Counter()
        self._store = world.cluster.store
        self._source = ChangeSource(self._store, None, all_names=False)
        self._lasting, self._stateless, self._slow = Consumer(), Consumer(), Consumer()
        # The consumers that must start again at their next poll.
        self._outdated = [self._lasting, self._stateless, self._slow]

    def known_names(self, slot):
        return [row.name for fid, row in self._lasting.rows.items() if fid >> 48 == slot]

    def expect_restart(self):
        self._outdated = [self._lasting, self._stateless, self._slow]

    def poll(self):
        with self.world.scheduler.atomic():
            self._poll(self._lasting, self._source, SLOTS)
            self._poll(self._stateless, ChangeSource(self._store, None, all_names=False), SLOTS)
            if self.draw.random() < 0.25:
                source = ChangeSource(self._store, ["record"], all_names=True)
                self._poll(self._slow, source, ["record"])

    def _poll(self, consumer, source, features):
        changes = source.read(consumer.version)
        assert changes.is_full == (consumer in self._outdated), changes.reason
        if changes.is_full:
            self._outdated.remove(consumer)
        before = dict(consumer.rows)
        updates, removals = consumer.apply(changes)

        manifest = changes.manifest
        specs = self.world.cluster.plan.shard_specs(len(manifest.shards))
        slots = [SLOTS[name] for name in features]
        model = restored_rows(self._store, manifest, specs)
        expected = {fid: row for fid, row in model.items() if fid >> 48 in slots}
        assert consumer.rows == {fid: expected[fid] for fid in expected.keys() - self.deleted}
        assert not any(record["name"] for record in removals if record["fid"] in self.deleted)

        if consumer is self._slow:
            assert all(record["name"] for record in updates)
            for record in removals:
                if record["fid"] in before.keys() - self.deleted:
                    assert record["name"] == before[record["fid"]].name
        if not changes.is_full:
            self._count_causes(manifest, before, before.keys() - consumer.rows.keys())

    def _count_causes(self, manifest, before, removed):
        stored = CheckpointReader(self._store, manifest).read_rows(0, 1024)[stream.TABLE].fids
        for fid in removed:
            if fid in self.deleted:
                self.seen["deleted"] += 1
            elif fid in stored:
                self.seen["expired, but not freed"] += 1
            elif fid >> 48 == SLOTS["group"]:
                self.seen["evicted"] += 1
            elif before[fid].last_seen_s + TTL_S < manifest.event_ts_us // 1_000_000:
                self.seen["expired and freed"] += 1


def perform(operation, world, followers):
    draw = followers.draw
    shards = world.coordinator.job.shard_count
    match operation:
        case "forget":
            followers.poll()
            for column, slot in SLOTS.items():
                ids = [*followers.known_names(slot)[:3], random_id(column, draw)]
                world.target.forget(column, ids)
                followers.deleted |= {make_fid(slot, value) for value in ids}
        case "failover":
            world.target.failover(draw.randrange(shards))
        case "kill":
            world.restart(world.leader(draw.randrange(shards)))
        case "reshard":
            world.target.reshard(draw.choice([n for n in (1, 2, 3) if n != shards]), dry_run=False)
        case "restart":
            world.replace_coordinator()
        case "compact":
            world.in_background(world.coordinator.job.store.maintenance.compact_now).result()
        case "rollback":
            good = world.target.create_snapshot(f"good-{world.stream.limit}")
            train(world, followers, 30)
            world.target.rollback(good.epoch, {}, dry_run=False)
            followers.expect_restart()
        case "undo":
            good = world.target.create_snapshot(f"good-{world.stream.limit}")
            train(world, followers, TTL_S // 2)
            later = world.target.create_snapshot(f"later-{world.stream.limit}")
            world.target.pause("training")
            for checkpoint in (good, later):
                world.target.rollback(checkpoint.epoch, {}, dry_run=False)
                followers.expect_restart()
                followers.poll()
            world.target.resume("training")
        case "pause":
            world.target.pause("publishing")
            train(world, followers, 30)
            world.target.resume("publishing")


def train(world, followers, records):
    """Train on some more records, and poll at random moments meanwhile."""
    limit = world.stream.limit + records
    world.stream.limit = limit
    for _ in range(2):
        world.scheduler.sleep(followers.draw.random())
        followers.poll()
    world.train_to(limit)


@pytest.mark.parametrize("number", [0, 1, *extra_cases(range(2, 12))])
def test_a_dictionary_that_applies_the_changes_equals_the_model(number, monkeypatch):
    seed = seed_of(number)
    print("seed", seed)
    draw = random.Random(seed)  # noqa: S311
    use_changing_job(monkeypatch, seed)
    # Even runs merge blocks and publish a rollback as a block. Odd ones write base snapshots for both.
    merges_blocks = number % 2 == 0
    setup = Setup(
        standbys=1,
        lengths={"p": RECORDS},
        sync_interval_s=0.1,
        checkpoint_every_s=0.25,
        prune_after_checkpoints=5,
        compact_after_blocks=6,
        compact_least_bytes=0,
        compact_share=1_000.0 if merges_blocks else 1.0,
        rollback_bytes=1 << 30 if merges_blocks else 0,
    )

    with simulated_cluster(setup, seed) as cluster:
        world = World(cluster, checker=None)
        followers = Followers(world, draw)
        world.stream.limit = 60
        world.start()
        world.train_to(60)
        world.target.create_snapshot("first")
        for operation in draw.sample(OPERATIONS, len(OPERATIONS)):
            train(world, followers, draw.randrange(30, 70))
            perform(operation, world, followers)
            followers.poll()
            train(world, followers, 10)

        with world.scheduler.atomic():
            manifests = CheckpointCatalog(cluster.store).take_inventory().manifests.values()
    chains = [chain for manifest in manifests for chain in manifest.shards]
    if merges_blocks:
        assert any(at.generation < 0 for chain in chains for at in chain.blocks)
    assert {
        "expired and freed",
        "expired, but not freed",
        "evicted",
        "deleted",
    } == followers.seen.keys()


@pytest.mark.parametrize(("checkpoint_every_s", "is_thinned"), [(None, False), (1.0, True)])
def test_the_size_limit_spares_a_version_if_checkpoints_have_the_default_interval(
    checkpoint_every_s, is_thinned, monkeypatch
):
    use_changing_job(monkeypatch, seed=0)
    setup = Setup(
        lengths={"p": RECORDS},
        pace_s=1.0,
        checkpoint_every_s=checkpoint_every_s,
        keep_copies=6.0,
        prune_after_checkpoints=5,
        compact_least_bytes=0,
    )
    with simulated_cluster(setup, seed=0) as cluster:
        world = World(cluster, checker=None)
        source = ChangeSource(cluster.store, None, all_names=False)
        consumer = Consumer()
        world.start()
        world.scheduler.sleep(5.0)
        with world.scheduler.atomic():
            consumer.apply(source.read(None))
        world.scheduler.sleep(30.0)
        with world.scheduler.atomic():
            assert source.read(consumer.version).is_full == is_thinned
