"""Retention: what is deleted, what is kept, and that a crash anywhere leaves what is kept whole."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest
import xxhash

from tests.faults.crash_points import crash_points_of, on_reaching
from tests.more import extra_cases
from tests.ps.store.manifests import chain, make_manifest
from trilith.base.crash_points import listeners
from trilith.base.errors import CorruptFileError, NoCheckpointError, SpecError, StoreError
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.envelope import VERSION, FileKind, encode_record
from trilith.ps.store.lifecycle.retention import PrunePlan, prune
from trilith.ps.store.lifecycle.snapshots import create_snapshot, delete_snapshot
from trilith.ps.store.location import UNFINISHED, Location
from trilith.ps.store.manifest import Manifest, ShardChain, encode_manifest, manifest_to_fields
from trilith.ps.store.names import base_name, block_name, lease_name, manifest_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.settings import KeepSection

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

pytestmark = pytest.mark.system

START_US = 1_700_000_000_000_000
FILE_BYTES = 10


def put(location: Location, manifests: Iterable[Manifest]) -> None:
    for manifest in manifests:
        for shard in manifest.shards:
            if shard.base is not None:
                location.write(base_name(shard.shard, shard.base), [bytes(FILE_BYTES)])
            if shard.blocks:
                location.write(block_name(shard.shard, shard.blocks[-1]), [bytes(FILE_BYTES)])
        location.write(manifest_name(manifest.at), [encode_manifest(manifest)])


def history(epochs: int = 12, every: int = 4, shards: int = 2) -> list[Manifest]:
    """A commit a second, a new base for every few of them."""
    return [
        make_manifest(
            epoch,
            [
                chain(s, base or None, range(base + 1, epoch + 1))
                for s in range(shards)
                for base in [(epoch - 1) // every * every]
            ],
            created_us=START_US + epoch * 1_000_000,
        )
        for epoch in range(1, epochs + 1)
    ]


def run_prune(location: Location, policy: KeepSection, *, dry_run: bool = False) -> PrunePlan:
    return prune(CheckpointCatalog(location), policy, now_us=START_US + 12_000_000, dry_run=dry_run)


def epochs(location: Location) -> list[int]:
    checkpoints = CheckpointCatalog(location).checkpoints()
    assert all(checkpoint.missing_files == 0 for checkpoint in checkpoints)
    return [checkpoint.at.epoch for checkpoint in checkpoints]


def names(location: Location) -> list[str]:
    return [info.name for info in location.list()]


@pytest.fixture
def store() -> Location:
    location = open_location("memory://retention")
    location.delete(names(location))
    put(location, history())
    return location


@pytest.mark.parametrize(
    ("policy", "left"),
    [
        (KeepSection(), range(1, 13)),
        (KeepSection.only(checkpoints=3), range(10, 13)),
        (KeepSection.only(checkpoints=1), [12]),
        (KeepSection.only(checkpoints=100), range(1, 13)),
        (KeepSection.only(age_s=5), range(7, 13)),
        (KeepSection.only(age_s=0.5), [12]),
        (KeepSection.only(checkpoints=3, age_s=5), range(10, 13)),
        # Two shards of a base and four blocks; then of a base and four blocks less.
        (KeepSection.only(size=100), range(9, 13)),
        (KeepSection.only(size=199), range(9, 13)),
        (KeepSection.only(size=1), [12]),
        (KeepSection.only(size=1000), range(1, 13)),
    ],
)
def test_a_checkpoint_beyond_any_limit_is_deleted(
    store: Location, policy: KeepSection, left: Iterable[int]
) -> None:
    plan = run_prune(store, policy)
    assert epochs(store) == list(left)
    assert [at.epoch for at in plan.checkpoints] == sorted(set(range(1, 13)) - set(left))
    assert len(plan.files) * FILE_BYTES == plan.bytes


def test_files_are_deleted_with_the_last_checkpoint_that_needs_them(store: Location) -> None:
    before = set(names(store))
    plan = run_prune(store, KeepSection.only(checkpoints=2))
    # 11 and 12 begin at base 8.
    assert set(names(store)) & before == {
        *(base_name(s, Cursor(8, 1)) for s in range(2)),
        *(block_name(s, Cursor(e, 1)) for s in range(2) for e in range(9, 13)),
        *(manifest_name(Cursor(e, 1)) for e in (11, 12)),
    }
    assert len(plan.files) == 2 * (8 + 1)


def test_a_dry_run_deletes_nothing_and_returns_the_same_plan(store: Location) -> None:
    before = names(store)
    planned = run_prune(store, KeepSection.only(checkpoints=2), dry_run=True)
    assert names(store) == before
    assert run_prune(store, KeepSection.only(checkpoints=2)) == planned
    assert run_prune(store, KeepSection.only(checkpoints=2)) == PrunePlan()


def test_a_snapshot_keeps_its_checkpoint_until_it_is_deleted(location: Location) -> None:
    put(location, history())
    create_snapshot(CheckpointCatalog(location), "before-sale", Cursor(6, 1), now_us=START_US)
    run_prune(location, KeepSection.only(checkpoints=2))
    assert epochs(location) == [6, 11, 12]
    # Even where its commit is lost.
    location.delete([manifest_name(Cursor(6, 1))])
    run_prune(location, KeepSection.only(checkpoints=2))
    assert epochs(location) == [6, 11, 12]
    delete_snapshot(location, "before-sale")
    run_prune(location, KeepSection.only(checkpoints=2))
    assert epochs(location) == [11, 12]
    assert block_name(0, Cursor(6, 1)) not in names(location)


def test_a_pinned_checkpoint_is_kept(store: Location) -> None:
    policy = KeepSection.only(checkpoints=1)
    prune(CheckpointCatalog(store), policy, now_us=START_US, pinned=[Cursor(3, 1), Cursor(99, 9)])
    assert epochs(store) == [3, 12]


def test_chains_of_the_live_writer_are_kept(store: Location) -> None:
    """Whether a checkpoint names it yet or not."""
    fresh = [ShardChain(shard, Cursor(9, 2), ()) for shard in range(3)]
    for renewed in fresh:
        store.write(base_name(renewed.shard, Cursor(9, 2)), [bytes(FILE_BYTES)])
    back = [chain(shard, 4, [5, 6]) for shard in range(2)]
    found = prune(
        CheckpointCatalog(store),
        KeepSection.only(checkpoints=1),
        now_us=START_US,
        chains=[*fresh, *back],
    )
    assert epochs(store) == [12]
    left = {base_name(renewed.shard, Cursor(9, 2)) for renewed in fresh}
    left |= {block_name(shard, Cursor(epoch, 1)) for shard in range(2) for epoch in (5, 6)}
    assert left <= set(names(store))
    assert not left & set(found.files)
    assert block_name(0, Cursor(7, 1)) not in names(store)


def test_blocks_sealed_since_the_writers_first_generation_are_kept(store: Location) -> None:
    store.write(lease_name(2), [b"x"])
    store.write(lease_name(3), [b"x"])
    late = block_name(0, Cursor(13, 2))
    store.write(late, [bytes(FILE_BYTES)])
    prune(CheckpointCatalog(store), KeepSection(), now_us=START_US, writing_since=2)
    assert late in names(store)
    prune(CheckpointCatalog(store), KeepSection(), now_us=START_US)
    assert late not in names(store)


def test_files_of_the_next_checkpoint_are_kept(store: Location) -> None:
    store.write(lease_name(2), [b"x"])
    coming = [
        block_name(0, Cursor(13, 2)),
        base_name(0, Cursor(14, 2)),  # a new number of shards
        base_name(1, Cursor(11, 1)),  # compacted
    ]
    orphans = [
        block_name(0, Cursor(13, 1)),  # a writer died before its commit
        base_name(0, Cursor(13, 1)),
        base_name(1, Cursor(5, 1)),  # compacted and never used
        block_name(7, Cursor(3, 1)),
    ]
    for name in coming + orphans:
        store.write(name, [b"x"])
    plan = run_prune(store, KeepSection())
    assert sorted(plan.files) == sorted(orphans)
    assert set(coming) <= set(names(store))
    assert not set(orphans) & set(names(store))


def test_pruning_deletes_temp_files_old_leases_and_old_corrupt_manifests(tmp_path: Path) -> None:
    location = open_location(str(tmp_path))
    put(location, history())
    for generation in range(1, 12):
        location.write(lease_name(generation), [b"x"])
    (tmp_path / f"blocks/shard-0000/x{UNFINISHED}1-1").write_bytes(b"half")
    location.write(manifest_name(Cursor(2, 1)), [b"damaged"])
    location.write(manifest_name(Cursor(11, 1)), [b"damaged"])
    plan = run_prune(location, KeepSection.only(checkpoints=4))
    assert sorted(plan.leftovers) == [
        f"blocks/shard-0000/x{UNFINISHED}1-1",
        *(lease_name(generation) for generation in (1, 2, 3)),
        manifest_name(Cursor(2, 1)),
    ]
    assert location.list_unfinished() == []
    assert manifest_name(Cursor(11, 1)) in names(location)
    assert epochs(location) == [8, 9, 10, 12]


def test_nothing_is_deleted_if_a_manifest_or_snapshot_is_unreadable(store: Location) -> None:
    before = names(store)
    create_snapshot(CheckpointCatalog(store), "good", Cursor(2, 1), now_us=0)
    whole = store.read("snapshots/good.snapshot")
    store.write("snapshots/good.snapshot", [whole[:-1]])
    with pytest.raises(CorruptFileError, match="nothing was deleted"):
        run_prune(store, KeepSection.only(checkpoints=1))
    delete_snapshot(store, "good")
    foreign = encode_record(FileKind.MANIFEST, manifest_to_fields(make_manifest(5)))
    content = bytearray(foreign[:-16])
    content[4] = VERSION + 1
    store.write(manifest_name(Cursor(5, 1)), [content, xxhash.xxh3_128_digest(bytes(content))])
    with pytest.raises(StoreError, match="nothing was deleted"):
        run_prune(store, KeepSection.only(checkpoints=1))
    assert names(store) == before


def test_a_store_without_a_checkpoint_keeps_everything(store: Location) -> None:
    store.delete([name for name in names(store) if name.startswith("commits")])
    before = names(store)
    assert run_prune(store, KeepSection.only(checkpoints=1)) == PrunePlan()
    assert names(store) == before


class KilledError(Exception):
    pass


@pytest.mark.parametrize("point", crash_points_of("prune"))
def test_crash_between_steps_leaves_every_checkpoint_intact(location: Location, point: str) -> None:
    put(location, history(6, 4, 1))
    create_snapshot(CheckpointCatalog(location), "pinned", Cursor(3, 1), now_us=START_US)

    def crash() -> None:
        raise KilledError

    with on_reaching(point, crash), pytest.raises(KilledError):
        prune(CheckpointCatalog(location), KeepSection.only(checkpoints=2), now_us=START_US + 1)
    assert {3, 5, 6} <= set(epochs(location))
    run_prune(location, KeepSection.only(checkpoints=2))
    assert epochs(location) == [3, 5, 6]
    # A base and its two blocks, three older blocks, three commits, a snapshot.
    assert len(names(location)) == 3 + 3 + 3 + 1


def test_pruning_reaches_its_crash_points_once_and_in_order(store: Location) -> None:
    reached: list[str] = []
    listeners.append(reached.append)
    try:
        prune(CheckpointCatalog(store), KeepSection.only(checkpoints=2), now_us=START_US)
    finally:
        listeners.remove(reached.append)
    assert reached == crash_points_of("prune")


def test_crash_within_any_step_leaves_every_checkpoint_intact(
    store: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After each single deletion, and whichever writer comes next."""
    deleted: list[str] = []
    delete = store.delete

    def check(listed: Iterable[str]) -> None:
        for name in listed:
            delete([name])
            deleted.append(name)
            assert {11, 12} <= set(epochs(store)), deleted

    monkeypatch.setattr(store, "delete", check)
    run_prune(store, KeepSection.only(checkpoints=2))
    assert len(deleted) == 10 + 18


