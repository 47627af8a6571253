"""Many numeric features share one learning rate if the loss exponentiates the logit."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.job.test_batch_growth import USER, plan_of


def job(loss, numbers, **keys):
    features = [USER, {"name": f"f{{1..{numbers}}}", "kind": "numeric"}]
    return plan_of(
        model={"kind": "fm"}, features=features, label={"column": "y", "loss": loss}, **keys
    )


def rate_of(plan):
    [linear] = [variable for variable in plan.shards[0].dense if variable.name == "linear"]
    return linear.optimizer.learning_rate


@pytest.mark.parametrize(
    ("loss", "numbers", "rate"),
    [
        ("poisson", 40, 0.05),
        ("poisson", 200, 0.01),
        ("weighted_logistic", 100, 0.02),
        ("logistic", 200, 0.05),
    ],
)
def test_the_rate_falls_with_the_number_of_features(loss, numbers, rate):
    assert rate_of(job(loss, numbers)) == rate


@pytest.mark.parametrize(
    "keys",
    [
        {"train": {"grain": "batch"}},
        {"tables": {"default": {"optimizer": {"kind": "adagrad"}}}},
        {"dense": {"weight_decay": 0.01}},
    ],
)
def test_batches_keep_the_full_rate_whichever_key_causes_them(keys):
    plan = job("poisson", 200, **keys)
    assert plan.train.grain == "batch"
    assert rate_of(plan) == 0.05


def test_the_entries_of_a_vector_do_not_lower_the_rate():
    features = [USER, {"name": "image", "kind": "vector", "size": 200}]
    plan = plan_of(
        model={"kind": "fm"}, features=features, label={"column": "y", "loss": "poisson"}
    )
    assert rate_of(plan) == 0.05


@pytest.mark.system
def test_a_poisson_model_with_many_correlated_numbers_beats_the_mean_while_it_trains(tmp_path):
    random = np.random.default_rng(0)
    quality = random.normal(size=1_000)
    columns = {f"f{n}": quality + random.normal(size=1_000) for n in range(200)}
    grades = random.poisson(np.exp(0.5 + 0.6 * quality))
    table = pa.table(columns | {"user": np.arange(1_000) % 3, "y": grades})
    pq.write_table(table, tmp_path / "data.parquet")

    settings = {
        "job": "grades",
        "source": {"format": "parquet", "path": "data.parquet"},
        "label": {"column": "y", "loss": "poisson"},
        "features": [
            {"name": "user", "kind": "categorical"},
            {"name": "f{0..199}", "kind": "numeric"},
        ],
        "model": {"kind": "fm"},
    }
    (tmp_path / "job.yaml").write_text(json.dumps(settings))
    assert trilith.Job(tmp_path / "job.yaml").train().rmse < grades.std()
