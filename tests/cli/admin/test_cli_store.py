"""What ps-admin reads in a store itself, whether a job runs on it or not."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.cli.admin.commands import run
from tests.cluster.admin.job import STORE
from tests.cluster.admin.stores import SmallJob, make_store
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.names import block_name
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cluster.admin.job import RecordingJob
    from trilith.cluster.admin.server import AdminServer


@pytest.mark.system
def test_a_folder_that_is_not_a_store_is_neither_read_nor_changed(tmp_path: Path) -> None:
    for command in (
        ["list"],
        ["verify"],
        ["diff", "1", "2"],
        ["prune", "--yes"],
        ["reshard", "--shards", "2", "--yes"],
        ["inspect", "fid", "1:2"],
        ["snapshot", "export", "1", str(tmp_path / "copy")],
        ["snapshot", "delete", "x", "--yes"],
    ):
        result = run(*command, "-t", tmp_path / "clicsk")
        assert result.exit_code == 2, command
        assert "is not a store: nothing was ever written there" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("store")
    make_store(path, epochs=4)
    catalog = CheckpointCatalog(open_location(str(path)))
    create_snapshot(catalog, "v1", Cursor(2, 1), now_us=5)
    return path


@pytest.mark.system
class TestOneStore:
    """A store of four checkpoints, the second a snapshot; no job runs, no test changes it."""

    def test_list_command_on_a_store(self, store: Path) -> None:
        for command in (["list"], ["snapshot", "list"]):
            result = run(*command, "-t", store)
            assert result.exit_code == 0, result.output
            assert "v1" in result.output
            checkpoints = json.loads(run(*command, "-t", store, "--json").stdout)["checkpoints"]
            assert [checkpoint["epoch"] for checkpoint in checkpoints] == [1, 2, 3, 4]
            assert [checkpoint["pinned_by"] for checkpoint in checkpoints] == [
                None,
                "v1",
                None,
                None,
            ]
            assert checkpoints[3]["positions"] == {"p": 8}
            assert checkpoints[3]["shards"] == 2
            assert checkpoints[3]["aligned"] is True
            assert checkpoints[0]["bytes_to_read"] < checkpoints[3]["bytes_to_read"]

    def test_verify_command_on_a_store(self, store: Path) -> None:
        result = run("verify", "-t", store)
        assert result.exit_code == 0, result.output
        assert "4 of 4 checkpoints can be restored" in result.output
        found = json.loads(run("snapshot", "verify", "-t", store, "--json").stdout)
        assert [checkpoint["restorable"] for checkpoint in found["checkpoints"]] == [True] * 4
        assert (found["newest_restorable_epoch"], found["damaged"]) == (4, [])
        for which in ("3", "v1"):
            found = json.loads(run("verify", which, "-t", store, "--json").stdout)
            assert [checkpoint["epoch"] for checkpoint in found["checkpoints"]] == [
                int(which[-1]) + (which == "v1")
            ]

    def test_inspect_command_on_a_store(self, store: Path) -> None:
        slot = json.loads(run("inspect", "slot", 1, "-t", store, "--json").stdout)["slots"][0]
        assert slot["rows"] > 0
        assert len(slot["examples"]) == min(10, slot["rows"])
        example = slot["examples"][0]
        result = run("inspect", "fid", f"1:{example['identity']}", "-t", store, "--json")
        assert json.loads(result.stdout)["rows"] == [example]
        result = run("inspect", "fid", example["fid"], "-t", store)
        assert result.exit_code == 0, result.output
        assert f"1:{example['identity']}" in result.output
        assert "slot 1 of factors" in run("inspect", "slot", 1, "-t", store).output
        before = json.loads(run("inspect", "slot", 1, "-t", store, "--at", "v1", "--json").stdout)
        assert before["slots"][0]["rows"] < slot["rows"]
        assert run("inspect", "fid", "1:2", "--table", "x", "-t", store).exit_code == 2
        assert "no table has that slot" in run("inspect", "slot", 9, "-t", store).output
        result = run("inspect", "slot", "user", "-t", store)
        assert (result.exit_code, "'user' is not a feature" in result.stderr) == (2, True)

    def test_expired_rows_are_counted_but_not_deleted(self, store: Path) -> None:
        found = json.loads(run("expire", "--dry-run", "-t", store, "--json").stdout)
        assert found["dry_run"] is True
        assert found["rows_expired"].keys() == {"factors", "linear", "unused"}
        assert run("expire", "--yes", "-t", store).exit_code == 3

    def test_diff_command_on_a_store(self, store: Path) -> None:
        result = run("diff", "v1", "4", "-t", store)
        assert result.exit_code == 0, result.output
        assert "epoch 2 to 4" in result.output
        assert "factors" in result.output
        found = json.loads(run("diff", "v1", "4", "-t", store, "--json").stdout)
        assert (found["before_epoch"], found["after_epoch"]) == (2, 4)
        assert found["positions"] == {"p": [4, 8]}
        tables = {table["table"]: table for table in found["tables"]}
        assert tables["linear"]["added"] > 0
        same = json.loads(run("diff", "4", "4", "-t", store, "--json").stdout)
        assert {table["changed"] for table in same["tables"]} == {0}

    @pytest.mark.parametrize("which", ["9", "nosuch", "-1", "²"])
    def test_unknown_checkpoint_is_reported(self, store: Path, which: str) -> None:
        result = run("verify", "-t", store, "--json", "--", which)
        assert result.exit_code == 1
        assert json.loads(result.stdout)["error"] == "NoCheckpointError"
        assert "it has epochs 1 to 4, and snapshots v1 (see ps-admin list)" in result.stderr

    def test_dry_runs_and_rejections_change_nothing(self, store: Path) -> None:
        before = {file: file.read_bytes() for file in store.rglob("*") if file.is_file()}
        for command in (
            ["prune", "--keep-checkpoints", "1"],
            ["reshard", "--shards", "3"],
            ["snapshot", "delete", "v1"],
        ):
            result = run(*command, "--dry-run", "-t", store)
            assert result.exit_code == 0, result.output
            assert "would" in result.output
            assert json.loads(run(*command, "--dry-run", "--json", "-t", store).stdout)["dry_run"]
            result = run(*command, "-t", store)
            assert result.exit_code == 4
            assert "nothing was done" in result.stderr
        found = json.loads(
            run("prune", "--keep-checkpoints", 1, "--dry-run", "--json", "-t", store).stdout
        )
        assert found["checkpoints"] == [1, 3]
        found = json.loads(run("reshard", "--shards", 3, "--dry-run", "--json", "-t", store).stdout)
        assert (found["shards_before"], found["shards_after"], found["epoch"]) == (2, 3, 5)
        assert found["rows"] > 0
        after = {file: file.read_bytes() for file in store.rglob("*") if file.is_file()}
        assert after == before


@pytest.mark.system
def test_corruption_exits_with_code_5_and_names_the_file(tmp_path: Path) -> None:
    make_store(tmp_path, epochs=3)
    block = tmp_path / block_name(1, Cursor(3, 1))
    data = bytearray(block.read_bytes())
    data[len(data) // 2] ^= 1
    block.write_bytes(data)
    (tmp_path / "notes.txt").write_text("not mine", encoding="utf-8")
    result = run("verify", "-t", tmp_path)
    assert result.exit_code == 5
    assert "2 of 3 checkpoints can be restored, the newest of them epoch 2" in result.output
    assert f"{block_name(1, Cursor(3, 1))}: " in result.output
    assert "1 file does not belong to the store: notes.txt" in result.output
    result = run("verify", "-t", tmp_path, "--json")
    assert result.exit_code == 5
    found = json.loads(result.stdout)
    assert [damaged["name"] for damaged in found["damaged"]] == [block_name(1, Cursor(3, 1))]
    assert found["newest_restorable_epoch"] == 2
    assert found["foreign"] == ["notes.txt"]
    assert run("verify", "2", "-t", tmp_path).exit_code == 0
    assert run("verify", "3", "-t", tmp_path).exit_code == 5
    assert run("diff", "2", "3", "-t", tmp_path).exit_code == 5
    copy = tmp_path.with_name(f"{tmp_path.name}-copy")
    assert run("snapshot", "export", 3, copy, "-t", tmp_path).exit_code == 5


@pytest.mark.system
def test_the_store_of_a_running_job_is_read_in_this_process(
    server: AdminServer, job: RecordingJob, tmp_path: Path
) -> None:
    make_store(tmp_path, epochs=2)
    job.state = replace(job.state, store=replace(STORE, url=str(tmp_path)))
    copy = tmp_path.with_name(f"{tmp_path.name}-copy")
    for command in (["verify"], ["diff", "1", "2"], ["snapshot", "export", "1", copy]):
        result = run(*command, "-t", server.address)
        assert result.exit_code == 0, result.output
    job.state = replace(job.state, store=replace(STORE, url="/no/such/folder"))
    result = run("verify", "-t", server.address)
    assert result.exit_code == 2
    assert "is a local folder on ranker-1, where the job runs" in result.stderr
    job.state = replace(job.state, store=None)
    result = run("verify", "-t", server.address)
    assert result.exit_code == 1
    assert "needs a checkpoint store" in result.stderr


@pytest.mark.system
def test_a_store_can_be_read_while_a_job_without_an_admin_service_runs(tmp_path: Path) -> None:
    writer = SmallJob(tmp_path)
    writer.train_and_checkpoint()
    assert run("list", "-t", tmp_path).exit_code == 0
    assert run("verify", "-t", tmp_path).exit_code == 0
    assert run("inspect", "slot", 1, "-t", tmp_path).exit_code == 0
    for command in (["prune", "--yes"], ["reshard", "--shards", "3", "--yes"]):
        result = run(*command, "-t", tmp_path, "--json")
        assert result.exit_code == 4
        assert json.loads(result.stdout)["error"] == "StoreInUseError"
        assert "is in use by clicks (process" in result.stderr
    writer.close()
