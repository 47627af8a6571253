"""A replica's counters, ages and memory figures have the right values."""

import copy
import os
import pickle
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from tests.serving.blocks import MODEL, TABLE, DictStore, block, delta, fids
from trilith.base.clock import ManualClock
from trilith.base.errors import BlockGapError, ForeignBlockError, TableFullError
from trilith.ps.optimizers import Sgd
from trilith.ps.table import SlotPolicy, TableSpec
from trilith.serving.replica import shard_tables
from trilith.serving.replica.encoding import Encoding
from trilith.serving.replica.follower import replica_status
from trilith.serving.replica.freshness import ModelVersion, ShardVersion, StalenessWindow
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_memory import index_lines_for_rows, max_index_entries
from trilith.serving.replica.row_store import RowChanges, ServingTable, TableStore, TableStores
from trilith.serving.replica.shard_tables import ShardTables
from trilith.serving.server.metrics import ServingMetrics

SPEC = TableSpec(TABLE, 2, Sgd(), capacity_rows=1_000)


def write(store, ids, value=1.0, last_seen_s=0):
    weights = np.full((len(ids), 2), value, np.float32)
    store.upsert(fids(*ids), weights, np.full(len(ids), last_seen_s, np.uint32))


def test_only_new_incremental_updates_count_in_sync_and_staleness_metrics():
    clock = ManualClock(10_000_000)
    replica, changes = Replica(MODEL, {TABLE: DictStore}, clock), []
    replica.set_change_listener(changes.append)
    status = replica_status("here", replica, None, "no leader")
    assert (status.rows, status.newest_event_ts_us, status.last_error) == (0, None, "no leader")
    assert replica.apply(block(1, {1: 1.0}, base=True, has_new_examples=True, sealed_us=7_500_000))
    second = block(2, {2: 1.0, 3: 1.0}, has_new_examples=True)
    assert [replica.apply(update) for update in (second, second, block(1, base=True))] == [1, 0, 0]
    size_bytes = replica.synced.size_bytes
    assert replica.apply(block(3, {4: 1.0, 5: 1.0}))
    stats = replica.stats()
    assert (stats.blocks_applied, stats.rows, len(changes)) == (3, 5, 3)
    assert (replica.blocks_applied, replica.synced.updates, replica.synced.rows) == (3, 2, 4)
    assert replica.synced.size_bytes == 2 * size_bytes > 0
    assert (stats.staleness.blocks, replica.sync_state().staleness_s) == (1, {0: 2.5})
    assert replica_status("here", replica, None).newest_event_ts_us == 3_000_000
    replica.set_change_listener(changes.append)
    assert len(changes) == 4


def test_gap_or_wrong_shard_is_reported_with_its_numbers():
    replica = Replica(MODEL, {TABLE: DictStore}, ManualClock())
    with pytest.raises(BlockGapError) as first:
        replica.apply(block(5))
    replica.apply(block(5, base=True))
    with pytest.raises(BlockGapError) as second:
        replica.apply(block(9))
    assert (str(first.value), str(second.value)) == (
        str(BlockGapError(0, 1, 5)),
        str(BlockGapError(0, 6, 9)),
    )
    for shard in (-1, 1):
        with pytest.raises(ForeignBlockError, match=r"has shards 0 to 0$"):
            replica.apply(block(6, shard=shard))
    for pieces, why in (
        ([], "an empty"),
        ([block(6)], "expected"),
        ([block(6, base=True, model="a")], "expected"),
    ):
        with pytest.raises(ForeignBlockError, match=why):
            replica.apply_base(0, pieces)


def test_lagging_replica_becomes_ready_15_seconds_after_loading():
    clock, calls = ManualClock(3_000_000), []
    replica = Replica(MODEL, {TABLE: DictStore}, clock, awaits_catch_up=True)
    replica.when_ready(lambda: calls.append(clock.now_us()))
    for epoch, seconds in enumerate((14.5, 0.5, 1.0), 1):
        replica.apply(block(epoch))
        clock.advance_s(seconds)
        replica.record_catch_up(is_current=False)
    assert calls == [18_000_000]


def test_model_age_is_that_of_its_oldest_shard_and_never_negative():
    version = ModelVersion(
        MODEL, (ShardVersion(0, 1, 1, 7, 2_000_000), ShardVersion(1, 1, 1, 5, 3_000_000))
    )
    assert (version.newest_event_ts_us, version.staleness_s(4_500_000), version.staleness_s(0)) == (
        5,
        2.5,
        0,
    )
    assert (ModelVersion(MODEL).newest_event_ts_us, ModelVersion(MODEL).staleness_s(9)) == (0, 0)


@pytest.mark.parametrize("partition", ["history@5/a", "live@5/a"])
def test_the_age_of_the_weights_does_not_depend_on_that_of_their_events(partition):
    update = replace(block(1, sealed_us=9_000_000), positions={partition: 1})
    assert ShardVersion.from_block(update).sealed_us == 9_000_000


def test_staleness_percentiles_cover_the_latest_updates():
    window = StalenessWindow(101)
    assert (window.summary().blocks, window.summary().max_s) == (0, None)
    for seconds in (999.0, *range(101)):
        window.record(seconds)
    summary = window.summary()
    assert (summary.blocks, summary.p50_s, summary.p99_s, summary.max_s) == (102, 50, 99, 100)
    assert window.latest_by_shard() == {0: 100}


