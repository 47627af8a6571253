"""The ps-admin command: how it finds a job, and what its exit codes say."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from tests.certificates import make_certificate
from tests.cli.admin.commands import heavy_imports, run
from tests.cluster.admin.job import TOKEN, RecordingJob
from trilith.base.errors import JobBusyError, NoCheckpointError, NoStoreError
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.cluster.admin.server import AdminServer
from trilith.job.schema.operator_sections import AdminSection

if TYPE_CHECKING:
    from pathlib import Path


COMMANDS = [
    ["status"],
    ["top"],
    ["tables"],
    ["inspect", "fid"],
    ["inspect", "slot"],
    ["rollback"],
    ["restore"],
    ["reshard"],
    ["failover"],
    ["pause"],
    ["resume"],
    ["expire"],
    ["snapshot", "create"],
    ["snapshot", "list"],
    ["snapshot", "verify"],
    ["snapshot", "prune"],
    ["snapshot", "export"],
    ["diff"],
]


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_every_command_explains_how_to_specify_a_target(command: list[str]) -> None:
    result = run(*command, "--help")
    assert result.exit_code == 0
    assert "TRILITH_TARGET" in result.output


def test_help_explains_exit_codes() -> None:
    result = run("--help")
    assert result.exit_code == 0
    assert "Exit codes: 0 success" in result.output
    for command in {command[0] for command in COMMANDS} | {"list", "verify", "prune"}:
        assert f"│ {command} " in result.output


@pytest.mark.system
@pytest.mark.parametrize(
    "error",
    [
        JobBusyError("no moment between two batches within 30 s"),
        NoCheckpointError("no checkpoint of epoch 5; there are 1100 and 1200"),
        NoStoreError("rollback"),
        RuntimeError("a defect"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_job_error_exits_with_code_1(
    server: AdminServer, job: RecordingJob, error: Exception
) -> None:
    job.fails = error
    result = run("restore", 5, "--yes", "--json", "-t", server.address)
    assert result.exit_code == 1
    found = json.loads(result.stdout)
    assert found["exit_code"] == 1
    assert found["message"] in result.stderr
    if not isinstance(error, RuntimeError):
        assert (found["error"], found["message"]) == (type(error).__name__, str(error))


def test_missing_target_exits_with_code_2(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TRILITH_TARGET", raising=False)
    result = run("status")
    assert result.exit_code == 2
    assert "Give --target HOST:PORT or --target STORE, or set TRILITH_TARGET" in result.stderr


@pytest.mark.system
def test_unreachable_server_exits_with_code_3(server: AdminServer) -> None:
    server.stop()
    result = run("status", "-t", server.address, "--timeout", 5, "--json")
    assert result.exit_code == 3
    assert json.loads(result.stdout)["error"] == "AdminUnreachableError"
    assert "cannot reach the job" in result.stderr


@pytest.mark.system
def test_the_token_comes_from_a_variable_or_a_file(job: RecordingJob, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"{TOKEN}\n", encoding="utf-8")
    with AdminServer(job, AdminSection(tokens=(TokenSource(TOKEN),))) as server:
        at = ["status", "-t", server.address]
        assert run(*at, TRILITH_ADMIN_TOKEN=TOKEN).exit_code == 0
        assert run(*at, "--token-file", file).exit_code == 0
        wrong = run(*at, "--json", TRILITH_ADMIN_TOKEN="wrong")  # noqa: S106
        assert wrong.exit_code == 4
        assert json.loads(wrong.stdout)["error"] == "AdminRefusedError"
        assert run(*at).exit_code == 4
        missing = run(*at, "--token-file", tmp_path / "none")
        assert missing.exit_code == 2
        assert "No such file" in missing.stderr


@pytest.mark.system
def test_tls_works_with_a_custom_ca(job: RecordingJob, tmp_path: Path) -> None:
    cert, key = make_certificate(tmp_path)
    settings = AdminSection(tls=Tls(cert, key), tokens=(TokenSource(TOKEN),))
    with AdminServer(job, settings) as server:
        at, token = ["status", "-t", server.address], {"TRILITH_ADMIN_TOKEN": TOKEN}
        assert run(*at, "--tls-ca", cert, **token).exit_code == 0
        assert run(*at, TRILITH_TLS_CA=str(cert), **token).exit_code == 0
        assert run(*at, "--timeout", 5, **token).exit_code == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [["status"], ["status", "--json"], ["tables"], ["snapshot", "list"], ["--help"]],
    ids=" ".join,
)
def test_admin_cli_imports_no_heavy_modules(server: AdminServer, arguments: list[str]) -> None:
    assert heavy_imports(*arguments, TRILITH_TARGET=server.address) == []
