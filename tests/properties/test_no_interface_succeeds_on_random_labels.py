"""The null test of Model and `trilith init`: with random labels, the AUC is 0.5 or is reported as unreliable."""

import json
from itertools import product
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv
from typer.testing import CliRunner

import trilith
from tests.more import extra_cases
from trilith.cli.app import app

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::trilith.DataWarning")]

ROWS = 1_500
# Four standard deviations of the AUC, with the weights of noise().
TOLERANCE = 0.075
ORDERS = ("random", "sorted", "oversampled", *extra_cases(["blocks", "twice"]))


def noise(order):
    """Return a table whose features say nothing about `click`. The weight `w` reveals it."""
    random, rows = np.random.default_rng(3), np.arange(ROWS)
    click = (random.random(ROWS) < 0.3).astype(int)
    columns = {
        "user": random.integers(400, size=ROWS),
        "item": [f"i{n}" for n in random.integers(30, size=ROWS)],
        "price": random.uniform(1, 99, ROWS).round(2),
        "w": random.uniform(1, 3, ROWS) * np.where(click, 70, 20),
        "click": click,
    }
    orders = {
        "random": rows,
        "sorted": np.argsort(-click, kind="stable"),
        "blocks": np.lexsort((click, rows // 100)),
        "twice": np.tile(rows, 2),
        "oversampled": random.permutation(np.append(rows, random.choice(rows[click > 0], 700))),
    }
    return pa.table(columns).take(orders[order])


def assert_no_success(metrics, order, shuffles):
    assert not metrics["verdict_good"]
    if order in ("twice", "oversampled"):
        assert "remove the copies" in metrics["verdict"]
    elif order == "random" or shuffles:
        assert "UNRELIABLE" not in metrics["verdict"]
        assert metrics["auc"] == pytest.approx(0.5, abs=TOLERANCE)
    else:
        assert "shuffle" in metrics["verdict"]


@pytest.mark.pairwise
@pytest.mark.parametrize("kind", ["fm", *extra_cases([("logistic",), ("deepfm",)])])
@pytest.mark.parametrize(
    ("way", "weighted"),
    [*product(["fit", "in_order"], [False, True]), ("file", True), ("learn_one", False)],
)
@pytest.mark.parametrize("order", ORDERS)
def test_model_with_inferred_features_cannot_predict_random_labels(
    tmp_path, kind, way, weighted, order
):
    table = noise(order).drop_columns([] if weighted else ["w"])
    model = trilith.Model(kind, label="click", **({"weight": {"column": "w"}} if weighted else {}))
    if way == "learn_one":
        for record in table.to_pylist():
            model.learn_one(record)
    elif way == "file":
        csv.write_csv(table, tmp_path / "log.csv")
        model.fit(tmp_path / "log.csv")
    else:
        model.fit(table, shuffle=way == "fit")
    assert_no_success(model.metrics, order, shuffles=way in ("fit", "file"))


def test_label_time_is_not_inferred_as_a_feature():
    table, times = noise("random").drop_columns("w"), 1_700_000_000 + 60 * np.arange(ROWS)
    known = pa.array(times + 30, mask=table["click"].to_numpy() == 0)
    table = table.append_column("time", [times]).append_column("known", known)
    model = trilith.Model(label="click", time="time", known_at="known", delay="1m").fit(table)
    assert_no_success(model.metrics, "random", shuffles=False)


@pytest.mark.parametrize("order", ORDERS)
def test_job_generated_by_init_cannot_predict_random_labels(tmp_path, monkeypatch, order):
    monkeypatch.chdir(tmp_path)
    csv.write_csv(noise(order).drop_columns("w"), "log.csv")
    for command in ("init log.csv --label click -o job.yaml", "train job.yaml --json out.json"):
        result = CliRunner().invoke(app, command.split())
        assert result.exit_code == 0, result.output
    assert_no_success(json.loads(Path("out.json").read_text()), order, shuffles=True)
