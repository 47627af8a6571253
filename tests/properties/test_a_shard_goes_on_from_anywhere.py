"""Laws of restoring, promoting and going back: what comes after is as if nothing had happened."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.shards import SPEC, make, make_push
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


def through_bytes(block: Block) -> Block:
    """As it comes back from a store."""
    return decode_block(encode_block(block))


def grown(seed: int, n_steps: int, *, begin: int = 0, shard: Shard | None = None) -> list[Block]:
    """The blocks of a shard that learns n_steps pushes, an epoch each."""
    shard = shard or make()
    blocks = []
    for step in range(begin, begin + n_steps):
        shard.push(make_push(seed, step, step + 1))
        blocks.append(through_bytes(shard.seal(sealed_us=0)))
    return blocks


def restored(blocks: list[Block]) -> Shard:
    """A reader that has applied them all."""
    shard = make()
    for block in blocks:
        assert shard.apply(block)
    return shard


def rolled_back(present: Shard, blocks: list[Block]) -> Shard:
    """Roll a shard back to the state after these blocks."""

    def restore(row_filter):
        shard, select = make(spec=present.spec), row_filter()
        for block in blocks:
            tables = {name: select(name, rows) for name, rows in block.tables.items()}
            shard.apply(replace(block, tables={n: t for n, t in tables.items() if t is not None}))
        return shard

    held = ConcurrentShard("test", present, 1, ShardServerLimits())
    found, state = Comparison(held, restore), held.state_at(present.positions())
    earlier = found.earlier()
    held.roll_back(earlier, lambda: found.apply(earlier, lambda: None), 1, 0, state)
    return present


@given(seed=seeds, before=steps, after=steps, with_base=st.booleans())
@settings(max_examples=40, deadline=None)
def test_restored_shard_continues_like_an_uninterrupted_shard(
    seed: int, before: int, after: int, with_base: bool
) -> None:
    original = make()
    blocks = grown(seed, before, shard=original)
    if with_base:
        again = make()
        assert again.apply(through_bytes(original.export(sealed_us=0)))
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
    present = make()
    blocks = grown(seed, good + bad, shard=present)
    reader = restored(blocks)
    back = restored(blocks[:good])
    was = back.digest()
    back = rolled_back(present, blocks[:good])
    difference = through_bytes(back.seal(sealed_us=0))
    assert difference.follows == reader.cursor
    assert difference.cursor == Cursor(reader.cursor.epoch + 1, 1)
    assert reader.apply(difference)
    assert reader.digest() == back.digest() == was
    for block in grown(seed + 1, clean, begin=good, shard=back):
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
    present, reader, back = (make(spec=COUNTING) for _ in range(3))
    blocks = []
    for step in range(good + bad):
        present.push(make_push(seed, step, step + 1))
        blocks.append(through_bytes(present.seal(sealed_us=0)))
        if step == base:
            reader = make(spec=COUNTING)
            assert reader.apply(through_bytes(present.export(sealed_us=0)))
        else:
            assert reader.apply(blocks[-1])
    for block in blocks[:good]:
        assert back.apply(block)
    was = back.digest()
    back = rolled_back(present, blocks[:good])
    assert reader.apply(through_bytes(back.seal(sealed_us=0)))
    assert reader.digest() == back.digest() == was
    reader.promote(2)
    for step in range(good, good + clean):
        push = make_push(seed + 1, step, step + 1, generation=2)
        assert reader.push(push) == back.push(push)
    assert reader.digest() == back.digest()


def test_a_promoted_standby_fences_the_shard_it_followed() -> None:
    log = BlockLog()
    old, standby, reader = make(), make(), make()
    for block in grown(1, 3, shard=old):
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
    old, standby, ahead = make(), make(), make()
    blocks = grown(1, 4, shard=old)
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
    shard = restored(grown(1, 2))
    shard.promote(1, epoch=4)
    block = shard.seal(sealed_us=0)
    assert (block.cursor, block.follows) == (Cursor(5, 1), Cursor(2, 0))
    again = shard.seal(sealed_us=0)
    assert (again.cursor, again.follows) == (Cursor(6, 1), Cursor(5, 1))
    reader = restored(grown(1, 1))
    with pytest.raises((BlockGapError, ForeignBlockError)):
        reader.apply(block)


def test_promotion_requires_a_higher_generation() -> None:
    shard = make(generation=3)
    shard.seal(sealed_us=0)
    for wrong in (2, 3):
        with pytest.raises(SpecError, match="higher"):
            shard.promote(wrong)
    with pytest.raises(SpecError, match="cannot continue from the earlier version 0"):
        shard.promote(4, epoch=0)
    shard.promote(4)
    assert shard.cursor == Cursor(1, 4)
