"""ps-admin while an operation takes its time: it says what that waits for, and Ctrl-C asks whether to cancel it."""

from __future__ import annotations

import gc
import json
import signal
import threading
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.cli.admin.commands import run
from tests.cluster.admin.job import DEADLINE_S, OPERATION, STATUS, RecordingJob
from tests.conditions import until
from trilith.base.errors import JobBusyError, OperationCancelledError
from trilith.cli.admin.long_operations import run_operation
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.server import AdminServer

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.reports import Operation, ReshardReport

pytestmark = pytest.mark.system


class WaitingJob(RecordingJob):
    """A job whose resharding waits until somebody cancels it."""

    def reshard(self, shards: int, *, dry_run: bool) -> ReshardReport:
        self.calls.append(("reshard", shards, dry_run))
        self.waiting.set()
        assert self.gate is not None
        assert self.gate.wait(DEADLINE_S)
        raise OperationCancelledError("reshard to 3 was cancelled; nothing was changed")

    def cancel(self, name: str | None = None) -> Operation:
        assert self.gate is not None
        self.gate.set()
        return super().cancel(name)


@pytest.fixture
def waiting() -> Iterator[tuple[WaitingJob, AdminServer]]:
    job = WaitingJob(gate=threading.Event())
    with AdminServer(job) as server:
        yield job, server
        assert job.gate is not None
        job.gate.set()


@contextmanager
def ctrl_c_during_operation(job: RecordingJob) -> Iterator[None]:
    """Press Ctrl-C once the operation has started."""
    main = threading.get_ident()

    def press() -> None:
        assert job.waiting.wait(DEADLINE_S)
        signal.pthread_kill(main, signal.SIGINT)

    thread = threading.Thread(target=press)
    # The processes of a parallel test run ignore SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    # A signal that arrives during a collection raises in Hypothesis's gc callback, where Python discards exceptions.
    gc.disable()
    try:
        thread.start()
        yield
        thread.join(DEADLINE_S)
    finally:
        gc.enable()
        signal.signal(signal.SIGINT, before)


RESHARD = ("reshard", "--shards", 3, "--yes", "-t")


def test_ctrl_c_without_a_terminal_leaves_the_operation_running(
    waiting: tuple[WaitingJob, AdminServer],
) -> None:
    job, server = waiting
    with ctrl_c_during_operation(job):
        result = run(*RESHARD, server.address)
    assert result.exit_code == 130
    assert "reshard to 3 is still running" in result.stderr
    assert "run ps-admin cancel 'reshard to 3'" in result.stderr
    assert ("cancel", "reshard to 3") not in job.calls


@pytest.mark.parametrize("says", ["y\n", "n\n"])
def test_ctrl_c_in_a_terminal_prompts_to_cancel_the_operation(
    waiting: tuple[WaitingJob, AdminServer], monkeypatch: pytest.MonkeyPatch, says: str
) -> None:
    monkeypatch.setattr("trilith.cli.admin.long_operations.is_interactive", lambda: True)
    job, server = waiting
    with ctrl_c_during_operation(job):
        result = run(*RESHARD, server.address, says=says)
    assert "Cancel reshard to 3?" in result.stderr
    is_cancelled = says == "y\n"
    assert (("cancel", "reshard to 3") in job.calls) == is_cancelled
    assert ("nothing was changed" in result.stderr) == is_cancelled
    assert result.exit_code == (1 if is_cancelled else 130)