def test_a_snapshot_made_while_pruning_keeps_its_files(store: Location) -> None:
    def make() -> None:
        create_snapshot(CheckpointCatalog(store), "late", Cursor(2, 1), now_us=START_US)

    with on_reaching("prune.delete_manifests", make):
        prune(CheckpointCatalog(store), KeepSection.only(checkpoints=1), now_us=START_US)
    assert epochs(store) == [2, 12]


@pytest.mark.parametrize("seed", [*range(5), *extra_cases(range(5, 20))])
def test_exactly_the_needed_files_are_kept_after_any_operations(tmp_path: Path, seed: int) -> None:
    print(f"seed {seed}")
    draw = random.Random(seed)  # noqa: S311
    location = open_location(str(tmp_path))
    catalog = CheckpointCatalog(location)
    manifests: list[Manifest] = []
    chains = [ShardChain(shard, None, ()) for shard in range(draw.randint(1, 3))]
    epoch, generation = 0, 1
    for _ in range(40):
        epoch += draw.randint(1, 3)
        if draw.random() < 0.1:  # a new writer goes on from some checkpoint
            generation += 1
            chains = list(draw.choice(manifests).shards) if manifests else chains
        elif draw.random() < 0.2:  # compacted
            chains = [
                ShardChain(c.shard, c.blocks[-1], (), c.positions) if c.blocks else c
                for c in chains
            ]
        at = Cursor(epoch, generation)
        chains = [ShardChain(c.shard, c.base, (*c.blocks, at), c.positions) for c in chains]
        manifests.append(make_manifest(epoch, chains, generation=generation))
        put(location, manifests[-1:])
        if draw.random() < 0.1:
            pick = draw.choice(catalog.checkpoints()).at
            create_snapshot(catalog, f"s{epoch}", pick, now_us=0)
        if draw.random() < 0.2:
            checkpoints = draw.choice([None, draw.randint(1, 10)])
            n_bytes = draw.choice([None, draw.randint(1, 500)])
            policy = KeepSection.only(checkpoints=checkpoints, size=n_bytes)
            prune(catalog, policy, now_us=START_US)
            manifests = [
                manifest
                for manifest in manifests
                if manifest.at in catalog.take_inventory().manifests
            ]
            pinned = set(catalog.take_inventory().pins.values())
            left = [checkpoint.at for checkpoint in catalog.checkpoints()]
            assert pinned | {at} <= set(left)
            assert checkpoints is None or len(set(left) - pinned) <= checkpoints
            epochs(location)
            needed = {
                name
                for manifest in catalog.take_inventory().manifests.values()
                for c in manifest.shards
                for name in [
                    *([base_name(c.shard, c.base)] if c.base else []),
                    *(block_name(c.shard, b) for b in c.blocks),
                ]
            }
            existing = {n for n in names(location) if n.startswith(("blocks", "bases"))}
            # A base made on a chain that was left, and that the newest chain may yet begin at.
            usable = {base_name(c.shard, b) for c in chains for b in c.blocks}
            assert needed <= existing <= needed | usable


