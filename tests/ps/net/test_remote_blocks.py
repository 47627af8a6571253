"""Blocks of a shard elsewhere: whole, in order, and handed out by one that no longer leads."""

from __future__ import annotations

import threading
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.net.served import DEADLINE_S, ConcurrentShard, remote, serve
from tests.ps.pieces import assemble_base
from tests.ps.shards import SPEC, make_push, make_shard
from trilith.base.errors import BlockGapError, NotLeadingError, ShardUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.block.log import BlockLog
from trilith.ps.messages import Push, RowGradients
from trilith.ps.shard.shard import Shard
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from trilith.ps.block.block import Block
    from trilith.ps.net.remote import RemoteShard

pytestmark = pytest.mark.system


def test_former_leader_still_serves_its_blocks(held: ConcurrentShard, handle: RemoteShard) -> None:
    handle.push(make_push(1, 0, 10))
    held.seal()
    held.leading = False
    with pytest.raises(NotLeadingError) as raised:
        handle.push(make_push(1, 10, 20))
    assert raised.value.requested == "push"
    assert [block.epoch for block in handle.read(Cursor(0, 0), 0.0)] == [1]
    assert assemble_base(handle.base()).epoch == 1


def test_remotely_read_blocks_reproduce_the_shard(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    for step in range(5):
        handle.push(make_push(1, step * 10, step * 10 + 10))
        held.seal()
    reader, from_base = make_shard(), make_shard()
    for block in handle.read(reader.cursor, 0.0):
        assert reader.apply(block)
    assert from_base.apply(assemble_base(handle.base()))
    assert reader.digest() == from_base.digest() == held.shard.digest()
    assert handle.read(reader.cursor, 0.0) == []
    held.log = BlockLog()  # as after many more blocks
    handle.push(make_push(1, 50, 60))
    held.seal()
    with pytest.raises(BlockGapError) as raised:
        handle.read(Cursor(2, 0), 0.0)
    assert (raised.value.expected, raised.value.found) == (3, 6)


def test_block_larger_than_the_chunk_size_arrives_intact() -> None:
    spec = replace(SPEC, tables=(replace(SPEC.tables[1], capacity_rows=300_000),), dense=())
    held = ConcurrentShard(Shard(spec))
    fids = np.arange(200_000, dtype=np.uint64)
    grads = np.random.default_rng(1).standard_normal((200_000, 6), dtype=np.float32)
    rows = RowGradients(fids, grads, np.ones(200_000, np.uint32))
    with serve(held) as server, closing(remote(server)) as handle:
        handle.push(Push((Span("p", 0, 1),), 0, rows={"factors": rows}))
        held.seal()
        reader = Shard(spec)
        assert reader.apply(assemble_base(handle.base()))
    assert reader.digest() == held.shard.digest()


def test_a_reader_that_waits_is_woken_by_the_next_block(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    handle.push(make_push(1, 0, 10))
    held.seal()
    found: list[Block] = []
    reading = threading.Thread(target=lambda: found.extend(handle.read(Cursor(1, 0), DEADLINE_S)))
    reading.start()
    handle.push(make_push(1, 10, 20))
    held.seal()
    reading.join(DEADLINE_S)
    assert [block.epoch for block in found] == [2]
    assert handle.read(Cursor(2, 0), 0.05) == []


def test_a_base_snapshot_that_stalls_times_out(held, handle, monkeypatch) -> None:
    released = threading.Event()

    def stalling():
        yield held.shard.export(0)
        released.wait(DEADLINE_S)

    monkeypatch.setattr(held, "base", stalling)
    monkeypatch.setattr("trilith.ps.net.remote._BASE_STALL_S", 0.05)
    with pytest.raises(ShardUnavailableError, match=r"no response within 0\.05 s"):
        list(handle.base())
    released.set()
