"""Slates from Model.choose and from a server of the same model, and the impressions that they leave."""

import json
import pickle
import urllib.request
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
import yaml
from typer.testing import CliRunner

import trilith
from tests.e2e.shop import open_job_store
from trilith import EpsilonGreedy, Explore, Thompson, Ucb
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.ingest.errors import RecordsError
from trilith.job import load_job
from trilith.job.planner import resolve_job_config
from trilith.serving.client import PredictClient
from trilith.serving.errors import BadRequestError
from trilith.serving.predict import predictor
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.predictor import Predictor
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.server import PredictServer

pytestmark = pytest.mark.system

FEATURES = {
    "user": "categorical",
    "age": "numeric",
    "item": "categorical",
    "position": {"kind": "categorical", "in_requests": 0},
}
SERVE = {"uncertainty": True, "random_share": 0.3, "recommend": {"item": "item"}}
CONTEXT, ITEMS = {"user": 1, "age": 0.5}, [{"item": item} for item in range(12)]


def log():
    rng = np.random.default_rng(0)
    ids = {name: rng.integers(10, size=400) for name in ("user", "item", "position")}
    return ids | {"age": rng.random(400), "click": 1 * (rng.random(400) < ids["item"] / 20)}


def new_model(kind="fm", **keys):
    return trilith.Model(kind, features=FEATURES, **{"label": "click", "serve": SERVE} | keys)


@contextmanager
def served(model, folder):
    """Yield a server of the model, a client, and a list that has the impressions after the block."""
    model.save(folder)
    file, rows = folder / "job.yaml", []
    keys = yaml.safe_load(file.read_text()) | {"events": {"path": "events"}}
    keys["serve"]["impressions"] = {"item": "item"}
    file.write_text(yaml.safe_dump(keys))
    config = replace(resolve_job_config(load_job(file)).serve, port=0, http_port=0)
    sink = ImpressionSink(config.impressions, lambda batch: rows.extend(batch.to_pylist()))
    clock = SystemClock()
    with (
        PredictServer(open_job_store(file).predictor(clock), clock, config, sink) as server,
        PredictClient(server.target, timeout_s=60.0) as client,
    ):
        yield server, client, rows


def assert_same(slate, other):
    assert slate.candidates.tolist() == other.candidates.tolist()
    np.testing.assert_allclose(slate.propensities, other.propensities, rtol=1e-3)
    np.testing.assert_allclose(slate.scores, other.scores, rtol=1e-4)


@pytest.mark.parametrize(
    "keys", [{}, {"kind": "logistic", "tables": {"default": {"optimizer": {"kind": "ftrl"}}}}]
)
def test_a_model_its_copies_and_its_server_choose_the_same_slates(keys, tmp_path, monkeypatch):
    model = new_model(**keys).fit(log())
    model.choose(CONTEXT, ITEMS)
    model.learn_one(CONTEXT | {"item": 3, "position": 0}, 1)
    requests = [*enumerate([None, Explore(Thompson()), Explore(Ucb())] * 5)]
    with monkeypatch.context() as patch:
        patch.setattr(FastPathReader, "extract_features", lambda *_: None)
        expected = [model.choose(CONTEXT, ITEMS, 3, *request) for request in requests]
    with served(model, tmp_path) as (_, client, rows):
        client.predict(CONTEXT, ITEMS, request_id="plain")
        monkeypatch.delattr(Predictor, "predict")  # the general path
        copies = model, trilith.load(tmp_path), pickle.loads(pickle.dumps(model))  # noqa: S301
        for (at, explore), slate in zip(requests, expected, strict=True):
            context = CONTEXT | {"position": 7}
            found = client.predict(context, ITEMS, places=3, request_id=str(at), explore=explore)
            assert_same(found.slate, slate)
            for clone in copies:
                assert_same(clone.choose(CONTEXT, ITEMS, 3, at, explore), slate)
    assert {slate.is_random for slate in expected} == {False, True}
    assert [row["served_randomly"] for row in rows if row["request_id"] == "plain"] == [None] * 12
    for at, slate in enumerate(expected):
        own = [row for row in rows if row["request_id"] == str(at)]
        assert [(row["position"], row["item"]) for row in own] == [*enumerate(slate.candidates)]
        assert [row["propensity"] for row in own] == pytest.approx(slate.propensities, rel=1e-3)
        assert {row["served_randomly"] for row in own} == {slate.is_random}


