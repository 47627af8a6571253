"""The metrics leave out the records that an earlier model, or a base model, has trained on."""

from __future__ import annotations

import json

import numpy as np
import pyarrow.csv
import pytest

import trilith
from tests.cluster.recipes import run
from tests.e2e.jobs import job_text
from trilith.api.errors import DataWarning
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.worker.accounting.state import read_worker_state
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

pytestmark = pytest.mark.system

START_S = 1_700_006_400
TIMED = {"event_time": {"column": "time", "unit": "s"}}
TWO_LABELS = [{"name": name, "column": "click"} for name in ("a", "b")]


def write_log(path, first, end):
    """Write the records [first, end) of one fixed log of coin flips."""
    users, clicks = np.random.default_rng(0).integers([[500], [2]], size=(2, 20_000))
    rows = (f"{START_S + 60 * n},{users[n]},{clicks[n]}\n" for n in range(first, end))
    path.write_text("time,user,click\n" + "".join(rows))


def train(folder, name, log="log.csv", shuffle=False, **keys):
    """Train a job, and return its numbers of examples that were left out and scored."""
    job = folder / f"{name}.yaml"
    defaults = {
        "job": name,
        "source": {"format": "csv", "path": log, "shuffle": shuffle},
        "label": {"column": "click"},
        "features": [{"name": "user", "kind": "categorical"}],
        "serve": None,
        "store": {"url": name},
    }
    job.write_text(job_text(**defaults | keys))
    result = run("train", job, "--json", "--quiet", "--no-report")
    assert result.exit_code == 0, result.output
    summary = json.loads(result.stdout)
    manifest = CheckpointCatalog(open_location(str(folder / name))).newest_intact()
    state = read_worker_state(manifest)
    metrics = ProgressiveMetrics.from_dict(
        state.metrics, MetricsSpec.from_dict(state.metrics["spec"])
    )
    return summary["already_trained"], metrics.totals().examples


@pytest.mark.slow
@pytest.mark.parametrize("old", [300, 6_000], ids=["short", "long"])
@pytest.mark.parametrize(
    "keys", [TIMED, {}, {"shuffle": True}], ids=["timed", "untimed", "shuffled"]
)
def test_a_warm_start_scores_only_the_records_that_were_appended(tmp_path, keys, old):
    write_log(tmp_path / "log.csv", 0, old)
    assert train(tmp_path, "first", **keys) == (0, old)

    write_log(tmp_path / "log.csv", 0, old + 200)
    warm = keys | {"init_from": {"store": "first"}}
    assert train(tmp_path, "second", **warm) == (old, 200)

    # A restart keeps the counts, and still scores new records.
    write_log(tmp_path / "log.csv", 0, old + 300)
    assert train(tmp_path, "second", **warm) == (old, 300)


@pytest.mark.parametrize("keys", [TIMED, {}], ids=["timed", "untimed"])
def test_a_model_remembers_the_records_of_all_its_ancestors(tmp_path, keys):
    write_log(tmp_path / "monday.csv", 0, 400)
    write_log(tmp_path / "tuesday.csv", 400, 700)
    train(tmp_path, "a", "monday.csv", **keys)
    assert train(tmp_path, "b", "tuesday.csv", init_from={"store": "a"}, **keys) == (0, 300)
    assert train(tmp_path, "c", "monday.csv", init_from={"store": "b"}, **keys) == (400, 0)


@pytest.mark.parametrize(
    "keys",
    [
        {"model": {"kind": "logistic"}},
        {"model": {"kind": "deepfm"}, "label": None, "labels": TWO_LABELS},
        {"model": {"kind": "recommender", "user": "user", "item": "click"}, "label": None},
    ],
    ids=["one label", "two labels", "recommender"],
)
def test_a_run_without_a_new_record_explains_its_missing_metrics(tmp_path, keys):
    write_log(tmp_path / "log.csv", 0, 300)
    if keys["model"]["kind"] == "recommender":
        keys = keys | {"features": [{"name": n, "kind": "categorical"} for n in ("user", "click")]}
    train(tmp_path, "first", **TIMED, **keys)
    train(tmp_path, "second", init_from={"store": "first"}, **TIMED, **keys)

    report = tmp_path / "report.html"
    result = run("train", tmp_path / "second.yaml", "--json", "--quiet", "--report", report)
    summary = json.JSONDecoder().raw_decode(result.stdout)[0]
    assert summary["verdict_good"] is None
    assert "had already trained on all" in summary["verdict"]
    assert summary["verdict"] in report.read_text()
    for label in summary.get("labels", {}).values():
        assert label["verdict"] == summary["verdict"]


def test_several_workers_and_passes_leave_out_the_same_events_in_other_files(tmp_path):
    write_log(tmp_path / "log.csv", 0, 700)
    train(tmp_path, "first", **TIMED)
    write_log(tmp_path / "part-0.csv", 100, 500)
    write_log(tmp_path / "part-1.csv", 500, 1_000)
    keys = TIMED | {"train": {"workers": 2, "passes": 2}, "init_from": {"store": "first"}}
    assert train(tmp_path, "second", "part-*.csv", **keys) == (600, 300)


@pytest.mark.parametrize("keys", [TIMED, {}], ids=["timed", "untimed"])
def test_the_records_of_a_base_model_are_not_scored(tmp_path, keys):
    write_log(tmp_path / "log.csv", 0, 600)
    train(tmp_path, "weekly", **keys)
    OfflineStore.open(str(tmp_path / "weekly")).create_snapshot("base", None)
    write_log(tmp_path / "log.csv", 0, 1_000)
    assert train(tmp_path, "online", base={"job": "weekly.yaml"}, **keys) == (600, 400)


def test_a_loaded_model_does_not_score_its_events_again_from_a_table(tmp_path):
    write_log(tmp_path / "log.csv", 0, 600)
    train(tmp_path, "job", **TIMED)
    model = trilith.load(tmp_path / "job")
    write_log(tmp_path / "more.csv", 100, 800)
    with pytest.warns(DataWarning, match="older than"):
        model.partial_fit(pyarrow.csv.read_csv(tmp_path / "more.csv"))
    # Events of the latest time may be new, so the last old one is scored.
    assert model.metrics["already_trained"] == 499
