"""A store as the target of ps-admin: the job that holds its lease is asked."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.cli.admin.commands import heavy_imports, run
from tests.cluster.admin.stores import SmallJob, make_store
from tests.ports import refusing_address
from trilith.base.clock import ManualClock
from trilith.cluster.admin.offline import OfflineStore

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cluster.admin.job import RecordingJob
    from trilith.cluster.admin.server import AdminServer

pytestmark = pytest.mark.system


def test_command_is_sent_to_the_lease_holder(
    server: AdminServer, job: RecordingJob, tmp_path: Path
) -> None:
    writer = SmallJob(tmp_path, admin=server.address, secret=server.secret)
    result = run("status", "-t", tmp_path)
    assert result.exit_code == 0, result.output
    assert "clicks  training" in result.output
    assert run("snapshot", "list", "-t", tmp_path).exit_code == 0
    assert run("inspect", "fid", "1:5", "-t", tmp_path).exit_code == 0
    assert run("reshard", "--shards", 3, "--yes", "-t", f"file://{tmp_path}").exit_code == 0
    assert [call[0] for call in job.calls] == ["status", "checkpoints", "inspect_fid", "reshard"]
    writer.close()
    result = run("status", "-t", tmp_path)
    assert result.exit_code == 3
    assert f"no job runs on store {tmp_path}; it was last used by clicks (process" in result.stderr
    assert "ago. To start a job from it, run trilith train JOB.yaml" in result.stderr
    assert len(job.calls) == 4


def test_unreachable_job_exits_with_code_3(server: AdminServer, tmp_path: Path) -> None:
    writer = SmallJob(tmp_path, admin=server.address, secret=server.secret)
    server.stop()
    result = run("status", "-t", tmp_path, "--timeout", 5)
    assert result.exit_code == 3
    assert f"{server.address}: cannot reach the job" in result.stderr
    writer.close()


def test_job_without_an_admin_service_is_reported(tmp_path: Path) -> None:
    writer = SmallJob(tmp_path)
    result = run("pause", "training", "-t", tmp_path, "--json")
    assert result.exit_code == 3
    assert "is using store" in result.stderr
    assert "has no admin service; add admin: ... to its job file" in result.stderr
    assert json.loads(result.stdout)["error"] == "NoRunningJobError"
    writer.close()


def test_an_admin_service_on_the_loopback_of_another_machine_is_not_called(
    server: AdminServer, job: RecordingJob, tmp_path: Path
) -> None:
    writer = SmallJob(tmp_path, admin=server.address, secret=server.secret, elsewhere=True)
    result = run("status", "-t", tmp_path)
    assert result.exit_code == 3
    assert "is reachable on that machine only; run ps-admin there" in result.stderr
    assert job.calls == []
    writer.close()


@pytest.mark.parametrize(
    "command",
    [
        ["status"],
        ["top"],
        ["tables"],
        ["rollback", "1", "--skip", "p:1-2", "--yes"],
        ["restore", "1", "--yes"],
        ["failover", "0"],
        ["pause", "training"],
        ["resume", "training"],
        ["expire"],
    ],
    ids=" ".join,
)
def test_command_reports_that_it_needs_a_running_job(tmp_path: Path, command: list[str]) -> None:
    make_store(tmp_path, epochs=1)
    before = sorted(tmp_path.rglob("*"))
    result = run(*command, "-t", tmp_path)
    assert result.exit_code == 3
    assert f"no job runs on store {tmp_path}" in result.stderr
    assert ("JOB.yaml --from 1 to start it" in result.stderr) == (command[0] == "restore")
    assert "trilith train JOB.yaml" in result.stderr
    assert sorted(tmp_path.rglob("*")) == before


def test_command_waits_for_the_next_coordinator(
    server: AdminServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    SmallJob(tmp_path, admin=refusing_address(), dead=True, on_cluster=True)
    original, seen, successors = OfflineStore.restart_message, list[str | None](), list[SmallJob]()

    def look_and_take_over(store: OfflineStore) -> str | None:
        seen.append(original(store))
        if len(seen) == 1:
            successors.append(SmallJob(tmp_path, on_cluster=True, secret=server.secret))
        elif len(seen) == 2:
            successors[0].lease.renew(admin=server.address)
        return seen[-1]

    monkeypatch.setattr(OfflineStore, "restart_message", look_and_take_over)
    result = run("status", "-t", tmp_path)
    assert result.exit_code == 0, result.output
    assert "clicks  training" in result.output
    died, starts, last = seen
    assert "the coordinator of clicks has died" in str(died)
    assert "the coordinator of clicks is starting" in str(starts)
    assert last is None


def test_wait_for_a_replacement_coordinator_respects_the_timeout(
    tmp_path: Path,
) -> None:
    SmallJob(tmp_path, admin=refusing_address(), dead=True, on_cluster=True)
    result = run("status", "-t", tmp_path, "--timeout", 0.01)
    assert result.exit_code == 3
    assert (
        "if its head node is up; try again, or run the command that started the job"
        in result.stderr
    )


def test_command_does_not_wait_if_no_successor_is_expected(tmp_path: Path) -> None:
    """A job of one process that died, one of a cluster that ended in order, and one that has been dead for long."""
    store = OfflineStore.open(str(tmp_path))
    assert store.restart_message() is None
    SmallJob(tmp_path, admin=refusing_address(), dead=True)
    assert store.restart_message() is None
    ended = SmallJob(tmp_path, admin=refusing_address(), on_cluster=True)
    assert store.restart_message() is None  # it runs
    ended.close()
    assert store.restart_message() is None
    SmallJob(tmp_path, admin=refusing_address(), dead=True, on_cluster=True)
    assert store.restart_message() is not None
    later = ManualClock(store.clock.now_us() + 61_000_000)
    assert replace(store, clock=later).restart_message() is None


def test_folder_that_is_not_a_store_is_reported(tmp_path: Path) -> None:
    result = run("status", "-t", tmp_path / "clicsk")
    assert result.exit_code == 3
    assert "which is not a store: nothing was ever written there" in result.stderr
    assert not (tmp_path / "clicsk").exists()
    assert run("status", "-t", "nosuch://x").exit_code == 2


def test_finding_the_job_of_a_store_imports_nothing_heavy(
    server: AdminServer, tmp_path: Path
) -> None:
    writer = SmallJob(tmp_path, admin=server.address, secret=server.secret)
    assert heavy_imports("status", "-t", str(tmp_path)) == []
    writer.close()
