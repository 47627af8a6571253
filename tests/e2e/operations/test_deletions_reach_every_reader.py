"""A row that a shard removes also leaves replicas, standbys and the store, even after compaction or resharding."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.serving.log_feed import LogFeed
from trilith.base.clock import ManualClock
from trilith.ps.block.block import Block, Cursor
from trilith.ps.block.merge import merge_blocks
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import AdaGrad
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.manifest import Manifest, ShardChain
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec
from trilith.serving.replica.follower import Follower
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import TableStore

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from trilith.base.arrays import U64
    from trilith.ps.store.location import Location

TTL_S = 100
TABLE = TableSpec("t", 2, AdaGrad(), slots=(SlotPolicy(1, ttl_s=TTL_S),))
SPEC = ShardSpec("m", (TABLE,), ())
MEMORY_BYTES = 64 << 20


def fids_of(begin: int, end: int) -> U64:
    return np.arange(begin, end, dtype=np.uint64) | np.uint64(1 << 48)


# Old ones expire, kept ones are seen again, late ones come when the old have gone.
OLD, KEPT, LATE = fids_of(0, 300), fids_of(300, 500), fids_of(500, 600)
RETURNED = OLD[:40]


@dataclass(frozen=True)
class Story:
    """A shard from which rows expired, and the blocks that say so."""

    shard: Shard
    blocks: list[Block]
    feed: LogFeed

    def commit(self) -> Manifest:
        cursors = tuple(block.cursor for block in self.blocks)
        chain = ShardChain(0, None, cursors, self.blocks[-1].positions)
        return Manifest(
            at=cursors[-1],
            model="m",
            description=describe_model([SPEC]),
            shards=(chain,),
            positions=self.blocks[-1].positions,
            event_ts_us=self.blocks[-1].event_ts_us,
            created_us=0,
        )


@pytest.fixture(params=["expired", "removed"])
def story(request: pytest.FixtureRequest) -> Story:
    """With removed, nothing is overdue for a reader: only tombstones say that rows are gone."""
    shard, blocks = Shard(SPEC), []
    feed = LogFeed([shard])
    removed = request.param == "removed"
    for step, (at_s, fids) in enumerate(
        [
            (0, np.concatenate([OLD, KEPT])),
            (60, KEPT),
            (TTL_S + 1, np.concatenate([KEPT, LATE])),  # the old are overdue now
            (TTL_S + 2, RETURNED),  # gone and back
            (TTL_S + 3, KEPT[:1]),
        ]
    ):
        if removed:
            at_s = step
            if step == 2:
                shard.table("t").remove(OLD)
        gradients = RowGradients(
            fids, np.ones((fids.size, 2), np.float32), np.ones(fids.size, np.uint32)
        )
        shard.push(Push((Span("p", step, step + 1),), at_s * 1_000_000, rows={"t": gradients}))
        blocks.append(shard.seal(step))
        feed.append(blocks[-1])
    assert sum(block.tables["t"].removed.size for block in blocks) >= OLD.size
    return Story(shard, blocks, feed)


def replica(story: Story) -> Callable[[U64], int]:
    reader = Replica("m", {"t": lambda: TableStore(TABLE, seed=0)}, ManualClock())
    reader.apply(story.blocks[0])
    Follower(reader, story.feed).catch_up()
    return lambda fids: fids.size - reader.read({"t": fids}).unknown["t"]


def replica_from_a_base(story: Story) -> Callable[[U64], int]:
    reader = Replica("m", {"t": lambda: TableStore(TABLE, seed=0)}, ManualClock())
    reader.apply(story.shard.export(0))
    return lambda fids: fids.size - reader.read({"t": fids}).unknown["t"]


def _row_counter(shard: Shard) -> Callable[[U64], int]:
    return lambda fids: int(shard.table("t").contains(fids).sum())


def standby(story: Story) -> Callable[[U64], int]:
    follower = Shard(SPEC)
    for block in story.blocks:
        follower.apply(block)
    follower.promote(1)
    return _row_counter(follower)


def standby_of_merged_epochs(story: Story) -> Callable[[U64], int]:
    follower = Shard(SPEC)
    follower.apply(story.blocks[0])
    follower.apply(merge_blocks(story.blocks[1:]))
    return _row_counter(follower)


def _saved(story: Story, folder: Path) -> Location:
    location = open_location(str(folder))
    for block in story.blocks:
        write_block(location, block)
    return location


def test_every_reader_drops_deleted_rows_and_keeps_the_rest(story: Story, tmp_path: Path) -> None:
    location = _saved(story, tmp_path)
    manifest = story.commit()
    restored = restore_shards(location, manifest, [SPEC])[0]
    compact(location, manifest.shards[0], memory_bytes=MEMORY_BYTES)
    compacted = replace(manifest, shards=(ShardChain(0, manifest.at, (), manifest.positions),))
    from_base = restore_shards(location, compacted, [SPEC])[0]
    three = restore_shards(location, manifest, [replace(SPEC, shard=n) for n in range(3)])
    readers: dict[str, Callable[[U64], int]] = {
        "the shard": _row_counter(story.shard),
        "replica": replica(story),
        "replica from a base": replica_from_a_base(story),
        "standby": standby(story),
        "standby of merged epochs": standby_of_merged_epochs(story),
        "restored": _row_counter(restored),
        "restored from a base": _row_counter(from_base),
        "restored onto three": lambda fids: sum(_row_counter(shard)(fids) for shard in three),
    }
    gone = OLD[RETURNED.size :]
    for name, held in readers.items():
        counts = (held(gone), held(RETURNED), held(KEPT), held(LATE))
        assert counts == (0, RETURNED.size, KEPT.size, LATE.size), name


def test_readers_free_the_memory_of_deleted_rows(story: Story) -> None:
    """Not only overdue: no row is held for them any more."""
    follower = Shard(SPEC)
    for block in story.blocks:
        follower.apply(block)
    assert len(follower.table("t")) == RETURNED.size + KEPT.size + LATE.size
    assert follower.cursor == Cursor(len(story.blocks), 0)
