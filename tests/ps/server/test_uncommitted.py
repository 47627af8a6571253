"""Unsaved blocks: however they are merged, what is saved from any place the store stands is the same."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import create_autospec

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.shards import SPEC, make_push, make_shard
from trilith.base.errors import BlockGapError
from trilith.ps.block.block import Block, Cursor
from trilith.ps.block.log import table_bytes
from trilith.ps.block.merge import ChangeSet, merge_blocks
from trilith.ps.server.saving import has_no_data_changes
from trilith.ps.server.uncommitted import SealedBlock, UncommittedBlocks
from trilith.ps.shard.shard import Shard
from trilith.ps.store.formats.rows import select_rows


def blocks_of(seed: int, pushes: list[bool]) -> list[Block]:
    """An epoch each, in which something is learned or nothing."""
    shard, blocks, step = make_shard(), [], 0
    for learns in pushes:
        if learns:
            shard.push(make_push(seed, step, step + 1))
            step += 1
        blocks.append(shard.seal(0))
    return blocks


def uncommitted(max_blocks: int = 1, max_bytes: int = 1 << 30) -> UncommittedBlocks:
    return UncommittedBlocks(SealedBlock(make_shard().current_header(), {}), max_bytes, max_blocks)


def restore_from_blocks(held: UncommittedBlocks, after: Cursor) -> Shard:
    """A reader of everything up to `after`, and then of what is to be saved."""
    _, blocks = held.take(after)
    reader = Shard(SPEC)
    if blocks:
        block = merge_blocks([entry.block for entry in blocks])
        assert (block.previous_cursor, block.cursor) == (after, held.newest_cursor)
        if after == Cursor(0, 0):
            reader.apply(block)
    return reader


@given(
    pushes=st.lists(st.booleans(), min_size=1, max_size=60),
    saves=st.sets(st.integers(0, 59)),
    seed=st.integers(0, 1 << 32),
)
@settings(max_examples=40, deadline=None)
def test_merging_preserves_every_possible_store_cursor(
    pushes: list[bool], saves: set[int], seed: int
) -> None:
    held, expected = uncommitted(), make_shard()
    blocks = blocks_of(seed, pushes)
    ends = [Cursor(0, 0)]
    for number, block in enumerate(blocks):
        expected.apply(block)
        held.add(block, {})
        if number in saves:
            held.take(Cursor(0, 0))
            ends = [Cursor(0, 0), *[*ends, block.cursor][-8:]]
        if held.needs_merge():
            held.merge()
            assert not held.needs_merge() or saves
    assert restore_from_blocks(held, Cursor(0, 0)).digest() == expected.digest()
    for after in ends[-4:]:
        restore_from_blocks(held, after)
    assert len(held) <= max(17, 8 + 2 * 8 + 1)


@given(pushes=st.lists(st.booleans(), min_size=2, max_size=8), data=st.data())
@settings(max_examples=40, deadline=None)
def test_committed_blocks_are_dropped(pushes: list[bool], data: st.DataObject) -> None:
    held, blocks = uncommitted(), blocks_of(1, pushes)
    for block in blocks:
        held.add(block, {})
    at = data.draw(st.sampled_from(blocks)).cursor
    assert held.drop_through(at)
    assert held.saved_cursor == at
    assert len(held) == len(blocks) - at.epoch
    assert not held.drop_through(Cursor(at.epoch, 7))
    for earlier in blocks[: at.epoch - 1]:
        with pytest.raises(BlockGapError):
            held.take(earlier.cursor)


def test_blocks_sealed_later_are_kept_for_the_next_save() -> None:
    held, blocks = uncommitted(), blocks_of(1, [True] * 4)
    for block in blocks:
        held.add(block, {})
    _, first = held.take(Cursor(0, 0), upto=3)
    assert [entry.block.epoch for entry in first] == [1, 2, 3]
    _, rest = held.take(Cursor(3, 0), upto=4)
    assert [entry.block.epoch for entry in rest] == [4]
    # Where no block ends there any more, nothing may be left behind.
    _, merged = held.take(Cursor(0, 0), upto=7)
    assert len(merged) == 4


def test_non_consecutive_block_is_rejected() -> None:
    held, blocks = uncommitted(), blocks_of(1, [True, True, True])
    held.add(blocks[0], {})
    with pytest.raises(BlockGapError):
        held.add(blocks[2], {})
    held.fill_gap(Cursor(2, 0))
    held.add(blocks[2], {})
    merged = merge_blocks([entry.block for entry in held.take(Cursor(0, 0))[1]])
    assert (merged.previous_cursor, merged.cursor) == (Cursor(0, 0), Cursor(3, 0))


def merged_often(blocks: list[Block]) -> UncommittedBlocks:
    held = uncommitted(max_bytes=1)
    for block in blocks:
        held.add(block, {})
        if held.needs_merge():
            held.merge()
    assert len(held) == 9
    return held


def test_each_change_is_merged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    merge = create_autospec(ChangeSet.merge_newer, side_effect=ChangeSet.merge_newer)
    monkeypatch.setattr(ChangeSet, "merge_newer", merge)
    held = merged_often(blocks := blocks_of(1, [True] * 40))
    assert held.rows_bytes() > sum(map(table_bytes, blocks[-9:]))
    restore_from_blocks(held, Cursor(0, 0))
    assert held.rows_bytes() > 0  # the save is not committed yet
    held.drop_through(blocks[-1].cursor)
    assert held.rows_bytes() == 0
    changed = sum(rows.fids.size for block in blocks for rows in block.tables.values())
    assert sum(call.args[1].fids.size for call in merge.call_args_list) == changed


def test_a_failed_save_does_not_hide_the_memory_of_removed_rows() -> None:
    blocks = blocks_of(1, [True] * 20)
    evictions = {
        name: replace(select_rows(rows, np.arange(0), np.arange(0)), removed=rows.fids)
        for name, rows in blocks[0].tables.items()
    }
    blocks[1] = replace(blocks[1], tables=evictions)
    held = merged_often(blocks)
    size_bytes = held.rows_bytes()

    _, [merged] = held.take(Cursor(0, 0), upto=12)
    assert any(rows.removed.size for rows in merged.block.tables.values())
    assert held.rows_bytes() == size_bytes


@given(saved=st.integers(1, 21), seed=st.integers(0, 1 << 32))
@settings(max_examples=20, deadline=None)
def test_standby_continues_a_checkpoint_that_ends_within_its_merged_blocks(saved, seed) -> None:
    blocks, expected, restored = blocks_of(seed, [True] * 30), Shard(SPEC), Shard(SPEC)
    held, at = merged_often(blocks), blocks[saved - 1].cursor
    assert not held.drop_through(Cursor(at.epoch, 7))
    assert held.drop_through(at)
    for block in blocks:
        expected.apply(block)
    for block in (*blocks[:saved], merge_blocks([entry.block for entry in held.take(at)[1]])):
        restored.apply(block)
    assert restored.digest() == expected.digest()


@pytest.mark.parametrize("saved", [1, 10, 20])
def test_promoted_standby_continues_a_checkpoint_of_the_previous_leader(saved) -> None:
    shard = make_shard()
    blocks = []
    for step in range(40):
        if step == 20:
            shard.promote(generation=5, epoch=23)
        shard.push(make_push(1, step, step + 1))
        blocks.append(shard.seal(0))

    held = uncommitted(max_bytes=1)
    for block in blocks:
        held.add(block, {})
        held.merge()

    # The standby never received this version of the previous leader.
    assert not held.drop_through(Cursor(22, blocks[0].generation))
    at = blocks[saved - 1].cursor
    assert held.drop_through(at)

    restored = Shard(SPEC)
    for block in (*blocks[:saved], merge_blocks([entry.block for entry in held.take(at)[1]])):
        restored.apply(block)
    assert restored.digest() == shard.digest()


def test_has_no_data_changes_is_true_if_only_version_numbers_changed() -> None:
    shard = make_shard()
    shard.push(make_push(1, 0, 1))
    before = shard.seal(0)
    quiet = [shard.seal(0), shard.seal(0, 9)]
    assert has_no_data_changes(before, quiet)
    shard.fence({"p": 3})
    fenced = shard.seal(0)
    assert not has_no_data_changes(before, [*quiet, fenced])
    assert not shard.push(make_push(1, 0, 1, generation=3)).applied
    assert has_no_data_changes(fenced, [shard.seal(0)])
    shard.push(make_push(1, 1, 2, generation=3))
    assert not has_no_data_changes(fenced, [shard.seal(0)])
