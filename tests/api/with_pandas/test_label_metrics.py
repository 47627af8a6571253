"""The metrics of each label and slice that a job reports equal scikit-learn's on its --predictions file."""

import json

import numpy as np
import pandas as pd
import pytest
import yaml
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from sklearn.metrics import log_loss, roc_auc_score
from typer.testing import CliRunner

from tests.cli.admin.commands import run as ps_admin
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.worker.metrics.label_metrics import printable_value

pytestmark = pytest.mark.system

LABELS = ("click", "like")
HOSTILE = 'x"\n\x1b[2J[/]'
COUNTRIES = {"de": 0.6, "fr": 0.35, HOSTILE: 0.05}
RECORDS = 6_000


def write_job(folder, workers):
    random = np.random.default_rng(0)
    user = random.integers(30, size=RECORDS)
    item = random.integers(40, size=RECORDS)
    logits = random.normal(size=30)[user] + random.normal(size=40)[item]
    log = pd.DataFrame(
        {
            "ts": 1_700_000_000 + np.arange(RECORDS),
            "visitor": [f"u{number}" for number in user],
            "item": item,
            "country": random.choice([*COUNTRIES], RECORDS, p=[*COUNTRIES.values()]),
            "click": 1 * (random.logistic(size=RECORDS) < logits),
            "like": 1 * (random.logistic(size=RECORDS) < -logits - 1),
        }
    )
    for part in range(workers):
        log[part::workers].to_parquet(folder / f"log-{part}.parquet", index=False)

    metrics = {"window": "10m", "group_by": ["country", "visitor"], "user": "user"}
    job = {
        "job": "feed",
        "source": {"format": "parquet", "path": "log-*.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "labels": [{"column": label} for label in LABELS],
        "features": [
            {"name": "user", "kind": "categorical", "column": "visitor"},
            {"name": "item", "kind": "categorical"},
        ],
        "model": {"kind": "deepfm"},
        "train": {"batch_size": 100, "workers": workers, "metrics": metrics},
        "store": {"url": "store"},
    }
    if workers > 1:
        job["train"]["active_workers"] = "all"
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    return folder / "job.yaml"


def user_auc(rows, label):
    users = [user for _, user in rows.groupby("visitor") if user[label].nunique() == 2]
    aucs = [roc_auc_score(user[label], user[f"prediction_{label}"]) for user in users]
    return np.average(aucs, weights=[*map(len, users)])


def check_period(period, rows, label):
    if period["begin_us"] is not None:
        rows = rows[(rows.ts * 10**6).between(period["begin_us"], period["end_us"], "left")]
    labels = rows[label]
    scores = rows[f"prediction_{label}"].astype(float)
    assert (period["examples"], period["positives"]) == (len(rows), labels.sum())
    assert period["log_loss"] == pytest.approx(log_loss(labels, scores, labels=[0, 1]), abs=1e-6)
    if labels.nunique() == 1:
        assert period["auc"] is None
    else:
        assert period["calibration"] == pytest.approx(scores.sum() / labels.sum(), abs=1e-6)
        assert abs(period["auc"] - roc_auc_score(labels, scores)) <= period["auc_error"] + 1e-9
    return rows


def train(job):
    """Return the results of `trilith train`, and its predictions with their records."""
    path = job.parent / "predictions.parquet"
    result = CliRunner().invoke(app, ["train", str(job), "--json", "--predictions", str(path)])
    assert result.exit_code == 0, result.output

    predictions = pd.read_parquet(path)
    if "partition" not in predictions:
        predictions["partition"] = "log-0.parquet"
    logs = {log.name: pd.read_parquet(log) for log in job.parent.glob("log-*")}
    records = pd.concat(logs, names=["partition", "record"])
    return json.loads(result.stdout), predictions.join(records, on=["partition", "record"])


@pytest.mark.parametrize("workers", [1, 2])
def test_a_restarted_job_reports_what_scikit_learn_computes(tmp_path, workers):
    job = write_job(tmp_path, workers)
    final, rows = train(job)
    with LocalRun(resolve_plan(load_job(job)), clock=SystemClock(), serve=False) as run:
        run.start_servers()
        status = json.loads(ps_admin("status", "--json", "-t", run.admin_address).stdout)
        text = ps_admin("status", "-t", run.admin_address).stdout
        exported = generate_latest(JobMetrics(run.job.snapshot)).decode()
    series = {
        tuple(sample.labels.get(key) for key in ("label", "value", "metric")): sample.value
        for family in text_string_to_metric_families(exported)
        for sample in family.samples
        if sample.labels.get("over") == "recent"
    }

    assert [label["label"] for label in status["labels"]] == [*LABELS]
    for label in status["labels"]:
        name = label["label"]
        assert label["recent"]["end_us"] == rows.ts.max() * 10**6 + 1
        assert label["earlier"]["end_us"] <= label["recent"]["begin_us"]
        for period in (label["recent"], label["earlier"], label["total"]):
            expected = user_auc(check_period(period, rows, name), name)
            assert abs(period["user_auc"] - expected) <= period["user_auc_error"] + 1e-9
            assert period["user_auc_error"] < 0.02
        assert final["labels"][name]["user_auc"] == label["total"]["user_auc"]
        assert series[name, None, "user_auc"] == label["recent"]["user_auc"]

        assert len(label["slices"]) == len(COUNTRIES) + rows.visitor.nunique()
        for entry in label["slices"]:
            in_slice = rows[rows[entry["column"]] == entry["value"]]
            check_period(entry["recent"], in_slice, name)
            check_period(entry["earlier"], in_slice, name)
            value = printable_value(entry["value"])
            assert series[name, value, "log_loss"] == entry["recent"]["log_loss"]
            assert value in text
