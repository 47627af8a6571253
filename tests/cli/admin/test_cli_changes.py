"""What ps-admin changes in a running job: what cannot simply be undone is shown first, and confirmed."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from tests.cli.admin.commands import run
from tests.cluster.admin.job import POSITIONS, RecordingJob
from trilith.cli.admin import screen

if TYPE_CHECKING:
    from trilith.cluster.admin.server import AdminServer

pytestmark = pytest.mark.system


@pytest.fixture
def attended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Standard input is a terminal."""
    monkeypatch.setattr("trilith.cli.admin.confirmation.is_interactive", lambda: True)


def test_snapshot_create(server: AdminServer, job: RecordingJob) -> None:
    result = run("snapshot", "create", "before-launch", "-t", server.address)
    assert result.exit_code == 0, result.output
    assert result.stdout == "snapshot before-launch: epoch 1200, 140 rows on 2 shards\n"
    found = json.loads(run("snapshot", "create", "-t", server.address, "--json").stdout)
    assert found["epoch"] == 1200
    assert found["pinned_by"].startswith("at-20")
    assert run("snapshot", "create", "../x", "-t", server.address).exit_code == 2
    assert [call[0] for call in job.calls] == ["create_snapshot"] * 2


ROLLBACK = ["rollback", 1100, "--skip", "clicks/0:7000-9000"]
SKIPS = {"clicks/0": ((7000, 9000),)}
# Command, the calls of a dry run and of the change, a part of its text, keys of its JSON.
CHANGES: list[tuple[list[object], tuple[Any, ...], tuple[Any, ...], str, dict[str, Any]]] = [
    (
        ROLLBACK,
        ("rollback", 1100, SKIPS, True),
        ("rollback", 1100, SKIPS, False),
        "back from epoch 1207 to 1100",
        {"to_epoch": 1100, "rows_changed": 77, "skips": {"clicks/0": [[7000, 9000]]}},
    ),
    (
        ["restore", 1100],
        ("rollback", 1100, {}, True),
        ("rollback", 1100, {}, False),
        "skipped: nothing\n  no longer skipped: clicks/0:100-200, clicks/0:300-400",
        {"to_epoch": 1100, "skips": {}, "positions": POSITIONS},
    ),
    (
        ["reshard", "--shards", 3],
        ("reshard", 3, True),
        ("reshard", 3, False),
        "from 2 to 3 shards with 141 rows",
        {"shards_before": 2, "shards_after": 3, "rows": 141},
    ),
    (
        ["snapshot", "prune"],
        ("prune", True),
        ("prune", False),
        "2 checkpoints (epochs 1000 to 1001) and 44 files",
        {"checkpoints": [1000, 1001], "files": 44, "bytes": 55_000},
    ),
    (["prune"], ("prune", True), ("prune", False), "44 files", {"files": 44}),
]
CHANGE_NAMES = [
    f"{change[0][0]} {change[0][1]}" if len(change[0]) > 1 else "prune" for change in CHANGES
]


@pytest.mark.parametrize("change", CHANGES, ids=CHANGE_NAMES)
class TestConfirmedChanges:
    """Changes that cannot simply be undone have a dry run, and ask."""

    def test_a_dry_run_changes_nothing(
        self, server: AdminServer, job: RecordingJob, change: Any
    ) -> None:
        command, dry, _, words, keys = change
        result = run(*command, "--dry-run", "-t", server.address)
        assert result.exit_code == 0, result.output
        assert words in result.output
        assert "would" in result.output
        found = json.loads(run(*command, "--dry-run", "--json", "-t", server.address).stdout)
        assert found["dry_run"] is True
        assert {key: found[key] for key in keys} == keys
        assert job.calls == [dry, dry]

    def test_unconfirmed_change_without_a_terminal_exits_with_code_4(
        self, server: AdminServer, job: RecordingJob, change: Any
    ) -> None:
        result = run(*change[0], "--json", "-t", server.address)
        assert result.exit_code == 4
        assert "nothing was done" in result.stderr
        assert json.loads(result.stdout)["error"] == "NotConfirmedError"
        assert job.calls == []

    @pytest.mark.usefixtures("attended")
    def test_declining_the_prompt_exits_with_code_4(
        self, server: AdminServer, job: RecordingJob, change: Any
    ) -> None:
        command, dry, _, words, _ = change
        for says in ("n\n", "\n", ""):
            result = run(*command, "-t", server.address, says=says)
            assert result.exit_code == 4
            assert words in result.stderr
            assert "nothing was done" in result.stderr
        assert job.calls == [dry] * 3

    @pytest.mark.usefixtures("attended")
    def test_confirming_the_prompt_applies_the_change(
        self, server: AdminServer, job: RecordingJob, change: Any
    ) -> None:
        command, dry, real, words, _ = change
        result = run(*command, "-t", server.address, says="y\n")
        assert result.exit_code == 0, result.output
        assert words in result.stdout
        assert job.calls == [dry, real]

    def test_yes_option_applies_the_change_without_a_prompt(
        self, server: AdminServer, job: RecordingJob, change: Any
    ) -> None:
        command, _, real, _, keys = change
        result = run(*command, "--yes", "--json", "-t", server.address)
        assert result.exit_code == 0, result.output
        found = json.loads(result.stdout)
        assert found["dry_run"] is False
        assert {key: found[key] for key in keys} == keys
        assert job.calls == [real]


