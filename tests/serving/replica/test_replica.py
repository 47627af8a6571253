"""The replica: cursor rules, what readers see, and laws over random sequences of blocks."""

from __future__ import annotations

import threading
import weakref
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.serving.blocks import MODEL, TABLE, DictStore, block, delta, fids
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import BlockGapError, ForeignBlockError, ShapeError, UnknownTableError
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.optimizers import Sgd
from trilith.ps.table import TableSpec
from trilith.serving.errors import NotReadyError
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import TableStore

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from trilith.base.arrays import F32, I64, U64
    from trilith.ps.block.block import Block
    from trilith.serving.replica.row_store import RowStore

Model = dict[int, float]


def replica(
    *,
    shards: int = 1,
    dense: Collection[str] = (),
    clock: ManualClock | None = None,
    store: Callable[[], RowStore] = DictStore,
) -> Replica:
    return Replica(
        MODEL,
        {TABLE: store},
        clock or ManualClock(),
        shards=shards,
        owner=_by_remainder(shards) if shards > 1 else None,
        dense=dense,
    )


def _by_remainder(shards: int) -> Callable[[U64], I64]:
    return lambda wanted: (wanted % np.uint64(shards)).astype(np.int64)


def values(of: Replica, *wanted: int) -> list[float]:
    rows = of.read({TABLE: fids(*wanted)}).rows[TABLE]
    assert (rows == rows[:, :1]).all()
    return [float(x) for x in rows[:, 0]]


def test_replica_awaiting_catch_up_is_ready_when_current_or_after_a_timeout() -> None:
    for is_current, after_s in ((True, 0.0), (False, 15.0)):
        clock = ManualClock()
        waiting = Replica(MODEL, {TABLE: DictStore}, clock, awaits_catch_up=True)
        waiting.record_catch_up(is_current=True)  # of nothing
        waiting.apply(block(1, {1: 1.0}, base=True))
        waiting.record_catch_up(is_current=False)
        assert not waiting.ready
        clock.advance_s(after_s)
        waiting.record_catch_up(is_current=is_current)
        assert waiting.ready
        assert values(waiting, 1) == [1.0]


def test_blocks_applied_in_order_produce_the_expected_rows() -> None:
    r = replica()
    assert r.apply(block(1, {1: 1.0, 2: 2.0}))
    assert r.apply(block(2, {2: 5.0}, removed=[1]))
    assert values(r, 1, 2) == [0.0, 5.0]
    assert r.read({TABLE: fids(1, 2, 3)}).unknown == {TABLE: 2}


def test_a_row_removed_and_written_in_one_epoch_stays() -> None:
    r = replica()
    r.apply(block(1, {1: 1.0}))
    r.apply(block(2, {1: 2.0}, removed=[1]))
    assert values(r, 1) == [2.0]


def test_missing_fids_read_as_the_row_stores_default() -> None:
    r = replica(store=lambda: DictStore(missing=0.25))
    r.apply(block(1, {1: 1.0}))
    assert values(r, 1, 9) == [1.0, 0.25]


def test_nothing_is_read_before_the_first_block() -> None:
    r = replica()
    with pytest.raises(NotReadyError, match="has not loaded the model yet"):
        r.read({TABLE: fids(1)})
    assert r.staleness_s() is None
    assert not r.wait_ready(0.0)


def test_a_replica_is_ready_once_every_shard_and_dense_variable_arrived() -> None:
    r = replica(shards=2, dense=["bias"])
    calls: list[bool] = []
    r.when_ready(lambda: calls.append(r.ready))
    r.apply(block(1, {2: 1.0}, shard=0))
    r.apply(block(1, {1: 1.0}, shard=1))
    assert calls == []
    r.apply(block(2, shard=1, dense={"bias": 1.0}))
    assert calls == [True]
    assert r.wait_ready(0.0)
    r.when_ready(lambda: calls.append(r.ready))
    assert calls == [True, True]


def test_dense_variable_does_not_keep_its_block_in_memory() -> None:
    r = replica(dense=["bias"])
    for load in (r.apply, lambda base: r.reshard([[base]])):
        encoded = encode_block(block(1, {1: 1.0}, base=True, dense={"bias": 2.0}))
        received = np.frombuffer(encoded, dtype=np.uint8).copy()
        is_held = weakref.ref(received)
        load(decode_block(received.data))
        del received
        assert is_held() is None
        assert r.read({}).dense["bias"].tolist() == [2.0] * 3


