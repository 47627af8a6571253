"""`trilith backtest` on logs whose answer is known. tests/api/with_pandas has the tests of LightGBM."""

from __future__ import annotations

import sys
import threading

import numpy as np
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from tests.e2e.slates import check_self_contained
from tests.tools.backtest.logs import (
    DAY_S,
    EXAMPLES,
    START_S,
    TIMES_S,
    backtest,
    invoke,
    log_job,
    short_lived_items,
)
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.tools.backtest import run

pytestmark = pytest.mark.system

MODELS = ("online", "warm start", "from scratch")
DELAYED = {"column": "label", "delay": "1h"}


@pytest.fixture(autouse=True)
def _without_lightgbm(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "lightgbm", None)


def items_with_rates(*, lifetime):
    """Return columns in which 20 items with different click rates are replaced every `lifetime` examples."""
    random = np.random.default_rng(2)
    items = random.integers(0, 20, EXAMPLES) + np.arange(EXAMPLES) // lifetime * 20
    rates = np.where(items % 2, 0.5, 0.05)
    return {"item": items, "label": (random.random(EXAMPLES) < rates).astype(int)}


def test_no_method_sees_a_label_before_it_arrives(tmp_path) -> None:
    columns = short_lived_items() | {"known": TIMES_S + np.where(TIMES_S % 2, 600, 2 * DAY_S)}
    label = {"column": "label", "known_at": "known"}
    found = backtest(log_job(tmp_path, columns, label=label, statistics="auto"))
    assert [found["methods"][name]["auc"] for name in MODELS] == pytest.approx([0.5] * 3, abs=0.05)
    assert (found["answer"], found["has_label_delay"]) == ("unclear", True)
    assert "base rate" in found["verdict"]
    assert "optimistic" not in f"{found['verdict']} {found['notes']}"


def test_backtest_without_a_label_delay_is_flagged_as_optimistic(tmp_path) -> None:
    found = backtest(log_job(tmp_path, short_lived_items(), statistics="auto"))
    assert min(found["methods"][name]["auc"] for name in MODELS) > 0.8
    assert "optimistic" in found["verdict"]
    assert any("'lightgbm' extra" in note for note in found["notes"])


def test_online_training_wins_if_items_live_for_a_day(tmp_path) -> None:
    columns, store = items_with_rates(lifetime=1_000), tmp_path / "store"
    job = log_job(tmp_path, columns, label=DELAYED, store={"url": "store"})
    found = backtest(job, "--report", tmp_path / "report.html")
    assert (found["answer"], found["examples"], found["every_s"]) == ("yes", 5_000, DAY_S)
    assert not store.exists()
    page = (tmp_path / "report.html").read_text()
    check_self_contained(page)
    assert "data-chart" in page
    assert found["verdict"] in page

    # The online row scores the predictions of `trilith train`, without the first day.
    file = tmp_path / "served.parquet"
    trained = CliRunner().invoke(app, ["train", str(job), "--quiet", "--predictions", str(file)])
    assert trained.exit_code == 0, trained.output
    served = pq.read_table(file).sort_by("record")["probability"].to_numpy()
    losses = -np.log(np.where(columns["label"], served, 1 - served))
    expected = losses[TIMES_S >= START_S + DAY_S].mean()
    assert found["methods"]["online"]["loss"] == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize(
    "changes",
    [{}, {"negatives": {"keep": 0.5}}, {"label": {"column": "label", "loss": "squared"}}],
    ids=["clicks", "sampled", "numbers"],
)
def test_retraining_matches_online_training_without_drift(tmp_path, changes) -> None:
    job = log_job(tmp_path, items_with_rates(lifetime=EXAMPLES), **changes)
    found = backtest(job, "--max-periods", 3)
    methods = found["methods"]
    for name in MODELS:
        assert methods[name]["loss"] == pytest.approx(methods["online"]["loss"], rel=0.05)
        assert methods[name]["loss"] < 0.85 * methods["base rate"]["loss"]
        assert methods[name]["calibration"] == pytest.approx(1, abs=0.1)
    assert any("3 of 5 periods" in note for note in found["notes"])


@pytest.mark.parametrize("label", [{"column": "label"}, DELAYED], ids=["at once", "delayed"])
def test_a_shuffled_log_is_rejected_until_it_is_sorted(tmp_path, label) -> None:
    columns = short_lived_items() | {"ts": np.random.default_rng(1).permutation(TIMES_S)}
    result = invoke(log_job(tmp_path, columns, label=label))
    assert result.exit_code == 2
    assert "set source.order_by" in result.output
    source = {"format": "parquet", "path": "log.parquet", "order_by": "ts"}
    found = backtest(log_job(tmp_path, columns, label=label, source=source), "--max-periods", 1)
    assert "time order" not in str(found["notes"])


def test_log_without_positives_gives_no_verdict(tmp_path) -> None:
    found = backtest(log_job(tmp_path, short_lived_items() | {"label": TIMES_S * 0}))
    assert found["answer"] == "unclear"


def test_a_stopped_backtest_keeps_the_periods_that_all_methods_finished(tmp_path) -> None:
    plan, _ = run.backtest_plan(log_job(tmp_path, short_lived_items()))
    stop = threading.Event()

    def show(step):
        if step == "period 3 of 5: from scratch":
            stop.set()

    result = run.run_backtest(plan, SystemClock(), stop, show, every_s=None, max_periods=30)
    assert result.examples == 2_000
    assert {float(method.blocks.weights.sum()) for method in result.methods} == {2_000}


@pytest.mark.parametrize(
    ("changes", "options", "message"),
    [
        ({"event_time": None}, [], "a backtest needs the time of each example"),
        ({"base": {"job": "weekly.yaml"}}, [], "leave base out"),
        ({"label": {"column": "label", "loss": "fake_negative_weighted"}}, [], "one final label"),
        (
            {"label": None, "model": {"kind": "recommender", "user": "item", "item": "item"}},
            [],
            "a recommender scores no given rows",
        ),
        ({}, ["--every", "7d"], "a shorter --every"),
        ({}, ["--every", "daily"], "is not a duration"),
        ({}, ["--every", "0s"], "from 1ms"),
    ],
)
def test_an_unsuitable_job_is_a_usage_error(tmp_path, changes, options, message) -> None:
    result = invoke(log_job(tmp_path, short_lived_items(), **changes), *options)
    assert result.exit_code == 2
    assert message in result.output
