"""A full table keeps its most valuable rows, under every optimizer and after every kind of restore."""

from dataclasses import replace

import numpy as np
import pytest

from tests.ps.fids import fids_of, gradients
from trilith.ps.merge_rules import Overwrite
from trilith.ps.messages import Push, StateUpdate
from trilith.ps.optimizers import OPTIMIZERS, AdaGrad, Kalman, Sgd, SplitAdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.state.tables import state_table_spec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec, memory
from trilith.ps.table.eviction import evidence_of
from trilith.ps.table.kernels import evict
from trilith.serving.replica.row_store import ServingTable

WIDTH = 5
CAPACITY = 1_000
TABLE = TableSpec(
    "t", WIDTH, AdaGrad(), Initializer("normal", 0.01, 1), capacity_rows=CAPACITY, on_full="evict"
)
POPULAR = fids_of(range(200))
FROZEN_SLOT = 3
CATALOG_SLOT = 4


class Traffic:
    """Pushes to a shard with one table. `seconds` is the event time between two pushes."""

    def __init__(self, table=TABLE, *, seconds=0, trains_linear=True, **shard_keys):
        self.shard = Shard(ShardSpec("m", (table,), **shard_keys))
        self.table = self.shard.table(table.name)
        self._seconds = seconds
        self._trains_linear = trains_linear
        self._next_id = 10**6

    def push(self, fids):
        step = self.shard.positions().get("p", 0)
        grads = np.full((len(fids), WIDTH), -0.25, np.float32)
        grads[:, 0] *= self._trains_linear
        spans = (Span("p", step, step + 1),)
        event_ts_us = step * self._seconds * 10**6
        self.shard.push(Push(spans, event_ts_us, rows={"t": gradients(fids, grads)}))

    def push_one_time_ids(self, count, *, slot=0, beside=POPULAR[:0]):
        for _ in range(count // 50):
            self._next_id += 50
            self.push(np.append(beside, fids_of(range(self._next_id, self._next_id + 50), slot)))

    def train_popular_ids(self):
        for _ in range(20):
            self.push_one_time_ids(50, beside=POPULAR)

    def restored(self, table=TABLE):
        """Return the traffic of a new shard that has loaded this one's rows."""
        self.shard.seal(0)
        restored = Traffic(table, seconds=self._seconds)
        restored.shard.apply(self.shard.export(0))
        restored._next_id = self._next_id
        return restored

    def import_frozen(self, count):
        fids = fids_of(range(count), FROZEN_SLOT)
        weights = np.zeros((count, WIDTH), np.float32)
        weights[:, -1] = 1
        state = np.full((count, self.table.spec.state_width), 0.1, np.float32)
        self.table.upsert(fids, weights, state, np.zeros(count, np.uint32))
        return fids


def optimizer_named(name):
    return SplitAdaGrad(linear_weights=1) if name == SplitAdaGrad.name else OPTIMIZERS[name]()


@pytest.mark.parametrize("trains_linear", [True, False])
@pytest.mark.parametrize("name", sorted(OPTIMIZERS))
def test_one_time_ids_do_not_flush_trained_rows(name, trains_linear):
    traffic = Traffic(replace(TABLE, rule=optimizer_named(name)), trains_linear=trains_linear)
    traffic.train_popular_ids()

    traffic.push_one_time_ids(5 * CAPACITY)

    assert len(traffic.table) == CAPACITY
    assert traffic.table.contains(POPULAR).all()


@pytest.mark.parametrize("seconds", [0, 1, 86_400])
def test_rows_that_are_no_longer_used_give_way(seconds):
    traffic = Traffic(seconds=seconds)
    for _ in range(3):
        traffic.push(POPULAR)

    traffic.push_one_time_ids(30 * CAPACITY)

    assert not traffic.table.contains(POPULAR).any()


def test_a_new_popular_id_keeps_its_row_in_a_table_that_has_long_been_full():
    traffic = Traffic(replace(TABLE, rule=Sgd(1.0), initializer=Initializer()))
    rng = np.random.default_rng(0)

    def push_usual_ids(beside):
        usual = np.unique(fids_of(rng.zipf(1.2, 100) % 10**5))
        traffic.push_one_time_ids(50, beside=np.append(usual, beside))

    for _ in range(300):
        push_usual_ids(POPULAR[:0])
    newcomers = fids_of(range(20), slot=1)
    for step in range(200):
        push_usual_ids(newcomers[step % 2 :: 2])

    # Each step adds 0.25, so a row that was ever evicted has a smaller weight.
    assert traffic.table.pull(newcomers)[:, 0].tolist() == [25] * 20


def test_the_memory_limit_and_the_capacity_evict_the_same_rows():
    unlimited = replace(TABLE, capacity_rows=None, on_full="error")
    by_memory = Traffic(unlimited, memory_bytes=CAPACITY * memory.row_bytes(TABLE), evicts=True)
    by_capacity = Traffic()

    for traffic in (by_memory, by_capacity):
        traffic.train_popular_ids()
        traffic.push_one_time_ids(3 * CAPACITY)

    assert by_memory.shard.digest() == by_capacity.shard.digest()


@pytest.mark.parametrize("seconds", [0, 60])
@pytest.mark.parametrize("capacity_rows", [CAPACITY, 300])
def test_a_restored_table_keeps_its_trained_rows_at_any_capacity(seconds, capacity_rows):
    traffic = Traffic(seconds=seconds)
    traffic.train_popular_ids()
    traffic.push_one_time_ids(CAPACITY)
    smaller = replace(TABLE, capacity_rows=capacity_rows)
    restored = traffic.restored(smaller)
    assert len(restored.table) == CAPACITY

    restored.push_one_time_ids(CAPACITY)

    assert len(restored.table) == capacity_rows
    assert restored.table.contains(POPULAR).mean() >= 0.9


def test_a_table_that_shrinks_by_far_keeps_its_best_rows_and_its_capacity():
    rows = 100 * CAPACITY
    fids = fids_of(range(rows))
    ranks = np.random.default_rng(0).permutation(rows)
    traffic = Traffic(replace(TABLE, capacity_rows=300))
    state = np.repeat(1 + ranks[:, None], WIDTH, axis=1).astype(np.float32)
    traffic.table.upsert(fids, np.zeros_like(state), state, np.zeros(rows, np.uint32))

    sizes = set()
    for _ in range(10):
        traffic.push_one_time_ids(50)
        sizes.add(len(traffic.table))

    assert sizes == {300}
    assert traffic.table.contains(fids[ranks >= rows - 200]).all()


def test_a_standby_and_a_replica_follow_a_table_that_shrinks():
    traffic = Traffic()
    traffic.push_one_time_ids(2 * CAPACITY)
    smaller = replace(TABLE, capacity_rows=100)
    leader = traffic.restored(smaller)
    standby = Shard(leader.shard.spec)
    standby.apply(leader.shard.export(0))
    assert ServingTable(smaller, 0).capacity_rows > CAPACITY

    leader.push_one_time_ids(50)
    standby.apply(leader.shard.seal(0))

    assert len(standby.table("t")) == 100
    assert standby.digest() == leader.shard.digest()


def test_a_push_larger_than_the_table_leaves_it_at_its_capacity():
    traffic = Traffic(replace(TABLE, capacity_rows=16))
    traffic.push_one_time_ids(250)

    change = traffic.shard.seal(0).tables["t"]
    assert len(change.fids) == len(traffic.table) == 16
    assert len(change.removed) == traffic.table.stats().rows_evicted == 250 - 16


def test_expired_rows_go_before_live_ones():
    slots = (SlotPolicy(1, ttl_s=10),)
    traffic = Traffic(replace(TABLE, slots=slots, capacity_rows=20_000), seconds=100)
    traffic.push(np.append(fids_of(range(15_000)), fids_of(range(5_000), slot=1)))

    traffic.push_one_time_ids(100)

    assert traffic.table.stats().rows_evicted == 0
    assert len(traffic.table) <= 20_000


@pytest.mark.parametrize("initializer", [TABLE.initializer, Initializer()])
@pytest.mark.parametrize("imported", [600, CAPACITY])
def test_frozen_imports_are_never_evicted(initializer, imported):
    frozen = SlotPolicy(FROZEN_SLOT, learning_rate=0)
    traffic = Traffic(replace(TABLE, slots=(frozen,), initializer=initializer))
    fids = traffic.import_frozen(imported)

    # Other IDs of the frozen feature keep their initial weights, so their rows can be evicted.
    for _ in range(50):
        traffic.push_one_time_ids(50, slot=FROZEN_SLOT, beside=POPULAR[:10])
        traffic.push_one_time_ids(50)

    assert traffic.table.contains(fids).all()
    assert traffic.table.contains(POPULAR[:10]).all()
    assert len(traffic.table) <= max(CAPACITY, 1.15 * imported)


def test_a_catalog_is_evicted_only_once_it_fills_its_table():
    traffic = Traffic(replace(TABLE, catalog_slot=CATALOG_SLOT))
    catalog = fids_of(range(600), CATALOG_SLOT)
    traffic.push(catalog)

    traffic.push_one_time_ids(3 * CAPACITY)
    assert traffic.table.contains(catalog).all()

    traffic.push_one_time_ids(3 * CAPACITY, slot=CATALOG_SLOT)
    assert len(traffic.table) == CAPACITY


def test_a_table_of_overwritten_rows_keeps_the_newest():
    table = replace(state_table_spec("@s", 2, Overwrite(), {}), capacity_rows=500, on_full="evict")
    shard = Shard(ShardSpec("m", (table,)))
    for step in range(200):
        rows = np.full((10, 2), 200 - step, np.float32)
        update = StateUpdate(fids_of(range(10 * step, 10 * step + 10)), rows)
        shard.push(Push((Span("p", step, step + 1),), 0, state={"@s": update}))

    assert shard.table("@s").contains(fids_of(range(1_600, 2_000))).all()


def plain_evidence(optimizer, row):
    """Return the evidence of a row's linear weight and of its vector."""
    if isinstance(optimizer, Kalman):
        linear_variance = optimizer.variance / optimizer.fields
        pairs = optimizer.fields * (optimizer.fields - 1) / 2
        vector_variance = np.sqrt(optimizer.interaction / pairs / (WIDTH - 1))
        return linear_variance / row.state[0] - 1, vector_variance / row.state[2] - 1
    if isinstance(optimizer, Sgd):
        return row.weights[0] ** 2, np.sum(row.weights**2)
    return row.state[[0, -1]] - np.float32(optimizer.initial_accumulator)


@pytest.mark.parametrize("optimizer", [AdaGrad(), Kalman(), Sgd()])
@pytest.mark.parametrize("is_restored", [False, True])
def test_the_kernels_match_a_plain_reference(optimizer, is_restored):
    spec = replace(TABLE, rule=optimizer)
    traffic = Traffic(spec, seconds=7)
    rng = np.random.default_rng(1)
    ticks = 0
    trained_at = {}
    for _ in range(30):
        fids = np.unique(fids_of(rng.integers(300, size=20)))
        new_rows = len(set(fids.tolist()) - set(trained_at))
        trained_at |= dict.fromkeys(fids.tolist(), ticks)
        traffic.push(fids)
        ticks += 1 + new_rows
    table = traffic.restored(spec).table if is_restored else traffic.table
    fids = table.export().fids  # in the order of their rows

    scale = evict.Scale(np.float64(2), np.float64(3), np.float64(50))
    expected = np.empty(len(fids))
    for number, fid in enumerate(fids.tolist()):
        row = table.inspect(fid)
        age = ticks - trained_at[fid]
        if is_restored:
            unseen_s = table.clock_s - row.last_seen_s + 1
            age = 1 + len(fids) * unseen_s / (unseen_s + 50)
        linear, vector = plain_evidence(optimizer, row)
        expected[number] = (1 + 2 * linear + 3 * vector) / np.sqrt(1 + age)

    rows = table.rows
    evidence = evidence_of(spec, rows.layout)
    arguments = rows.arrays, rows.layout, rows.policies, evidence, scale, rows.epoch
    values = np.empty(len(fids))
    evict.rate_rows(*arguments, np.arange(len(fids)), values)
    np.testing.assert_allclose(values, expected, rtol=1e-5)

    threshold = np.median(values)
    sweep_order = np.roll(np.arange(len(fids)), -(len(fids) - 10))
    lowest = sweep_order[values[sweep_order] <= threshold][:40]
    found = np.empty(40, np.uint64)
    scratch = np.empty(WIDTH, np.float32)
    result = evict.find_rows_to_evict(
        *arguments, evict.NO_SLOT, threshold, len(fids) - 10, scratch, found
    )
    assert result == (40, 0, lowest[-1] + 1)
    assert found.tolist() == fids[lowest].tolist()
