"""What ps-admin shows of a running job."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, get_args

import pytest

from tests.cli.admin.commands import as_json, run
from tests.cluster.admin.job import BARE, CHECKPOINTS, DEADLINE_S, FID, STATUS, TABLES, RecordingJob
from trilith.cli.admin.inspection import parse_fid
from trilith.cli.admin.verdict import NEXT_STEPS
from trilith.cluster.coordinator.reports import Kind, Problem
from trilith.model.fids import make_fid

if TYPE_CHECKING:
    from trilith.cluster.admin.server import AdminServer

pytestmark = pytest.mark.system


def test_status_prints_human_readable_output(server: AdminServer) -> None:
    result = run("status", "-t", server.address)
    assert result.exit_code == 0, result.output
    for part in (
        "clicks  training (publishing paused)",
        "pid 4711 on ranker-1, up 1 h 00 min",
        "examples 123,456,789",
        "auc 0.7500",
        "clicks/0 at 5,000, clicks/1 at 6,000",
        "not ready: no base yet",
        "9.50 s",
        "other (candidate)",
        "1 of 2",
        "other, pid 4712 on ml-2: has died, no heartbeat for 13.5 s",
        "failing, newest checkpoint epoch 1,200, 10.0 s ago, 40 checkpoints in 4.7 GiB",
        "in progress: reshard to 3, for 10 min",
        "waiting for room for shard 2: 1 × 1 CPU; free: nothing",
        "to cancel it, run ps-admin cancel",
        "in progress: prune, for 10 min",
        "guard: publishing is held, for 10 min",
        "replicas serve the checkpoint of epoch 1,100",
        "positive labels: 93.0%, usually 5.1%",
        "skipped after rollbacks: clicks/0:100-200, clicks/0:300-400",
        "quarantined: 15\n  12 × not a number\n  3 × no label",
    ):
        assert part in result.output


@pytest.mark.parametrize(
    ("changes", "exit_code"),
    [
        ({}, 0),
        ({"problems": (Problem("warning", "Publishing is paused", "", "paused"),)}, 0),
        ({"problems": (Problem("bad", "1 shard without a leader", "", "leader"),)}, 6),
        ({"state": "stopped"}, 3),
    ],
)
@pytest.mark.parametrize("output", [(), ("--json",)])
def test_only_check_turns_the_verdict_into_an_exit_code(
    server: AdminServer, job: RecordingJob, changes, exit_code, output
) -> None:
    job.state = replace(BARE, **changes)
    plain = run("status", "-t", server.address, *output)
    checked = run("status", "-t", server.address, "--check", *output)
    assert (plain.exit_code, checked.exit_code) == (0, exit_code)
    assert checked.stdout == plain.stdout


def test_status_starts_with_a_verdict(server: AdminServer, job: RecordingJob) -> None:
    def first_lines(**changes) -> list[str]:
        job.state = replace(BARE, **changes)
        result = run("status", "-t", server.address, COLUMNS="100")
        assert result.exit_code == 0, result.output
        return [" ".join(line.split()) for line in result.output.partition("\n\n")[0].splitlines()]

    assert first_lines() == ["HEALTHY: clicks has no problems"]
    assert first_lines(state="stopped") == ["STOPPED: clicks no longer trains"]
    problems = (
        Problem("bad", "Checkpoints are not being saved", "training continues", "store"),
        Problem("bad", "1 shard without a leader", "", "leader", "Checkpoints are not being saved"),
        Problem("warning", "Publishing is paused", "ps-admin resume publishing", "paused"),
        Problem("warning", "The model is poor", "likely cause: noise; add features", "quality"),
    )
    assert first_lines(problems=problems) == [
        "UNHEALTHY: Checkpoints are not being saved",
        "training continues",
        f"to do: {NEXT_STEPS['store']}",
        "effect: 1 shard without a leader",
        "WARNING: Publishing is paused",
        "to do: ps-admin resume publishing",
        "WARNING: The model is poor",
        "likely cause: noise",
        "to do: add features",
    ]
    assert set(NEXT_STEPS) == set(get_args(Kind))


def test_status_shows_the_hash_of_a_job_with_code(server: AdminServer, job: RecordingJob) -> None:
    assert "\ncode " not in run("status", "-t", server.address).output
    job.state = replace(STATUS, code_hash="0123456789ab")
    assert "\ncode 0123456789ab" in run("status", "-t", server.address).output
    assert (
        json.loads(run("status", "--json", "-t", server.address).stdout)["code_hash"]
        == "0123456789ab"
    )


def test_status_lists_each_paused_activity_once(server: AdminServer, job: RecordingJob) -> None:
    job.state = replace(STATUS, state="paused", paused=("training",))
    assert "clicks  paused (training)  model" in run("status", "-t", server.address).output


def test_status_of_a_job_without_any_metrics(server: AdminServer, job: RecordingJob) -> None:
    job.state = replace(BARE, state="[red]odd", metrics={"auc": float("nan")})
    result = run("status", "-t", server.address)
    assert result.exit_code == 0, result.output
    assert "[red]odd" in result.output
    assert "store: none" in result.output
    assert json.loads(run("status", "-t", server.address, "--json").stdout)["metrics"] == {
        "auc": None
    }


def test_json_of_status_has_every_field(server: AdminServer) -> None:
    result = run("status", "--json", TRILITH_TARGET=server.address)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout) == as_json(asdict(STATUS))


def test_top_prints_once_without_a_terminal(server: AdminServer, job: RecordingJob) -> None:
    for arguments in (("--once",), ()):
        result = run("top", "-t", server.address, *arguments)
        assert result.exit_code == 0, result.output
        assert "clicks  training" in result.output
    assert json.loads(run("top", "-t", server.address, "--json").stdout)["epoch"] == 1207
    assert job.calls == [("status",)] * 3


def test_top_repaints_until_q_is_pressed(server: AdminServer, job: RecordingJob) -> None:
    terminal, inside = pty.openpty()
    command = [sys.executable, "-c", "from trilith.cli.admin import main; main()"]
    with subprocess.Popen(
        [*command, "top", "-t", server.address, "--interval", "0.1"],
        stdin=inside,
        stdout=inside,
        stderr=inside,
        env={**os.environ, "TERM": "xterm", "COLUMNS": "150", "LINES": "40"},
    ) as process:
        os.close(inside)
        painted = b""
        while b"q to quit" not in painted or len(job.calls) < 3:
            painted += os.read(terminal, 65_536)
        os.write(terminal, b"q")
        assert process.wait(DEADLINE_S) == 0
    os.close(terminal)
    assert "training" in painted.decode(errors="replace")


def test_tables_command_describes_tables_as_text_and_json(server: AdminServer) -> None:
    result = run("tables", "-t", server.address)
    assert result.exit_code == 0, result.output
    assert "16 weights + 16 floats of state, 192 bytes per row; adagrad" in result.output
    assert "141 rows of at most 1,000 (by shard: 70, 71)" in result.output
    assert "seen 3 times" in result.output
    found = json.loads(run("tables", "-t", server.address, "--json").stdout)
    assert found == {"tables": as_json([asdict(table) for table in TABLES])}


@pytest.mark.parametrize("text", ["3:42", str(FID)])
def test_inspect_fid(server: AdminServer, job: RecordingJob, text: str) -> None:
    result = run("inspect", "fid", text, "-t", server.address)
    assert result.exit_code == 0, result.output
    assert "3:42" in result.output
    assert "no row" in result.output
    assert "0.5 -1.25" in result.output
    result = run("inspect", "fid", text, "--table", "users", "-t", server.address, "--json")
    rows = json.loads(result.stdout)["rows"]
    assert [(row["fid"], row["slot"], row["identity"]) for row in rows] == [
        (FID, 3, 42),
        (FID + 1, 3, 43),
    ]
    assert job.calls == [("inspect_fid", FID, None), ("inspect_fid", FID, "users")]


@pytest.mark.parametrize("text", ["", "x", ":1", "65536:1", str(1 << 64), "9" * 5_000, "-1", "٣:٤"])
def test_invalid_fid_exits_with_code_2(server: AdminServer, text: str) -> None:
    result = run("inspect", "fid", "-t", server.address, "--", text)
    assert result.exit_code == 2
    assert "is not a feature ID (fid): give a 64-bit integer, or SLOT:VALUE" in result.stderr


@pytest.mark.parametrize("value", ["0", "-1", "012", "Drama", "é:1", "", str(1 << 48), "9" * 5_000])
def test_value_maps_to_the_same_fid_as_in_training(value: str) -> None:
    assert parse_fid(f"3:{value}") == make_fid(3, value)


def test_inspect_slot(server: AdminServer, job: RecordingJob) -> None:
    result = run("inspect", "slot", 3, "--rows", 7, "-t", server.address)
    assert result.exit_code == 0, result.output
    assert "slot 3 of users  ttl 7 d; 141 rows" in result.output
    found = json.loads(run("inspect", "slot", 3, "-t", server.address, "--json").stdout)
    assert [slot["rows"] for slot in found["slots"]] == [141, 0]
    assert found["slots"][0]["examples"][0]["identity"] == 42
    assert job.calls == [
        ("inspect_slot", 3, None, 7, "seen"),
        ("inspect_slot", 3, None, 10, "seen"),
    ]
    assert run("inspect", "slot", 65_536, "-t", server.address).exit_code == 2


def test_snapshot_list_and_its_alias(server: AdminServer) -> None:
    for command in (["snapshot", "list"], ["list"]):
        result = run(*command, "-t", server.address)
        assert result.exit_code == 0, result.output
        assert "2023-11-14 22:15:00" in result.output
        assert "v1" in result.output
        found = json.loads(run(*command, "-t", server.address, "--json").stdout)
        assert found == {"checkpoints": as_json([asdict(checkpoint) for checkpoint in CHECKPOINTS])}


def test_tables_command_summarizes_slots_with_equal_settings(
    server: AdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    slots = {slot: f"f{slot}: never expires" for slot in range(400)} | {250: "user: ttl 7d"}
    monkeypatch.setattr(RecordingJob, "tables", lambda _: [replace(TABLES[0], slots=slots)])
    output = run("tables", "-t", server.address).output
    assert "and 396 more with these settings" in output
    assert "user: ttl 7d" in output
    assert len(output.splitlines()) < 20
    [table] = json.loads(run("tables", "-t", server.address, "--json").stdout)["tables"]
    assert table["slots"] == as_json(slots)
