"""Row stores: a fid reads as on its shard, whatever is written meanwhile, and whoever dies of it."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.base.errors import TableFullError
from trilith.ps.admission import AdmitAfter
from trilith.ps.block.block import TableDelta
from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import SlotPolicy, Table, TableSpec
from trilith.serving.replica.row_store import TableStore
from trilith.serving.replica.shard_tables import ShardTables

if TYPE_CHECKING:
    from trilith.base.arrays import U64

SPEC = TableSpec(
    "rows", 2, Sgd(), Initializer("uniform", 0.5), (SlotPolicy(0, ttl_s=10),), capacity_rows=10_000
)


def rows(count: int, last_seen_s: int) -> TableDelta:
    return TableDelta(
        fids=np.arange(count, dtype=np.uint64),
        last_seen_s=np.full(count, last_seen_s, dtype=np.uint32),
        weights=np.full((count, 2), 7, dtype=np.float32),
        state=np.empty((count, 0), dtype=np.float32),
        removed=np.empty(0, dtype=np.uint64),
    )


def test_a_row_is_served_until_it_expires() -> None:
    tables = ShardTables({"rows": lambda: TableStore(SPEC, seed=3)})
    first = tables.read("rows", np.arange(4, dtype=np.uint64))[0]
    tables.write("rows", rows(4, 100))
    tables.advance_clock(110_999_999)
    weights, missing = tables.read("rows", np.arange(4, dtype=np.uint64))
    assert (weights == 7).all()
    assert missing == 0
    tables.write("rows", rows(1, 111))
    tables.advance_clock(111_000_000)
    weights, missing = tables.read("rows", np.arange(4, dtype=np.uint64))
    assert weights[0].tolist() == [7, 7]
    np.testing.assert_array_equal(weights[1:], first[1:])
    assert missing == 3


def test_expired_rows_can_be_read_again_after_a_rollback() -> None:
    """The store must not free a row before the shard removes it."""
    tables = ShardTables({"rows": lambda: TableStore(SPEC, seed=3)})
    every = np.arange(500, dtype=np.uint64)
    tables.write("rows", rows(500, 100))
    for event_ts_us in (200_000_000, 300_000_000):
        tables.advance_clock(event_ts_us)
        assert tables.read("rows", every)[1] == 500
    tables.advance_clock(105_000_000)
    weights, missing = tables.read("rows", every)
    assert (weights == 7).all()
    assert missing == 0


# Slot 0 expires, slot 1 has admission, slot 2 neither.
MIXED = TableSpec(
    "rows",
    3,
    Sgd(),
    Initializer("normal", 0.1),
    (SlotPolicy(0, ttl_s=10), SlotPolicy(1, admission=AdmitAfter(2))),
    capacity_rows=500,
)
ALL_FIDS = np.array(
    [slot << 48 | identity for slot in range(3) for identity in range(100)], dtype=np.uint64
)


def random_fids(draw: np.random.Generator) -> U64:
    return draw.choice(ALL_FIDS, draw.integers(1, 200), replace=False)


@settings(max_examples=30, deadline=None)
@given(seed=st.integers(0, 2**32), steps=st.integers(1, 25))
def test_row_store_matches_the_shard_after_any_writes_and_removals(seed: int, steps: int) -> None:
    draw = np.random.default_rng(seed)
    store = TableStore(MIXED, seed=5)
    shard = Table(MIXED, seed=5, with_state=False)
    no_state = np.empty(0, dtype=np.float32)
    for step in range(steps):
        fids = random_fids(draw)
        if draw.random() < 0.6:
            weights = draw.normal(size=(fids.size, 3)).astype(np.float32)
            seen_s = draw.integers(0, 40, fids.size).astype(np.uint32)
            store.upsert(fids, weights, seen_s)
            shard.upsert(fids, weights, no_state, seen_s)
        else:
            store.remove(fids)
            shard.remove(fids)
        store.set_clock(step)
        shard.set_clock(step)
        assert len(store) == len(shard)
        found, missing = store.read(ALL_FIDS)
        np.testing.assert_array_equal(found, shard.pull(ALL_FIDS))
        assert missing == np.count_nonzero(~shard.contains(ALL_FIDS))


def test_full_store_rejects_new_rows_but_updates_existing_rows() -> None:
    store = TableStore(MIXED, seed=5)
    fids = np.arange(501, dtype=np.uint64)
    weights = np.ones((501, 3), dtype=np.float32)
    seen_s = np.zeros(501, dtype=np.uint32)
    with pytest.raises(TableFullError):
        store.upsert(fids, weights, seen_s)
    store.upsert(fids[:500], weights[:500], seen_s[:500])
    assert len(store) == 500


@pytest.mark.system
def test_row_reads_are_atomic_under_concurrent_writes() -> None:
    """All columns of a row are the number of its write; the index grows meanwhile."""
    spec = TableSpec("rows", 33, Sgd(), capacity_rows=100_000)
    store = TableStore(spec, seed=0)
    hot = np.arange(64, dtype=np.uint64)
    ended = threading.Event()

    def write() -> None:
        for step in range(1, 3_000):
            fids = np.append(hot, np.uint64(1_000 + step * 7))
            weights = np.full((fids.size, 33), step, dtype=np.float32)
            store.upsert(fids, weights, np.zeros(fids.size, dtype=np.uint32))
        ended.set()

    store.upsert(hot, np.zeros((64, 33), np.float32), np.zeros(64, np.uint32))
    writer = threading.Thread(target=write)
    writer.start()
    newest = np.zeros(64, dtype=np.float32)
    while not ended.is_set():
        found, missing = store.read(hot)
        assert missing == 0
        assert (found == found[:, :1]).all()
        assert (found[:, 0] >= newest).all()
        newest = found[:, 0]
    writer.join()
