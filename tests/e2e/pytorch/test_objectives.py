"""A module is judged by what its loss optimizes."""

import json
import threading

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from typer.testing import CliRunner

from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.cluster.coordinator.operations.model_scores import score_models
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.metrics.spec import MetricsSpec

pytestmark = pytest.mark.system

ROWS = 8_000
NUMERIC = {"label": {"column": "grade", "loss": "squared"}}
TWO_LABELS = {"label": None, "labels": [{"column": "click"}, {"column": "like"}]}
RETRIEVAL = {
    "module": "Towers",
    "label": {"column": "one"},
    "slates": None,
    "serve": {"recommend": {"item": "item"}},
}


def write_job(folder, arguments, module="Ranker", **keys):
    random, rows = np.random.default_rng(5), np.arange(ROWS)
    item = random.integers(100, size=ROWS)
    grade = random.normal(size=100)[item] + random.logistic(size=ROWS)
    columns = {"user": item // 5, "item": item, "page": rows // 8, "ts": 1_700_000_000 + 15 * rows}
    columns["visitor"] = rows % 500
    labels = {"grade": grade, "click": grade > 2, "like": grade > 1, "one": rows >= 0}
    pq.write_table(pa.table(columns | labels), folder / "log.parquet")
    path = f"tests.model.objective_modules:{module}"
    job = {
        "job": "judged",
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "slates": {"column": "page"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "torch", "module": path, "arguments": arguments, "served_by": "torch"},
        "train": {"batch_size": 128},
    }
    job = {key: value for key, value in (job | keys).items() if value is not None}
    (folder / "job.yaml").write_text(yaml.safe_dump(job | {"admin": None}))
    return folder / "job.yaml"


def train(folder, arguments, **keys):
    plan = resolve_plan(load_job(write_job(folder, arguments, **keys)))
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        progress = run.run(threading.Event())
        state = run.metrics.to_dict()
    return progress, ProgressiveMetrics.from_dict(state, MetricsSpec.from_dict(state["spec"]))


def invoke(*arguments):
    return CliRunner().invoke(app, [*map(str, arguments), "--quiet"])


@pytest.mark.parametrize(
    ("terms", "keys", "ranked"),
    [
        ({"points": 1}, {}, ()),
        ({"points": 1, "pairs": 1}, {}, ()),
        ({"points": 0.01, "pairs": 1}, {}, (0,)),
        ({"pairs": 1, "penalty": 0.1}, {}, (0,)),
        ({"lists": 1}, {"serve": RETRIEVAL["serve"]}, (0,)),
        ({"focal": 1}, {}, (0,)),
        ({"absolute": 1}, NUMERIC, ()),
        ({"points": 1, "pairs": 1}, TWO_LABELS, (1,)),
        ({}, {"module": "Towers"}, (0,)),
    ],
)
def test_objective_follows_the_gradients_of_the_loss(tmp_path, terms, keys, ranked):
    spec = resolve_plan(load_job(write_job(tmp_path, terms, **keys))).train.metrics
    assert (spec.ranked, spec.has_labels) == (ranked, True)


@pytest.mark.parametrize(
    ("good", "bad", "keys", "loss_name"),
    [
        ({"pairs": 1, "offset": 4}, {"reversed": 1}, {}, "1 - GAUC"),
        ({"pairs": 1, "offset": 4}, {"reversed": 1}, NUMERIC, "1 - GAUC"),
        ({"focal": 1}, {"penalty": 1}, {"slates": None}, "1 - AUC"),
        ({}, {"sign": -1}, RETRIEVAL, "1 - HR@10"),
    ],
)
def test_verdict_and_ab_test_tell_a_good_order_from_a_bad_one(tmp_path, good, bad, keys, loss_name):
    better, worse = (train(tmp_path, arguments, **keys)[1] for arguments in (good, bad))
    verdicts = [*map(assess_job_quality, (better, worse))]
    assert [verdict.good for verdict in verdicts] == [True, False], verdicts
    assert not any(word in str(verdicts) for word in ("log loss", "positive", "mean"))
    score = score_models({"better": better}, worse)["better"]
    assert score.loss_name == loss_name
    assert score.difference + (score.margin or 0) < -0.05
    if better.spec.has_labels:
        check = better.frozen_sums.summary()
        assert check.frozen_loss < check.constant_loss == pytest.approx(0.5)


@pytest.mark.slow
def test_compare_judges_all_trials_by_gauc_if_one_has_a_ranking_loss(tmp_path):
    vary, file = "model.arguments={pairs: 1, offset: 4},{points: 1},{reversed: 1}", tmp_path / "c"
    outputs = "--json", file, "--out", tmp_path / "c.html"
    result = invoke("compare", write_job(tmp_path, {}), "--vary", vary, *outputs)
    assert result.exit_code == 0, result.output
    compared = json.loads(file.read_text())
    assert compared["loss_name"] == "1 - GAUC"
    for trial in compared["settings"]:
        assert trial["compared"]["loss"] == pytest.approx(1 - trial["alone"]["gauc"], abs=1e-4)


@pytest.mark.slow
def test_retrieval_loss_has_predictions_but_no_log_loss_to_compare(tmp_path):
    job, file = write_job(tmp_path, {}, **RETRIEVAL), tmp_path / "p.parquet"
    result = invoke("train", job, "--predictions", file, "--no-report")
    assert "Recommends better" in result.output
    assert "AUC" not in result.output
    assert pq.read_table(file).num_rows == ROWS
    assert "a retrieval loss" in invoke("compare", job, "--vary", "model.dim=2,4").output


@pytest.mark.slow
def test_early_stopping_follows_the_loss_of_the_module(tmp_path):
    """Training raises this module's log loss, and slowly lowers its own loss."""
    slow = {"default": {"optimizer": {"kind": "sgd", "learning_rate": 0.001}}}
    keys = {"train": {"passes": 2, "batch_size": 256}, "tables": slow}
    assert train(tmp_path, {"reversed": 1}, **keys)[0].passes["made"] == 2
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
    features[0]["column"] = "visitor"  # is unrelated to the item, so extra passes can only overfit
    keys = {"train": {"passes": 9, "batch_size": 256}, "features": features, **RETRIEVAL}
    assert train(tmp_path, {}, **keys)[0].passes["made"] < 4
