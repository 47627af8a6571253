"""Merging: a merged block has the effect of its blocks, and the kernels equal NumPy."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.block.equality import assert_same
from tests.ps.fids import unmix64
from tests.ps.store.blocks_by_hand import (
    SHAPES,
    filter_delta,
    make_block,
    random_chain,
    state_after,
    table_delta,
)
from trilith.base.errors import BlockGapError, ForeignBlockError, ShapeError, SpecError
from trilith.ps.block.block import Block, Cursor, TableDelta
from trilith.ps.block.header import block_header, merge_headers, to_base_header
from trilith.ps.block.merge import ChangeSet, merge_blocks
from trilith.ps.kernels.routing import BUCKETS
from trilith.ps.shard.buckets import fid_buckets
from trilith.ps.store.formats import rows

RNG = np.random.default_rng(11)


def sorted_delta(change: TableDelta) -> TableDelta:
    return rows.select_rows(change, np.argsort(change.fids), np.argsort(change.removed))


@given(seed=st.integers(0, 2**32), epochs=st.integers(2, 6))
@settings(max_examples=60, deadline=None)
def test_merged_block_is_equivalent_to_its_source_blocks(seed: int, epochs: int) -> None:
    before, *blocks = random_chain(seed, epochs + 1)
    merged = merge_blocks(blocks)
    one_by_one = state_after(block.tables for block in (before, *blocks))
    assert state_after([before.tables, merged.tables]) == one_by_one
    assert (merged.previous_cursor, merged.cursor) == (before.cursor, blocks[-1].cursor)
    assert not merged.base
    for name, change in merged.tables.items():
        assert np.unique(change.fids).size == change.fids.size, name
        assert not np.isin(change.removed, change.fids).any()
        assert not change.fids.flags.writeable


@given(seed=st.integers(0, 2**32), epochs=st.integers(2, 6), data=st.data())
@settings(max_examples=30, deadline=None)
def test_merging_is_associative(seed: int, epochs: int, data: st.DataObject) -> None:
    blocks = random_chain(seed, epochs)
    at = data.draw(st.integers(1, epochs - 1))
    grouped = merge_blocks([merge_blocks(blocks[:at]), merge_blocks(blocks[at:])])
    once = merge_blocks(blocks)
    for name in once.tables:
        assert_same(sorted_delta(grouped.tables[name]), sorted_delta(once.tables[name]))
    assert_same(block_header(grouped), block_header(once))


@given(seed=st.integers(0, 2**32), first=st.integers(0, 1023), width=st.integers(1, 1024))
@settings(max_examples=60, deadline=None)
def test_a_change_set_equals_the_numpy_merge(seed: int, first: int, width: int) -> None:
    chain = [b.tables["users"] for b in random_chain(seed, 5, fids=4000, most=1500)]
    changes = ChangeSet(*SHAPES["users"], first, first + width)
    for change in chain:
        changes.to_delta()  # it reorders the set, which must still find its entries
        changes.merge_newer(change)
    expected = rows.merge_newest(
        [rows.rows_in_buckets(change, first, first + width) for change in chain]
    )
    assert_same(sorted_delta(changes.to_delta()), expected)
    order, starts = changes.group_by_bucket()
    buckets = fid_buckets(changes.fids[: len(changes)])
    assert (np.diff(starts) == np.bincount(buckets, minlength=BUCKETS)).all()
    assert (np.diff(buckets[order].astype(int)) >= 0).all()


def test_the_last_change_of_a_fid_wins() -> None:
    shape = SHAPES["users"]
    chain = [
        table_delta(RNG, shape, [1, 2, 3], [9]),
        table_delta(RNG, shape, [1, 4], [1, 2, 3]),
        table_delta(RNG, shape, [3], [4, 8]),
    ]
    blocks = [make_block(i + 1, {"users": change}) for i, change in enumerate(chain)]
    merged = merge_blocks(blocks).tables["users"]
    assert sorted(merged.fids.tolist()) == [1, 3]
    assert sorted(merged.removed.tolist()) == [2, 4, 8, 9]
    newest = {1: (1, 0), 3: (2, 0)}
    for i, fid in enumerate(merged.fids.tolist()):
        block, at = newest[fid]
        np.testing.assert_array_equal(merged.weights[i], chain[block].weights[at])


def test_fids_that_share_an_index_slot_stay_distinct() -> None:
    fids = [unmix64(high << 40 | 5) for high in range(3000)]
    change = table_delta(RNG, (3, 2), fids)
    changes = ChangeSet(3, 2)
    changes.merge_newer(change)
    changes.merge_newer(rows.select_rows(change, np.arange(0), np.arange(0)))
    assert_same(sorted_delta(changes.to_delta()), sorted_delta(change))


@pytest.mark.parametrize(("expected", "most_moves"), [(100_000, 3), (10**12, 3), (10, 12)])
def test_change_set_rarely_reallocates_and_has_bounded_overallocation(expected, most_moves):
    whole = table_delta(RNG, (3, 2), range(100_000))
    changes, sizes = ChangeSet(3, 2, expected=expected), set()
    for places in np.split(np.arange(100_000), 50):
        changes.merge_newer(rows.select_rows(whole, places, places[:0]))
        sizes.add(changes.fids.size)
        assert changes.fids.size <= 8 * len(changes)
    assert len(sizes) <= most_moves
    assert_same(sorted_delta(changes.to_delta()), sorted_delta(whole))


def test_merged_headers_keep_the_newest_value_of_each_field() -> None:
    blocks = [make_block(epoch) for epoch in (1, 2, 3)]
    merged = merge_blocks(blocks)
    last = blocks[-1]
    for name in ("positions", "owners", "counters", "event_ts_us", "sealed_us", "pushes_applied"):
        assert getattr(merged, name) == getattr(last, name)
    assert merged.has_new_examples
    assert not last.has_new_examples
    assert_same(merged.dense, {"d0": blocks[1].dense["d0"], "d1": last.dense["d1"]})
    lines: dict[int, bytes] = {}
    for block in blocks:
        change = block.filters["users"]
        lines |= dict(zip(change.lines.tolist(), map(bytes, change.cells), strict=True))
    found = merged.filters["users"]
    assert dict(zip(found.lines.tolist(), map(bytes, found.cells), strict=True)) == lines
    assert found.lines.tolist() == sorted(lines)
    assert replace(found, lines=(), cells=()) == replace(last.filters["users"], lines=(), cells=())


def test_merge_into_base_snapshot_drops_expired_admission_filter_lines() -> None:
    base = to_base_header(make_block(1))
    assert base.base
    base = replace(base, filters={"users": filter_delta(RNG, 5, range(40))})
    block = replace(make_block(2), filters={"users": filter_delta(RNG, 7, range(30, 50))})
    found = merge_headers(base, block).filters["users"]
    newest = {
        int(line): int(np.frombuffer(bytes(cells[:8]), "<i8")[0])
        for change in (base.filters["users"], block.filters["users"])
        for line, cells in zip(change.lines, change.cells, strict=True)
    }
    assert found.lines.tolist() == sorted(line for line, used in newest.items() if used >= 6)
    assert (found.period, found.now_s) == (7, 75)


def test_reconfigured_filter_replaces_the_previous_filter() -> None:
    change = make_block(2).filters["users"]
    block = replace(make_block(2), filters={"users": replace(change, total_lines=128)})
    merged = merge_blocks([make_block(1), block])
    assert_same(merged.filters["users"], block.filters["users"])


def test_blocks_that_are_not_consecutive_are_rejected() -> None:
    one, two, three = (make_block(epoch) for epoch in (1, 2, 3))
    assert merge_blocks([one]) is one
    for wrong, error in (
        ([], SpecError),
        ([one, three], BlockGapError),
        ([two, one], BlockGapError),
        ([one, replace(two, generation=2)], BlockGapError),
        ([one, replace(two, base=True)], ForeignBlockError),
        ([replace(one, base=True), two], ForeignBlockError),
        ([one, replace(two, shard=1)], ForeignBlockError),
        ([one, replace(two, model="n")], ForeignBlockError),
    ):
        with pytest.raises(error):
            merge_blocks(wrong)
    narrow, wide = (
        replace(block, tables={"t": table_delta(RNG, (width, 0), [1])})
        for block, width in ((one, 1), (two, 2))
    )
    with pytest.raises(ShapeError):
        merge_blocks([narrow, wide])


def test_merge_accepts_a_block_with_an_explicit_predecessor_cursor() -> None:
    two = replace(make_block(7, generation=3), after=Cursor(1, 1))
    merged: Block = merge_blocks([make_block(1), two])
    assert (merged.previous_cursor, merged.cursor) == (Cursor(0, 1), Cursor(7, 3))


def test_bucket_assignment_is_the_same_with_and_without_kernels() -> None:
    fids = RNG.integers(0, 2**64, 10_000, dtype=np.uint64)
    np.testing.assert_array_equal(rows.row_buckets(fids), fid_buckets(fids))
    assert rows.BUCKETS == BUCKETS
