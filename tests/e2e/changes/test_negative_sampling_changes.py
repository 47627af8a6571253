"""Predictions stay calibrated if `negatives.keep` changes, both at once and after further training."""

import json
import warnings
from dataclasses import replace

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.e2e.shop import open_job_store
from trilith.base.errors import IncompatibleModelError
from trilith.job import load_job
from trilith.job.recipe.resolve import stored_recipe

pytestmark = pytest.mark.system

CLICK_RATES = np.linspace(0.02, 0.18, 20)
ITEMS = pa.table({"item": np.arange(len(CLICK_RATES))})
RECORDS_PER_DAY = 30_000
MODELS = {
    "default": {},
    "corrected": {"pairs": "auto", "calibration": {}},
    "fixed bias": {"train": {"initial_bias": -1, "grain": "batch"}},
    "per example": {"train": {"grain": "example"}},
}


def add_day(folder, day):
    rng = np.random.default_rng(day)
    items = rng.integers(len(CLICK_RATES), size=RECORDS_PER_DAY)
    clicks = (rng.random(RECORDS_PER_DAY) < CLICK_RATES[items]).astype(int)
    (folder / "days").mkdir(exist_ok=True)
    pq.write_table(pa.table({"item": items, "click": clicks}), folder / "days" / f"{day}.parquet")


def write_job(folder, negatives, **keys):
    keys = {
        "job": "ads",
        "source": {"format": "parquet", "path": "days"},
        "label": {"column": "click"},
        "negatives": negatives,
        "features": [{"name": "item", "kind": "categorical"}],
        "model": {"kind": "fm", "dim": 2},
        "store": {"url": "store"},
        "admin": "off",
        "status_page": "off",
        **keys,
    }
    (job := folder / "job.yaml").write_text(json.dumps(keys))
    return job


def train(job):
    trilith.Job(job).train()
    return trilith.load(job).predict(ITEMS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "before", "after"),
    [
        ("default", {"keep": 0.1}, None),
        ("default", {"keep": 0.1}, {"keep": 0.1, "correction": "weight"}),
        ("corrected", {"keep": 0.1}, {"keep": 0.5}),
        ("corrected", {"keep": 0.5}, {"keep": 0.1}),
        ("fixed bias", {"keep": 0.2}, None),
        ("per example", None, {"keep": 0.1}),
    ],
)
def test_a_restart_with_other_sampling_stays_calibrated(tmp_path, model, before, after) -> None:
    add_day(tmp_path, 0)
    trained = train(write_job(tmp_path, before, **MODELS[model]))

    job = write_job(tmp_path, after, **MODELS[model])
    np.testing.assert_array_equal(trilith.load(job).predict(ITEMS), trained)
    np.testing.assert_array_equal(train(job), trained)

    add_day(tmp_path, 1)
    assert train(job).mean() == pytest.approx(CLICK_RATES.mean(), rel=0.1)
    assert trilith.load(job).metrics["calibration"] == pytest.approx(1, abs=0.1)


def test_a_warm_start_with_other_sampling_stays_calibrated(tmp_path) -> None:
    add_day(tmp_path, 0)
    trained = train(write_job(tmp_path, {"keep": 0.1}))

    job = write_job(tmp_path, None, store={"url": "warm"}, init_from={"store": "store"})
    trilith.Job(job).train(max_examples=10)
    assert trilith.load(job).predict(ITEMS).mean() == pytest.approx(trained.mean(), rel=0.05)
    assert train(job).mean() == pytest.approx(CLICK_RATES.mean(), rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("resume", [False, True])
def test_a_warm_start_that_loses_the_correction_needs_consent(tmp_path, resume) -> None:
    add_day(tmp_path, 0)
    keys = {"model": {"kind": "deepfm", "dim": 2, "hidden": [4]}}
    train(write_job(tmp_path, {"keep": 0.1}, **keys))

    keys |= {
        "label": None,
        "labels": [{"column": "click"}, {"name": "high", "column": "item", "positive_if": ">= 10"}],
        "store": {"url": "warm"},
        "init_from": {"store": "store", "resume": resume},
    }
    job = trilith.Job(write_job(tmp_path, None, **keys))
    with pytest.raises(IncompatibleModelError, match=r"odds of click with `negatives\.keep: 0\.1`"):
        job.train()

    with warnings.catch_warnings(action="ignore", category=trilith.DataWarning):
        job.train(accept_change=True)
    assert open_job_store(tmp_path / "job.yaml").manifest.description.labels == ("click", "high")


def test_a_numeric_label_may_start_from_a_downsampled_model(tmp_path) -> None:
    add_day(tmp_path, 0)
    train(write_job(tmp_path, {"keep": 0.1}))

    keys = {"label": {"column": "click", "loss": "squared"}, "init_from": {"store": "store"}}
    job = write_job(tmp_path, None, store={"url": "warm"}, **keys)
    with pytest.warns(trilith.DataWarning, match="label changed"):
        trilith.Job(job).train()
    assert open_job_store(job).manifest.description.targets_by_label["click"].is_numeric


def test_the_recipe_of_an_earlier_release_gets_its_rate_from_the_stored_keys(tmp_path) -> None:
    add_day(tmp_path, 0)
    train(job := write_job(tmp_path, {"keep": 0.25}))

    description = open_job_store(job).manifest.description
    recipe = msgspec.json.decode(description.recipe)
    del recipe["trained_keep"]
    earlier = replace(description, recipe=json.dumps(recipe))
    assert stored_recipe(earlier, load_job(write_job(tmp_path, None))).trained_keep == 0.25
