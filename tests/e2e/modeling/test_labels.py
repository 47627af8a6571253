"""Jobs with numeric labels or several labels train, report metrics, score and explain."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.cluster.recipes import rows, run
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

MEANS = (0.5, 1.0, 3.0)


def job(folder: Path, **changes: Any) -> Path:
    """A job over how many recipes a reader cooked, with some lines that cannot be."""
    rng = np.random.default_rng(4)
    lines = [f"r{user},{rng.poisson(MEANS[user])}" for user in rng.integers(0, 3, 3_000)]
    bad = ["r1,-2", "r1,many", "r1,", "r1,nan"]
    (folder / "log.csv").write_text("\n".join(["reader,cooked", *lines, *bad]), encoding="utf-8")
    text = {
        "job": "cooked",
        "source": {"format": "csv", "path": "log.csv"},
        "label": {"column": "cooked", "loss": "poisson"},
        "features": [{"name": "reader", "kind": "categorical"}],
        "model": {"kind": "fm", "dim": 2},
        "store": {"url": "store"},
        "admin": "off",
        **changes,
    }
    file = folder / "job.yaml"
    file.write_text(json.dumps({k: v for k, v in text.items() if v is not None}), encoding="utf-8")
    return file


@pytest.mark.system
def test_count_labels_are_trained_reported_scored_and_explained(tmp_path: Path) -> None:
    file, out = job(tmp_path), tmp_path / "figures.json"
    report = tmp_path / "report.html"
    result = run("train", file, "--json", out, "--report", report)
    assert result.exit_code == 0, result.output
    assert "Better than the mean baseline: root mean squared error" in result.output
    found = json.loads(out.read_text(encoding="utf-8"))
    assert found["mean_prediction"] == pytest.approx(found["mean_label"], rel=0.05)
    assert found["rmse"] < found["rmse_of_guessing"]
    assert found["quarantined_by_reason"] == {
        "label 'cooked' is negative, which poisson loss cannot use": 1,
        "label 'cooked' is not a finite number": 1,
        "label 'cooked' is missing": 2,
    }
    assert "Mean absolute error" in report.read_text(encoding="utf-8")

    (tmp_path / "new.csv").write_text("reader\nr0\nr1\nr2\n", encoding="utf-8")
    result = run("score", file, tmp_path / "new.csv", "--out", tmp_path / "scores.csv")
    assert result.exit_code == 0, result.output
    scores = [float(row["prediction"]) for row in rows(tmp_path / "scores.csv")]
    np.testing.assert_allclose(scores, MEANS, rtol=0.2)
    result = run("explain", file, "-c", "reader=r2")
    assert f"prediction {scores[2]:.4f}" in result.output
    explained = json.loads(run("explain", file, "-c", "reader=r2", "--json").stdout)
    assert np.exp(explained["logit"]) == pytest.approx(scores[2], rel=1e-4)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"label": {"column": "cooked", "loss": "squared", "positive_if": "> 1"}},
            "remove positive_if or change the loss",
        ),
        (
            {"train": {"initial_bias": -3}},
            "begin at the mean of the labels so far; leave initial_bias out",
        ),
        (
            {
                "model": {"kind": "logistic"},
                "train": {"grain": "example"},
                "tables": {"default": {"optimizer": {"kind": "ftrl"}}},
            },
            "need kalman; leave the optimizer out, or set train.grain: batch",
        ),
    ],
)
def test_mutually_exclusive_settings_are_rejected(
    tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    with pytest.raises(JobFileError, match=re.escape(message)):
        resolve_plan(load_job(job(tmp_path, **changes)))


def shop(folder: Path, **changes: Any) -> Path:
    """Shown recipes: whether one was cooked, and for how long, which is known of those that were alone."""
    rng = np.random.default_rng(5)
    lines = []
    for recipe in rng.integers(0, 3, 4_000):
        cooked = rng.random() < (0.2, 0.5, 0.8)[recipe]
        minutes = f"{rng.exponential((10, 20, 60)[recipe]):.1f}" if cooked else ""
        lines.append(f"c{recipe},{int(cooked)},{minutes}")
    bad = ["c1,,", "c1,1,-5", "c1,1,long", "c1,perhaps,3"]
    text = "\n".join(["recipe,cooked,minutes", *lines, *bad])
    (folder / "log.csv").write_text(text, encoding="utf-8")
    labels = [{"column": "cooked"}, {"name": "time", "column": "minutes", "loss": "poisson"}]
    merged = {
        "label": None,
        "labels": labels,
        "features": [{"name": "recipe", "kind": "categorical"}],
        "model": {"kind": "deepfm", "dim": 2, "hidden": [4], "experts": 2},
        "serve": {"listen": "127.0.0.1:0", "sync_interval": "50ms"},
        **changes,
    }
    file = job(folder, **merged)
    (folder / "log.csv").write_text(text, encoding="utf-8")
    return file


@pytest.mark.system
def test_a_second_label_without_a_gain_is_followed_by_its_cause(tmp_path: Path) -> None:
    file = shop(tmp_path, labels=[{"column": "cooked"}, {"column": "shared"}])
    lines = [f"r{at % 2},{at % 2},{int(at % 3 == 0)}" for at in range(500)]
    (tmp_path / "log.csv").write_text("\n".join(["recipe,cooked,shared", *lines, ""]))
    result = run("train", file, "--report", tmp_path / "report.html")
    assert result.exit_code == 0, result.output
    _, after_verdict = result.output.split("\nshared: ")
    assert after_verdict.splitlines()[1].startswith("Likely cause: 500 examples are too few")
    report = (tmp_path / "report.html").read_text()
    assert "no gain for shared. Likely cause: 500 examples are too few" in report


@pytest.mark.system
def test_two_labels_are_trained_and_served_together(tmp_path: Path) -> None:
    file, out = shop(tmp_path), tmp_path / "figures.json"
    result = run("train", file, "--json", out, "--report", tmp_path / "report.html")
    assert result.exit_code == 0, result.output
    assert "time: Better than the mean baseline" in result.output
    found = json.loads(out.read_text(encoding="utf-8"))
    assert found["labels"]["cooked"]["auc"] == found["auc"] > 0.65
    assert found["labels"]["cooked"]["examples"] == 4_000
    assert found["labels"]["time"]["examples"] == found["labels"]["cooked"]["positives"]
    assert found["quarantined_by_reason"] == {
        "label 'cooked' is missing, as are all others": 1,
        "label 'minutes' is negative, which poisson loss cannot use": 1,
        "label 'minutes' is not a finite number": 1,
        "label 'cooked' is not 0 and 1, -1 and 1, or true and false": 1,
    }
    assert "By label" in (tmp_path / "report.html").read_text(encoding="utf-8")

    (tmp_path / "new.csv").write_text("recipe\nc0\nc1\nc2\n", encoding="utf-8")
    result = run("score", file, tmp_path / "new.csv", "--out", tmp_path / "scores.csv")
    assert result.exit_code == 0, result.output
    scored = [
        [float(row[f"prediction_{name}"]) for name in ("cooked", "time")]
        for row in rows(tmp_path / "scores.csv")
    ]
    np.testing.assert_allclose([cooked for cooked, _ in scored], [0.2, 0.5, 0.8], atol=0.12)
    np.testing.assert_allclose([time for _, time in scored], [10, 20, 60], rtol=0.4)
    explained = json.loads(
        run("explain", file, "-c", "recipe=c2", "--label", "time", "--json").stdout
    )
    assert np.exp(explained["logit"]) == pytest.approx(scored[2][1], rel=1e-3)
    assert "unknown label 'x'" in run("explain", file, "-c", "recipe=c2", "--label", "x").output

    plan = resolve_plan(load_job(file))
    with LocalRun(plan, clock=SystemClock(), serve=True) as served:
        served.start_servers()
        with PredictClient(served.addresses, timeout_s=60.0) as client:
            response = client.predict({}, [{"recipe": "c0"}, {"recipe": "c2"}])
    np.testing.assert_array_equal(response.heads["cooked"], response.probabilities)
    assert list(response.heads) == ["cooked", "time"]
    got = np.stack([*response.heads.values()], axis=1)
    np.testing.assert_allclose(got, [scored[0], scored[2]], rtol=1e-3)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"label": {"column": "cooked"}}, "label: this section is for jobs with one label"),
        ({"model": {"kind": "fm"}}, "use deepfm for several labels"),
        ({"train": {"grain": "example"}}, "several labels train on batches"),
        (
            {"labels": [{"column": "cooked"}, {"column": "cooked"}]},
            "found cooked twice; give every label a name of its own",
        ),
        (
            {"tables": {"default": {"optimizer": {"kind": "kalman"}}}},
            "kalman supports only one label",
        ),
    ],
)
def test_settings_unsupported_with_several_labels_are_rejected(
    tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    with pytest.raises(JobFileError, match=re.escape(message)):
        resolve_plan(load_job(shop(tmp_path, **changes)))
