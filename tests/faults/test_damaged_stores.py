"""Flip a byte of a store, or cut a file short: it is found, named, and the way round it taken."""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.faults.jobs import write_job, write_stream
from tests.faults.killing import train_uninterrupted
from trilith.base.clock import SystemClock
from trilith.base.errors import CorruptFileError, FileMissingError, NoCheckpointError, StoreError
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.block_file import read_block
from trilith.ps.store.names import (
    base_name,
    block_name,
    manifest_name,
    parse_cursor,
    snapshot_file_name,
)
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.verify import verify_store
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.resume import Restorer, ResumeSpec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.store.location import Location

pytestmark = pytest.mark.system

ALL = "TRILITH_FAULTS" in os.environ
DAMAGES = 10_500 if ALL else 48
MEMORY_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class Whole:
    """A store as training left it, and what it can be restored to.

    digests: of the shards at every checkpoint. cursors: where it has each of them. follows: where a
    block is applied, by name. pins: the checkpoint of every snapshot, by name of the file.
    """

    folder: Path
    specs: tuple[ShardSpec, ...]
    files: dict[str, bytes]
    digests: dict[Cursor, tuple[str, ...]]
    cursors: dict[Cursor, tuple[Cursor, ...]]
    follows: dict[str, Cursor]
    pins: dict[str, Cursor]

    def kinds(self) -> dict[str, list[str]]:
        """The files by kind."""
        found: dict[str, list[str]] = {}
        for name in self.files:
            found.setdefault(name.rsplit(".", 1)[-1], []).append(name)
        return found

    def newest_without(self, damaged: str) -> Cursor | None:
        """The newest point that can be restored without a file, said by the files alone."""
        for at in sorted(self.digests, reverse=True):
            pinned = any(cursor == at and file != damaged for file, cursor in self.pins.items())
            if damaged == manifest_name(at) and not pinned:
                continue
            if all(
                self._is_restorable(n, cursor, damaged) for n, cursor in enumerate(self.cursors[at])
            ):
                return at
        return None

    def _is_restorable(self, shard: int, at: Cursor, damaged: str) -> bool:
        if at == Cursor(0, 0):
            return True
        base, block = base_name(shard, at), block_name(shard, at)
        if base in self.files and base != damaged:
            return True
        if block not in self.files or block == damaged:
            return False
        return self._is_restorable(shard, self.follows[block], damaged)


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Whole:
    """A store of two shards with bases, blocks, checkpoints and snapshots."""
    folder = tmp_path_factory.mktemp("damaged")
    stream = write_stream(folder, seed=6, records=6_000 if ALL else 2_400, partitions=2)
    job = write_job(folder, stream, model="fm", shards=2, store=folder / "store")
    train_uninterrupted(job, "snapshot")
    store = folder / "store"
    files = {
        str(path.relative_to(store)): path.read_bytes()
        for path in sorted(store.rglob("*"))
        if path.is_file() and path.stat().st_size
    }
    specs = resolve_plan(load_job(job)).shards
    location = open_location(str(store))
    digests, cursors = {}, {}
    for point in CheckpointCatalog(location).checkpoints():
        chains = CheckpointCatalog(location).read(point.at).shards
        cursors[point.at] = tuple(chain.cursor for chain in chains)
        digests[point.at] = resume_job(location, specs, point.at.epoch)[1]
    follows = {}
    for name in files:
        at = parse_cursor(name)
        if name.startswith("blocks/") and at is not None:
            shard = int(name.split("/")[1].removeprefix("shard-"))
            follows[name] = read_block(location, shard, at).previous_cursor
    pins = CheckpointCatalog(location).take_inventory().pins
    by_file = {snapshot_file_name(name): at for name, at in pins.items()}
    return Whole(store, specs, files, digests, cursors, follows, by_file)


def resume_job(
    location: Location, specs: Sequence[ShardSpec], epoch: int | None = None
) -> tuple[Cursor, tuple[str, ...]]:
    """The checkpoint that a job goes on from, and its shards' digests.

    As its coordinator chooses, and chooses again once a shard has found a damaged file.
    """
    damaged_files: set[str] = set()
    while True:
        restorer = Restorer(location, CheckpointCatalog(location), print, MEMORY_BYTES)
        manifest = restorer.choose_checkpoint(
            specs, ResumeSpec(epoch), damaged_files, generation=0
        ).manifest
        assert manifest is not None
        try:
            shards = restorer.restore(manifest, specs)
        except (CorruptFileError, FileMissingError) as error:
            if error.name in damaged_files:
                raise
            damaged_files.add(error.name)
        else:
            return manifest.at, tuple(shard.digest() for shard in shards)


