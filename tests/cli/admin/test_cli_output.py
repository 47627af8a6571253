"""Output and options of ps-admin: layout, plurals, sizes and durations."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import typer

from tests.cli.admin.commands import run
from tests.cluster.admin.job import STATUS
from trilith.base import section
from trilith.cli.admin import screen
from trilith.cli.admin.options import parse_seconds, parse_size_option

if TYPE_CHECKING:
    from tests.cluster.admin.job import RecordingJob
    from trilith.cluster.admin.server import AdminServer

pytestmark = pytest.mark.system


@pytest.mark.parametrize("columns", [80, 100, 160])
def test_the_metrics_of_status_fit_a_small_terminal(
    server: AdminServer, job: RecordingJob, columns: int
) -> None:
    metrics = dict.fromkeys(
        ("auc", "calibration", "log_loss", "normalized_entropy", "window_auc", "window_log_loss"),
        0.1234,
    )
    job.state = replace(STATUS, metrics=metrics)
    result = run("status", "-t", server.address, COLUMNS=str(columns))
    assert result.exit_code == 0, result.output
    for part in (
        "examples 123,456,789",
        "event time 2023-11-14 22:13:19",
        *(f"{name.replace('_', ' ')} 0.1234" for name in metrics),
    ):
        assert part in result.output
    # The figures use 80 columns at any width.
    assert max(len(line) for line in result.output.splitlines() if "0.1234" in line) <= 80


def test_many_partitions_are_summarized_as_a_total(server: AdminServer, job: RecordingJob) -> None:
    shown = run("list", "-t", server.address).output
    assert "clicks/0 at 3,000" in shown
    assert screen.format_positions({"a.csv@0123456789ab+12": 1_000}) == "a.csv at 1,000"
    assert screen.format_positions({"a": 1, "b": 2, "c": 3, "d": 4}) == "10 records of 4 partitions"
    assert screen.format_positions({}) == "–"


@pytest.mark.parametrize(
    "text", ["0", "1", "512B", "500MB", "20GiB", "1.5 TiB", "2KB", "3KiB", "7TB"]
)
def test_a_size_is_read_as_in_a_job_file(text: str) -> None:
    assert parse_size_option(text) == section.to_bytes(int(text) if text.isdigit() else text)


@pytest.mark.parametrize("text", ["30", "1.5", "90s", "250ms", "5m", "1h30m", "7d", "2w", "1h 5m"])
def test_a_duration_is_read_as_in_a_job_file(text: str) -> None:
    plain = text.replace(".", "").isdigit()
    assert parse_seconds(text) == section.to_seconds(float(text) if plain else text)


@pytest.mark.parametrize("text", ["", "GiB", "-1", "20 giB", "20iB", "1e9", "20GiBs", "٣"])
def test_invalid_size_exits_with_code_2(server: AdminServer, text: str) -> None:
    with pytest.raises(typer.BadParameter):
        parse_size_option(text)
    assert run("prune", f"--keep-bytes={text}", "-t", server.address).exit_code == 2


@pytest.mark.parametrize("text", ["", "h", "-1", "1y", "h1", "1h2", "1,5h", "٣s"])
def test_invalid_duration_exits_with_code_2(server: AdminServer, text: str) -> None:
    with pytest.raises(typer.BadParameter):
        parse_seconds(text)
    assert run("prune", f"--keep-age={text}", "-t", server.address).exit_code == 2


@pytest.mark.parametrize("command", [["status"], ["list"], ["inspect", "fid", "3:42"]])
def test_numbers_and_dates_stay_on_one_line_in_100_columns(
    server: AdminServer, command: list[str]
) -> None:
    shown = run(*command, "-t", server.address, COLUMNS="100").output
    assert all(len(line) <= 100 for line in shown.splitlines())
    headings = {
        "status": ("shard", "positions", "staleness"),
        "list": ("created", "event time", "to read", "snapshot", "positions"),
        "inspect": ("last seen", "expires", "weights", "state"),
    }[command[0]]
    values = {
        "status": ("127.0.0.1:8500", "clicks/0 at 5,000"),
        "list": ("2023-11-14", "22:15:00", "1100"),
        "inspect": ("1970-01-19", "12:26:40", "0.5 -1.25"),
    }[command[0]]
    for part in (*headings, *values):
        assert part in shown
