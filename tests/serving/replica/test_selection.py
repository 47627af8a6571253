"""Shards send replicas only what they serve, and replicas serve the same bytes as from whole blocks."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.net.leaders import Leaders
from tests.ps.net.served import ConcurrentShard, remote, serve
from tests.ps.pieces import assemble_base
from tests.ps.shards import SPEC, make_push
from tests.ps.store.models import DENSE, TABLES, all_fids, push
from tests.serving.learning import learn, make_specs
from tests.serving.replica_processes import FakeCoordinator, make_process, wait_for
from trilith.base.clock import ManualClock
from trilith.base.errors import CorruptMessageError, ShapeError
from trilith.ps.block.block import Cursor
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.block.merge import merge_blocks
from trilith.ps.net import messages
from trilith.ps.net.messages import TargetShard
from trilith.ps.net.selection import Selection, SelectionCache
from trilith.ps.optimizers import AdaGrad, FtrlProximal, GroupLassoFtrl, Kalman, RowwiseAdaGrad
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.state.names import name_table_specs
from trilith.ps.store.formats.rows import BucketRange, row_buckets
from trilith.serving.replica.evidence import evidence_table_name
from trilith.serving.replica.row_store import make_store_factories
from trilith.serving.replica.served_blocks import build_replica, replication_selection
from trilith.serving.sharded.part import NO_BUCKETS, Part
from trilith.worker.stream.event_keys import UniqueEvents

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.block.block import Block
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.table.spec import ServedAs
    from trilith.serving.replica.replica import Replica

HALF = Part(2, 2).buckets


def served_bytes(replica: Replica) -> dict[str, object]:
    """Return everything that a prediction can read of a replica."""
    found = replica.read({name: all_fids("factors") for name in replica.store_factories})
    arrays = {name: array.tobytes() for name, array in {**found.rows, **found.dense}.items()}
    return {**arrays, "unknown": found.unknown, "version": found.version}


@pytest.mark.parametrize("buckets", [None, HALF, NO_BUCKETS])
@pytest.mark.parametrize(
    ("optimizer", "explores", "served_as"),
    [
        (AdaGrad(), False, "float32"),
        (AdaGrad(), True, "q2.13"),
        (FtrlProximal(), True, "float16"),
        (GroupLassoFtrl(), True, "int8"),
        (Kalman(), True, "float32"),
        (RowwiseAdaGrad(), False, "float32"),
    ],
)
def test_replica_serves_identical_bytes_from_filtered_and_whole_blocks(
    optimizer: Optimizer, explores: bool, served_as: ServedAs, buckets: BucketRange | None
) -> None:
    """Rows expire and are admitted. Blocks come singly, merged, as a base, or alternately from the store."""
    table = replace(TABLES[0], rule=optimizer, serves_evidence=explores, served_as=served_as)
    spec = ShardSpec("m", (table, *TABLES[1:]), DENSE, seed=5)
    shard, selection = Shard(spec), replication_selection([spec], buckets)

    def sent(block: Block) -> Block:
        return decode_block(b"".join(SelectionCache().encode_selection(block, selection)))

    def served(*blocks: Block) -> dict[str, object]:
        replica = build_replica([spec], ManualClock(0), buckets=buckets)
        for block in blocks:
            assert replica.apply(block)
        return served_bytes(replica)

    blocks = []
    for step in range(12):
        push([shard], step)
        blocks.append(shard.seal(step))
    assert any(block.tables["factors"].removed.size for block in blocks)
    selected, base = [sent(block) for block in blocks], shard.export(0)
    whole = served(*blocks)
    assert (evidence_table_name("factors") in whole) == explores
    assert served(*selected) == whole
    assert (
        served(*(pair[n % 2] for n, pair in enumerate(zip(blocks, selected, strict=True)))) == whole
    )
    assert served(merge_blocks(selected)) == served(merge_blocks(blocks))
    assert served(sent(base)) == served(base)


def test_block_filter_includes_every_table_that_a_replica_serves() -> None:
    events = UniqueEvents("event", None).table_spec()
    spec = ShardSpec("m", (TABLES[1], events, *name_table_specs({1: None})))
    assert dict(replication_selection([spec]).tables) == dict.fromkeys(
        make_store_factories([spec]), ()
    )
    assert {table.name for table in spec.tables} - make_store_factories([spec]).keys() == {
        events.name
    }


def test_filtered_block_contains_only_the_requested_data() -> None:
    shard = Shard(ShardSpec("m", TABLES, DENSE))
    push([shard], 0)
    block = shard.seal(0)
    found = Selection((("factors", ()),), HALF).select_from(block)
    assert block.filters
    assert not found.filters
    assert [delta.state.size for delta in found.dense.values()] == [0] * len(block.dense)
    assert list(found.tables) == ["factors"]
    rows, fids = found.tables["factors"], block.tables["factors"].fids
    np.testing.assert_array_equal(rows.fids, fids[row_buckets(fids) >= HALF.first])
    assert 0 < rows.fids.size < fids.size
    assert rows.state.size == 0


def test_filtered_blocks_are_cached_only_for_the_newest_versions() -> None:
    shard, cache = Shard(SPEC), SelectionCache()
    blocks = []
    for step in range(5):
        shard.push(make_push(step, step, step + 1))
        blocks.append(shard.seal(0))

    def encoded(block: Block, buckets: BucketRange = HALF) -> object:
        return cache.encode_selection(block, replication_selection([SPEC], buckets))

    first = [encoded(block) for block in blocks]
    # The second reader catches up on old blocks, which are not kept and evict nothing.
    again = [encoded(block) for block in blocks]
    assert [a is b for a, b in zip(first, again, strict=True)] == [False] * 3 + [True] * 2
    assert again == first
    assert encoded(blocks[-1], Part(1, 2).buckets) != first[-1]


def test_whole_block_requests_are_encoded_as_in_earlier_releases() -> None:
    read = bytes.fromhex("544e0105080000000000000000000000950001c0920000001b0f9494b640365c")
    base = bytes.fromhex("544e0106040000000000000000000000930001c0000000007bdf81b1ab562ac0")
    assert messages.encode_read_request(TargetShard(0, 1), Cursor(0, 0), 0) == read
    assert messages.encode_base_request(TargetShard(0, 1)) == base
    assert messages.decode_read_request(read) == (TargetShard(0, 1), Cursor(0, 0), 0, None)
    assert messages.decode_base_request(base) == (TargetShard(0, 1), None)


@pytest.mark.parametrize(
    "selection",
    [
        Selection((), BucketRange(5, 4)),
        Selection((), BucketRange(0, 1025)),
        Selection((("t", (-1,)),)),
        Selection((("t", (0, 0)),)),
        Selection((("t", ()), ("t", ()))),
    ],
)
def test_invalid_block_filter_is_rejected(selection: Selection) -> None:
    with pytest.raises(CorruptMessageError):
        messages.decode_base_request(messages.encode_base_request(TargetShard(0, 1), selection))


@pytest.mark.system
def test_shard_serves_both_filtered_and_whole_blocks() -> None:
    data, selection = ConcurrentShard(Shard(SPEC)), Selection((("factors", (2,)),), HALF)
    data.push(make_push(1, 0, 10))
    block = data.seal()
    with serve(data) as server:
        handle = remote(server)
        try:
            with pytest.raises(ShapeError, match=r"column 6 .* 'factors'"):
                handle.read(block.previous_cursor, 0.0, Selection((("factors", (6,)),)))
            (part,) = handle.read(block.previous_cursor, 0.0, selection)
            (whole,) = handle.read(block.previous_cursor, 0.0)
            base = assemble_base(handle.base(selection))
        finally:
            handle.close()
    assert encode_block(whole) == encode_block(block)
    assert encode_block(part) == encode_block(selection.select_from(block))
    assert encode_block(base) == encode_block(selection.select_from(assemble_base(data.base())))


@pytest.mark.system
def test_a_replica_process_receives_no_optimizer_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def specs(shards: int) -> list[ShardSpec]:
        return [
            replace(spec, tables=tuple(replace(table, rule=AdaGrad()) for table in spec.tables))
            for spec in make_specs(shards)
        ]

    leaders = Leaders(tmp_path, 2, make_specs=specs, learn=learn)
    coordinator, received = FakeCoordinator(leaders), []
    process = make_process(leaders, coordinator, specs=specs)
    prepare = process.replica._prepare
    monkeypatch.setattr(
        process.replica, "_prepare", lambda block: received.append(block) or prepare(block)
    )
    leaders.learn(2)
    leaders.seal()
    process.start()
    try:
        wait_for(process, leaders)
        leaders.learn(2)
        leaders.seal()
        wait_for(process, leaders)
    finally:
        process.stop()
        leaders.close()
    assert {block.base for block in received} == {True, False}
    assert {rows.state.shape[1] for block in received for rows in block.tables.values()} == {0}