@pytest.mark.parametrize("limits", [{"checkpoints": 0}, {"age_s": 0}, {"bytes": -1}])
def test_limits_of_zero_are_rejected(limits: dict[str, int]) -> None:
    with pytest.raises(SpecError, match="set it above 0"):
        KeepSection(**limits).check()


def test_snapshot_is_created_only_once(location: Location) -> None:
    put(location, history(3))
    catalog = CheckpointCatalog(location)
    made = create_snapshot(catalog, "a", Cursor(2, 1), now_us=5)
    assert create_snapshot(catalog, "a", Cursor(2, 1), now_us=9) == made
    assert catalog.take_inventory().pins == {"a": Cursor(2, 1)}
    assert made.manifest.worker == b"\0worker"
    with pytest.raises(SpecError, match="for checkpoint 2; choose another name"):
        create_snapshot(catalog, "a", Cursor(3, 1), now_us=5)
    with pytest.raises(NoCheckpointError, match="nearest is 3"):
        create_snapshot(catalog, "b", Cursor(9, 1), now_us=5)
    for name in ("", "../a", "a/b", ".a", "x" * 101, "a\n", f"a{UNFINISHED}b"):
        with pytest.raises(SpecError, match="not a valid snapshot name"):
            create_snapshot(catalog, name, Cursor(3, 1), now_us=5)
    with pytest.raises(NoCheckpointError, match="no snapshot 'b'; it has 'a'"):
        delete_snapshot(location, "b")


def test_a_snapshot_of_a_checkpoint_with_missing_files_is_rejected(location: Location) -> None:
    put(location, history(3))
    location.delete([block_name(1, Cursor(2, 1))])
    with pytest.raises(NoCheckpointError, match="is missing 1 of its 6 files"):
        create_snapshot(CheckpointCatalog(location), "a", Cursor(3, 1), now_us=5)
    assert CheckpointCatalog(location).take_inventory().pins == {}
