"""The catalog: what can be restored, in which order, and from which files if some are damaged."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from tests.ps.store.manifests import chain, make_manifest
from trilith.base.errors import CorruptFileError, NoCheckpointError
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog, NewestCheckpointPoller
from trilith.ps.store.inventory import Inventory, manifest_file_names, newest_first
from trilith.ps.store.manifest import (
    Manifest,
    ShardChain,
    Snapshot,
    decode_snapshot,
    encode_manifest,
    encode_snapshot,
)
from trilith.ps.store.names import base_name, block_name, lease_name, manifest_name
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from trilith.ps.store.location import Location


def put(location: Location, *manifests: Manifest) -> None:
    """Commits with files of 10 bytes in the place of blocks and bases."""
    for manifest in manifests:
        for name in manifest_file_names(manifest):
            location.write(name, [bytes(10)])
        location.write(manifest_name(manifest.at), [encode_manifest(manifest)])


@pytest.mark.system
def test_checkpoints_are_listed_newest_last_with_their_sizes(location: Location) -> None:
    put(
        location,
        make_manifest(3),
        make_manifest(1),
        make_manifest(2),
        make_manifest(5, [chain(0, 3, [4, 5])]),
    )
    location.write(
        "snapshots/good.snapshot", [encode_snapshot(Snapshot("good", 1, make_manifest(2)))]
    )
    checkpoints = CheckpointCatalog(location).checkpoints()
    assert [checkpoint.at.epoch for checkpoint in checkpoints] == [1, 2, 3, 5]
    assert [checkpoint.bytes_to_read for checkpoint in checkpoints] == [20, 40, 60, 30]
    assert [checkpoint.pinned_by for checkpoint in checkpoints] == [(), ("good",), (), ()]
    assert [checkpoint.missing_files for checkpoint in checkpoints] == [0] * 4
    assert [checkpoint.shards for checkpoint in checkpoints] == [2, 2, 2, 1]
    assert checkpoints[1].rows == 5
    location.delete([block_name(1, Cursor(1, 1))])
    checkpoints = CheckpointCatalog(location).checkpoints()
    assert [checkpoint.missing_files for checkpoint in checkpoints] == [1, 1, 1, 0]
    assert [checkpoint.bytes_to_read for checkpoint in checkpoints] == [10, 30, 50, 30]


@pytest.mark.system
def test_a_catalog_sees_new_and_deleted_checkpoints(location: Location) -> None:
    catalog = CheckpointCatalog(location)
    assert catalog.checkpoints() == []
    assert catalog.newest_intact() is None
    put(location, make_manifest(1), make_manifest(2))
    assert [checkpoint.at.epoch for checkpoint in catalog.checkpoints()] == [1, 2]
    location.delete([manifest_name(Cursor(1, 1))])
    assert [checkpoint.at.epoch for checkpoint in catalog.checkpoints()] == [2]


@pytest.mark.system
def test_a_manifest_is_read_in_full(location: Location) -> None:
    put(location, make_manifest(1), make_manifest(2), make_manifest(2, generation=2))
    catalog = CheckpointCatalog(location)
    catalog.checkpoints()
    assert catalog.read(Cursor(2, 1)) == make_manifest(2)
    assert catalog.read_epoch(2) == make_manifest(2, generation=2)
    newest = catalog.newest_intact()
    assert newest == make_manifest(2, generation=2)
    assert newest.worker == b"\0worker"


@pytest.mark.system
def test_missing_epoch_error_suggests_the_nearest_checkpoint(location: Location) -> None:
    with pytest.raises(NoCheckpointError, match="none at all"):
        CheckpointCatalog(location).read_epoch(3)
    put(location, make_manifest(2), make_manifest(5), make_manifest(9))
    with pytest.raises(NoCheckpointError, match="the nearest are 2 and 5"):
        CheckpointCatalog(location).read_epoch(3)
    with pytest.raises(NoCheckpointError, match="the nearest is 9"):
        CheckpointCatalog(location).read(Cursor(12, 1))


@pytest.mark.system
def test_a_damaged_manifest_is_skipped_and_reported(location: Location) -> None:
    put(location, make_manifest(1), make_manifest(2), make_manifest(3))
    name = manifest_name(Cursor(3, 1))
    location.write(name, [location.read(name)[:-1]])
    catalog = CheckpointCatalog(location)
    assert [checkpoint.at.epoch for checkpoint in catalog.checkpoints()] == [1, 2]
    assert list(catalog.take_inventory().faults) == [name]
    assert catalog.newest_intact() == make_manifest(2)
    assert catalog.newest_cursor() == Cursor(3, 1)
    with pytest.raises(CorruptFileError):
        catalog.read(Cursor(3, 1))


@pytest.mark.system
def test_snapshot_is_the_fallback_for_a_missing_or_corrupt_manifest(location: Location) -> None:
    put(location, make_manifest(1), make_manifest(2))
    location.write(
        "snapshots/good.snapshot", [encode_snapshot(Snapshot("good", 1, make_manifest(2)))]
    )
    location.write(manifest_name(Cursor(2, 1)), [b"damaged"])
    catalog = CheckpointCatalog(location)
    assert [checkpoint.at.epoch for checkpoint in catalog.checkpoints()] == [1, 2]
    assert catalog.read_epoch(2) == make_manifest(2)
    location.delete([manifest_name(Cursor(2, 1))])
    assert catalog.read(Cursor(2, 1)) == make_manifest(2)
    assert catalog.newest_intact() == make_manifest(2)
    location.write("snapshots/good.snapshot", [b"damaged"])
    assert [checkpoint.at.epoch for checkpoint in catalog.checkpoints()] == [1]
    assert list(catalog.take_inventory().faults) == ["snapshots/good.snapshot"]


@pytest.mark.system
def test_the_newest_cursor_is_the_highest_of_any_file(location: Location) -> None:
    catalog = CheckpointCatalog(location)
    assert catalog.newest_cursor() == Cursor(0, 0)
    location.write(block_name(3, Cursor(7, 2)), [b"damaged"])
    assert catalog.newest_cursor() == Cursor(7, 2)
    location.write(base_name(3, Cursor(2, 5)), [b"damaged"])
    assert catalog.newest_cursor() == Cursor(7, 5)
    location.write(manifest_name(Cursor(9, 1)), [b"damaged"])
    location.write(lease_name(8), [b"damaged"])
    location.write("blocks/shard-0000/notes", [b"someone's"])
    assert catalog.newest_cursor() == Cursor(9, 8)


@pytest.mark.system
def test_late_commit_of_a_fenced_writer_sorts_as_older(location: Location) -> None:
    late = make_manifest(12, [chain(0, None, [12])])
    put(
        location,
        make_manifest(10),
        make_manifest(11, [chain(0, None, [11], 2)], generation=2),
        late,
    )
    assert [checkpoint.at for checkpoint in CheckpointCatalog(location).checkpoints()] == [
        (10, 1),
        (12, 1),
        (11, 2),
    ]
    assert newest_first([Cursor(12, 1), Cursor(11, 2)])[0] == Cursor(11, 2)
    newest = CheckpointCatalog(location).newest_intact()
    assert newest is not None
    assert newest.at == Cursor(11, 2)


def inventory(manifests: list[Manifest], bases: list[int] | None = None) -> Inventory:
    """Shard 0's files are all there."""
    chains = [manifest.shards[0] for manifest in manifests]
    blocks = {(0, at): 1 for shard in chains for at in shard.blocks}
    based = [shard.base for shard in chains if shard.base is not None]
    based += [Cursor(epoch, 1) for epoch in bases or []]
    return Inventory(
        blocks=blocks,
        bases=dict.fromkeys([(0, at) for at in based], 1),
        manifests={manifest.at: manifest for manifest in manifests},
    )


