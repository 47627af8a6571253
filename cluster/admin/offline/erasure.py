"""Erase the deleted IDs from all files of a stopped job's store, or from a copy of a checkpoint (docs/design/state.md#erasure)."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, ForeignFileError, StoreError
from trilith.cluster.admin.offline.deleted_keys import find_deleted_keys, keys_to_omit
from trilith.engine.checkpoint_store import without_deleted_groups
from trilith.engine.saved_ids import erase_saved_ids
from trilith.model.recent_examples import read_intact_examples, write_recent_examples
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.manifest import decode_manifest, encode_manifest, encode_snapshot
from trilith.ps.store.merging.erasure import RowFile, row_files, write_base_without
from trilith.ps.store.names import BASES, BLOCKS, MANIFESTS, SNAPSHOTS, snapshot_file_name
from trilith.ps.store.records.deletions import FIRST_EPOCH

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import U64
    from trilith.ps.deletions import Deletions
    from trilith.ps.features import Features
    from trilith.ps.store.inventory import Inventory
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

# Only the holder of the lease writes to these folders, so an unfinished file in them is left from a crash.
_CHECKPOINT_FOLDERS = (f"{BASES}/", f"{BLOCKS}/", f"{MANIFESTS}/")


def erase_deleted_ids(
    location: Location, deletions: Deletions, on_progress: Callable[[], None]
) -> bool:
    """Rewrite each file that holds a deleted ID. Return False if some kinds of rows could not be searched.

    The caller must hold the store's lease, and must have saved `deletions`. Every file is replaced atomically and
    every checkpoint stays valid, so the call can be repeated after a crash. Raises StoreError.
    """
    catalog = CheckpointCatalog(location)
    inventory = catalog.take_inventory()
    newest = inventory.oldest_first()[-1]

    erase_saved_ids(location, newest.description.features, deletions.ids)
    write_recent_examples(location, read_intact_examples(location))  # reading applies the list
    unfinished = (info.name for info in location.list_unfinished())
    location.delete([name for name in unfinished if name.startswith(_CHECKPOINT_FOLDERS)])

    try:
        _erase_metric_groups(catalog, inventory, deletions.ids, on_progress)
        are_complete = [
            _erase_rows(location, manifest, files, deletions.as_of(FIRST_EPOCH), on_progress)
            for manifest, files in _files_by_model(inventory)
        ]
    except (CorruptFileError, ForeignFileError) as error:
        raise StoreError(
            f"the deletion is saved, but a file that may hold the IDs cannot be rewritten: {error}. "
            "Delete the files that ps-admin verify reports, and repeat the command"
        ) from error
    return all(are_complete)


def copy_without_deleted(
    source: Location,
    manifest: Manifest,
    destination: Location,
    deletions: Deletions,
    on_progress: Callable[[], None],
) -> Manifest:
    """Write a checkpoint's shards to another store without the deleted IDs, and return the copy's manifest."""
    keys = keys_to_omit(source, manifest, on_progress)
    chains = []
    for chain in manifest.shards:
        if row_files([chain]):
            write_base_without(source, chain, destination, keys, on_progress)
            chain = replace(chain, base=chain.cursor, blocks=())
        chains.append(chain)
    return _without_metric_groups(replace(manifest, shards=tuple(chains)), deletions.ids)


def _without_metric_groups(manifest: Manifest, ids: Mapping[str, U64]) -> Manifest:
    """Return a manifest whose metrics have no group for a deleted ID, or `manifest` itself if it has none."""
    if not (manifest.worker and ids):
        return manifest
    worker = without_deleted_groups(manifest.worker, ids)
    # Encoding alone changes the bytes that an earlier release wrote, so compare two new encodings.
    is_unchanged = worker == without_deleted_groups(manifest.worker, {})
    return manifest if is_unchanged else replace(manifest, worker=worker)


def _erase_metric_groups(
    catalog: CheckpointCatalog,
    inventory: Inventory,
    ids: Mapping[str, U64],
    on_progress: Callable[[], None],
) -> None:
    """Rewrite the manifests and the snapshots, whose metrics may be grouped by original IDs."""
    location = catalog.location
    for name, fault in inventory.faults.items():
        if name.startswith(f"{SNAPSHOTS}/"):  # a damaged manifest raises below
            raise CorruptFileError(name, fault)

    for info in inventory.manifest_files.values():
        manifest = decode_manifest(location.read(info.name), info.name)
        erased = _without_metric_groups(manifest, ids)
        if erased is not manifest:
            location.write(info.name, [encode_manifest(erased)])
        on_progress()

    for snapshot in catalog.snapshots():
        erased = _without_metric_groups(snapshot.manifest, ids)
        if erased is not snapshot.manifest:
            encoded = encode_snapshot(replace(snapshot, manifest=erased))
            location.write(snapshot_file_name(snapshot.name), [encoded])


def _files_by_model(inventory: Inventory) -> list[tuple[Manifest, set[RowFile]]]:
    """Group the files by the features that wrote them, and return each group with its newest complete checkpoint.

    After a reset, a slot may belong to another feature, so the keys of one group would match innocent rows of another.
    """
    stored = {RowFile(shard, at, is_base=True) for shard, at in inventory.bases}
    stored |= {RowFile(shard, at, is_base=False) for shard, at in inventory.blocks}

    newest: dict[Features | None, Manifest] = {}
    files: dict[Features | None, set[RowFile]] = defaultdict(set)
    for manifest in inventory.oldest_first():
        features = manifest.description.features
        files[features] |= row_files(manifest.shards) & stored
        if features not in newest or not inventory.missing_files(manifest):
            newest[features] = manifest

    # A file that no checkpoint lists is from a recent compaction or an unfinished checkpoint.
    files[features] |= stored.difference(*files.values())
    return [(newest[features], files[features]) for features in files]


def _erase_rows(
    location: Location,
    manifest: Manifest,
    files: set[RowFile],
    deletions: Deletions,
    on_progress: Callable[[], None],
) -> bool:
    """Erase the deleted IDs' rows from the files of one model, and return whether all kinds were searched."""
    found = find_deleted_keys(location, manifest, sorted(files), deletions, on_progress)
    # The own rows go last, because a repeated search needs the histories among them.
    for keys in filter(len, (found.combined, found.own)):
        for file in sorted(files):
            file.erase(location, keys, on_progress)
            on_progress()
    return found.is_complete
