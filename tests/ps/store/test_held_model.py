"""Readers of a store avoid a model that the guard holds back."""

import pytest

from tests.ps.store.manifests import chain, make_manifest
from trilith.base.errors import NoCheckpointError
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.lifecycle.held_model import (
    StoreHold,
    default_version,
    read_store_hold,
    warn_if_held,
)
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.names import LAST_GOOD, manifest_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.verdict import GuardVerdict, accept_verdict, write_verdict

GOOD = Cursor(1, 1)


@pytest.fixture
def store(tmp_path):
    """A store whose guard has an alarm, but has not saved a last good checkpoint."""
    location = open_location(str(tmp_path))
    manifest = make_manifest(1, [chain(0, 1, ())])
    location.write(manifest_name(manifest.at), [encode_manifest(manifest)])
    for name in manifest_file_names(manifest):
        location.write(name, [b""])
    write_verdict(location, GuardVerdict(("bad data",), since_us=1))
    return location


def test_without_a_good_checkpoint_there_is_no_default(store):
    assert read_store_hold(store) == StoreHold(None)
    with pytest.raises(NoCheckpointError, match="known to be good"):
        default_version(store, print)


def test_the_last_good_checkpoint_is_the_default_until_the_data_is_accepted(store):
    create_snapshot(CheckpointCatalog(store), LAST_GOOD, GOOD, now_us=1)
    assert (read_store_hold(store), default_version(store, print)) == (StoreHold(GOOD), LAST_GOOD)
    accept_verdict(store)
    assert (read_store_hold(store), default_version(store, print)) == (None, None)


@pytest.mark.parametrize(("epoch", "warnings"), [(1, 0), (2, 1)])
def test_only_a_checkpoint_after_the_last_good_one_causes_a_warning(store, epoch, warnings):
    create_snapshot(CheckpointCatalog(store), LAST_GOOD, GOOD, now_us=1)
    messages = []
    warn_if_held(store, Cursor(epoch, 1), messages.append)
    assert len(messages) == warnings
