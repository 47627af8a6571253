"""The writer: checkpoints of blocks that the shards wrote to the store themselves."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.ps.shards import SPEC, make_push
from tests.ps.store.blocks_by_hand import make_block
from tests.ps.store.leases import take_lease
from tests.ps.store.manifests import DESCRIPTION, chain
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import FencedError, FileMissingError, StoreError, StoreInUseError
from trilith.ps.block.block import Cursor
from trilith.ps.block.header import block_header
from trilith.ps.shard.shard import Shard
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.names import block_name, merged_block_cursor
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.records.lease import StoreLease, acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder, active_lease
from trilith.ps.store.writer import StoreWriter, WrittenEpoch

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.block.block import Block

SPECS = [replace(SPEC, shard=number, dense=SPEC.dense if number == 0 else ()) for number in (0, 1)]


class Saved:
    """Two shards that write their own blocks, and a writer that commits them."""

    def __init__(self, url: str) -> None:
        self.location = open_location(url)
        holder = LeaseHolder.for_this_process("test")
        self.lease = acquire_lease(self.location, holder, clock=SystemClock(), lease_s=60.0)
        self.shards = [Shard(spec) for spec in SPECS]
        for shard in self.shards:
            shard.promote(self.lease.fencing_token)
        self.writer = self.make_writer([ShardChain(number, None, ()) for number in (0, 1)])

    def make_writer(self, chains: list[ShardChain]) -> StoreWriter:
        clock = ManualClock(5_000_000)
        return StoreWriter(
            self.location, self.lease, "m", describe_model(SPECS), chains, clock=clock
        )

    def learn(self, shard: int, step: int) -> None:
        push = make_push(1, step, step + 1)
        self.shards[shard].push(push if shard == 0 else replace(push, dense={}))

    def write(self, shard: int, epoch: int) -> tuple[Block, int]:
        block = self.shards[shard].seal(1, epoch)
        return block_header(block), write_block(self.location, block)


@pytest.fixture
def saved(tmp_path: Path) -> Saved:
    return Saved(str(tmp_path))


def test_commit_of_some_shards_extends_only_their_block_chains(saved: Saved) -> None:
    saved.learn(0, 0)
    saved.learn(1, 0)
    (first, n_first), (second, n_second) = saved.write(0, 7), saved.write(1, 7)
    written = WrittenEpoch(
        {0: first, 1: second}, n_first + n_second, 7, b"w", {"p": ((3, 4),)}, {"t": 9}
    )
    manifest = saved.writer.commit(written)
    assert manifest.at == Cursor(7, 1)
    assert (manifest.worker, manifest.skips, manifest.rows) == (b"w", {"p": ((3, 4),)}, {"t": 9})
    assert manifest.aligned
    assert manifest.bytes_written == n_first + n_second
    saved.learn(1, 1)
    header, n_bytes = saved.write(1, 9)
    two = saved.writer.commit(WrittenEpoch({1: header}, n_bytes, 9))
    assert [chain.cursor for chain in two.shards] == [Cursor(7, 1), Cursor(9, 1)]
    assert not two.aligned
    assert two.positions == {"p": 1}
    assert two.worker == b"w"  # as it was told last
    restored = restore_shards(saved.location, CheckpointCatalog(saved.location).read(two.at), SPECS)
    assert [shard.digest() for shard in restored] == [shard.digest() for shard in saved.shards]


def test_a_manifest_without_new_blocks_repeats_the_previous_one(saved: Saved) -> None:
    saved.learn(0, 0)
    saved.learn(1, 0)
    headers = {shard: saved.write(shard, 3)[0] for shard in (0, 1)}
    first = saved.writer.commit(WrittenEpoch(headers, 1, 3, b"w"))
    two = saved.writer.commit(WrittenEpoch({}, 0, 8))
    assert two.at == Cursor(8, 1)
    assert (two.shards, two.event_ts_us, two.worker) == (first.shards, first.event_ts_us, b"w")


def test_non_consecutive_header_is_rejected(saved: Saved) -> None:
    saved.learn(0, 0)
    header, n_bytes = saved.write(0, 2)
    saved.writer.commit(WrittenEpoch({0: header}, n_bytes, 2))
    with pytest.raises(StoreError, match="the store is at"):
        saved.writer.commit(WrittenEpoch({0: header}, n_bytes, 3))
    with pytest.raises(StoreError, match=r"shards \[2\]"):
        saved.writer.commit(WrittenEpoch({2: header}, n_bytes, 3))
    assert len(CheckpointCatalog(saved.location).checkpoints()) == 1


@pytest.mark.parametrize("kind", ["block", "base", "merged"])
def test_a_checkpoint_is_not_committed_without_its_new_files(saved: Saved, kind: str) -> None:
    saved.learn(0, 0)
    saved.writer.commit(WrittenEpoch({0: saved.write(0, 2)[0]}, 1, 2))
    saved.learn(0, 1)
    header, chain = saved.write(0, 3)[0], saved.writer.chains[0]
    if kind == "block":
        saved.location.delete([block_name(0, header.cursor)])
    elif kind == "base":
        saved.writer.use_base_snapshots({0: chain.cursor})
    else:
        saved.writer.use_merged_blocks(chain, (merged_block_cursor(Cursor(1, 1)), chain.cursor))
    with pytest.raises(FileMissingError, match=rf"\.{kind} is missing"):
        saved.writer.commit(WrittenEpoch({0: header}, 1, 3))
    assert len(CheckpointCatalog(saved.location).checkpoints()) == 1


def test_a_commit_checks_each_file_once(saved: Saved, monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[str] = []
    monkeypatch.setattr(saved.location, "size", checked.append)
    for step in range(3):
        saved.learn(0, step)
        saved.writer.commit(WrittenEpoch({0: saved.write(0, step + 1)[0]}, 1, step + 1))
    assert checked == [block_name(0, Cursor(epoch, 1)) for epoch in (1, 2, 3)]


def test_a_fenced_writer_commits_nothing(saved: Saved) -> None:
    saved.learn(0, 0)
    header, n_bytes = saved.write(0, 2)
    other = LeaseHolder.for_this_process("another")
    acquire_lease(saved.location, other, clock=SystemClock(), lease_s=60.0, takeover=True)
    with pytest.raises(FencedError):
        saved.writer.commit(WrittenEpoch({0: header}, n_bytes, 2))
    assert CheckpointCatalog(saved.location).checkpoints() == []


def test_a_successor_of_the_same_job_takes_over_at_once(tmp_path: Path) -> None:
    location, clock = open_location(str(tmp_path)), SystemClock()
    first = StoreLease(location, LeaseHolder.for_this_process("job"), clock, successor=True)
    with pytest.raises(StoreInUseError):
        StoreLease(location, LeaseHolder.for_this_process("job"), clock)
    with pytest.raises(StoreInUseError):
        StoreLease(location, LeaseHolder.for_this_process("another job"), clock, successor=True)
    second = StoreLease(location, LeaseHolder.for_this_process("job"), clock, successor=True)
    assert second.fencing_token > first.fencing_token
    with pytest.raises(FencedError):
        first.check()
    with pytest.raises(FencedError):
        first.next_fencing_token()
    second.release()


def test_lease_keeps_the_file_lock_across_many_fencing_tokens(tmp_path: Path) -> None:
    location, clock = open_location(str(tmp_path)), SystemClock()
    lease = StoreLease(location, LeaseHolder.for_this_process("job"), clock)
    for _ in range(20):
        lease.next_fencing_token()
    assert (lease.first_fencing_token, lease.fencing_token) == (1, 21)
    record = active_lease(location, clock.now_us())
    assert record is not None
    assert record.locked
    lease.release()
    StoreLease(location, LeaseHolder.for_this_process("another"), clock).release()


def test_new_files_replace_only_the_part_of_the_chain_that_they_cover(tmp_path, clock):
    store, chains = (
        open_location(str(tmp_path)),
        (chain(0, None, [1, 2, 3]), chain(1, None, [1, 2, 3])),
    )
    with take_lease(store, clock) as lease:
        writer = StoreWriter(store, lease, "m", DESCRIPTION, chains, clock=clock)
        merged = (merged_block_cursor(Cursor(2, 1)),)
        writer.use_base_snapshots({0: Cursor(9, 1)})
        writer.use_merged_blocks(chain(0, 7, [1, 2]), merged)
        assert writer.chains == chains
        for shard in (1, 0):
            writer.replace_chains(chains)
            writer.use_merged_blocks(chain(shard, None, [1, 2]), merged)
            writer.use_base_snapshots({1 - shard: Cursor(2, 1)})
            assert writer.chains[shard].blocks == (*merged, Cursor(3, 1))
            assert writer.chains[1 - shard] == chain(1 - shard, 2, [3])
        for shard, follows, why in (
            (2, 3, r"shards \[2\] wrote changes"),
            (0, 2, "build on"),
            (0, 4, "build on"),
        ):
            with pytest.raises(StoreError, match=why):
                writer.commit(
                    WrittenEpoch(
                        {shard: make_block(5, shard=shard, after=Cursor(follows, 1))}, 0, 5
                    )
                )