def one_shard(epoch: int, base: int | None, blocks: list[int]) -> Manifest:
    return make_manifest(epoch, [chain(0, base, blocks)])


def blocks(*epochs: int) -> set[str]:
    return {block_name(0, Cursor(epoch, 1)) for epoch in epochs}


def base_names(*epochs: int) -> set[str]:
    return {base_name(0, Cursor(epoch, 1)) for epoch in epochs}


HISTORY = [
    one_shard(2, None, [1, 2]),
    one_shard(3, 2, [3]),
    one_shard(5, 2, [3, 4, 5]),
    one_shard(6, 5, [6]),
]


@pytest.mark.parametrize(
    ("damaged", "expected"),
    [
        (set(), (5, [6])),
        (blocks(1, 2, 3), (5, [6])),  # not needed
        (base_names(5), (2, [3, 4, 5, 6])),
        (base_names(5, 2), (None, [1, 2, 3, 4, 5, 6])),
        (base_names(5) | blocks(2), (2, [3, 4, 5, 6])),
        (base_names(5) | blocks(4), None),
        (base_names(5, 2) | blocks(1), None),
        (blocks(6), None),
    ],
)
def test_corrupt_base_snapshot_falls_back_to_its_source_files(
    damaged: set[str], expected: tuple[int | None, list[int]] | None
) -> None:
    found = inventory(HISTORY).manifest_avoiding_damage(HISTORY[-1], damaged)
    if expected is None:
        assert found is None
    else:
        assert found == one_shard(6, *expected)


