"""The verdict says "Better" only if the model also predicts later records without training on their neighbors."""

import itertools
import threading

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.e2e.jobs import write_job
from tests.e2e.modeling.test_label_delay import plan_of
from trilith import Model
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.stream.prefetch import Prefetcher
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.progressive import ProgressiveMetrics

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::trilith.DataWarning")]

UNCHECKED = {"metrics": {"frozen": None}}


def visits(rows, *, users_return):
    """Return a log in which only the user predicts the label. Eight users are active at a time."""
    random, at = np.random.default_rng(11), np.arange(rows)
    user = random.integers(8, size=rows) + (0 if users_return else at // 64 * 8)
    rate = np.where(user % 2, 0.9, 0.1)
    columns = {
        "user_id": user,
        "item_id": random.integers(20, size=rows),
        "ts": 1_700_000_000 + 60 * at,
        "click": 1 * (random.random(rows) < rate),
        "spent": rate + random.normal(0, 0.2, rows),
    }
    return pa.table(columns)


def train(plan, stop_after=None):
    """Return the metrics of a run, which is interrupted after some examples."""
    stop, sizes = threading.Event(), []

    def count(records, batch, probabilities):
        sizes.append(batch.size)
        if stop_after and sum(sizes) >= stop_after:
            stop.set()

    with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=count) as run:
        run.run(stop)
        return run.metrics


def fit(log, kind="fm", **settings):
    features = dict.fromkeys(["user_id", "item_id"], "categorical")
    return Model(kind, features=features, **settings).fit(log, shuffle=False)


@pytest.mark.parametrize(
    ("rows", "settings"),
    [
        (800, {"label": "click"}),
        (4_000, {"label": "click", "time": "ts", "statistics": "auto"}),
        (4_000, {"label": "spent", "loss": "squared"}),
        (4_000, {"label": "click", "kind": "deepfm"}),
    ],
    ids=["one batch", "statistics", "numeric", "small batches"],
)
def test_a_gain_that_only_neighboring_rows_give_is_not_better(rows, settings):
    log = visits(rows, users_return=False)
    checked, unchecked = fit(log, **settings), fit(log, train=UNCHECKED, **settings)
    assert unchecked.metrics["verdict_good"]
    assert unchecked.metrics["frozen_check"] is None
    assert not checked.metrics["verdict_good"]
    assert "neighboring rows" in checked.metrics["verdict"]
    np.testing.assert_array_equal(checked.predict(log), unchecked.predict(log))

    honest = fit(visits(rows, users_return=True), **settings).metrics
    assert honest["verdict_good"]
    assert "frozen" not in honest["verdict"]
    assert honest["frozen_check"]["frozen_loss"] < honest["frozen_check"]["constant_loss"]


def test_each_label_is_checked_with_its_own_loss():
    labels = [
        {"name": "click", "column": "click"},
        {"name": "spent", "column": "spent", "loss": "squared"},
    ]
    found = fit(visits(2_000, users_return=True), "deepfm", labels=labels).metrics["labels"]
    for name, constant_loss in (("click", np.log(2)), ("spent", 0.4**2 + 0.2**2)):
        check = found[name]["frozen_check"]
        assert check["constant_loss"] == pytest.approx(constant_loss, rel=0.15)
        assert check["frozen_loss"] < check["constant_loss"]


@pytest.mark.parametrize("workers", [1, 2])
def test_the_check_survives_a_restart_and_older_states_open_without_it(tmp_path, workers):
    log = visits(5_000, users_return=False)
    sections = {
        "label": {"column": "click"},
        "store": {"url": "kept"},
        "train": {"workers": workers, "active_workers": "all"},
    }
    for logs in ([log], []):
        metrics = train(plan_of(tmp_path, *logs, **sections))
        assert "unreliable" in assess_job_quality(metrics).text.lower()
    state = metrics.to_dict()
    del state["frozen_sums"]
    assert assess_job_quality(ProgressiveMetrics.from_dict(state, metrics.spec)).good


@pytest.mark.parametrize(
    ("confidence", "good", "text"),
    [
        (0.85, True, "Better"),
        (0.6, True, "loses most of that gain"),
        (0.51, None, "No clear gain once frozen"),
        (0.5, None, "No clear gain once frozen"),
        (0.3, False, "UNRELIABLE"),
    ],
)
def test_the_verdict_follows_the_gain_that_the_frozen_model_keeps(confidence, good, text):
    labels = np.random.default_rng(0).integers(2, size=1_000).astype(np.float32)
    predictions = np.array([np.where(labels, p, 1 - p) for p in (confidence, 0.9)])
    metrics = ProgressiveMetrics()
    metrics.update(predictions[1].astype(np.float32), labels, np.zeros(1_000, np.int64))
    sums = metrics.frozen_sums
    sums.constant, sums.pending = 0.5, dict(enumerate(predictions[0]))
    sums.score(range(1_000), predictions[1], labels, np.ones(1_000), of_numbers=False)
    verdict = assess_job_quality(metrics)
    assert verdict.good is good
    assert text in verdict.text


def test_restarts_and_a_slow_reader_do_not_change_the_check(tmp_path, monkeypatch):
    sections = {"label": {"column": "click"}, "train": {"batch_size": 64}}
    whole = train(plan_of(tmp_path, visits(2_000, users_return=False), **sections))
    peek, is_late = Prefetcher.peek, itertools.cycle([True, True, False])
    monkeypatch.setattr(
        Prefetcher, "peek", lambda *args: ([], True) if next(is_late) else peek(*args)
    )
    parts = [
        train(plan_of(tmp_path, store={"url": "kept"}, **sections), stop_after)
        for stop_after in (1_000, 200, 200, None)
    ]
    assert whole.frozen_sums.summary() is not None
    assert parts[-1].frozen_sums.summary() == whole.frozen_sums.summary()


def test_a_gain_that_was_not_checked_says_so():
    log = visits(600, users_return=True)
    model = Model(features={"user_id": "categorical"}, label="click")
    for row in log.select(["user_id", "click"]).to_pylist():
        model.learn_one(row)
    for unchecked in (model, fit(log[:128], label="click")):
        assert "No frozen model has checked" in unchecked.metrics["verdict"]


def test_the_history_of_a_closed_loop_is_checked(tmp_path):
    pq.write_table(visits(5_000, users_return=False), tmp_path / "past.parquet")
    job = write_job(
        tmp_path,
        event_time={"column": "ts", "unit": "s"},
        label={"column": "click"},
        stages={"history": {"format": "parquet", "path": "past.parquet"}, "until": "2024-01-01"},
        source={"format": "log", "path": "events/examples"},
        events={"path": "events", "listen": "127.0.0.1:0"},
        join={"labels": {"click": {"window": "1m"}}},
    )
    plan = resolve_plan(load_job(job), follow=True)
    assert plan.train.metrics.loop is not None
    assert "neighboring rows" in assess_job_quality(train(plan, 4_500)).text
