"""A shard at its memory limit refuses or evicts IDs, and keeps training."""

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest

from tests.ps.fids import fids_of, gradients
from trilith.ps.merge_rules import Overwrite
from trilith.ps.messages import Push, StateUpdate
from trilith.ps.optimizers import AdaGrad, Sgd
from trilith.ps.server.concurrent_shard import ConcurrentShard, ShardServerLimits
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.state.label_counts import LabelCounts
from trilith.ps.state.tables import state_table_spec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec, memory
from trilith.serving.replica.row_store import ServingTable

ROWS, STATE = (
    TableSpec("rows", 1, Sgd(learning_rate=1.0)),
    state_table_spec("@s", 1, Overwrite(), {}),
)
# Each table has room for 1,000 rows of 32 bytes.
SPEC = ShardSpec("m", (ROWS, STATE), memory_bytes=64_000)
HOT = fids_of(range(10))


def train(shard, steps):
    """Push the same ten IDs and ten new ones in each step. Step 98 fills SPEC."""
    for step in steps:
        fids = np.append(HOT, HOT + np.uint64(10 * step + 10))
        state = {"@s": StateUpdate(fids, np.full((20, 1), step + 1, np.float32))}
        spans = (Span("p", step, step + 1),)
        shard.push(Push(spans, step * 10**6, rows={"rows": gradients(fids)}, state=state))
    return shard


@pytest.mark.parametrize("evicts", [False, True])
def test_memory_limit_holds_with_three_times_too_many_ids_and_restarts(evicts):
    spec = replace(SPEC, evicts=evicts)
    shard, standby = Shard(spec), Shard(spec)
    for end in (150, 200, 299):
        train(shard, range(end))  # repeats the earlier pushes
        standby.apply(shard.seal(0))
        saved, shard = shard.export(0), Shard(spec)
        shard.apply(saved)
    assert standby.digest() == shard.digest()
    for table in map(shard.table, ("rows", "@s")):
        stats = table.stats()
        assert stats.rows == 1_000
        assert (stats.rows_evicted, stats.occurrences_refused) == (
            (2_000, 0) if evicts else (0, 2_000)
        )
        assert (table.pull(HOT) == 299).all()
        assert (table.contains(fids_of(range(2_500, 3_000))) == evicts).all()
        assert (table.contains(fids_of(range(10, 1_000))) != evicts).all()


@pytest.mark.parametrize("change", [{"on_full": "evict"}, {"is_served": False}])
def test_one_table_evicts_while_another_rejects_new_ids(change):
    shard = train(Shard(replace(SPEC, tables=(ROWS, replace(STATE, **change)))), range(199))
    assert [table.rows_evicted for table in shard.stats().tables.values()] == [0, 1_000]


def test_a_copy_of_a_full_shard_keeps_the_limit(monkeypatch):
    monkeypatch.setattr(memory, "address_space_per_table", lambda: 1 << 20)
    copy = deepcopy(train(Shard(SPEC), range(120)))
    assert len(train(copy, range(150)).table("rows")) == 1_000


def test_expired_rows_are_reused_without_memory_growth():
    rows = replace(ROWS, slots=(SlotPolicy(0, ttl_s=150),))
    table = train(Shard(replace(SPEC, tables=(rows, STATE))), range(600)).table("rows")
    assert table.stats().rows_admitted > 3_000
    assert table.rows.used_rows == 1_000


def test_a_full_shard_creates_no_embeddings_for_a_catalog():
    shard = train(Shard(SPEC), range(99))
    update = StateUpdate(fids_of([1, 5_000]), np.empty((2, 0), np.float32))
    shard.push(Push((Span("p", 99, 100),), 0, state={"rows": update}))
    assert shard.table("rows").contains(update.fids).tolist() == [True, False]


def test_shard_rejects_ids_before_exhausting_address_space(monkeypatch):
    monkeypatch.setattr(memory, "address_space_per_table", lambda: 68 * 500)
    assert len(train(Shard(SPEC), range(99)).table("rows")) == 450


@pytest.mark.parametrize(
    ("own", "is_shared", "limit"), [(7, True, 7), (None, True, 25), (None, False, 100)]
)
def test_the_limit_of_the_job_overrides_that_of_the_process(own, is_shared, limit):
    limits = ShardServerLimits(rows_bytes=100, is_shared=is_shared)
    held = ConcurrentShard("here", Shard(replace(SPEC, memory_bytes=own)), 4, limits)
    assert held.poll().status.memory_limit_bytes == limit