def test_a_missing_file_counts_as_damaged() -> None:
    whole = inventory(HISTORY)
    bases = {key: size for key, size in whole.bases.items() if key != (0, Cursor(5, 1))}
    found = dataclasses.replace(whole, bases=bases).manifest_avoiding_damage(HISTORY[-1], set())
    assert found == one_shard(6, 2, [3, 4, 5, 6])


def test_base_snapshot_replaces_earlier_corrupt_blocks() -> None:
    history = [one_shard(6, None, [1, 2, 3, 4, 5, 6])]
    found = inventory(history, bases=[2, 4]).manifest_avoiding_damage(history[0], blocks(1, 3))
    assert found == one_shard(6, 4, [5, 6])
    assert inventory(history, bases=[2, 4]).manifest_avoiding_damage(history[0], blocks(5)) is None
    at_the_end = inventory(history, bases=[6]).manifest_avoiding_damage(history[0], blocks(6))
    assert at_the_end == one_shard(6, 6, [])


def test_chains_with_a_different_shard_count_are_not_used_as_fallback() -> None:
    two = make_manifest(5, [chain(0, None, [4, 5]), chain(1, None, [4, 5])])
    whole = inventory([two, one_shard(6, 5, [6])])
    assert whole.manifest_avoiding_damage(one_shard(6, 5, [6]), base_names(5)) is None


def test_newest_intact_checkpoint_avoids_corrupt_files() -> None:
    found = inventory(HISTORY)
    for damaged, epoch in [
        (set(), 6),
        (blocks(6), 5),
        (blocks(6, 5), 5),
        (blocks(6, 5) | base_names(5), 3),
        (blocks(3) | base_names(5), 2),
        (blocks(3) | base_names(2), 6),
        (blocks(3, 6) | base_names(2), 5),
    ]:
        whole = found.newest_intact(damaged)
        assert whole is not None
        if damaged == blocks(3, 6) | base_names(2):
            assert whole.shards[0] == ShardChain(0, Cursor(5, 1), (), {"p0": 100})
        assert whole.at.epoch == epoch, damaged
    assert found.newest_intact(blocks(1, 3, 6) | base_names(2, 5)) is None


def test_long_chains_are_walked_without_recursion() -> None:
    history = [
        one_shard(4000, 2000, list(range(2001, 4001))),
        one_shard(2000, None, list(range(1, 2001))),
    ]
    found = inventory(history).manifest_avoiding_damage(history[0], base_names(2000))
    assert found is not None
    assert len(found.shards[0].blocks) == 4000


def base_only_manifest(epoch: int, generation: int = 1) -> Manifest:
    """Return a checkpoint that needs only a base snapshot."""
    at = Cursor(epoch, generation)
    return dataclasses.replace(make_manifest(1), at=at, shards=(ShardChain(0, at, (), {}),))


def test_a_poll_lists_only_the_last_manifests(tmp_path, monkeypatch) -> None:
    location = open_location(str(tmp_path))
    poller, listings = NewestCheckpointPoller(location), []
    assert poller.poll() is None
    put(location, *map(base_only_manifest, range(1, 21)))
    assert poller.poll().at.epoch == 20
    list_all = location.list

    def list_after(folder, name):
        listings.append([info for info in list_all(folder) if info.name > name])
        return listings[-1]

    monkeypatch.setattr(location, "list_after", list_after)
    monkeypatch.setattr(location, "list", None)
    assert poller.poll().at.epoch == 20
    put(location, base_only_manifest(25))
    assert poller.poll().at.epoch == 25
    # The successor's first checkpoint sorts before the last one of the replaced writer.
    put(location, base_only_manifest(21, 2))
    assert poller.poll().at == poller.poll().at == Cursor(21, 2)
    assert list(map(len, listings)) == [8, 9, 9, 9]


