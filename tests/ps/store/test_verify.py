"""Verification: names every damaged file, and which checkpoints can still be restored."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest
import xxhash

from tests.ps.store.blocks_by_hand import SHAPES, make_block, table_delta
from tests.ps.store.manifests import make_manifest
from trilith.base.clock import ManualClock
from trilith.base.errors import NoCheckpointError
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.manifest import Manifest, ShardChain, encode_manifest
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.names import base_name, block_name, lease_name, manifest_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.verify import StoreVerification, verify_store
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.store.location import Location

pytestmark = pytest.mark.system


def fill(location: Location) -> None:
    """Two shards, five epochs; a base at 3, at which commits 4 and 5 begin."""
    holder = LeaseHolder.for_this_process("job")
    acquire_lease(location, holder, clock=ManualClock(5), lease_s=9).release()
    rng = np.random.default_rng(1)
    chains = [ShardChain(shard, None, ()) for shard in range(2)]
    for epoch in range(1, 6):
        for shard in range(2):
            tables = {
                name: table_delta(rng, shape, range(epoch, epoch + 4))
                for name, shape in SHAPES.items()
            }
            after = Cursor(epoch - 1, 1) if epoch > 1 else None
            block = make_block(epoch, tables, shard=shard, after=after)
            write_block(location, block)
            chain = chains[shard]
            chains[shard] = ShardChain(shard, chain.base, (*chain.blocks, block.cursor))
        put(location, make_manifest(epoch, chains))
        if epoch == 3:
            for chain in chains:
                compact(location, chain, memory_bytes=1 << 20)
            chains = [ShardChain(chain.shard, chain.cursor, ()) for chain in chains]
    create_snapshot(CheckpointCatalog(location), "good", Cursor(2, 1), now_us=7)


def put(location: Location, manifest: Manifest) -> None:
    location.write(manifest_name(manifest.at), [encode_manifest(manifest)])


def intact_epochs(report: StoreVerification) -> list[int]:
    return [checkpoint.at.epoch for checkpoint in report.checkpoints if checkpoint.whole]


def damage(location: Location, name: str, at: int = -20) -> None:
    data = bytearray(location.read(name))
    data[at] ^= 0x10
    location.write(name, [data])


def test_intact_store_passes_verification(location: Location) -> None:
    fill(location)
    progress: list[tuple[int, int]] = []
    report = verify_store(location, on_progress=lambda done, total: progress.append((done, total)))
    assert report.problems == ()
    assert intact_epochs(report) == [1, 2, 3, 4, 5]
    assert report.newest_intact == Cursor(5, 1)
    assert (report.orphans, report.strangers) == ((), ())
    files = [info for info in location.list() if info.name != "store.lock"]
    assert report.files == len(files) == 10 + 2 + 5 + 1 + 1 + 1
    assert progress[-1][0] == progress[-1][1] == sum(i.size for i in files if i.name[0] == "b")
    assert len(progress) == 12


@pytest.fixture
def store() -> Location:
    location = open_location("memory://verify")
    location.delete([info.name for info in location.list()])
    fill(location)
    return location


@pytest.mark.parametrize(
    ("name", "left"),
    [
        (block_name(0, Cursor(5, 1)), [1, 2, 3, 4]),
        (block_name(1, Cursor(4, 1)), [1, 2, 3]),
        (block_name(1, Cursor(3, 1)), [1, 2, 3, 4, 5]),  # the base stands in for it
        (block_name(1, Cursor(2, 1)), [1, 3, 4, 5]),
        (base_name(1, Cursor(3, 1)), [1, 2, 3, 4, 5]),  # its blocks stand in for it
        (manifest_name(Cursor(4, 1)), [1, 2, 3, 5]),
        (manifest_name(Cursor(2, 1)), [1, 2, 3, 4, 5]),  # the snapshot stands in for it
        ("snapshots/good.snapshot", [1, 2, 3, 4, 5]),
        (lease_name(1), [1, 2, 3, 4, 5]),
        ("store.identity", [1, 2, 3, 4, 5]),
    ],
)
def test_corruption_is_reported_with_its_impact(
    store: Location, name: str, left: list[int]
) -> None:
    damage(store, name)
    report = verify_store(store)
    assert [problem.name for problem in report.problems] == [name]
    assert "\n" not in str(report.problems[0])
    assert str(report.problems[0]).startswith(f"{name}: ")
    assert intact_epochs(report) == left
    store.write(name, [store.read(name)[:-1]])
    assert [problem.name for problem in verify_store(store).problems] == [name]


def test_missing_file_is_reported_with_its_impact(store: Location) -> None:
    name = block_name(1, Cursor(4, 1))
    store.delete([name])
    report = verify_store(store)
    assert [str(problem) for problem in report.problems] == [f"{name}: is missing"]
    assert intact_epochs(report) == [1, 2, 3]
    assert report.checkpoints[-1].faults == report.problems


def test_misnamed_block_is_reported(store: Location) -> None:
    """Reordered, duplicated, of another shard."""
    for other in (block_name(0, Cursor(4, 1)), block_name(1, Cursor(5, 1))):
        name = block_name(0, Cursor(5, 1))
        store.write(name, [store.read(other)])
        report = verify_store(store)
        assert [problem.name for problem in report.problems] == [name]
        assert "holds an update of shard" in report.problems[0].fault


def test_non_consecutive_block_is_reported_against_its_checkpoint(store: Location) -> None:
    chains = [ShardChain(s, None, (Cursor(1, 1), Cursor(4, 1))) for s in range(2)]
    put(store, make_manifest(9, chains, generation=2))
    report = verify_store(store)
    assert report.problems == ()
    assert intact_epochs(report) == [1, 2, 3, 4, 5]
    last = report.checkpoints[-1]
    assert [fault.name for fault in last.faults] == [
        block_name(shard, Cursor(4, 1)) for shard in range(2)
    ]
    assert "follows epoch 3 of generation 1" in last.faults[0].fault


def test_orphaned_and_unrelated_files_pass_verification(store: Location) -> None:
    write_block(store, make_block(9, shard=1))
    store.write("notes.txt", [b"someone's"])
    store.write("blocks/shard-0001/e1.block", [b"someone's"])
    report = verify_store(store)
    assert report.problems == ()
    assert report.orphans == (block_name(1, Cursor(9, 1)),)
    assert report.strangers == ("blocks/shard-0001/e1.block", "notes.txt")
    damage(store, report.orphans[0])
    assert [problem.name for problem in verify_store(store).problems] == [*report.orphans]


def test_one_checkpoint_can_be_verified_alone(store: Location) -> None:
    damage(store, block_name(0, Cursor(2, 1)))
    report = verify_store(store, only=Cursor(5, 1))
    assert (report.problems, intact_epochs(report), report.files) == ((), [5], 6)
    report = verify_store(store, only=Cursor(2, 1))
    assert (len(report.problems), intact_epochs(report), report.files) == (1, [], 4)
    with pytest.raises(NoCheckpointError):
        verify_store(store, only=Cursor(7, 1))


def test_file_with_an_unsupported_version_fails_verification(store: Location) -> None:
    name = lease_name(1)
    content = bytearray(store.read(name)[:-16])
    content[4] = 9
    store.write(name, [content, xxhash.xxh3_128_digest(bytes(content))])
    report = verify_store(store)
    assert len(report.problems) == 1
    assert str(report.problems[0]).startswith(f"{name}: has format version 9, but this release")


def test_empty_store_passes_verification(tmp_path: Path) -> None:
    report = verify_store(open_location(str(tmp_path / "none")))
    assert report == StoreVerification(str(tmp_path / "none"), 0, 0, (), (), (), ())
