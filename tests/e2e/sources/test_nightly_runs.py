"""If a log with `order_by` grows between runs, a job with a store trains on each record once."""

from __future__ import annotations

import gzip
import json
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.app import app

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

BEGIN_S = 1_772_438_400


def lines(numbers: Sequence[int], late_s: int = 0) -> str:
    """An order a minute; every tenth has no time."""
    return "".join(
        f"{'' if number % 10 == 7 else BEGIN_S + 60 * number - late_s},o{number},{number % 2}\n"
        for number in numbers
    )


def train(folder: Path, *options: str, **settings: Any) -> tuple[int, int]:
    """How many examples the store has learned now, and of how many orders."""
    job = write_job(
        folder,
        source={"format": "csv", "path": "orders*", "order_by": "at"},
        event_time={"column": "at"},
        label={"column": "clicked"},
        features=[{"name": "order", "kind": "categorical"}],
        store={"url": "store"},
        admin="off",
        **settings,
    )
    report = folder / "out.json"
    command = ["train", str(job), "--quiet", "--no-report", "--json", str(report), *options]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    found = json.loads(report.read_text())
    return found["examples"], found["rows"]


@pytest.mark.system
@pytest.mark.parametrize("passes", [1, 2])
def test_late_rows_appended_between_runs_are_trained_on_once(tmp_path: Path, passes: int) -> None:
    log = tmp_path / "orders.csv"
    log.write_text("at,order,clicked\n" + lines(range(300)))
    settings = {"train": {"passes": passes, "batch_size": 16}}
    if passes == 1:  # stopped in the middle
        assert train(tmp_path, "--max-examples", "100", **settings)[0] == 100
    else:
        assert train(tmp_path, **settings) == (270 * passes, 270)
    with log.open("a") as file:
        file.write(lines(range(300, 350)) + lines(range(350, 400), late_s=20_000))
    assert train(tmp_path, **settings) == (360 * passes, 360)
    text = log.read_bytes() + lines(range(400, 500), late_s=9_000).encode()
    log.unlink()
    (tmp_path / "orders.1.csv.gz").write_bytes(gzip.compress(text))
    assert train(tmp_path, **settings) == (450 * passes, 450)
    assert train(tmp_path, **settings) == (450 * passes, 450)