def test_a_poll_notices_damage_repair_and_a_replaced_store(tmp_path) -> None:
    location = open_location(str(tmp_path))
    put(location, *map(base_only_manifest, range(1, 13)))
    poller, lost = NewestCheckpointPoller(location), base_name(0, Cursor(12, 1))
    assert poller.poll().at.epoch == 12
    location.delete([lost])
    assert poller.poll([lost]).at.epoch == poller.poll().at.epoch == 11
    put(location, base_only_manifest(12))
    assert poller.poll().at.epoch == 12
    location.write(manifest_name(Cursor(13, 1)), [b"damaged"])
    assert poller.poll().at.epoch == 12
    put(location, base_only_manifest(14))
    assert poller.poll().at.epoch == 14
    location.delete([info.name for info in location.list()])
    assert poller.poll() is None
    put(location, base_only_manifest(1))
    assert poller.poll().at.epoch == 1


def test_a_second_poller_of_a_remote_store_lists_it_once(tmp_path, monkeypatch) -> None:
    location, listed = open_location(str(tmp_path)), []
    monkeypatch.setattr(location, "is_local", False)
    put(location, base_only_manifest(1), base_only_manifest(2))
    NewestCheckpointPoller(location).poll()
    list_all = location.list
    monkeypatch.setattr(location, "list", lambda folder: listed.append(folder) or list_all(folder))
    assert NewestCheckpointPoller(location).poll().at.epoch == 2
    assert listed == ["commits"]


def test_polls_avoid_full_listings_despite_concurrent_commits(tmp_path, monkeypatch) -> None:
    location, epochs, folders = open_location(str(tmp_path)), iter(range(21, 99)), []
    put(location, *map(base_only_manifest, range(1, 21)))
    poller, list_all = NewestCheckpointPoller(location), location.list

    def list_after(folder, name):
        listed = [info for info in list_all(folder) if info.name > name]
        put(location, base_only_manifest(next(epochs)))
        return listed

    monkeypatch.setattr(location, "list_after", list_after)
    assert poller.poll().at.epoch == 21
    monkeypatch.setattr(location, "list", lambda folder: folders.append(folder) or list_all(folder))
    assert [poller.poll().at.epoch for _ in range(3)] == [21, 22, 23]
    assert folders == []


def test_a_poll_follows_a_replaced_store_whose_newest_name_sorts_first(tmp_path) -> None:
    location = open_location(str(tmp_path))
    put(location, *map(base_only_manifest, range(1, 21)))
    poller = NewestCheckpointPoller(location)
    assert poller.poll().at.epoch == 20
    location.delete([info.name for info in location.list()])
    put(location, base_only_manifest(15), base_only_manifest(2, 2))
    assert poller.poll().at == Cursor(2, 2)
    put(location, base_only_manifest(3, 2))
    assert poller.poll().at == Cursor(3, 2)


def test_the_manifests_of_a_catalog_share_their_common_parts_in_memory(tmp_path):
    store = open_location(str(tmp_path))
    for made in map(make_manifest, (1, 2)):
        store.write(manifest_name(made.at), [encode_manifest(made)])
    first, second = CheckpointCatalog(store).take_inventory().oldest_first()
    assert first.description is second.description
    assert first.shards[0].blocks[0] is second.shards[0].blocks[0]


def test_an_inventory_decodes_only_the_snapshots_that_have_changed(tmp_path, monkeypatch):
    store = open_location(str(tmp_path))
    put(store, make_manifest(1), make_manifest(2))

    def name_checkpoint(name, epoch):
        snapshot = Snapshot(name, 1, make_manifest(epoch))
        store.write(f"snapshots/{name}.snapshot", [encode_snapshot(snapshot)])

    for name in "abc":
        name_checkpoint(name, 1)
    catalog = CheckpointCatalog(store)
    catalog.take_inventory()

    decode = Mock(wraps=decode_snapshot)
    monkeypatch.setattr("trilith.ps.store.catalog.decode_snapshot", decode)
    name_checkpoint("b", 2)
    store.delete(["snapshots/c.snapshot"])
    for _ in range(3):
        assert catalog.take_inventory().pins == {"a": Cursor(1, 1), "b": Cursor(2, 1)}
    assert decode.call_count == 1
    assert [catalog.has_snapshot(name) for name in "abc"] == [True, True, False]