def test_every_client_can_request_slates_and_explore_recommendations(tmp_path):
    model = new_model().fit(log())
    expected = model.recommend(CONTEXT, 3, explore=Explore(), request_id="r", exclude=[9])
    with served(model, tmp_path) as (server, client, rows):

        def post(path, **body):
            data = json.dumps({"context": CONTEXT, "request_id": "r", **body}).encode()
            url, headers = (
                f"http://127.0.0.1:{server.http_port}/v1/{path}",
                {"content-type": "application/json"},
            )
            with urllib.request.urlopen(
                urllib.request.Request(url, data, headers), timeout=60
            ) as reply:
                return json.load(reply)

        found = client.recommend(CONTEXT, 3, explore=Explore())
        again = model.recommend(CONTEXT, 3, explore=Explore(), request_id=found.request_id)
        assert found.items == again.items
        assert_same(found.slate, again.slate)
        assert post("recommend", k=3, explore={}, exclude=[9])["items"] == [*expected.items]
        chosen = [
            choice["candidate"] for choice in post("predict", candidates=ITEMS, places=3)["choices"]
        ]
        assert chosen == model.choose(CONTEXT, ITEMS, 3, "r").candidates.tolist()
        for line in (
            "predict -c item=1 -c item=2 -c item=3 --places 2",
            "recommend -k 2 --explore",
        ):
            command = [*line.split(), "-t", server.target, "-x", "user=1,age=0.5"]
            assert "propensity" in CliRunner().invoke(app, command).stdout
            assert (
                len(json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)["choices"])
                == 2
            )
    own = [row for row in rows if row["request_id"] == found.request_id]
    assert [(row["position"], row["item"]) for row in own] == [*enumerate(found.items)]
    assert [row["propensity"] for row in own] == pytest.approx(found.slate.propensities)


@pytest.mark.parametrize(
    "label", ["click", {"column": "stars", "loss": "squared"}, ["click", "buy"]]
)
def test_model_without_uncertainty_chooses_greedily(label):
    data = log()
    model = new_model("deepfm", label=label, serve={}).fit(
        data | {"stars": data["item"], "buy": 1 - data["click"]}
    )
    scores = model.predict([CONTEXT | item for item in ITEMS]).reshape(12, -1)[:, 0]
    slate = model.choose(CONTEXT, ITEMS, places=3)
    assert slate.candidates.tolist() == np.argsort(-scores)[:3].tolist()
    assert slate.scores == pytest.approx(scores[slate.candidates], rel=1e-4)
    assert slate.propensities.tolist() == [1, 1, 1]
    with pytest.raises(BadRequestError, match="epsilon_greedy"):
        model.choose(CONTEXT, ITEMS, explore=Explore())


def test_a_model_with_its_own_uncertainty_explores_by_default(monkeypatch):
    model = new_model(serve={"recommend": {"item": "item"}}).fit(log())
    assert pickle.loads(pickle.dumps(model)).recommend(CONTEXT).slate is None  # noqa: S301
    own = np.array([0.0] * 9 + [50.0])
    monkeypatch.setattr(predictor, "core_uncertainty_fn", lambda _: lambda: (own + 1, own))
    assert model.choose(CONTEXT, ITEMS[9::-1], request_id="r").candidates.tolist() == [9]
    assert model.recommend(CONTEXT, 2, request_id="r").deviations.tolist() == [51, 1]
    assert model.similar(3, context=CONTEXT).slate is None


def test_untrained_model_chooses_without_freezing_its_features():
    model, other = (trilith.Model(label="click", serve={"uncertainty": True}) for _ in range(2))
    assert len({tuple(model.choose({"age": 1}, ITEMS, 4).candidates) for _ in range(9)}) > 1
    assert model.partial_fit(log()).digest() == other.fit(log()).digest()
    model, columns = new_model(), {"item": np.arange(12), "title": ["unused"] * 12}
    for table in (columns, pa.table(columns)):
        assert_same(model.choose(CONTEXT, table, 20, "r"), model.choose(CONTEXT, ITEMS, 12, "r"))


def test_invalid_requests_for_slates_are_rejected():
    model, recommender = new_model(), trilith.Model("recommender").fit(log())
    for message, call in {
        "explore.places is 2": lambda: model.choose(CONTEXT, ITEMS, 3, explore=Explore(places=2)),
        "places is 0": lambda: model.choose(CONTEXT, ITEMS, 0),
        "pass Explore": lambda: model.choose(CONTEXT, ITEMS, explore=Thompson()),
        "no candidates": lambda: model.choose(CONTEXT, []),
        "itme": lambda: model.choose(CONTEXT, [{"itme": 1}]),
        "cannot explore": lambda: recommender.recommend(1, explore=Explore(EpsilonGreedy())),
    }.items():
        with pytest.raises((BadRequestError, RecordsError), match=message):
            call()
    with pytest.raises(trilith.JobFileError, match="add label"):
        trilith.Model("recommender", serve={"random_share": 0.1}).fit(log())