def test_table_can_use_all_memory_unless_address_space_is_limited(monkeypatch):
    monkeypatch.setattr(memory, "physical_memory_bytes", lambda: 96 << 30)
    monkeypatch.setattr(memory, "mapped_bytes", lambda: 0)
    assert memory.rows_to_reserve(ROWS) == 3 << 30
    assert ServingTable(ROWS, 0).capacity_rows == 2**32 - 3
    monkeypatch.setattr(memory, "mapped_bytes", lambda: 1 << 46)
    assert memory.rows_to_reserve(ROWS) == 1 << 28


def train_in_one_second(shard, seal_every=None):
    """Push ten new IDs in each step, and the first ten IDs in every 20th step. Return the table."""
    for step in range(600):
        fids = np.append(HOT if step % 20 == 0 else HOT[:0], HOT + np.uint64(10 * step + 10))
        shard.push(Push((Span("p", step, step + 1),), 10**6, rows={"rows": gradients(fids)}))
        if seal_every and step % seal_every == 0:
            shard.seal(0)
    return shard.table("rows")


@pytest.mark.parametrize(
    "spec",
    [
        ShardSpec("m", (ROWS,), memory_bytes=32_000, evicts=True),
        ShardSpec("m", (replace(ROWS, capacity_rows=1_000, on_full="evict"),)),
    ],
)
def test_eviction_keeps_the_ids_in_use_if_all_event_times_are_equal(spec):
    shard, sealed = Shard(spec), Shard(spec)
    table = train_in_one_second(shard)
    assert len(table) == 1_000
    assert (table.pull(HOT) == 30).all()
    train_in_one_second(sealed, seal_every=7)
    assert sealed.digest() == shard.digest()


def push_counts(shard, step, fids):
    update = StateUpdate(fids, np.ones((len(fids), 3), np.float32))
    shard.push(Push((Span("p", step, step + 1),), 10**6, state={"@pairs": update}))


@pytest.mark.parametrize("is_limited", [False, True])
def test_label_counts_keep_active_ids_at_max_rows_and_old_ids_at_memory_limit(is_limited):
    pairs = state_table_spec("@pairs", 3, LabelCounts(2_000 if is_limited else 1_000), {})
    limit = 1_000 * memory.row_bytes(pairs) if is_limited else None
    shard = Shard(ShardSpec("m", (pairs,), memory_bytes=limit))
    for step in range(600):
        if step % 20 == 0 and (step == 0 or not is_limited):
            push_counts(shard, step, np.append(HOT, HOT + np.uint64(10 * step + 10)))
        else:
            push_counts(shard, step, HOT + np.uint64(10 * step + 10))
    assert len(shard.table("@pairs")) == 1_000
    assert (shard.table("@pairs").pull(HOT) == (1 if is_limited else 30)).all()


@pytest.mark.parametrize("optimizer", [Sgd(learning_rate=1.0), AdaGrad()])
@pytest.mark.parametrize("capacity_rows", [None, 1_000])
def test_a_restored_table_keeps_its_most_trained_ids_among_equal_times(optimizer, capacity_rows):
    rows = TableSpec("rows", 1, optimizer)
    spec = ShardSpec("m", (rows,), memory_bytes=1_000 * memory.row_bytes(rows), evicts=True)
    if capacity_rows:
        spec = ShardSpec("m", (replace(rows, capacity_rows=capacity_rows, on_full="evict"),))
    saved, shard, standby = Shard(spec), Shard(spec), Shard(spec)
    trained = train_in_one_second(saved).pull(HOT)
    saved.seal(0)
    shard.apply(saved.export(0))
    standby.apply(saved.export(0))
    for step in range(600, 660):
        fids = HOT + np.uint64(10 * step + 10)
        shard.push(Push((Span("p", step, step + 1),), 10**6, rows={"rows": gradients(fids)}))
    assert (shard.table("rows").pull(HOT) == trained).all()
    standby.apply(shard.seal(0))
    assert standby.digest() == shard.digest()


def test_changes_are_tracked_after_the_row_version_counter_overflows():
    spec = replace(SPEC, evicts=True)
    shard, standby = Shard(spec), Shard(spec)
    shard.table("rows").rows.epoch = np.uint32(2**32 - 130)
    for end in range(110, 150, 3):
        standby.apply(train(shard, range(end)).seal(0))
        assert standby.digest() == shard.digest()
    assert shard.digest() == train(Shard(spec), range(end)).digest()
