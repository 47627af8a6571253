"""A block holds only the changed part of an optimizer state that buffers samples."""

from dataclasses import replace

import numpy as np
import pytest

from tests.ps.store.folder import folder
from trilith.base.errors import CorruptFileError, ShapeError
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.block.merge import merge_blocks
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push
from trilith.ps.optimizers.stacking import BUFFERED, StackedRegression
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.reading.checkpoint_reader import ChainReader
from trilith.ps.stream import Span

REGRESSION = StackedRegression(20, (0, 1), 16)
SPEC = ShardSpec("m", (), (DenseSpec("stacking", REGRESSION.shape, REGRESSION),))


def trained(shard, examples):
    at = shard.positions().get("p", 0)
    samples = np.random.default_rng(at).random(
        (REGRESSION.sample_row_count(()), examples), np.float32
    )
    shard.push(Push((Span("p", at, at + examples),), 0, dense={"stacking": samples}))
    return shard


def train_and_seal(shard, *sizes):
    return [decode_block(encode_block(trained(shard, size).seal(0))) for size in sizes]


def digest_after(*blocks):
    shard = Shard(SPEC)
    for block in blocks:
        shard.apply(block)
    return shard.digest()


def test_block_for_six_examples_stays_small():
    first, second = map(encode_block, train_and_seal(Shard(SPEC), 6, 6))
    assert len(first) > 180_000
    assert len(second) < 2_500


def test_any_merge_of_partial_states_restores_the_same_shard():
    blocks = train_and_seal(shard := Shard(SPEC), 6, 6, 300, 1_700, 6, 100, 6)
    assert digest_after(*blocks) == shard.digest()
    for begin in range(len(blocks)):
        for end in range(begin + 1, len(blocks) + 1):
            merged = decode_block(encode_block(merge_blocks(blocks[begin:end])))
            assert digest_after(*blocks[:begin], merged, *blocks[end:]) == shard.digest()


def test_mid_epoch_snapshot_is_updated_even_if_the_state_reverts():
    train_and_seal(shard := Shard(SPEC), 6)
    dense = shard._dense.storage_view("stacking")
    before = dense.copy()
    base = trained(shard, BUFFERED // 4).export(0)
    dense[:] = before
    assert digest_after(base, *train_and_seal(shard, 1)) == shard.digest()


def test_a_rollback_publishes_the_whole_state():
    blocks = train_and_seal(shard := Shard(SPEC), 6, 6)
    shard.rewind_non_row_state(trained(Shard(SPEC), 3))
    assert digest_after(*blocks, shard.seal(0), *train_and_seal(shard, 2)) == shard.digest()


def test_readers_of_a_checkpoint_get_whole_states():
    location, blocks = folder()[1], train_and_seal(shard := Shard(SPEC), 6, 6, 6)
    for block in blocks:
        write_block(location, block)
    chain = ShardChain(0, None, tuple(block.cursor for block in blocks), {})
    *_, (last, _) = ChainReader(location, chain).iter_pieces()
    assert np.array_equal(last.dense["stacking"].state, shard.export(0).dense["stacking"].state)
    write_block(location, replace(blocks[0], dense={}))
    with pytest.raises(CorruptFileError, match="no earlier file"):
        ChainReader(location, chain).header()


def test_dense_delta_with_out_of_range_indexes_is_rejected():
    first, second = train_and_seal(Shard(SPEC), 6, 6)
    change = second.dense["stacking"]
    second = replace(second, dense={"stacking": replace(change, indexes=change.indexes + 10**6)})
    with pytest.raises(ShapeError, match="does not fit"):
        digest_after(first, second)
    with pytest.raises(ShapeError, match="does not fit"):
        merge_blocks([first, second])