def test_rows_come_from_the_shard_that_owns_them() -> None:
    r = replica(shards=3)
    for shard in range(3):
        owned = range(shard, 9, 3)
        r.apply(block(1, {fid: float(fid) for fid in owned}, shard=shard))
    assert values(r, 8, 1, 3, 0) == [8.0, 1.0, 3.0, 0.0]
    assert [s.shard for s in r.version().shards] == [0, 1, 2]
    assert r.read({TABLE: fids()}).rows[TABLE].shape == (0, 2)


def test_missing_block_causes_a_gap_that_a_base_snapshot_repairs() -> None:
    r = replica()
    r.apply(block(1, {1: 1.0}))
    with pytest.raises(BlockGapError) as gap:
        r.apply(block(3, {1: 3.0}))
    assert (gap.value.expected, gap.value.found) == (2, 3)
    assert values(r, 1) == [1.0]
    assert r.apply(block(3, {2: 2.0}, base=True))
    assert values(r, 1, 2) == [0.0, 2.0]
    assert r.apply(block(4, {1: 4.0}))


def test_first_block_must_be_the_first_epoch_or_a_base_snapshot() -> None:
    with pytest.raises(BlockGapError):
        replica().apply(block(2))
    assert replica().apply(block(7, base=True))


def test_base_snapshot_resets_only_its_own_shard() -> None:
    r = replica(shards=2)
    r.apply(block(1, {2: 2.0}, shard=0, dense={"a": 1.0}))
    r.apply(block(1, {1: 1.0}, shard=1, dense={"b": 1.0}))
    r.apply(block(5, {4: 4.0}, shard=0, base=True))
    assert values(r, 1, 2, 4) == [1.0, 0.0, 4.0]
    assert sorted(r.read({}).dense) == ["b"]


def test_newer_generation_needs_a_base_snapshot_and_older_ones_are_rejected() -> None:
    r = replica()
    r.apply(block(5, {1: 1.0}, base=True, generation=1))
    with pytest.raises(ForeignBlockError, match="generation 2"):
        r.apply(block(6, {1: 2.0}, generation=2))
    with pytest.raises(ForeignBlockError, match="generation 0"):
        r.apply(block(9, {1: 2.0}, base=True, generation=0))
    assert values(r, 1) == [1.0]
    assert r.apply(block(3, {1: 3.0}, base=True, generation=2))
    assert values(r, 1) == [3.0]


@pytest.mark.parametrize(
    ("foreign", "reason"),
    [
        (block(1, model="other"), "model 'other'"),
        (block(1, shard=1), "shards 0 to 0"),
        (block(1, tables={"nope": delta()}), "table 'nope'"),
    ],
)
def test_foreign_block_is_rejected_atomically(foreign: Block, reason: str) -> None:
    r = replica()
    with pytest.raises(ForeignBlockError, match=reason):
        r.apply(foreign)
    assert r.cursor(0) is None


def test_mismatched_arrays_are_rejected() -> None:
    with pytest.raises(ShapeError, match=r"float32\[1, 3\], not float32\[1, 2\]"):
        replica().apply(block(1, tables={TABLE: delta({1: 1.0}, width=3)}))


def test_an_unknown_table_cannot_be_read() -> None:
    r = replica()
    r.apply(block(1))
    with pytest.raises(UnknownTableError):
        r.read({"nope": fids(1)})


def test_staleness_is_counted_from_the_time_of_the_oldest_version() -> None:
    clock = ManualClock(10_000_000)
    r = replica(shards=2, clock=clock)
    r.apply(block(1, shard=0, sealed_us=9_000_000, has_new_examples=True))
    r.apply(block(1, shard=1, sealed_us=9_500_000))
    clock.advance_s(1.0)
    stats = r.stats()
    assert stats.staleness_s == pytest.approx(2.0)
    assert r.staleness_by_shard() == {0: 2.0, 1: 1.5}
    assert (stats.staleness.blocks, stats.blocks_applied) == (0, 2)

    r.apply(block(2, shard=1, sealed_us=11_000_000, has_new_examples=True))
    assert r.stats().staleness.p50_s == pytest.approx(1.5)