def damaged(data: bytes, rng: np.random.Generator) -> bytes:
    """One byte changed, or some of the end missing."""
    at = int(rng.integers(0, len(data)))
    if rng.random() < 0.25:
        return data[:at]
    return data[:at] + bytes([data[at] ^ int(rng.integers(1, 256))]) + data[at + 1 :]


def damage_each_kind(whole: Whole, seed: int, n: int) -> Iterator[tuple[str, bytes]]:
    """Files of every kind in turn, each damaged once."""
    rng = np.random.default_rng(seed)
    kinds = whole.kinds()
    for number in range(n):
        names = kinds[sorted(kinds)[number % len(kinds)]]
        name = names[int(rng.integers(0, len(names)))]
        yield name, damaged(whole.files[name], rng)


def test_fixture_store_contains_every_file_kind(whole: Whole) -> None:
    kinds = {"examples", "base", "block", "claim", "commit", "definition", "identity", "snapshot"}
    assert set(whole.kinds()) == kinds | {"links"}
    assert len(whole.digests) >= 5


@pytest.mark.timeout(1_800)
def test_corruption_is_always_detected_and_recovered_from(
    whole: Whole, record_property: Callable[[str, object], None]
) -> None:
    seed = int.from_bytes(os.urandom(4)) if ALL else 7
    print(f"seed {seed}")
    location = open_location(str(whole.folder))
    undetected: list[str] = []
    expected_by_name: dict[str, Cursor | None] = {}
    for name, data in damage_each_kind(whole, seed, DAMAGES):
        path = whole.folder / name
        expected = expected_by_name.setdefault(name, whole.newest_without(name))
        path.write_bytes(data)
        try:
            if name not in {problem.name for problem in verify_store(location).problems}:
                undetected.append(name)
            assert expected is not None
            assert resume_job(location, whole.specs) == (expected, whole.digests[expected]), name
        finally:
            path.write_bytes(whole.files[name])
    assert not undetected
    record_property("damaged_files", DAMAGES)
    record_property("undetected", len(undetected))


def test_corrupt_store_is_writable_or_reports_why_not(whole: Whole) -> None:
    location = open_location(str(whole.folder))
    holder = partial(LeaseHolder.for_this_process, "test")
    for name, data in damage_each_kind(whole, 8, 40):
        path = whole.folder / name
        path.write_bytes(data)
        rejected = ""
        try:
            acquire_lease(location, holder(), clock=SystemClock(), lease_s=60.0).release()
        except StoreError as error:
            rejected = str(error)
        finally:
            path.write_bytes(whole.files[name])
        assert not rejected or name in rejected


@pytest.mark.parametrize("kind", ["block", "base", "commit"])
def test_file_stored_under_the_wrong_name_is_detected(whole: Whole, kind: str) -> None:
    location = open_location(str(whole.folder))
    names = whole.kinds()[kind]
    for taken, given in pairwise(names if ALL else names[:4]):
        path = whole.folder / given
        expected = whole.newest_without(given)
        path.write_bytes(whole.files[taken])
        try:
            assert given in {problem.name for problem in verify_store(location).problems}
            assert resume_job(location, whole.specs)[0] == expected
        finally:
            path.write_bytes(whole.files[given])


@pytest.mark.parametrize("kind", ["block", "base", "commit", "snapshot"])
def test_store_recovers_from_a_missing_file(whole: Whole, kind: str) -> None:
    location = open_location(str(whole.folder))
    names = whole.kinds()[kind]
    for name in names if ALL else names[::8]:
        path = whole.folder / name
        expected = whole.newest_without(name)
        path.unlink()
        try:
            assert resume_job(location, whole.specs)[0] == expected
        finally:
            path.write_bytes(whole.files[name])


def test_store_without_an_intact_checkpoint_is_reported(whole: Whole) -> None:
    location = open_location(str(whole.folder))
    gone = [name for name in whole.files if name.endswith((".base", ".block"))]
    for name in gone:
        (whole.folder / name).unlink()
    try:
        with pytest.raises((NoCheckpointError, CorruptFileError), match="checkpoint"):
            resume_job(location, whole.specs)
    finally:
        for name in gone:
            (whole.folder / name).write_bytes(whole.files[name])
