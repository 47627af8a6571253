"""ps-admin finds through the store that a job is starting or being deployed."""

from __future__ import annotations

import json
from dataclasses import fields, replace
from typing import TYPE_CHECKING

import pytest

from tests.cli.admin.commands import run
from tests.cluster.admin.stores import SmallJob, make_store
from tests.conditions import until
from tests.ports import refusing_address
from trilith.base.clock import ManualClock, SystemClock
from trilith.cluster.admin import start_notice
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.admin.start_notice import StartNotice, read_start
from trilith.cluster.coordinator.reports import JobStatus
from trilith.ps.store.names import STARTS, is_store_file
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cluster.admin.job import RecordingJob
    from trilith.cluster.admin.server import AdminServer

pytestmark = pytest.mark.system

NO_WAIT = ("--timeout", 0.01)


def notice(store: Path, *, is_deploy: bool = False, clock=None, step=lambda: "loading"):
    clock = clock or SystemClock()
    return StartNotice(str(store), "clicks", is_deploy=is_deploy, clock=clock, step=step)


def test_status_reports_a_first_start_before_the_store_exists(tmp_path: Path) -> None:
    with notice(tmp_path / "store"):
        result = run("status", "-t", tmp_path / "store", *NO_WAIT)
        as_json = run("status", "-t", tmp_path / "store", "--json", *NO_WAIT)
    assert result.exit_code == as_json.exit_code == 3, result.output
    assert "STARTING: clicks is starting (loading)" in result.stdout
    status = json.loads(as_json.stdout)
    assert (status["state"], status["error"]) == ("starting: loading", "NoRunningJobError")


@pytest.mark.slow
@pytest.mark.parametrize("has_lease", [False, True])
def test_status_reports_a_deploy_between_two_admin_services(tmp_path: Path, has_lease) -> None:
    make_store(tmp_path, epochs=1)
    writers = [SmallJob(tmp_path, on_cluster=True)] if has_lease else []
    with notice(tmp_path, is_deploy=True):
        result = run("status", "-t", tmp_path, "--json", *NO_WAIT)
        change = run("restore", 1, "--yes", "-t", tmp_path, *NO_WAIT)
        assert not OfflineStore.open(str(tmp_path)).is_stopped()
    for writer in writers:
        writer.close()

    assert result.exit_code == 0, result.output
    status = json.loads(result.stdout)
    assert set(status) == {field.name for field in fields(JobStatus)}
    assert status["state"] == "deploying: loading"
    assert status["examples"] is None
    assert change.exit_code == 3
    assert change.stderr.endswith("clicks is being deployed (loading); try again once it trains\n")


def test_the_old_run_reports_until_it_stops(
    server: AdminServer, job: RecordingJob, tmp_path: Path
) -> None:
    old = SmallJob(tmp_path, admin=server.address, secret=server.secret, on_cluster=True)
    with notice(tmp_path, is_deploy=True):
        assert "clicks  training" in run("status", "-t", tmp_path).stdout
        job.state = replace(job.state, state="stopped")
        assert "DEPLOYING" in run("status", "-t", tmp_path).stdout
    old.close()


def test_an_old_run_that_has_just_closed_its_port_is_no_error(tmp_path: Path) -> None:
    old = SmallJob(tmp_path, admin=refusing_address(), on_cluster=True)
    with notice(tmp_path, is_deploy=True):
        result = run("status", "-t", tmp_path)
    old.close()
    assert result.exit_code == 0, result.output
    assert "DEPLOYING" in result.stdout


def test_a_command_waits_for_the_new_run(server: AdminServer, tmp_path: Path, monkeypatch) -> None:
    new = SmallJob(tmp_path, on_cluster=True, secret=server.secret)
    original = OfflineStore.find

    def find_and_start(store: OfflineStore) -> object:
        presence = original(store)
        new.lease.renew(admin=server.address)
        return presence

    monkeypatch.setattr(OfflineStore, "find", find_and_start)
    with notice(tmp_path, is_deploy=True):
        result = run("status", "-t", tmp_path)
    new.close()
    assert "clicks  training" in result.stdout


def test_a_notice_follows_the_step_and_ends_with_the_start(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(start_notice, "_RENEW_S", 0.01)
    location = open_location(str(tmp_path))
    steps = ["loading"]
    with notice(tmp_path, step=lambda: steps[-1]):
        steps.append("restoring")
        until(lambda: read_start(location, SystemClock().now_us()).step == "restoring")
        assert all(is_store_file(file.name) for file in location.list())
    assert location.list() == []


def test_the_notice_of_a_killed_process_expires_and_is_deleted_later(tmp_path: Path) -> None:
    location = open_location(str(tmp_path))
    long_ago = ManualClock(SystemClock().now_us() - 60_000_000)
    with notice(tmp_path, clock=long_ago):
        [file] = location.list(STARTS)
        left = location.read(file.name)
    location.write(file.name, [left])
    assert run("status", "-t", tmp_path).exit_code == 3

    with notice(tmp_path):
        pass
    assert location.list(STARTS) == []


def test_neither_a_damaged_notice_nor_an_unwritable_store_is_an_error(tmp_path: Path) -> None:
    open_location(str(tmp_path)).write(f"{STARTS}/a.notice", [b"[1"])
    assert run("status", "-t", tmp_path).exit_code == 3

    (tmp_path / "file").touch()
    with notice(tmp_path / "file"):
        pass


@pytest.mark.parametrize(
    ("target", "code", "message"),
    [
        ("127.0.0.1:8600", 2, "needs no --cluster"),
        ("missing.yaml", 2, "there is no file"),
        ("no/store", 3, "no job has used"),
        ("clicks", 3, "cannot reach a Ray cluster"),
    ],
)
def test_a_wrong_target_or_cluster_is_reported(target: str, code: int, message: str) -> None:
    result = run("status", "-t", target, "--cluster", refusing_address())
    assert result.exit_code == code, result.output
    assert message in result.output