@pytest.mark.parametrize("command", [["rollback", "--skip", "clicks/0:7000-9000"], ["restore"]])
def test_rollback_accepts_a_snapshot_name(
    server: AdminServer, job: RecordingJob, command: list[str]
) -> None:
    result = run(*command, "v1", "--yes", "-t", server.address)
    assert result.exit_code == 0, result.output
    assert [call[:2] for call in job.calls] == [("checkpoints",), ("rollback", 1100)]
    result = run(*command, "v2", "--yes", "-t", server.address)
    assert result.exit_code == 2
    assert "there is no snapshot 'v2'; give a model version, or one of: v1" in result.stderr


def test_lift_skips_reaches_the_job(server: AdminServer, job: RecordingJob) -> None:
    result = run("restore", 5, "--lift-skips", "--yes", "-t", server.address)
    assert result.exit_code == 0, result.output
    assert job.calls == [("rollback that lifts", 5, {}, False)]


def test_skip_ranges_are_sorted_and_merged(server: AdminServer, job: RecordingJob) -> None:
    skips = ["a:b-c:5-9", "x:7-9", "x:1-3", "x:2-5", "x:5-6"]
    result = run(
        "rollback", 5, *(part for skip in skips for part in ("--skip", skip)),
        "--yes", "-t", server.address,
    )  # fmt: skip
    assert result.exit_code == 0, result.output
    wanted = {"a:b-c": ((5, 9),), "x": ((1, 6), (7, 9))}
    assert job.calls == [("rollback", 5, wanted, False)]


@pytest.mark.parametrize("skip", ["x", "x:1", "x:1-", ":1-2", "x:5-5", "x:9-5", "x:-1-5"])
def test_invalid_skip_range_exits_with_code_2(
    server: AdminServer, job: RecordingJob, skip: str
) -> None:
    result = run("rollback", 5, "--skip", skip, "--yes", "-t", server.address)
    assert result.exit_code == 2
    assert f"--skip {skip!r}" in result.stderr
    assert job.calls == []


def test_skipped_event_times_are_interpreted_as_utc(server: AdminServer, job: RecordingJob) -> None:
    times = "1970-01-02/1970-01-02T02:00+01:00"
    result = run("rollback", 5, "--skip-time", times, "--yes", "-t", server.address)
    assert "skipped: event times 1970-01-02 00:00:00 to 1970-01-02 01:00:00 UTC" in result.stdout
    assert job.calls == [("rollback", 5, {"@event_time_us": ((864 * 10**8, 9 * 10**10),)}, False)]
    for wrong in ("2026-12-01", "9:00/11:00", "2026-12-02/2026-12-01", "2026-12-01/9999-12-31"):
        result = run("rollback", 5, "--skip-time", wrong, "--yes", "-t", server.address)
        assert (result.exit_code, f"--skip-time {wrong!r}" in result.stderr) == (2, True)


def test_additional_partitions_are_shown_under_their_log_name() -> None:
    one, two, first = (f"{name}@0123456789ab" for name in ("1", "2", "examples"))
    positions = {one: 5, two: 6, first: 4}
    assert screen.format_positions(positions) == "examples at 4, examples/1 at 5, examples/2 at 6"
    assert screen.format_skips({two: ((1, 3),)}, positions) == "examples/2:1-3"
    assert screen.format_positions({"clicks/0": 1, "clicks/1": 2}) == "clicks/0 at 1, clicks/1 at 2"


def test_rollback_requires_a_skip_range(server: AdminServer) -> None:
    assert run("rollback", 1100, "--yes", "-t", server.address).exit_code == 2


def test_a_running_job_prunes_by_its_own_limits(server: AdminServer, job: RecordingJob) -> None:
    result = run("prune", "--keep-checkpoints", 3, "--yes", "-t", server.address)
    assert result.exit_code == 2
    assert "a running job uses the retention limits in its job file" in result.stderr
    assert job.calls == []


def test_failover_pause_resume_and_expire(server: AdminServer, job: RecordingJob) -> None:
    result = run("failover", 1, "-t", server.address)
    assert result.exit_code == 0, result.output
    assert "shard 1 was replaced by its standby, at epoch 1206" in result.stdout
    assert json.loads(run("failover", 1, "-t", server.address, "--json").stdout) == {
        "shard": 1,
        "source": "standby",
        "generation": 4,
        "epoch": 1206,
        "positions": POSITIONS,
        "seconds": 0.25,
    }
    assert "training is paused" in run("pause", "training", "-t", server.address).stdout
    found = json.loads(run("pause", "publishing", "-t", server.address, "--json").stdout)
    assert found == {"paused": "publishing"}
    assert run("resume", "training", "-t", server.address).stdout == "training resumed\n"
    assert run("pause", "serving", "-t", server.address).exit_code == 2
    assert "12 of users" in run("expire", "-t", server.address).stdout
    found = json.loads(run("expire", "-t", server.address, "--json").stdout)
    assert found == {"dry_run": False, "rows_expired": {"users": 12, "items": 0}}
    assert [call for call in job.calls if call[0] in ("pause", "resume")] == [
        ("pause", "training"),
        ("pause", "publishing"),
        ("resume", "training"),
    ]
