"""What ps-admin changes in a store on which no job runs."""

from __future__ import annotations

import json
import shutil
from typing import TYPE_CHECKING, NoReturn

import pytest

from tests.cli.admin.commands import run
from tests.cluster.admin.stores import make_store
from tests.ps.store.models import pull_all, rows_of, specs
from trilith.base.clock import SystemClock
from trilith.base.errors import StoreUnavailableError
from trilith.cluster.admin.offline import changes
from trilith.ps.block.block import Cursor
from trilith.ps.store.backends.local import LocalLocation
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.location import UNFINISHED
from trilith.ps.store.names import block_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.settings import KeepSection

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system


@pytest.mark.system
def test_reshard_makes_a_checkpoint_of_the_same_model(tmp_path: Path) -> None:
    manifests = make_store(tmp_path, epochs=3)
    result = run("reshard", "--shards", 3, "--yes", "--json", "-t", tmp_path)
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert (found["shards_before"], found["shards_after"], found["epoch"]) == (2, 3, 4)
    assert found["generation"] == 2
    location = open_location(str(tmp_path))
    made = CheckpointCatalog(location).read(Cursor(4, 2))
    assert (made.worker, made.positions, made.rows) == (
        manifests[-1].worker,
        manifests[-1].positions,
        manifests[-1].rows,
    )
    two = restore_shards(location, manifests[-1], specs(2))
    three = restore_shards(location, made, specs(3))
    assert rows_of(three) == rows_of(two)
    assert pull_all(three) == pull_all(two)
    assert run("verify", "-t", tmp_path).exit_code == 0
    again = json.loads(run("reshard", "--shards", 2, "--yes", "--json", "-t", tmp_path).stdout)
    assert (again["shards_before"], again["epoch"], again["generation"]) == (3, 5, 3)
    assert run("reshard", "--shards", 0, "--yes", "-t", tmp_path).exit_code == 2


def test_prune_respects_its_retention_limits(tmp_path: Path) -> None:
    make_store(tmp_path, epochs=4)
    result = run("prune", "--keep-checkpoints", 2, "--yes", "-t", tmp_path)
    assert result.exit_code == 0, result.output
    assert "deleted 2 checkpoints (epochs 1 to 2)" in result.output
    left = json.loads(run("list", "-t", tmp_path, "--json").stdout)["checkpoints"]
    assert [checkpoint["epoch"] for checkpoint in left] == [3, 4]
    assert run("verify", "-t", tmp_path).exit_code == 0
    kept = run("prune", "--keep-age", "1h", "--keep-bytes", "20GiB", "--dry-run", "-t", tmp_path)
    assert kept.output == "would delete 0 checkpoints and 0 files, 0 B\n"
    pruned = run("prune", "--keep-bytes", "1", "--yes", "-t", tmp_path)
    assert "deleted 1 checkpoint (epoch 3) and " in pruned.output


def test_prune_frees_space_for_its_lease_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_store(tmp_path, epochs=7)
    create, oldest = LocalLocation.create, min((tmp_path / "commits").iterdir())

    def create_unless_full(location: LocalLocation, name: str, data: bytes) -> bool:
        if oldest.exists():
            raise StoreUnavailableError("the disk is full")
        return create(location, name, data)

    monkeypatch.setattr(LocalLocation, "create", create_unless_full)
    result = run("prune", "--keep-checkpoints", 2, "--yes", "-t", tmp_path)
    assert "deleted 5 checkpoints (epochs 1 to 5)" in result.output
    assert run("verify", "-t", tmp_path).exit_code == 0


def test_prune_deletes_nothing_of_a_running_job_if_taking_the_lease_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_store(tmp_path, epochs=7)
    location = open_location(str(tmp_path))

    def time_out(*_: object, **__: object) -> None:
        raise StoreUnavailableError("no response")

    with changes.hold_lease(location, "job", above=0):
        monkeypatch.setattr(changes, "acquire_lease", time_out)
        with pytest.raises(StoreUnavailableError):
            changes.prune(location, KeepSection.only(2), dry_run=False, clock=SystemClock())
    assert len(CheckpointCatalog(location).checkpoints()) == 7


