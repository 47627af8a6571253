"""The default admission filter, which starts small and grows with the rows that it saves."""

from __future__ import annotations

import pickle

import numpy as np
import pytest

from tests.ps.admission_filters import add
from trilith.base.errors import SpecError
from trilith.ps.admission import DEFAULT_REMEMBERED_FIDS, AdmissionFilter, AdmitAfter, AdmitAll
from trilith.ps.block.header import merge_into_base_header
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import Kalman
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.store.formats.combined_header import combine_shard_headers
from trilith.ps.store.reading.inspection import estimate_occurrences
from trilith.ps.stream import Span
from trilith.ps.table import Table
from trilith.ps.table.spec import SlotPolicy, TableSpec

FIRST = 64
AFTER_THREE = AdmitAfter(3)


@pytest.fixture
def small(monkeypatch):
    """Scale the default filter down to 64 IDs at first, and 512 at most."""
    monkeypatch.setattr("trilith.ps.admission._FIRST_REMEMBERED_FIDS", FIRST)
    monkeypatch.setattr("trilith.ps.admission.DEFAULT_REMEMBERED_FIDS", 8 * FIRST)


def table_spec(admission=AFTER_THREE, **options):
    return TableSpec("t", 1, Kalman(), slots=(SlotPolicy(0, admission=admission),), **options)


def gradients(fids):
    unique, counts = np.unique(np.asarray(fids, np.uint64), return_counts=True)
    return RowGradients(unique, np.ones((len(unique), 1), np.float32), counts.astype(np.uint32))


def new_shard(**options):
    return Shard(ShardSpec("model", (table_spec(**options),), ()))


def train(shard, steps):
    """Push 16 new IDs in each step, and some of the previous steps' IDs again."""
    for step in steps:
        fids = 100 + 16 * step + np.array([*range(16), -1, -17, -18])
        shard.push(Push((Span("p", step, step + 1),), 0, 0, {"t": gradients(fids)}, {}))
    return shard


def filter_capacity(shard):
    return shard.table("t").admission.allocated_bytes // 32


def test_admission_saves_memory_in_a_table_of_600_000_rows():
    rare, frequent = np.arange(100_000, 600_000), np.repeat(np.arange(100_000), 3)
    every, filtered = Table(table_spec(AdmitAll())), Table(table_spec())
    for fids in [*np.split(rare, 10), *np.split(frequent, 10)]:
        for table in (every, filtered):
            table.push(gradients(fids), now_s=0)
    assert len(every) == 600_000
    assert filtered.contains(np.arange(100_000, dtype=np.uint64)).all()
    assert filtered.allocated_bytes < 0.5 * every.allocated_bytes


def test_the_filter_grows_with_rejections_up_to_a_limit(small):
    shard = new_shard()
    sizes = [filter_capacity(train(shard, [step])) for step in range(600)]
    assert sorted(set(sizes)) == [FIRST, 2 * FIRST, 4 * FIRST, 8 * FIRST]
    assert all(size == FIRST or 4 * size <= 19 * step for step, size in enumerate(sizes))
    assert filter_capacity(train(new_shard(remembered_fids=FIRST), range(600))) == FIRST


def test_growth_keeps_every_count_and_needs_a_half_full_filter(small):
    admission = AdmissionFilter({0: AFTER_THREE})
    add(admission, np.arange(20, dtype=np.uint64), 2)
    admission.grow(10**9)
    assert admission.allocated_bytes == 32 * FIRST
    add(admission, np.arange(20, 120, dtype=np.uint64))
    counts = [admission.estimate_count(fid) for fid in range(200)]
    admission.grow(10**9)
    assert admission.allocated_bytes == 64 * FIRST
    assert [admission.estimate_count(fid) for fid in range(200)] == counts


def test_filter_growth_propagates_to_standbys_checkpoints_and_copies(small):
    leader, standby, header = new_shard(), new_shard(), None
    for begin in range(0, 90, 10):
        block = train(leader, range(begin, begin + 10)).seal(0)
        standby.apply(block)
        header = merge_into_base_header(header, block)
    assert FIRST < filter_capacity(standby) < 8 * FIRST
    saved, exported = header.filters["t"], leader.export(0).filters["t"]
    assert (saved.total_lines, saved.cells.tobytes()) == (
        exported.total_lines,
        exported.cells.tobytes(),
    )
    copied = pickle.loads(pickle.dumps(leader.table("t")))  # noqa: S301
    assert copied.admission.export().cells.tobytes() == exported.cells.tobytes()
    standby.promote(1)
    assert train(standby, range(90, 200)).digest() == train(leader, range(90, 200)).digest()


def test_a_rollback_shrinks_the_filter_of_a_standby(small):
    present, earlier = train(new_shard(), range(200)), train(new_shard(), range(10))
    mirror = AdmissionFilter({0: AFTER_THREE})
    mirror.apply(present.table("t").admission.export(), replace=True)
    restored = earlier.table("t").admission
    restored.take_delta()
    restored.mark_differences(present.table("t").admission)
    mirror.apply(restored.take_delta(), replace=False)
    assert mirror.allocated_bytes == 32 * FIRST
    assert mirror.export().cells.tobytes() == restored.export().cells.tobytes()


def test_resharding_merges_filters_of_different_sizes(small):
    shards = [train(new_shard(), range(steps)) for steps in (5, 200)]
    headers = [shard.export(0) for shard in shards]
    merged = combine_shard_headers(
        headers, 0, headers[0].cursor, {}, owns_dense=lambda _: True, filters_of=headers
    ).filters["t"]
    assert 2 * merged.total_lines == filter_capacity(shards[1]) > filter_capacity(shards[0])
    for shard in shards:
        counts = shard.table("t").admission.estimate_count
        assert all(estimate_occurrences(merged, fid) >= counts(fid) for fid in range(0, 3_400, 3))


def test_a_filter_of_an_earlier_release_keeps_its_size_and_counts():
    stored = AdmissionFilter({0: AFTER_THREE}, remembered_fids=DEFAULT_REMEMBERED_FIDS)
    add(stored, np.arange(1_000, dtype=np.uint64), 2)
    resumed = AdmissionFilter({0: AFTER_THREE})
    resumed.apply(stored.export(), replace=True)
    assert resumed.allocated_bytes == stored.allocated_bytes
    assert set(add(resumed, np.arange(1_000, dtype=np.uint64))) == {3}
    larger = AdmissionFilter({0: AFTER_THREE}, remembered_fids=2 * DEFAULT_REMEMBERED_FIDS)
    with pytest.raises(SpecError, match="remembered_fids"):
        resumed.apply(larger.export(), replace=True)
