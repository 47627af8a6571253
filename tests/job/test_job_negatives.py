"""The negatives section: a share of them is learned from, or they are drawn for a log of clicks."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import job_text, write_job
from trilith.cli.app import app
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.open_source import NoSource
from trilith.job.planner import resolve

if TYPE_CHECKING:
    from pathlib import Path

CLICKS = 4_000


def trained(folder: Path, **job: Any) -> dict[str, Any]:
    file = folder / "outcome.json"
    command = ["train", str(write_job(folder, **job)), "--quiet", "--digest", "--json", str(file)]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    found: dict[str, Any] = json.loads(file.read_text())
    return found


@pytest.mark.system
@pytest.mark.parametrize("correction", ["log_odds", "weight"])
def test_metrics_are_those_of_the_whole_stream(tmp_path: Path, correction: str) -> None:
    whole = trained(tmp_path)
    found = trained(tmp_path, negatives={"keep": 0.5, "correction": correction})
    assert found["examples"] < 0.7 * whole["examples"]
    assert found["click_rate"] == pytest.approx(whole["click_rate"], rel=0.1)
    assert found["calibration"] == pytest.approx(1, abs=0.2)


@pytest.mark.system
def test_a_log_of_clicks_is_learned_from_with_drawn_negatives(tmp_path: Path) -> None:
    rng = np.random.default_rng(4)
    users = rng.integers(0, 50, CLICKS)
    items = 10 * (users % 5) + rng.integers(0, 10, CLICKS)  # each user has a taste
    lines = [f"{u},{i}" for u, i in zip(users, items, strict=True)]
    (tmp_path / "clicks.csv").write_text("\n".join(["user_id,item_id", *lines]) + "\n")
    job = {
        "source": {"format": "csv", "path": "clicks.csv"},
        "model": {"kind": "fm", "dim": 4},
        "negatives": {"draw": {"per_record": 2, "columns": ["item_id"]}},
    }
    found = trained(tmp_path, **job)
    assert 3 * CLICKS - 50 < found["examples"] <= 3 * CLICKS
    assert found["auc"] > 0.7
    assert trained(tmp_path, **job)["digest"] == found["digest"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"negatives": {"keep": 0}}, "negatives.keep"),
        (
            {
                "negatives": {"keep": 0.1},
                "model": {"kind": "deepfm"},
                "labels": [{"column": "click"}, {"column": "user_age", "loss": "squared"}],
            },
            "combined with labels",
        ),
        ({"negatives": {"keep": 0.1}, "model": {"kind": "counting"}}, "models that predict"),
        (
            {
                "negatives": {"keep": 0.1},
                "label": {"column": "click", "loss": "fake_negative_weighted"},
            },
            "set label.loss to logistic",
        ),
        (
            {"negatives": {"draw": {"columns": ["item_id"]}}, "label": {"column": "click"}},
            "leave label out",
        ),
        (
            {
                "negatives": {"draw": {"columns": ["item_id"]}},
                "explode": {"columns": ["shown"], "positive_in": "clicked"},
            },
            "combined with explode",
        ),
    ],
)
def test_what_cannot_work_is_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        resolve(parse_job(job_text(**changes)), source=NoSource())
