"""The memory of a replica's tables grows, is shared and is released as planned."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.serving.blocks import MODEL, TABLE, DictStore, block, delta, fids
from tests.serving.replica.test_accounting import SPEC, write
from trilith.base.clock import ManualClock
from trilith.base.errors import ShapeError, SpecError
from trilith.ps.optimizers import AdaGrad
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.table import TableSpec
from trilith.serving.kernels import layout
from trilith.serving.replica.evidence import evidence_table_name, evidence_table_spec
from trilith.serving.replica.row_memory import RowMemory, index_lines_for_rows
from trilith.serving.replica.row_store import (
    RowReader,
    ServingTable,
    TableStore,
    TableStores,
    shared_store_factories,
)
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.replica.shard_tables import ShardTables


def test_index_headroom_is_30_percent_or_5_after_a_snapshot_and_never_shrinks():
    store = TableStore(replace(SPEC, capacity_rows=10_000), seed=0)

    def lines():
        return int(store.memory.arrays.header[layout.INDEX]) & layout.LINES_MASK

    assert lines() == 2
    write(store, range(1_000))
    assert (lines(), store.write_count) == (index_lines_for_rows(1_300), 1_000)
    for rows, expected in ((5, 1_300), (1_300, 1_300), (2_000, 2_100), (99_999, 10_500)):
        store.reserve_rows(rows)
        assert (lines(), store.read(fids(*range(1_001)))[1]) == (index_lines_for_rows(expected), 1)


def test_table_memory_fits_two_spare_rows_and_two_indexes_in_huge_pages():
    page = 2 << 20
    for rows, pages in ((page // 16 - 2, 1), (page // 16 - 1, 2)):
        arrays = RowMemory.create_private(rows, 4).arrays
        assert (arrays.words.nbytes, arrays.entries.nbytes, arrays.header.size) == (
            pages * page,
            4 * page,
            layout.HEADER_WORDS,
        )


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("can_discard", [False, True])
def test_a_discarded_index_reads_as_zeros_and_the_other_is_kept(
    monkeypatch, is_shared, can_discard
):
    memory = (RowMemory.create_shared if is_shared else RowMemory.create_private)(100, 4)
    if not can_discard:
        monkeypatch.setattr(
            "trilith.serving.replica.row_memory.discard_pages", lambda *_, **__: False
        )
    indexes = memory.arrays.entries.reshape(2, -1)
    for area, lines in ((0, 2), (1, None)):
        indexes[:, :16] = 7
        memory.discard(area, lines)
        assert indexes[:, 15].tolist() == ([7, 0] if area else [0, 7])


def test_another_process_reads_the_rows_in_shared_memory():
    store = TableStores(ServingTable(SPEC, 0), shared=True)()
    attached = RowMemory.attach_readonly(
        store.memory.fd, store.memory.capacity_rows, store.table.row_format.stride
    )
    write(store, [1], 3.0)
    assert RowReader(store.table, attached).read(fids(1))[0].tolist() == [[3, 3]]
    assert (attached.fd, TableStores(store.table)().memory.fd) == (None, None)
    with pytest.raises(SpecError, match="cannot map"):
        RowMemory.attach_readonly(store.memory.fd, 10**7, 4)


def test_uncertainty_statistics_are_served_but_not_counted_as_rows():
    table = TableSpec(TABLE, 2, AdaGrad(), capacity_rows=100, serves_evidence=True)
    replica = build_replica([ShardSpec(MODEL, (table,))], ManualClock())
    rows = replace(delta({1: 1.0}), state=np.full((1, table.state_width), 4, np.float32))
    replica.apply(block(1, tables={TABLE: rows}, base=True))
    found = replica.read({evidence_table_name(TABLE): fids(1, 2)}).rows[evidence_table_name(TABLE)]
    assert found.tolist() == [table.optimizer.evidence(rows.state).tolist(), [0]]
    assert (
        replica.stats().rows,
        len(replica.row_readers(TABLE)),
        shared_store_factories(replica.store_factories),
    ) == (
        1,
        1,
        {},
    )
    with pytest.raises(SpecError, match="sgd cannot estimate uncertainty"):
        evidence_table_spec(SPEC)


def test_space_is_reserved_only_for_an_empty_table_and_the_clock_is_in_seconds():
    store, reserved = DictStore(), []
    store.reserve_rows = reserved.append
    tables = ShardTables({TABLE: lambda: store})
    for epoch, rows in enumerate(({1: 1.0}, {2: 1.0, 3: 1.0})):
        tables.apply(replace(block(epoch, rows), event_ts_us=10**15 + 999_999))
    assert (reserved, store.now_s) == ([1], 10**9)
    for width in (1, 3):
        with pytest.raises(ShapeError, match="weights are"):
            tables.apply(block(3, tables={TABLE: delta({1: 1.0}, width=width)}))
    for times in (
        np.zeros(0, np.uint32),
        np.zeros(2, np.uint32),
        np.zeros(1, np.uint16),
        np.zeros(1, np.uint64),
    ):
        with pytest.raises(ShapeError, match="last_seen_s are"):
            tables.apply(block(3, tables={TABLE: replace(delta({1: 1.0}), last_seen_s=times)}))
