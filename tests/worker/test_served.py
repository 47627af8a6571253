"""In a closed loop, metrics score the predictions that impressions logged."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pytest

from tests.conditions import until
from trilith.api.loop import Loop
from trilith.cluster.coordinator.stream_state import summarize_metrics
from trilith.job import load_job
from trilith.job.opening.served import served_scores_reader
from trilith.job.planner import resolve_plan
from trilith.ps.stream import Span
from trilith.worker.accounting.ledger import Ledger
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.learning.step import BatchResult
from trilith.worker.metrics.heads import metrics_by_label, new_metrics
from trilith.worker.metrics.quality_report import served_predictions_note
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import prepare_batches

ITEM = {"name": "item", "kind": "categorical"}
NAN = float("nan")


def plan_of(folder, **keys):
    job = {
        "job": "shop",
        "source": {"format": "log", "path": "events/examples"},
        "events": {"path": "events"},
        "join": {"labels": {"click": {"window": "1m"}, "buy": {"window": "1m"}}},
        "label": {"column": "click"},
        "features": [ITEM],
        "model": {"kind": "logistic"},
        "train": {"metrics": {"window": "1m"}},
    } | keys
    (folder / "events/examples").mkdir(parents=True, exist_ok=True)
    (folder / "job.yaml").write_text(json.dumps({k: v for k, v in job.items() if v is not None}))
    return resolve_plan(load_job(folder / "job.yaml"), follow=True)


def records_of(**logged):
    return pa.record_batch(
        {"item": [*"abcd"], "click": [1, 0, 1, 0], "buy": [0, 0, 1, 0], **logged}
    )


def metrics_of(plan, records, frozen=None):
    """Account for four examples, for which the model predicts 0.5 at training time."""
    ledger = Ledger(new_metrics(plan.train.metrics), Quarantine(None), frozen=frozen)
    raw = MicroBatch(0, 4, ("p",), (0,), None, np.arange(4), records, np.full(4, 10**15))
    [prepared] = prepare_batches([raw], plan.examples)
    ledger.record_outcome(
        prepared, BatchResult(np.full(prepared.batch.labels.shape, 0.5, np.float32))
    )
    restored, merged = (new_metrics(plan.train.metrics) for _ in range(2))
    restored.restore(ledger.state().metrics)
    merged.merge(restored)
    return merged


@pytest.mark.parametrize(
    ("logged", "expected"),
    [
        ({"score": [0.9, None, 0.2, 7.0], "model_name": ["shop", "shop", "new", "shop"]}, [0.9]),
        ({"score": ["0.9", "0.1", "", "high"]}, [0.9, 0.1]),
        ({"score": [0.9, 0.1, 4.5, 1.0]}, []),
        ({"score": [0.9, 0.1, 4.5, 1.0], "model_name": ["shop", None, None, None]}, [0.9]),
        ({"score": pa.nulls(4), "model_name": pa.nulls(4)}, []),
        ({"score": [[0.9]] * 4, "model_name": [{"a": 1}] * 4}, []),
        ({}, []),
    ],
)
def test_only_valid_scores_of_the_jobs_own_model_count(tmp_path, logged, expected):
    batch = plan_of(tmp_path).examples.assemble(records_of(**logged), np.arange(4)).batch
    np.testing.assert_allclose(batch.served, expected + [NAN] * (4 - len(expected)))


def test_logged_score_counts_only_at_the_position_assumed_in_requests(tmp_path):
    position = {"name": "position", "kind": "categorical", "in_requests": 0}
    plan = plan_of(tmp_path, features=[ITEM, position], serve={"impressions": {"item": "item"}})
    records = records_of(score=[0.5] * 4, position=[0, 1, 0, 2])
    served = plan.examples.assemble(records, np.arange(4)).batch.served
    np.testing.assert_allclose(served, [0.5, NAN, 0.5, NAN])


def test_scores_in_historical_data_are_ignored(tmp_path):
    spans = (Span("history@5/old.csv", 0, 4),)
    found = plan_of(tmp_path).examples.assemble(records_of(score=[0.1] * 4), np.arange(4), spans)
    assert np.isnan(found.batch.served).all()


@pytest.mark.parametrize(
    "keys",
    [
        {"join": None},
        {"features": [ITEM, {"name": "score", "kind": "numeric"}]},
    ],
)
def test_score_column_is_ignored_unless_it_holds_served_predictions(tmp_path, keys):
    metrics = metrics_of(plan_of(tmp_path, **keys), records_of(score=[0.1] * 4))
    assert metrics.totals().log_loss == pytest.approx(np.log(2))
    assert served_predictions_note(metrics) is None


def test_finite_run_ignores_logged_serving_scores(tmp_path):
    metrics = plan_of(tmp_path).train.metrics
    assert served_scores_reader(load_job(tmp_path / "job.yaml"), metrics, follow=False) is None


class FrozenModel:
    def predict_sample(self, batch):
        return np.arange(batch.size), np.full(batch.size, 0.5, np.float32)


def test_model_comparisons_use_training_time_predictions(tmp_path):
    records = records_of(score=[0.1, 0.9, 0.1, None])
    metrics = metrics_of(plan_of(tmp_path), records, FrozenModel())
    assert metrics.totals().log_loss == pytest.approx(-np.log([0.1, 0.1, 0.1, 0.5]).mean())
    assert summarize_metrics(metrics)["served_share"] == 0.75
    assert "3 of 4 examples" in served_predictions_note(metrics)
    assert metrics.freshness().gain == 0
    [window] = metrics.windows_at_training()
    assert window.metrics.log_loss == pytest.approx(np.log(2))


def test_the_logged_score_is_for_the_first_label(tmp_path):
    labels = [{"name": name, "column": name} for name in ("click", "buy")]
    plan = plan_of(tmp_path, label=None, labels=labels, model={"kind": "deepfm"})
    metrics = metrics_of(plan, records_of(score=[0.1, 0.9, 0.1, 0.9]))
    losses = [head.totals().log_loss for head in metrics_by_label(metrics).values()]
    assert losses == pytest.approx([np.log(10), np.log(2)])
    assert "The metrics of buy" in served_predictions_note(metrics)


@pytest.mark.slow
def test_a_running_loop_reports_the_log_loss_of_its_responses(tmp_path):
    join = {"labels": {"click": {"window": "1s"}}, "lateness": "100ms", "idle": "100ms"}
    serve = {"listen": "127.0.0.1:0", "impressions": {"item": "item"}}
    events = {"path": "events", "listen": "127.0.0.1:0"}
    plan = plan_of(tmp_path, join=join, serve=serve, events=events, statistics="auto")
    with Loop(plan) as loop:
        candidates = [{"item": item} for item in "abcd"]
        served = np.concatenate([loop.predict({}, candidates).probabilities for _ in range(50)])
        loop.wait_for(len(served))
        until(lambda: loop.metrics.served == len(served), "the metrics are reported")
        assert loop.metrics.totals().log_loss == pytest.approx(-np.log1p(-served).mean(), abs=1e-5)
        assert loop.metrics.earnings.total().requests == 50
