"""Using an older checkpoint in place of a damaged one gives one warning, and pruning gives none."""

from dataclasses import replace

import pytest

from tests.ps.store.manifests import chain, make_manifest
from tests.ps.store.test_catalog import base_only_manifest, put
from trilith.base.clock import SystemClock
from trilith.base.units import WarningMessage
from trilith.job.opening.base_models import StoredBases
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog, NewestCheckpointPoller, find_manifest
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.names import BLOCKS, base_name, block_name, manifest_name
from trilith.ps.store.opening import open_location

BLOCK = block_name(0, Cursor(2, 1))
NEWEST = manifest_name(Cursor(3, 1))


@pytest.fixture
def store(tmp_path):
    """Return a store with three checkpoints, which are 1,000 records and 10 seconds apart."""
    location = open_location(str(tmp_path))
    for epoch in (1, 2, 3):
        chains = [chain(0, None, range(1, epoch + 1))]
        manifest = make_manifest(epoch, chains, created_us=epoch * 10**7)
        put(location, replace(manifest, positions={"p0": epoch * 1_000}))
    return location


@pytest.mark.parametrize(
    ("missing", "corrupt", "loss"),
    [
        ([BLOCK], [], "checkpoint 1, which lacks 2,000 records (it was saved 20.0 s earlier)"),
        ([], [NEWEST], "checkpoint 2, which lacks all training after 1970-01-01 00:00:20"),
        ([BLOCK], [NEWEST], "checkpoint 1, which lacks at least 1,000 records"),
    ],
)
def test_the_warning_names_the_files_the_checkpoints_and_the_loss(store, missing, corrupt, loss):
    store.delete(missing)
    for name in corrupt:
        store.write(name, [b"damaged"])

    warnings = []
    find_manifest(store, None, warnings.append)
    [warning] = warnings
    assert isinstance(warning, WarningMessage)
    for part in ("checkpoint 3 of", *missing, *corrupt, loss):
        assert part in warning


def test_a_poller_warns_once_about_a_corrupt_block(store, caplog):
    poller = NewestCheckpointPoller(store)
    assert poller.poll([BLOCK]).at.epoch == poller.poll([BLOCK]).at.epoch == 1
    [warning] = caplog.messages
    assert f"{BLOCK} is damaged" in warning


def test_a_damaged_snapshot_of_a_base_model_is_reported_once(store, caplog):
    create_snapshot(CheckpointCatalog(store), "monday", Cursor(1, 1), now_us=1)
    store.write("snapshots/tuesday.snapshot", [b"damaged"])

    bases = StoredBases(None, store.url, SystemClock(), poll_every_s=1.0)
    assert bases.snapshots() == bases.snapshots()
    [warning] = caplog.messages
    assert "tuesday.snapshot" in warning
    assert "monday (checkpoint 1)" in warning


def test_a_file_with_a_substitute_gives_no_warning(store):
    store.write(base_name(0, Cursor(2, 1)), [bytes(10)])
    store.delete([BLOCK])
    assert find_manifest(store, None, pytest.fail).at.epoch == 3


def test_pruning_during_a_listing_causes_no_fallback(store, monkeypatch):
    put(store, base_only_manifest(4))
    to_prune = [5, 4]
    list_folder = store.list

    def prune_and_list(folder=""):
        if folder == BLOCKS and to_prune:
            at = Cursor(to_prune.pop(), 1)
            put(store, base_only_manifest(at.epoch + 1))
            store.delete([manifest_name(at), base_name(0, at)])
        return list_folder(folder)

    monkeypatch.setattr(store, "list", prune_and_list)
    assert CheckpointCatalog(store).newest_intact(warn=pytest.fail).at.epoch == 6
