"""Diff and inspection of checkpoints offline: what differs, one fid, one slot."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.admission_filters import add
from tests.ps.store.blocks_by_hand import make_block, table_delta
from tests.ps.store.folder import folder
from tests.ps.store.manifests import DESCRIPTION, make_manifest
from tests.ps.store.models import Job, dense_of, rebased, rows_of, specs
from trilith.base.errors import UnknownTableError
from trilith.ps.admission import AdmissionFilter, AdmitAfter
from trilith.ps.block.block import Cursor, DenseDelta, TableDelta
from trilith.ps.messages import Push
from trilith.ps.state.counters import WindowedCounters
from trilith.ps.store.description import TableDescription, describe_model
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.ps.store.reading.diff import DenseDiff, TableDiff, diff_checkpoints
from trilith.ps.store.reading.inspection import (
    count_expired,
    estimate_occurrences,
    inspect_fid,
    inspect_slot,
)
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

FIRST = 1 << 48


def committed(job: Job) -> Manifest:
    return replace(job.commit(), description=describe_model(specs(len(job.shards))))


def with_bases(location: Location, manifest: Manifest) -> Manifest:
    for chain in manifest.shards:
        compact(location, chain, memory_bytes=1 << 30)
    chains = tuple(ShardChain(c.shard, c.cursor, (), c.positions) for c in manifest.shards)
    return replace(manifest, shards=chains)


@given(
    steps=st.integers(1, 12),
    more=st.integers(0, 12),
    memory_bytes=st.sampled_from([1000, 50_000, 1 << 30]),
    reshard=st.booleans(),
)
@settings(max_examples=15, deadline=None)
def test_a_diff_equals_the_difference_of_two_dicts(
    steps: int, more: int, memory_bytes: int, reshard: bool
) -> None:
    _, location = folder()
    job = Job(location, 2)
    # Without a time to live, so that what is stored is what there is.
    job.learn(steps)
    for shard in job.shards:
        shard.expire(now_s=job.step, budget_rows=10_000)
    job.seal()
    rows_before, dense_before, before = rows_of(job.shards), dense_of(job.shards), committed(job)
    job.learn(more)
    for shard in job.shards:
        shard.expire(now_s=job.step, budget_rows=10_000)
    job.seal()
    rows_after, dense_after, after = rows_of(job.shards), dense_of(job.shards), committed(job)
    if reshard:
        made, _ = reshard_bases(location, after, 3, Cursor(99, 9), memory_bytes=1 << 30)
        after = rebased(after, made)
    seen: list[tuple[int, int]] = []
    found = diff_checkpoints(
        location,
        before,
        after,
        memory_bytes=memory_bytes,
        on_progress=lambda done, total: seen.append((done, total)),
    )
    assert seen[-1] == (1024, 1024)
    assert {table.table for table in found.tables} == set(rows_after)
    for table in found.tables:
        old, new = rows_before[table.table], rows_after[table.table]
        both = old.keys() & new.keys()
        assert (table.rows_before, table.rows_after) == (len(old), len(new))
        assert (table.added, table.removed) == (len(new) - len(both), len(old) - len(both))
        assert table.changed == sum(old[fid] != new[fid] for fid in both)
        moved = {
            fid: float(np.abs(weights(old[fid][1]).astype(np.float64) - weights(new[fid][1])).max())
            for fid in both
        }
        assert table.largest_change == max(moved.values(), default=0.0)
        if table.largest_fid is not None:
            assert moved[table.largest_fid] == table.largest_change
    assert {d.variable: d.how for d in found.dense} == {
        name: "same" if dense_before[name] == dense_after[name] else "changed"
        for name in dense_after
    }
    assert (found.before_epoch, found.after_epoch) == (before.at.epoch, after.at.epoch)
    expected = {"p": (steps, steps + more)} if more else {}
    assert found.positions == expected


def weights(raw: bytes) -> F32:
    return np.frombuffer(raw, dtype=np.float32)


def test_compacted_checkpoint_has_no_diff_from_the_original() -> None:
    _, location = folder()
    job = Job(location, 3)
    job.learn(9)
    job.seal()
    before = committed(job)
    found = diff_checkpoints(location, before, with_bases(location, before))
    assert all(t.added == t.removed == t.changed == t.largest_change == 0 for t in found.tables)
    assert {d.how for d in found.dense} == {"same"}
    assert not found.positions


def test_nan_and_shape_changes_count_as_differences() -> None:
    _, location = folder()
    rng = np.random.default_rng(1)
    job = Job(location, 1)
    manifests = []
    for epoch, width in ((1, 3), (2, 3), (3, 4)):
        rows = table_delta(rng, (width, 0), range(4))
        rows.weights[:2] = np.nan
        rows.last_seen_s[:] = 0
        if epoch == 2:
            rows.weights[1] = 1.0
        block = make_block(epoch, {"t": rows}, shard=0, after=Cursor(0, 0))
        write_block(location, block)
        chain = ShardChain(0, None, (block.cursor,), {})
        manifests.append(replace(job.commit(), shards=(chain,)))
    one, two, three = manifests
    same = diff_checkpoints(location, one, one)
    assert same.tables == (TableDiff("t", 4, 4, 0, 0, 0, 0.0, None),)
    found = diff_checkpoints(location, one, two)
    assert found.tables == (TableDiff("t", 4, 4, 0, 0, 3, float("inf"), 1),)
    found = diff_checkpoints(location, two, three)
    assert found.tables == (TableDiff("t", 4, 4, 0, 0, 4, None, None),)
    assert found.dense == (DenseDiff("d0", "removed", None), DenseDiff("d1", "added", None))


@pytest.mark.parametrize("with_base", [False, True])
def test_an_inspected_fid_equals_the_shards_row(with_base: bool) -> None:
    _, location = folder()
    job = Job(location, 2)
    job.learn(12)
    job.seal()
    manifest = committed(job)
    if with_base:
        manifest = with_bases(location, manifest)
    stored = rows_of(job.shards)["factors"]
    missing = [f for f in (*range(20), *range(FIRST, FIRST + 60)) if f not in stored]
    assert any(fid < FIRST for fid in missing)
    for fid in (*list(stored)[:30], *missing):
        (found,) = inspect_fid(location, manifest, fid)
        table = job.shards[found.shard].table("factors")
        row = table.inspect(fid)
        assert (found.table, found.fid, found.slot) == ("factors", fid, fid >> 48)
        assert found.present == (row is not None)
        if row is not None:
            assert found.last_seen_s == row.last_seen_s
            assert found.expires_s == (None if fid >> 48 else row.last_seen_s + 6)
            assert found.weights == row.weights.tolist()
            assert found.state == row.state.tolist()
        else:
            assert (found.last_seen_s, found.expires_s, found.state) == (None, None, [])
            # Slot 1 has admission and reads as zeros; slot 0 would be drawn.
            assert found.weights == ([0.0] * 9 if fid >> 48 else [])
        assert (found.occurrences is None) == (fid >> 48 == 0)
    counts = [inspect_fid(location, manifest, fid)[0].occurrences for fid in missing if fid >> 48]
    assert set(counts) <= {0, 1, 2}
    assert {1, 2} & set(counts)


def test_fid_inspection_respects_the_table_argument() -> None:
    _, location = folder()
    job = Job(location, 1)
    job.learn(5)
    job.seal()
    manifest = committed(job)
    assert inspect_fid(location, manifest, 7 << 48) == []
    (found,) = inspect_fid(location, manifest, 7 << 48 | 1, "linear")
    assert (found.present, found.slot, found.weights) == (False, 7, [0.0])
    with pytest.raises(UnknownTableError):
        inspect_fid(location, manifest, 1, "nothing")
    nothing = replace(manifest, shards=(ShardChain(0, None, ()),))
    (found,) = inspect_fid(location, nothing, 5, "linear")
    assert not found.present


@pytest.mark.parametrize("memory_bytes", [2000, 1 << 30])
def test_an_inspected_slot_has_its_count_and_latest_rows(memory_bytes: int) -> None:
    _, location = folder()
    job = Job(location, 2)
    job.learn(15)
    job.seal()
    manifest = with_bases(location, committed(job))
    rows = rows_of(job.shards)["factors"]
    for slot in (0, 1):
        own = {fid: row[0] for fid, row in rows.items() if fid >> 48 == slot}
        (found,) = inspect_slot(location, manifest, slot, rows=7, memory_bytes=memory_bytes)
        assert (found.table, found.slot, found.rows) == ("factors", slot, len(own))
        assert found.oldest_seen_s == min(own.values())
        assert found.newest_seen_s == max(own.values())
        expected = sorted(own, key=lambda fid: (-own[fid], fid))[:7]
        assert [row.fid for row in found.examples] == expected
        assert all(row.present and len(row.weights) == 9 for row in found.examples)
        assert found.settings
    assert inspect_slot(location, manifest, 9) == []
    (found,) = inspect_slot(location, manifest, 9, "factors")
    assert (found.rows, found.oldest_seen_s, found.examples) == (0, None, [])


@pytest.mark.parametrize("memory_bytes", [2000, 1 << 30])
def test_a_checkpoint_has_as_many_expired_rows_as_its_shards(
    memory_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Pushes free none of them.
    monkeypatch.setattr("trilith.ps.shard.table_updates._EXPIRY_FLOOR_ROWS", 0)
    monkeypatch.setattr("trilith.ps.shard.table_updates._EXPIRY_ROWS_PER_FID", 0)
    _, location = folder()
    job = Job(location, 2)
    job.learn(15)
    # The clock of events goes on, and none of the rows is touched.
    for shard in job.shards:
        shard.push(Push((Span("p", 15, 16),), event_ts_us=18_000_000, rows={}, dense={}))
    job.seal()
    expected = dict.fromkeys(("factors", "linear", "unused"), 0)
    for shard in job.shards:
        for table, rows in shard.count_expired(now_s=18).items():
            expected[table] += rows
    assert expected["factors"] > 0
    assert count_expired(location, committed(job), memory_bytes=memory_bytes) == expected


@pytest.mark.parametrize("after", [3, 1000])
def test_estimate_occurrences_matches_the_admission_filter_counts(after: int) -> None:
    rng = np.random.default_rng(after)
    counting = AdmissionFilter({0: AdmitAfter(after)}, remembered_fids=64, window_s=20)
    fids = rng.integers(0, 1 << 48, 60, dtype=np.uint64)
    for now_s in range(1, 40):
        counting.advance_clock(now_s)
        for at in rng.integers(0, len(fids), 10):
            add(counting, fids[at : at + 1], int(rng.integers(1, 4)))
        state = counting.export()
        assert state is not None
        for at in range(0, len(fids), 4):
            copy = AdmissionFilter({0: AdmitAfter(after)}, remembered_fids=64, window_s=20)
            copy.apply(state, replace=True)
            copy.kernel_arrays[5][2] = 1 << 40  # no fid ends the period
            assert estimate_occurrences(state, int(fids[at])) == add(copy, fids[at : at + 1])[0] - 1


@pytest.mark.system
def test_inspection_loads_no_kernels() -> None:
    code = "import sys, trilith.ps.store.reading.inspection, trilith.ps.store.reading.diff; sys.exit('numba' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


class Holding:
    """Writes checkpoints of one block. Each row is a feature ID with its weights, state and time."""

    def __init__(self):
        self.location, self.epoch = folder()[1], 0

    def __call__(self, tables, dense=None, **fields):
        self.epoch += 1
        deltas = {}
        for name, rows in tables.items():
            weights, state, seen_s = zip(*rows.values(), strict=True)
            arrays = (
                np.array([*rows], "u8"),
                np.array(seen_s, "u4"),
                np.array(weights, "f4"),
                np.array(state, "f4"),
            )
            deltas[name] = TableDelta(*arrays, np.empty(0, "u8"))
        block = make_block(self.epoch, deltas, shard=0, after=Cursor(0, 0))
        write_block(self.location, replace(block, dense=dense or {}, filters={}, **fields))
        return replace(make_manifest(self.epoch, [ShardChain(0, None, (block.cursor,))]), model="m")


@pytest.fixture
def holding():
    return Holding()


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ({1: ([1, 2], [3], 4)}, (1, 0, 0, 0, 0.0, None)),
        ({1: ([1, 2], [3], 3)}, (1, 0, 0, 1, 0.0, None)),
        ({1: ([1, 2], [3], 5)}, (1, 0, 0, 1, 0.0, None)),
        ({1: ([1, 2], [2], 4)}, (1, 0, 0, 1, 0.0, None)),
        ({1: ([1.5, 1.75], [3], 4)}, (1, 0, 0, 1, 0.5, 1)),
        ({1: ([1], [3], 4)}, (1, 0, 0, 1, None, None)),
        ({1: ([1, 2], [], 4)}, (1, 0, 0, 1, None, None)),
        ({1: ([1, 2], [3, 3], 4)}, (1, 0, 0, 1, None, None)),
        ({2: ([9], [], 4), 3: ([9], [], 4)}, (2, 2, 1, 0, 0.0, None)),
        (None, (0, 0, 1, 0, 0.0, None)),
    ],
)
def test_any_row_change_is_counted_but_distance_uses_only_weights(holding, rows, expected):
    before, after = (
        holding({"t": {1: ([1, 2], [3], 4)}}),
        holding({} if rows is None else {"t": rows}),
    )
    assert diff_checkpoints(holding.location, before, after).tables == (
        TableDiff("t", 1, *expected),
    )


def test_diff_reports_no_weight_distance_for_counter_tables(holding):
    before, after = (holding({"@counts": {1: ([count], [], 0)}}) for count in (1, 2))
    after = replace(
        after, description=replace(DESCRIPTION, tables={"@counts": DESCRIPTION.tables["bias"]})
    )
    assert diff_checkpoints(holding.location, before, after).tables == (
        TableDiff("@counts", 1, 1, 0, 0, 1, None),
    )


@pytest.mark.parametrize(
    ("weights", "state", "how", "largest"),
    [
        ([1, 2], [3], "same", 0),
        ([1, 2], [2], "changed", 0),
        ([1, 2], [4], "changed", 0),
        ([1.25, 2], [3], "changed", 0.25),
        ([0.5, 2], [3], "changed", 0.5),
        ([1], [3], "changed", None),
        ([1, 2, 3], [3], "changed", None),
    ],
)
def test_a_dense_variable_has_changed_if_its_weights_or_its_state_have(
    holding, weights, state, how, largest
):
    before, after = (
        holding({}, {"d": DenseDelta(np.array(own, "f4"), np.array(kept, "f4"))})
        for own, kept in (([1, 2], [3]), (weights, state))
    )
    assert diff_checkpoints(holding.location, before, after).dense == (
        DenseDiff("d", how, largest),
    )


def test_a_row_is_present_until_the_last_second_of_its_ttl(holding):
    fids = [(2 << 48) + number for number in range(3)]
    rows = {fid: ([1] * 8, [2] * 8, seen_s) for fid, seen_s in zip(fids, (39, 40, 41), strict=True)}
    manifest, location = (
        holding({"default": rows | {1 << 48: rows[fids[0]]}}, event_ts_us=100_999_999),
        holding.location,
    )
    found = [inspect_fid(location, manifest, fid)[0] for fid in fids]
    assert [(row.present, row.expires_s, row.state) for row in found] == [
        (False, None, []),
        (True, 100, [2] * 8),
        (True, 101, [2] * 8),
    ]
    [slot] = inspect_slot(location, manifest, 2)
    assert (slot.rows, slot.oldest_seen_s, slot.newest_seen_s, slot.examples) == (
        2,
        40,
        41,
        found[:0:-1],
    )
    assert count_expired(location, manifest) == {"bias": 0, "default": 1}


def test_a_slot_is_summarized_with_ten_rows_by_default(holding):
    manifest = holding(
        {"default": {FIRST + number: ([1] * 8, [2] * 8, number) for number in range(12)}}
    )
    for memory_bytes in (100, 1 << 20):
        [slot] = inspect_slot(holding.location, manifest, 1, memory_bytes=memory_bytes)
        assert (slot.rows, [row.last_seen_s for row in slot.examples]) == (
            12,
            list(range(11, 1, -1)),
        )


def test_an_inspected_row_has_its_own_statistics(holding, monkeypatch):
    rule, fids = WindowedCounters(1, (60,), ()), [FIRST + number for number in range(3)]
    counters = {fid: ([number] * rule.width, [], 0) for number, fid in enumerate(fids[:2])}
    made = holding({"default": dict.fromkeys(fids, ([1] * 8, [2] * 8, 0)), "@counts": counters})
    table = TableDescription(rule.width, 0, rule.stored_as, "zeros", {})
    made = replace(
        made, description=replace(DESCRIPTION, tables={**DESCRIPTION.tables, "@counts": table})
    )

    def decode(_rule, rows, _features, now_s):
        return SimpleNamespace(describe_row=lambda at, _: (len(rows), rows[at, 0], now_s))

    monkeypatch.setattr("trilith.ps.store.reading.inspection.decode_counters", decode)
    [slot] = inspect_slot(holding.location, made, 1)
    assert [row.counted for row in slot.examples[:2]] == [
        (1, 0, 1_600_000_000),
        (1, 1, 1_600_000_000),
    ]
    assert not slot.examples[2].counted


@pytest.mark.parametrize(("spare_bytes", "passes"), [(0, 1), (-1, 2)])
def test_a_checkpoint_is_read_in_one_pass_if_three_copies_fit_into_memory(spare_bytes, passes):
    files, location = folder()
    size = write_block(
        location,
        make_block(
            1, {"default": table_delta(np.random.default_rng(0), (8, 8), [1 << 48])}, shard=0
        ),
    )
    made = replace(make_manifest(1, [ShardChain(0, None, (Cursor(1, 1),))]), model="m")
    reader, memory_bytes = CheckpointReader(location, made), 3 * size + spare_bytes
    for read, times in (
        (lambda: [reader.dense()["d1"] for _ in range(2)], 1),
        (lambda: count_expired(location, made, memory_bytes=memory_bytes), passes),
        (lambda: inspect_slot(location, made, 1, memory_bytes=memory_bytes), passes),
        (lambda: diff_checkpoints(location, made, made, memory_bytes=2 * memory_bytes), 2 * passes),
    ):
        files.reads.clear()
        read()
        assert sum(files.reads.values()) == times * size
