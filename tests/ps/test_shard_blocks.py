"""Blocks of a shard: numbered without gaps, applied once and whole, refused where they do not fit."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.block.equality import assert_same
from tests.ps.shards import make_push, make_shard, make_trained_shard
from trilith.base.errors import (
    BlockGapError,
    ForeignBlockError,
    PsError,
    ShapeError,
    SpecError,
    UnknownTableError,
)
from trilith.ps.block.block import Block, Cursor, DenseDelta
from trilith.ps.block.log import BlockLog
from trilith.ps.messages import Push
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable


def test_sealed_block_has_the_metadata_of_its_epoch() -> None:
    shard = make_trained_shard()
    first = shard.seal(sealed_us=77)
    assert (first.model, first.shard, first.epoch, first.base) == ("m", 0, 1, False)
    assert (first.sealed_us, first.has_new_examples, first.event_ts_us) == (77, True, 20_000_000)
    assert first.positions == {"p": 30}
    assert list(first.dense) == ["w", "b"]
    second = shard.seal(sealed_us=78)
    assert (second.epoch, second.has_new_examples, second.dense) == (2, False, {})
    assert all(change.fids.size == 0 for change in second.tables.values())
    shard.push(make_push(1, 30, 40))
    base = shard.export(sealed_us=79)
    assert (base.epoch, base.base, base.positions) == (2, True, {"p": 40})
    third = shard.seal(sealed_us=80)
    assert (third.epoch, third.positions, third.has_new_examples) == (3, {"p": 40}, True)


def test_expiry_propagates_to_readers() -> None:
    """Monolith never tells its readers who has left."""
    shard, reader = make_shard(), make_shard()
    shard.push(make_push(1, 0, 1))
    reader.apply(shard.seal(0))
    before = len(reader.table("factors"))
    late = Push((Span("p", 1, 2),), event_ts_us=100_000_000)
    shard.push(late)
    block = shard.seal(0)
    assert block.tables["factors"].removed.size > 0
    reader.apply(block)
    assert len(reader.table("factors")) == len(shard.table("factors")) < before
    assert reader.digest() == shard.digest()


def test_a_block_applied_twice_changes_nothing() -> None:
    shard, reader = make_trained_shard(), make_shard()
    first = shard.seal(0)
    assert reader.apply(first)
    shard.push(make_push(1, 30, 40))
    assert reader.apply(shard.seal(0))
    before = reader.digest()
    assert not reader.apply(first)
    assert reader.digest() == before == shard.digest()


def test_gap_between_blocks_is_detected() -> None:
    shard, reader = make_trained_shard(), make_shard()
    blocks = [shard.seal(0) for _ in range(4)]
    with pytest.raises(BlockGapError):
        reader.apply(blocks[1])
    reader.apply(blocks[0])
    before = reader.digest()
    with pytest.raises(BlockGapError) as caught:
        reader.apply(blocks[2])
    assert (caught.value.expected, caught.value.found) == (2, 3)
    assert reader.digest() == before
    assert reader.apply(blocks[1])


def with_wrong_state(block: Block) -> Block:
    wrong = DenseDelta(np.zeros((3, 2), np.float32), np.zeros(1, np.float32))
    return replace(block, dense={**block.dense, "w": wrong})


def with_wrong_width(block: Block) -> Block:
    change = replace(
        block.tables["linear"], weights=np.zeros((len(block.tables["linear"].fids), 2), np.float32)
    )
    return replace(block, tables={"factors": block.tables["factors"], "linear": change})


FOREIGN: dict[str, tuple[Callable[[Block], Block], type[PsError]]] = {
    "model": (lambda block: replace(block, model="other"), ForeignBlockError),
    "shard": (lambda block: replace(block, shard=3), ForeignBlockError),
    "an older generation": (lambda block: replace(block, generation=0), ForeignBlockError),
    "a newer generation": (lambda block: replace(block, generation=2), ForeignBlockError),
    "a newer generation, rewound": (
        lambda block: replace(block, generation=2, epoch=1),
        ForeignBlockError,
    ),
    "a base over rows": (lambda block: replace(block, base=True), SpecError),
    "table": (
        lambda block: replace(block, tables={**block.tables, "x": block.tables["linear"]}),
        UnknownTableError,
    ),
    "dense": (
        lambda block: replace(block, dense={"x": DenseDelta(np.ones(1, np.float32), np.ones(0, np.float32))}),
        ShapeError,
    ),
    "dense state": (with_wrong_state, ShapeError),
    "width": (with_wrong_width, ShapeError),
}  # fmt: skip


@pytest.mark.parametrize("what", FOREIGN)
def test_incompatible_block_is_rejected_atomically(what: str) -> None:
    spoil, error = FOREIGN[what]
    shard, reader = make_shard(generation=1), make_shard(generation=1)
    shard.push(make_push(1, 0, 1, generation=1))
    reader.apply(shard.seal(0))
    before = reader.digest()
    shard.push(make_push(1, 1, 2, generation=1))
    block = shard.seal(0)
    with pytest.raises(error):
        reader.apply(spoil(block))
    assert reader.digest() == before
    assert reader.apply(block)
    assert reader.digest() == shard.digest()


@given(seed=st.integers(0, 1 << 32), jumps=st.lists(st.integers(1, 5), min_size=1, max_size=6))
@settings(max_examples=30, deadline=None)
def test_skipped_epoch_numbers_are_not_a_gap(seed: int, jumps: list[int]) -> None:
    """Shards seal under common numbers; one that missed some says where its block goes on."""
    jumping, plain, reader, log = make_shard(), make_shard(), make_shard(), BlockLog()
    epoch = 0
    for step, jump in enumerate(jumps):
        before, epoch = jumping.cursor, epoch + jump
        for shard in (jumping, plain):
            shard.push(make_push(seed, step, step + 1))
        block, expected = jumping.seal(5, epoch), plain.seal(5)
        assert (block.cursor, block.previous_cursor) == (Cursor(epoch, 0), before)
        assert (block.after is None) == (jump == 1)
        log.append(block)
        assert_same(replace(block, epoch=expected.epoch, after=None), expected)
    for block in log.read(Cursor(0, 0)):
        assert reader.apply(block)
    assert reader.digest() == jumping.digest() == plain.digest()


def test_the_first_epoch_of_a_promoted_shard_may_jump() -> None:
    shard = make_trained_shard()
    at = shard.seal(0).cursor
    shard.promote(3, epoch=4)
    block = shard.seal(0, 9)
    assert (block.cursor, block.previous_cursor) == (Cursor(9, 3), at)
    assert shard.seal(0).previous_cursor == block.cursor


def test_epoch_numbers_must_increase() -> None:
    shard = make_trained_shard()
    shard.seal(0, 7)
    before = shard.digest()
    for wrong in (7, 6, 0):
        with pytest.raises(SpecError, match="must be higher than version"):
            shard.begin_seal(0, wrong)
    assert not shard.is_sealing
    assert (shard.cursor, shard.digest()) == (Cursor(7, 0), before)