def test_staleness_percentiles_are_interpolated_and_follow_each_update():
    window, seen = StalenessWindow(5), []
    for seconds in (3.0, 1.0, 4.0, 1.5, 9.0, 2.0, 6.0):
        window.record(seconds)
        seen.append(seconds)
        summary = window.summary()
        expected = np.percentile(seen[-5:], (50, 99, 100))
        assert (summary.p50_s, summary.p99_s, summary.max_s) == pytest.approx(expected)
        assert window.summary() is summary


def test_request_counts_read_the_latencies_only_after_new_requests():
    metrics = ServingMetrics(Mock())
    collect = metrics._latency.collect = Mock(wraps=metrics._latency.collect)
    for calls in (1, 2):
        metrics.observe_call("Predict", "OK", 0.25)
        for _ in range(2):
            counts = metrics.request_counts()
            assert (counts.calls, sum(counts.by_latency), counts.total_s) == (
                calls,
                calls,
                calls / 4,
            )
        assert collect.call_count == calls


@pytest.mark.parametrize(
    ("encoding", "words"),
    [("float32", [1, 2, 3, 6, 7]), ("float16", [1, 1, 2, 3, 4]), ("int8", [1, 1, 2, 2, 3])],
)
def test_a_row_takes_no_more_words_than_its_weights_need(encoding, words):
    assert [Encoding(encoding).word_count(width) for width in (1, 2, 3, 6, 7)] == words


def test_row_memory_covers_its_id_weights_and_index_share():
    expiring = replace(SPEC, slots=(SlotPolicy(0, ttl_s=10),))
    assert [ServingTable(spec, 0).row_bytes for spec in (SPEC, expiring)] == [
        8 + 8 + 12,
        8 + 4 + 8 + 12,
    ]
    for rows in range(12, 200):
        assert (
            max_index_entries(index_lines_for_rows(rows) - 1)
            <= rows
            < max_index_entries(index_lines_for_rows(rows))
        )


def test_stochastic_rounding_depends_on_id_time_and_column():
    count, half_step = 2_000, 2.0**-14
    weights, same, varied = (
        np.full((count, 2), half_step, np.float32),
        np.ones(count),
        np.arange(count),
    )
    for ids, times in ((varied, same), (same, varied)):
        steps = Encoding.Q2_13.encode(weights, ids.astype(np.uint64), times.astype(np.uint32)).view(
            np.int16
        )
        assert steps.mean(axis=0) == pytest.approx([0.5, 0.5], abs=0.05)
        assert np.mean(steps[:, 0] == steps[:, 1]) == pytest.approx(0.5, abs=0.05)


def test_row_store_clock_saturates_at_the_maximum_timestamp():
    store = TableStore(replace(SPEC, slots=(SlotPolicy(0, ttl_s=1),)), seed=0)
    write(store, [1], last_seen_s=(1 << 32) - 2)
    write(store, [2], last_seen_s=(1 << 32) - 3)
    store.set_clock(1 << 40)
    assert store.read(fids(1, 2))[0][:, 0].tolist() == [1, 0]


def test_update_is_written_in_chunks_and_recreated_rows_are_not_removed(monkeypatch):
    monkeypatch.setattr(shard_tables, "_CHUNK_WEIGHTS", 5)
    store, calls = DictStore(), []
    store.remove = lambda ids: calls.append(("remove", ids.tolist()))
    store.upsert = lambda ids, *_: calls.append(("upsert", ids.tolist()))
    tables = ShardTables({TABLE: lambda: store})
    tables.write(TABLE, delta({1: 1.0, 2: 1.0, 3: 1.0}, removed=[3, 4]))
    assert calls == [("remove", [4]), ("upsert", [1, 2]), ("upsert", [3])]


@pytest.mark.parametrize("rows", [0, 5, 40, 1_000])
def test_store_copy_has_the_same_rows_and_is_independent(rows):
    store = TableStores(ServingTable(SPEC, 0), shared=True)()
    for fid in range(0, rows, 5):
        write(store, range(fid, fid + 5), fid)
    every = fids(*range(1_001))
    for copied in (copy.deepcopy(store), pickle.loads(pickle.dumps(store))):  # noqa: S301
        assert (len(copied), copied.memory.fd) == (rows, None)
        np.testing.assert_array_equal(copied.read(every)[0], store.read(every)[0])
        copied.remove(every)
        assert len(store) == rows
    state = store.__getstate__() | {"table": ServingTable(replace(SPEC, capacity_rows=30), 0)}
    if rows > 30:
        with pytest.raises(TableFullError):
            TableStore.__new__(TableStore).__setstate__(state)
    fd = store.memory.fd
    del store
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)


def test_changed_rows_are_listed_once_and_index_growth_lists_all_rows():
    store = TableStore(SPEC, seed=0)
    changes = RowChanges(store, slot=0)
    write(store, [1, 2, 1 << 48])
    assert [sorted(changes.take_changed_fids().tolist()) for _ in range(3)] == [[1, 2], [], []]
    write(store, [2], 5.0)
    assert [changes.take_changed_fids().tolist() for _ in range(2)] == [[2], []]
    write(store, range(3, 200))
    assert sorted(changes.take_changed_fids().tolist()) == list(range(1, 200))
