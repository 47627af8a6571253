"""Laws of restoring, promoting and going back: what comes after is as if nothing had happened."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.shards import SPEC, make_push, make_shard
from trilith.base.errors import BlockGapError, ForeignBlockError, SpecError
from trilith.ps.admission import AdmitAfter
from trilith.ps.block.block import Block, Cursor
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.block.log import BlockLog
from trilith.ps.server.concurrent_shard import ConcurrentShard, ShardServerLimits
from trilith.ps.server.rollback import Comparison
from trilith.ps.table import SlotPolicy

if TYPE_CHECKING:
    from trilith.ps.shard.shard import Shard

seeds = st.integers(0, 2**32 - 1)
steps = st.integers(1, 8)


def round_trip(block: Block) -> Block:
    """As it comes back from a store."""
    return decode_block(encode_block(block))


def train_blocks(
    seed: int, n_steps: int, *, begin: int = 0, shard: Shard | None = None
) -> list[Block]:
    """The blocks of a shard that learns n_steps pushes, an epoch each."""
    shard = shard or make_shard()
    blocks = []
    for step in range(begin, begin + n_steps):
        shard.push(make_push(seed, step, step + 1))
        blocks.append(round_trip(shard.seal(sealed_us=0)))
    return blocks


def restored(blocks: list[Block]) -> Shard:
    """A reader that has applied them all."""
    shard = make_shard()
    for block in blocks:
        assert shard.apply(block)
    return shard


def rolled_back(present: Shard, blocks: list[Block]) -> Shard:
    """Roll a shard back to the state after these blocks."""

    def restore(row_filter):
        shard, select = make_shard(spec=present.spec), row_filter()
        for block in blocks:
            tables = {name: select(name, rows) for name, rows in block.tables.items()}
            shard.apply(replace(block, tables={n: t for n, t in tables.items() if t is not None}))
        return shard

    held = ConcurrentShard("test", present, 1, ShardServerLimits())
    found, state = Comparison(held, restore), held.change_token_at(present.positions())
    earlier = found.load_earlier_state()
    held.roll_back(earlier, lambda: found.apply(earlier, lambda: None), 1, 0, state)
    return present


@given(seed=seeds, before=steps, after=steps, with_base=st.booleans())
@settings(max_examples=40, deadline=None)
def test_restored_shard_continues_like_an_uninterrupted_shard(
    seed: int, before: int, after: int, with_base: bool
) -> None:
    original = make_shard()
    blocks = train_blocks(seed, before, shard=original)
    if with_base:
        again = make_shard()
        assert again.apply(round_trip(original.export(sealed_us=0)))
    else:
        again = restored(blocks)
    assert again.digest() == original.digest()
    assert again.cursor == original.cursor
    again.promote(7)
    for step in range(before, before + after):
        push = make_push(seed, step, step + 1, generation=7)
        assert again.push(push) == original.push(push)
        assert again.digest() == original.digest()
        mine, its = again.seal(sealed_us=0), original.seal(sealed_us=0)
        assert (mine.counters, mine.positions, mine.owners) == (
            its.counters,
            its.positions,
            its.owners,
        )
        assert (mine.epoch, mine.pushes_applied) == (its.epoch, its.pushes_applied)


@given(seed=seeds, good=st.integers(0, 6), bad=steps, clean=steps)
@settings(max_examples=40, deadline=None)
def test_single_block_rolls_readers_back(seed: int, good: int, bad: int, clean: int) -> None:
    """Whoever stands where the shard stood is, one block later, where it went back to."""
    present = make_shard()
    blocks = train_blocks(seed, good + bad, shard=present)
    reader = restored(blocks)
    back = restored(blocks[:good])
    was = back.digest()
    back = rolled_back(present, blocks[:good])
    difference = round_trip(back.seal(sealed_us=0))
    assert difference.previous_cursor == reader.cursor
    assert difference.cursor == Cursor(reader.cursor.epoch + 1, 1)
    assert reader.apply(difference)
    assert reader.digest() == back.digest() == was
    for block in train_blocks(seed + 1, clean, begin=good, shard=back):
        assert reader.apply(block)
    assert reader.digest() == back.digest()


# One table counts, in lines that are few enough to be shared, and forgets after some epochs.
COUNTING = replace(
    SPEC,
    tables=(
        SPEC.tables[0],
        replace(
            SPEC.tables[1],
            slots=(SlotPolicy(1, ttl_s=5, admission=AdmitAfter(3)),),
            remembered_fids=64,
            admission_window_s=4,
        ),
    ),
)


@given(seed=seeds, good=st.integers(0, 6), bad=steps, clean=steps, base=st.none() | steps)
@settings(max_examples=40, deadline=None)
def test_rollback_block_also_restores_the_readers_admission_filters(
    seed: int, good: int, bad: int, clean: int, base: int | None
) -> None:
    """The block has only those lines of filters that differ; base: of which epoch of the present the
    reader began with a base.
    """
    present, reader, back = (make_shard(spec=COUNTING) for _ in range(3))
    blocks = []
    for step in range(good + bad):
        present.push(make_push(seed, step, step + 1))
        blocks.append(round_trip(present.seal(sealed_us=0)))
        if step == base:
            reader = make_shard(spec=COUNTING)
            assert reader.apply(round_trip(present.export(sealed_us=0)))
        else:
            assert reader.apply(blocks[-1])
    for block in blocks[:good]:
        assert back.apply(block)
    was = back.digest()
    back = rolled_back(present, blocks[:good])
    assert reader.apply(round_trip(back.seal(sealed_us=0)))
    assert reader.digest() == back.digest() == was
    reader.promote(2)
    for step in range(good, good + clean):
        push = make_push(seed + 1, step, step + 1, generation=2)
        assert reader.push(push) == back.push(push)
    assert reader.digest() == back.digest()


def test_a_promoted_standby_fences_the_shard_it_followed() -> None:
    log = BlockLog()
    old, standby, reader = make_shard(), make_shard(), make_shard()
    for block in train_blocks(1, 3, shard=old):
        log.append(block)
        standby.apply(block)
        reader.apply(block)
    standby.promote(1)
    log.append(standby.seal(sealed_us=0))
    late = old.seal(sealed_us=0)
    with pytest.raises(ForeignBlockError):
        log.append(late)
    for block in log.read(Cursor(3, 0)):
        assert reader.apply(block)
    assert reader.cursor == Cursor(4, 1)
    with pytest.raises(ForeignBlockError):
        reader.apply(late)
    with pytest.raises(ForeignBlockError):
        standby.apply(late)


def test_reader_ahead_of_a_promoted_standby_must_reload_a_base_snapshot() -> None:
    old, standby, ahead = make_shard(), make_shard(), make_shard()
    blocks = train_blocks(1, 4, shard=old)
    for block in blocks[:3]:
        standby.apply(block)
    for block in blocks:
        ahead.apply(block)
    standby.promote(1)
    with pytest.raises(ForeignBlockError):
        ahead.apply(standby.seal(sealed_us=0))
    log = BlockLog()
    for block in blocks:
        log.append(block)
    log.append(standby.seal(sealed_us=0))
    with pytest.raises(ForeignBlockError):
        log.read(Cursor(4, 0))


def test_epoch_numbering_continues_after_lost_epochs() -> None:
    """Epochs 3 and 4 were lost: the next is 5, and follows 2."""
    shard = restored(train_blocks(1, 2))
    shard.promote(1, epoch=4)
    block = shard.seal(sealed_us=0)
    assert (block.cursor, block.previous_cursor) == (Cursor(5, 1), Cursor(2, 0))
    again = shard.seal(sealed_us=0)
    assert (again.cursor, again.previous_cursor) == (Cursor(6, 1), Cursor(5, 1))
    reader = restored(train_blocks(1, 1))
    with pytest.raises((BlockGapError, ForeignBlockError)):
        reader.apply(block)


def test_promotion_requires_a_higher_generation() -> None:
    shard = make_shard(generation=3)
    shard.seal(sealed_us=0)
    for wrong in (2, 3):
        with pytest.raises(SpecError, match="higher"):
            shard.promote(wrong)
    with pytest.raises(SpecError, match="cannot continue from the earlier version 0"):
        shard.promote(4, epoch=0)
    shard.promote(4)
    assert shard.cursor == Cursor(1, 4)