def test_dense_variables_of_a_read_belong_to_one_block() -> None:
    r = replica()
    r.apply(block(1, dense={"a": 1.0, "b": 1.0}))
    before = r.read({}).dense
    r.apply(block(2, dense={"a": 2.0, "b": 2.0}))
    assert [float(before[name][0]) for name in "ab"] == [1.0, 1.0]
    assert [float(r.read({}).dense[name][0]) for name in "ab"] == [2.0, 2.0]


_rows = st.dictionaries(st.integers(0, 12), st.floats(-8, 8, width=32), max_size=6)
_removed = st.lists(st.integers(0, 12), max_size=4, unique=True)
_steps = st.lists(st.tuples(_rows, _removed, st.booleans()), min_size=1, max_size=8)


def _state(r: Replica) -> F32:
    return r.read({TABLE: np.arange(13, dtype=np.uint64)}).rows[TABLE]


def _expected(model: Model) -> F32:
    column = np.array([model.get(fid, 0.0) for fid in range(13)], dtype=np.float32)
    return np.repeat(column[:, None], 2, axis=1)


@given(steps=_steps)
def test_a_replica_equals_a_dict_after_any_sequence_of_blocks(
    steps: list[tuple[Model, list[int], bool]],
) -> None:
    r = replica()
    model: Model = {}
    for epoch, (rows, removed, base) in enumerate(steps, start=1):
        r.apply(block(epoch, rows, removed, base=base))
        kept = {} if base else {fid: v for fid, v in model.items() if fid not in removed}
        model = kept | rows
        np.testing.assert_array_equal(_state(r), _expected(model))
        assert r.stats().rows == len(model)


@given(steps=_steps, again=st.lists(st.integers(0, 7), max_size=8))
def test_applying_a_block_twice_changes_nothing(
    steps: list[tuple[Model, list[int], bool]], again: list[int]
) -> None:
    r = replica()
    blocks = [block(e, rows, gone, base=b) for e, (rows, gone, b) in enumerate(steps, start=1)]
    for update in blocks:
        r.apply(update)
    before, version = _state(r), r.version()
    repeated = [blocks[i] for i in again if i < len(blocks)]
    assert not any(r.apply(update) for update in repeated)
    np.testing.assert_array_equal(_state(r), before)
    assert r.version() == version


@pytest.mark.system
def test_reader_never_sees_a_torn_row_while_blocks_are_applied() -> None:
    r = replica(store=lambda: TableStore(TableSpec(TABLE, 4, Sgd()), seed=0))
    every = np.arange(5_000, dtype=np.uint64)

    def written(epoch: int) -> Block:
        return block(
            epoch,
            tables={TABLE: delta(dict.fromkeys(every.tolist(), float(epoch)), width=4)},
            dense={"a": float(epoch), "b": float(epoch)},
        )

    r.apply(written(1))
    torn: list[str] = []
    reads = [0, 0, 0]
    done = threading.Event()

    def hammer(reader: int) -> None:
        while not done.is_set():
            weights = r.read({TABLE: every})
            rows = weights.rows[TABLE]
            if not (rows == rows[:, :1]).all():
                torn.append("a row of two blocks")
            if not (weights.dense["a"] == weights.dense["b"]).all():
                torn.append("dense variables of two blocks")
            if rows.min() < weights.version.shards[0].epoch:
                torn.append("a row older than its version")
            reads[reader] += 1

    threads = [threading.Thread(target=hammer, args=(i,)) for i in range(len(reads))]
    for thread in threads:
        thread.start()
    clock, epoch = SystemClock(), 1
    until_s = clock.monotonic_s() + 60.0
    try:
        while epoch < 39 or (min(reads) == 0 and clock.monotonic_s() < until_s):
            epoch += 1
            r.apply(written(epoch) if epoch % 10 else _as_base(written(epoch)))
    finally:
        done.set()
        for thread in threads:
            thread.join(60)
    assert not torn
    assert min(reads) > 0, "the applier starved a reader"
    assert values(r, 0) == [float(epoch)]


def _as_base(ordinary: Block) -> Block:
    return replace(ordinary, base=True)