def test_prune_counts_the_bytes_of_leftovers(tmp_path: Path) -> None:
    make_store(tmp_path, epochs=2)
    (tmp_path / f"{block_name(0, Cursor(3, 1))}{UNFINISHED}1-0").write_bytes(bytes(5_000))
    for how in ("--dry-run", "--yes"):
        result = run("prune", how, "-t", tmp_path)
        assert "0 checkpoints and 1 file, 5 KiB\n" in result.output


@pytest.mark.parametrize("url", ["folder", "file"])
def test_export_is_a_standalone_store(tmp_path: Path, url: str) -> None:
    manifests = make_store(tmp_path / "store", epochs=3)
    run("snapshot", "export", "2", tmp_path / "x", "-t", tmp_path / "store")
    copy = tmp_path / "copy"
    to = copy if url == "folder" else f"file://{copy}"
    result = run("snapshot", "export", 2, to, "-t", tmp_path / "store", "--json")
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert (found["epoch"], found["generation"], found["destination"]) == (2, 1, str(copy))
    shutil.rmtree(tmp_path / "store")
    result = run("verify", "-t", copy)
    assert result.exit_code == 0, result.output
    assert "1 of 1 checkpoints can be restored" in result.output
    location = open_location(str(copy))
    made = CheckpointCatalog(location).read_epoch(2)
    assert made == manifests[1]
    assert restore_shards(location, made, specs(2))
    again = run("snapshot", "export", 2, copy, "-t", tmp_path / "x")
    assert again.exit_code == 2
    assert "is not empty: it has commits/" in again.stderr


@pytest.mark.parametrize("place", ["store", "store/copy", "store/blocks", "full", "file"])
def test_an_export_goes_only_into_a_new_folder_outside_of_stores(
    tmp_path: Path, place: str
) -> None:
    make_store(tmp_path / "store")
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter.txt").write_text("dear reader")
    (tmp_path / "file").write_text("dear reader")
    before = {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")}
    result = run("snapshot", "export", 2, tmp_path / place, "-t", tmp_path / "store")
    assert result.exit_code in (1, 2), result.output
    assert str(tmp_path / place) in result.stderr
    assert {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")} == before


def test_an_interrupted_export_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_store(tmp_path / "store", epochs=2)
    command = ["snapshot", "export", 2, tmp_path / "copy", "-t", tmp_path / "store"]

    def full(*_: object) -> NoReturn:
        raise StoreUnavailableError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr("trilith.cluster.admin.offline.changes.encode_manifest", full)
        result = run(*command)
        assert result.exit_code == 1
        assert "the disk is full" in result.stderr
    assert json.loads(run("list", "-t", tmp_path / "copy", "--json").stdout) == {"checkpoints": []}
    assert run(*command).exit_code == 0


def test_offline_snapshot_uses_the_newest_checkpoint(tmp_path: Path) -> None:
    make_store(tmp_path, epochs=2)
    result = run("snapshot", "create", "week-1", "--json", "-t", tmp_path)
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert (found["epoch"], found["pinned_by"]) == (2, "week-1")
    result = run("snapshot", "create", "back", "--epoch", "1", "--json", "-t", tmp_path)
    assert json.loads(result.stdout)["epoch"] == 1
    assert run("snapshot", "create", "last-good", "-t", tmp_path).exit_code == 2
    assert run("snapshot", "create", "x", "-t", tmp_path / "nothing").exit_code == 2


def test_snapshot_delete(tmp_path: Path) -> None:
    make_store(tmp_path, epochs=2)
    create_snapshot(CheckpointCatalog(open_location(str(tmp_path))), "v1", Cursor(1, 1), now_us=5)
    result = run("snapshot", "delete", "v1", "--yes", "--json", "-t", tmp_path)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout) == {"dry_run": False, "snapshot": "v1", "epoch": 1}
    for how in ("--dry-run", "--yes"):
        result = run("snapshot", "delete", "v1", how, "-t", tmp_path)
        assert "has no snapshot 'v1'; it has " in result.stderr
    assert result.exit_code == 1
    assert "has no snapshot 'v1'" in result.stderr
    result = run("snapshot", "delete", "../x", "--yes", "-t", tmp_path)
    assert result.exit_code in (1, 2)
