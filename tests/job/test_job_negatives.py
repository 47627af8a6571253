"""The negatives section: downsampling negatives, and drawing them for a log that has only clicks."""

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
from trilith.job.planner import resolve_job_config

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
def test_negative_sampling_keeps_the_click_rate_and_calibration(
    tmp_path: Path, correction: str
) -> None:
    whole = trained(tmp_path)
    found = trained(tmp_path, negatives={"keep": 0.5, "correction": correction})
    assert found["examples"] < 0.7 * whole["examples"]
    assert found["click_rate"] == pytest.approx(whole["click_rate"], rel=0.1)
    assert found["calibration"] == pytest.approx(1, abs=0.2)


@pytest.mark.system
def test_click_only_log_trains_with_sampled_negatives(tmp_path: Path) -> None:
    rng = np.random.default_rng(4)
    users = rng.integers(0, 50, CLICKS)
    items = 10 * (users % 5) + rng.integers(0, 10, CLICKS)  # each user prefers ten items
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


def with_history(history=None, **changes):
    read = {"name": "read", "kind": "history", "of": "item", "by": "user", **(history or {})}
    return {
        "source": {"format": "csv", "path": "clicks.csv"},
        "event_time": {"column": "ts", "unit": "s"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")] + [read],
        "model": {"kind": "fm"},
        "negatives": {"draw": {"columns": ["item"]}},
        "admin": "off",
        **changes,
    }


def write_clicks(folder, count):
    """Write the first `count` clicks of 20 users, each of whom likes 40 of 200 items."""
    drawn = np.random.default_rng(0).integers(0, [20, 40], (count, 2))
    lines = [f"{1_700_000_000 + at},{u},{40 * (u % 5) + i}\n" for at, (u, i) in enumerate(drawn)]
    (folder / "clicks.csv").write_text("ts,user,item\n" + "".join(lines))


@pytest.mark.parametrize(
    ("job", "pooling"),
    [
        (with_history(), "mean"),
        (with_history(model={"kind": "deepfm"}), "mean"),
        (with_history({"pooling": "sum"}), "sum"),
        (with_history({"pooling": "attention"}), "attention"),
        (with_history(model={"kind": "logistic"}), "sqrtn"),
        (with_history(negatives={"keep": 0.5}, label={"column": "click"}), "sqrtn"),
    ],
)
def test_a_history_defaults_to_mean_pooling_only_where_a_sum_can_diverge(job, pooling):
    plan = resolve_job_config(parse_job(job_text(**job)))
    assert plan.examples.features.layout.fields[-1].pooling == pooling


@pytest.mark.system
def test_long_history_does_not_diverge_with_sampled_negatives(tmp_path):
    write_clicks(tmp_path, 2_000)
    found = trained(tmp_path, **with_history({"last": 50}))
    assert found["normalized_entropy"] < 1
    assert found["auc"] > 0.65


@pytest.mark.slow
@pytest.mark.parametrize(("pooling", "name"), [("mean", "read"), ("sum", "read"), ("sum", "seen")])
def test_existing_store_keeps_its_history_pooling_mode(tmp_path, caplog, pooling, name):
    digests = []
    for store, later in (("stated", {"pooling": pooling}), ("omitted", {})):
        for count, history in ((100, {"pooling": pooling}), (200, {"name": name, **later})):
            write_clicks(tmp_path, count)
            caplog.clear()
            found = trained(tmp_path, **with_history(history, store={"url": store}))
        digests.append(found["digest"])
    assert digests[0] == digests[1]
    assert (f"feature {name} uses sum pooling" in caplog.text) == (pooling == "sum")


@pytest.mark.system
@pytest.mark.parametrize("history", [{}, {"pooling": "sum"}])
def test_validate_warns_about_sum_pooling_with_sampled_negatives(tmp_path, history):
    write_clicks(tmp_path, 100)
    job = write_job(tmp_path, **with_history(history))
    result = CliRunner().invoke(app, ["job", "validate", str(job)])
    assert result.exit_code == 0, result.output
    assert ("feature read uses sum pooling" in result.output) == bool(history)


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
            "a positive for another",
        ),
        ({"negatives": {"keep": 0.1}, "model": {"kind": "counting"}}, "only predictions"),
        (
            {
                "negatives": {"keep": 0.1},
                "label": {"column": "click", "loss": "fake_negative_weighted"},
            },
            "with the logistic loss",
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
            "explode already yields",
        ),
    ],
)
def test_invalid_negative_sampling_settings_are_rejected(
    changes: dict[str, Any], message: str
) -> None:
    with pytest.raises(JobFileError, match=message):
        resolve_job_config(parse_job(job_text(**changes)))
