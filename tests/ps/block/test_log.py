"""The block log: order, trimming, generations, waiting readers."""

from __future__ import annotations

import threading

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.base.errors import BlockError, BlockGapError, ForeignBlockError, SpecError
from trilith.ps.block.block import Block, Cursor, TableDelta
from trilith.ps.block.log import BlockLog, block_bytes


def make_block(epoch: int, generation: int = 0, rows: int = 10, base: bool = False) -> Block:
    return Block(
        model="m",
        shard=0,
        generation=generation,
        epoch=epoch,
        base=base,
        event_ts_us=epoch,
        sealed_us=epoch,
        has_new_examples=False,
        positions={"p": epoch},
        tables={
            "t": TableDelta(
                np.zeros(rows, np.uint64),
                np.zeros(rows, np.uint32),
                np.zeros((rows, 4), np.float32),
                np.zeros((rows, 1), np.float32),
                np.zeros(0, np.uint64),
            )
        },
        dense={},
        filters={},
    )


def epochs(blocks: list[Block]) -> list[int]:
    return [block.epoch for block in blocks]


def fill_log(log: BlockLog, first: int, last: int) -> BlockLog:
    for epoch in range(first, last + 1):
        log.append(make_block(epoch))
    return log


def test_reader_gets_the_blocks_after_its_cursor_in_order() -> None:
    log = fill_log(BlockLog(), 1, 5)
    assert epochs(log.read(Cursor(0, 0))) == [1, 2, 3, 4, 5]
    assert epochs(log.read(Cursor(3, 0))) == [4, 5]
    assert epochs(log.read(Cursor(1, 0), limit=2)) == [2, 3]
    assert log.read(Cursor(5, 0)) == []


def test_an_empty_log_has_no_blocks() -> None:
    assert BlockLog().read(Cursor(0, 0)) == []
    assert not BlockLog().wait_for(Cursor(0, 0), timeout_s=0.0)


def test_a_reader_that_fell_behind_gets_a_gap_error() -> None:
    log = fill_log(BlockLog(max_blocks=3), 1, 10)
    with pytest.raises(BlockGapError) as caught:
        log.read(Cursor(5, 0))
    assert (caught.value.shard, caught.value.expected, caught.value.found) == (0, 6, 8)
    assert epochs(log.read(Cursor(7, 0))) == [8, 9, 10]


@given(
    sizes=st.lists(st.integers(0, 400), max_size=60),
    max_bytes=st.integers(1, 100_000),
    max_blocks=st.integers(1, 10),
)
@settings(max_examples=100, deadline=None)
def test_memory_is_bounded_and_a_contiguous_tail_is_kept(
    sizes: list[int], max_bytes: int, max_blocks: int
) -> None:
    """Whatever readers do or do not do: nobody reads here at all while the log is written."""
    log = BlockLog(max_bytes, max_blocks)
    for epoch, rows in enumerate(sizes, start=1):
        log.append(make_block(epoch, rows=rows))
        held = []
        for after in range(epoch - 1, -1, -1):
            try:
                found = log.read(Cursor(after, 0))
            except BlockGapError:
                break
            assert epochs(found) == list(range(after + 1, epoch + 1))
            held.append(found[0])
        assert log.size_bytes == sum(block_bytes(block) for block in held)
        if len(held) > 1:
            assert log.size_bytes <= max_bytes
            assert len(held) <= max_blocks


def test_a_block_that_skips_an_epoch_is_rejected() -> None:
    log = fill_log(BlockLog(), 1, 2)
    for epoch in (2, 4):
        with pytest.raises(BlockGapError):
            log.append(make_block(epoch))
    assert epochs(log.read(Cursor(0, 0))) == [1, 2]


def test_newer_generation_replaces_the_previous_generation() -> None:
    log = fill_log(BlockLog(), 1, 5)
    log.append(make_block(3, generation=1))
    assert log.size_bytes == block_bytes(make_block(3))
    with pytest.raises(ForeignBlockError, match="generation 1"):
        log.read(Cursor(5, 0))
    assert epochs(log.read(Cursor(2, 1))) == [3]
    with pytest.raises(ForeignBlockError):
        log.append(make_block(6, generation=0))


def test_reading_ahead_of_the_log_in_the_same_generation_returns_no_blocks() -> None:
    """A base block can be made between a seal and its append."""
    log = fill_log(BlockLog(), 1, 2)
    assert log.read(Cursor(3, 0)) == []
    assert not log.wait_for(Cursor(3, 0), timeout_s=0.0)


def test_base_snapshot_cannot_be_appended_to_the_log() -> None:
    with pytest.raises(BlockError, match="base"):
        BlockLog().append(make_block(1, base=True))


def test_zero_capacity_log_is_rejected() -> None:
    with pytest.raises(SpecError):
        BlockLog(max_bytes=0)
    with pytest.raises(SpecError):
        BlockLog(max_blocks=0)


@pytest.mark.system
def test_reader_keeps_waiting_after_a_spurious_wakeup() -> None:
    log = BlockLog()
    answers: list[bool] = []
    reader = threading.Thread(
        target=lambda: answers.append(log.wait_for(Cursor(0, 0), timeout_s=60.0))
    )
    reader.start()
    log.wake()
    assert not log.wait_for(Cursor(0, 0), timeout_s=0.0)
    log.append(make_block(1))
    reader.join(60.0)
    assert answers == [True]


def test_a_block_added_before_the_wait_is_not_missed() -> None:
    log = fill_log(BlockLog(), 1, 2)
    assert log.wait_for(Cursor(1, 0), timeout_s=0.0)
    assert not log.wait_for(Cursor(2, 0), timeout_s=0.0)
    log.append(make_block(1, generation=1))
    assert log.wait_for(Cursor(2, 0), timeout_s=0.0)


@pytest.mark.system
def test_closing_wakes_waiting_readers() -> None:
    log = BlockLog()
    answers: list[bool] = []
    reader = threading.Thread(
        target=lambda: answers.append(log.wait_for(Cursor(0, 0), timeout_s=60.0))
    )
    reader.start()
    log.close()
    reader.join(60.0)
    assert answers == [False]


@pytest.mark.system
def test_readers_at_any_speed_get_each_block_once_or_a_gap_error() -> None:
    log = BlockLog(max_blocks=50)
    seen: list[list[int]] = [[] for _ in range(3)]

    def follow(mine: list[int], limit: int) -> None:
        cursor = 0
        while cursor < 300:
            log.wait_for(Cursor(cursor, 0), timeout_s=60.0)
            try:
                for block in log.read(Cursor(cursor, 0), limit):
                    mine.append(block.epoch)
                    cursor = block.epoch
            except BlockGapError as gap:
                cursor = gap.found - 1

    readers = [
        threading.Thread(target=follow, args=(mine, limit))
        for mine, limit in zip(seen, (1, 7, 64), strict=True)
    ]
    for reader in readers:
        reader.start()
    fill_log(log, 1, 300)
    for reader in readers:
        reader.join(60.0)
    for mine in seen:
        assert mine == sorted(set(mine))
        assert mine[-1] == 300
