"""A job with statistics trains, serves and resumes a stacked regression."""

import numpy as np
import pyarrow as pa
import pytest

import trilith
from tests.e2e.exported import check_export
from tests.e2e.jobs import job_text
from tests.e2e.shop import FEATURES, ITEM, USER, records, shop_job, train
from trilith.job import parse_job
from trilith.job.model_spec import TrainedModel
from trilith.job.planner import resolve_plan
from trilith.model.stages.stacking import STACKING
from trilith.ps.store.description import describe_model
from trilith.ps.store.resume import ResumeSpec

pytestmark = pytest.mark.system

DEEP = {"kind": "deepfm", "dim": 2, "hidden": [4]}


def plan_of(**changes):
    return resolve_plan(parse_job(job_text(**{"statistics": "auto", "model": DEEP, **changes})))


def shape_of(plan):
    """Return the number of statistics per ID, and whether the model is stacked."""
    layout = plan.examples.features.layout
    return layout.counted / len(layout.fields), STACKING in describe_model(plan.shards).dense


def test_deep_model_gets_all_statistics_with_stacking_or_a_numeric_label():
    assert shape_of(plan_of()) == (15, True)
    assert shape_of(plan_of(model={"kind": "fm"})) == (3, True)
    assert shape_of(plan_of(label={"column": "click", "loss": "squared"})) == (15, False)
    assert shape_of(plan_of(statistics={"stacking": False})) == (3, False)
    assert shape_of(plan_of(slates={"column": "user_id"}))[1]


@pytest.mark.parametrize(("count", "terms"), [(18, 18 * 14), (40, 384)])
def test_many_features_keep_all_statistics_with_capped_linear_terms(count, terms):
    features = [{"name": f"f{n}", "kind": "categorical", "column": "item_id"} for n in range(count)]
    plan = plan_of(features=features)
    assert shape_of(plan) == (15, True)
    assert len(plan.make_model().dense_shapes()[STACKING].optimizer.linear) == terms


def test_a_store_keeps_the_model_that_it_was_created_with():
    unstacked = describe_model(plan_of(statistics={"stacking": False}).shards)
    assert shape_of(plan_of().with_stored_model(TrainedModel(unstacked))) == (3, False)
    adopted = plan_of(statistics={"stacking": True}).with_stored_model(TrainedModel(unstacked))
    assert shape_of(adopted) == (15, True)
    without = describe_model(plan_of(statistics=None).shards)
    assert shape_of(plan_of().with_stored_model(TrainedModel(without))) == (15, True)


def outages(rows=12_000):
    """Return orders that fail more often at a shop whose last order is under a minute old."""
    random = np.random.default_rng(0)
    shop, ts = random.integers(0, 30, rows), 1_700_000_000 + 4 * np.arange(rows)
    order = np.argsort(shop, kind="stable")
    gap = np.empty(rows)
    gap[order] = np.abs(np.diff(ts[order], prepend=0))
    failed = random.random(rows) < np.where(gap < 60, 0.6, 0.05)
    return pa.table({"shop": shop, "ts": ts, "failed": failed.astype(np.int8)})


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{}, {"shards": 2, "grain": "batch"}, {"calibration": {}, "negatives": {"keep": 0.5}}],
    ids=["per example", "per batch", "calibrated and sampled"],
)
def test_served_predictions_learn_a_threshold_of_a_statistic(settings):
    keys = {"label": "failed", "time": "ts", "features": ["shop"], "delay": "10m"}
    model = trilith.Model("logistic", statistics={"of": ["shop"]}, **settings, **keys)
    metrics = model.fit(outages()).metrics
    # Predicting the mean gives 0.57, and the true probabilities give 0.38.
    assert metrics["log_loss"] < 0.46
    assert metrics["calibration"] == pytest.approx(1, abs=0.06)


@pytest.mark.parametrize("model", [DEEP, {"kind": "fm", "dim": 2}], ids=["deepfm", "fm"])
def test_onnx_runtime_applies_stacked_decision_stumps_as_predict_does(tmp_path, model):
    settings = {"statistics": "auto", "negatives": {"keep": 0.9}, "calibration": {}}
    check_export(shop_job(tmp_path, records(3_000), features=FEATURES, model=model, **settings))


@pytest.mark.slow
def test_resumed_job_gives_the_same_model_and_survives_changed_statistics(tmp_path):
    shown, keys = records(3_000), {"features": [USER, ITEM], "model": DEEP, "statistics": "auto"}
    (whole := tmp_path / "whole").mkdir()
    train(shop_job(tmp_path, shown[:1_500], **keys))
    assert train(shop_job(tmp_path, shown, **keys))[0] == train(shop_job(whole, shown, **keys))[0]
    for more, statistics in enumerate(({"count": ["views"]}, None, "auto"), start=1):
        job = shop_job(tmp_path, records(3_000 + 300 * more), **keys | {"statistics": statistics})
        assert train(job, resume_from=ResumeSpec(accepts_change=True))[1].log_loss < 0.8