def test_progress_shows_why_the_operation_is_waiting(
    server: AdminServer, job: RecordingJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.state = replace(STATUS, operations=(OPERATION,))
    reported: list[str] = []
    monkeypatch.setattr(
        "trilith.cli.admin.progress.ProgressText.__call__", lambda _, what: reported.append(what)
    )

    def do() -> None:
        until(lambda: reported, "it is told")

    with AdminClient(server.address, timeout_s=DEADLINE_S) as client:
        run_operation(client, "reshard to 3", "resharding to 3 shards", do)
    assert reported[0] == f"resharding to 3 shards: waiting for {OPERATION.waits_for}"


def test_progress_reports_an_unresponsive_job(
    server: AdminServer, job: RecordingJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[str] = []
    monkeypatch.setattr(
        "trilith.cli.admin.progress.ProgressText.__call__", lambda _, what: reported.append(what)
    )
    monkeypatch.setattr("trilith.cli.admin.long_operations._POLL_S", 0.01)
    monkeypatch.setattr("trilith.cli.admin.long_operations._CALL_TIMEOUT_S", 0.01)
    hangs = threading.Event()
    monkeypatch.setattr(job, "status", lambda: hangs.wait(DEADLINE_S))

    def do() -> None:
        until(lambda: reported, "it is told")

    try:
        with AdminClient(server.address) as client:
            run_operation(client, "failover of shard 1", "replacing shard 1", do)
    finally:
        hangs.set()
    assert reported[0] == "replacing shard 1: the job is not responding"


@pytest.mark.parametrize("name", ["prune", "expire"])
def test_every_waiting_command_explains_how_to_cancel(
    server: AdminServer, job: RecordingJob, name: str
) -> None:
    job.gate = threading.Event()
    try:
        with ctrl_c_during_operation(job):
            result = run(name, "--yes", "-t", server.address)
    finally:
        job.gate.set()
    assert result.exit_code == 130
    assert f"run ps-admin cancel {name}" in result.stderr


def test_cancel_command(server: AdminServer, job: RecordingJob) -> None:
    result = run("cancel", "-t", server.address)
    assert result.exit_code == 0, result.output
    assert result.stdout == "reshard to 3 is cancelled; nothing was changed\n"
    found = json.loads(run("cancel", "reshard to 3", "-t", server.address, "--json").stdout)
    assert found == {"cancelled": "reshard to 3"}
    assert job.calls == [("cancel", None), ("cancel", "reshard to 3")]
    job.fails = JobBusyError("reshard to 3 changes the job already")
    result = run("cancel", "-t", server.address)
    assert (result.exit_code, "changes the job already" in result.stderr) == (1, True)


def test_expire_supports_a_dry_run(
    server: AdminServer, job: RecordingJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = run("expire", "--dry-run", "-t", server.address)
    assert result.stdout == "rows that would be freed: 0 of items, 12 of users\n"
    found = json.loads(run("expire", "--dry-run", "--json", "-t", server.address).stdout)
    assert found == {"dry_run": True, "rows_expired": {"items": 0, "users": 12}}
    assert job.calls == [("expire", "dry")] * 2
    monkeypatch.setattr("trilith.cli.admin.operations.is_interactive", lambda: True)
    monkeypatch.setattr("trilith.cli.admin.confirmation.is_interactive", lambda: True)
    job.calls.clear()
    assert run("expire", "-t", server.address, says="n\n").exit_code == 4
    assert run("expire", "-t", server.address, says="y\n").exit_code == 0
    assert run("expire", "--yes", "-t", server.address).stdout.startswith("rows freed: ")
    assert job.calls == [("expire", "dry"), ("expire", "dry"), ("expire",), ("expire",)]


def test_a_slot_is_found_by_its_number_or_by_a_feature(
    server: AdminServer, job: RecordingJob
) -> None:
    for slot in ("3", "user", "65536", "-1"):
        result = run("inspect", "slot", "-t", server.address, "--", slot)
        assert result.exit_code == (2 if slot in ("65536", "-1") else 0), result.output
    assert [call[1] for call in job.calls] == [3, "user"]
    job.calls.clear()
    assert run("inspect", "fid", "user:42", "-t", server.address).exit_code == 0
    assert job.calls == [("inspect_fid", 42, None, "user")]


def test_scale_sends_only_the_given_counts_and_reports_idle_workers() -> None:
    job = RecordingJob()
    with AdminServer(job) as server:
        scale = ("scale", "-t", server.address)
        assert "at most 4 worker(s)" in run(*scale, "--workers", 8).stdout
        found = json.loads(run(*scale, "--replicas", 3, "--json").stdout)
        assert found == {"workers": 2, "replicas": 3, "partitions": 4}
        assert run(*scale).exit_code == run(*scale, "--workers", 0).exit_code == 2
    assert job.calls == [("scale", 8, None), ("scale", None, 3)]
