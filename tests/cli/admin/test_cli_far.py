"""ps-admin and remote targets: stores that do not answer or are out of reach, jobs with TLS."""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING, Any

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from tests.certificates import make_certificate
from tests.cli.admin.commands import run
from tests.cluster.admin.job import TOKEN
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.cli.admin import progress as progress_module
from trilith.cli.admin.progress import show_progress
from trilith.cluster.admin.server import AdminServer
from trilith.job.schema.operator_sections import AdminSection

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.cluster.admin.job import RecordingJob

pytestmark = pytest.mark.system


class FrozenFileSystem(MemoryFileSystem):  # type: ignore[misc]
    """Does not answer before `thawed` is set."""

    protocol: Any = "frozen"
    thawed = threading.Event()

    def find(self, path: str, **kwargs: Any) -> Any:
        self.thawed.wait()
        return super().find(path, **kwargs)

    def info(self, path: str, **kwargs: Any) -> Any:
        self.thawed.wait()
        return super().info(path, **kwargs)


@pytest.fixture
def frozen() -> Iterator[str]:
    """The URL of a store that does not answer."""
    fsspec.register_implementation("frozen", FrozenFileSystem, clobber=True)
    FrozenFileSystem.thawed = threading.Event()
    yield "frozen://models/clicks"
    FrozenFileSystem.thawed.set()
    for thread in threading.enumerate():
        if thread.name.startswith("store "):
            thread.join()


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [["list"], ["verify"], ["status"], ["prune", "--dry-run"], ["diff", "1", "2"]]
)
def test_command_times_out_on_an_unresponsive_store(
    frozen: str, monkeypatch: pytest.MonkeyPatch, command: list[str]
) -> None:
    monkeypatch.setattr(progress_module, "_QUIET_S", 0.05)
    result = run(*command, "-t", frozen, "--timeout", 1.0)
    assert result.exit_code == 1, result.output
    assert "could not be" in result.stderr
    assert "within 1 s" in result.stderr
    # Before that, it prints what it waits for: which step that is depends on the machine.
    assert re.search(r" … \d+ s", result.stderr.splitlines()[0])


def test_nested_progress_sets_the_text_of_the_outer_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with show_progress("outer") as outer:
        with show_progress("inner") as inner:
            assert inner is outer
            assert outer.text == "inner"
            inner("inner, half")
        assert outer.text == "outer"
    with show_progress("another") as other:
        assert other is not outer


def test_memory_store_of_another_process_is_not_reported_as_empty() -> None:
    for command in ("status", "list"):
        result = run(command, "-t", "memory://nobody-knows")
        assert "this process's in-memory store is empty" in result.stderr
        assert "never written" not in result.stderr
        assert "HOST:PORT of a running job" in result.stderr


def test_error_hints_that_the_job_uses_tls(job: RecordingJob, tmp_path: Path) -> None:
    cert, key = make_certificate(tmp_path)
    token = tmp_path / "token"
    token.write_text(TOKEN, encoding="utf-8")
    settings = AdminSection(tls=Tls(cert, key), tokens=(TokenSource(TOKEN),))
    with AdminServer(job, settings) as server:
        at = ["status", "-t", server.address, "--token-file", token]
        result = run(*at)
        assert result.exit_code == 3
        assert "if the job uses TLS, give --tls-ca" in result.stderr
        assert run(*at, "--tls-ca", cert).exit_code == 0
    stopped = run(*at)
    assert stopped.exit_code == 3
    assert "TLS" not in stopped.stderr


def test_only_mutating_commands_continue_in_the_job_after_a_timeout(
    server: AdminServer, job: RecordingJob
) -> None:
    job.gate = threading.Event()
    try:
        for command, goes_on in (
            (["tables"], False),
            (["list"], False),
            (["rollback", 1100, "--skip", "clicks/0:1-2", "--dry-run"], False),
            (["rollback", 1100, "--skip", "clicks/0:1-2", "--yes"], True),
            (["pause", "training"], True),
        ):
            result = run(*command, "-t", server.address, "--timeout", 0.2)
            assert result.exit_code == 1
            assert "no response within 0.2 s" in result.stderr
            assert ("it continues in the job" in result.stderr) == goes_on
    finally:
        job.gate.set()
