"""A model with several labels retrieves, ranks and scores by value, whose weights change without retraining."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from typer.testing import CliRunner

import trilith
from trilith.cli.app import app
from trilith.cli.predict import response_to_json
from trilith.serving import predict_pb2 as pb
from trilith.serving.prediction import ResponseWriter, decode_prediction
from trilith.serving.server.http_api import _prediction_json

pytestmark = pytest.mark.system

LABELS = [
    "click",
    {"column": "buy", "given": "click"},
    {"column": "revenue", "loss": "weighted_logistic", "given": "buy"},
]
ITEMS = {"item": [*range(30)]}


@pytest.fixture(scope="module")
def model():
    """The first ten items get the most clicks, the next ten the most purchases, and the rest the most revenue."""
    rng, n = np.random.default_rng(0), 20_000
    item = rng.integers(0, 30, n)
    click = rng.random(n) < np.take([0.7, 0.4, 0.2], item // 10)
    buy = click & (rng.random(n) < np.take([0.1, 0.8, 0.5], item // 10))
    revenue = buy * np.take([10.0, 10, 200], item // 10)
    log = {
        "user": rng.integers(0, 5, n),
        "item": item,
        "click": click,
        "buy": buy,
        "revenue": revenue,
    }
    serve = {"recommend": {"item": "item", "shortlist": 6, "value": {"revenue": 1}}}
    features = dict.fromkeys(["user", "item"], "categorical")
    return trilith.Model("deepfm", label=LABELS, features=features, serve=serve).fit(log)


def test_every_response_has_the_conditional_predictions_and_their_value(model):
    best = model.recommend(1, 10)
    assert best.heads["buy"].mean() == pytest.approx(0.5, abs=0.15)
    assert best.heads["revenue"].mean() == pytest.approx(200, rel=0.2)
    assert best.values == pytest.approx(np.prod([*best.heads.values()], axis=0), rel=1e-5)
    assert best.values.tolist() == sorted(best.values, reverse=True)
    message = pb.PredictResponse.FromString(ResponseWriter()(best, ""))
    assert _prediction_json(message)["values"] == best.values.tolist()
    assert response_to_json([], decode_prediction(message))["values"] == best.values.tolist()


@pytest.mark.parametrize(
    ("weights", "tens"),
    [
        (None, 0),
        ({"buy": 1}, 1),
        ({"revenue": 1}, 2),
        ({"click": -1}, 2),
        ({"buy": 50, "revenue": -1}, 1),
    ],
)
def test_new_weights_rank_the_same_stored_model(model, tmp_path, weights, tens):
    model.save(tmp_path)
    keys = yaml.safe_load((tmp_path / "job.yaml").read_text())
    keys["serve"]["recommend"]["value"] = weights
    (tmp_path / "job.yaml").write_text(json.dumps(keys))
    changed = trilith.load(tmp_path)
    best = changed.recommend(1, 3)
    assert (changed.digest(), best.version.model) == (
        model.digest(),
        model.recommend(1).version.model,
    )
    assert {int(item) // 10 for item in best.items} == {tens}
    assert set(changed.choose({"user": 1}, ITEMS, 3).candidates // 10) == {tens}


def test_score_writes_the_value(model, tmp_path):
    best = model.recommend(1, 3)
    model.save(tmp_path / "model")
    job, rows, out = (
        str(tmp_path / name) for name in ("model/job.yaml", "in.parquet", "out.parquet")
    )
    pq.write_table(pa.table({"user": [1] * 3, "item": best.items}), rows)
    result = CliRunner().invoke(app, ["score", job, rows, "-o", out])
    assert result.exit_code == 0, result.output
    assert pq.read_table(out)["expected_value"].to_numpy() == pytest.approx(best.values, rel=1e-4)


def test_a_trained_label_cannot_change_its_condition(model, tmp_path):
    model.save(tmp_path)
    job = tmp_path / "job.yaml"
    job.write_text(job.read_text().replace("given: buy", "given: click"))
    with pytest.raises(trilith.TrilithError, match="no longer matches"):
        trilith.load(tmp_path)
