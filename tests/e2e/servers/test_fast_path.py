"""A model with stored and fixed features predicts and logs the same on the fast path as on the general one."""

import random
from dataclasses import replace

import numpy as np
import pytest

from tests.e2e.features import test_sequences as sequences
from tests.e2e.jobs import TORCH
from tests.e2e.pytorch.test_own_ranker import encoder_predictor, module
from tests.e2e.shop import (
    BEFORE,
    FEATURES,
    FIRST_S,
    ITEM,
    USER,
    open_job_store,
    query,
    shop_job,
    train,
)
from trilith.base.clock import SystemClock
from trilith.model.features.candidates import Candidates
from trilith.serving.exploration.policies import Explore, SlateRequest, Thompson
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.requests import row_wise_request

pytestmark = pytest.mark.system

TAGS = {"name": "tags", "kind": "multi_valued", "separator": "|", "attribute_of": "item"}
LIST = {"name": "tags", "kind": "multi_valued", "separator": "|", "pooling": "mean"}
FIXED = [
    {"name": "age", "kind": "numeric", "in_requests": 3},
    {"name": "band", "kind": "categorical", "column": "age", "in_requests": 2},
]
PAIR = {"name": "pair", "kind": "cross", "of": ["user", "brand"]}
CANDIDATES = [
    {"item": "i3"},
    {"item": "i4", "brand": "b0", "price": 2.5, "tags": "a|b"},
    {"item": "new", "age": 7},
]


@pytest.mark.parametrize("features", [[*FEATURES, TAGS, PAIR, *FIXED], [USER, ITEM, LIST, *FIXED]])
def test_fast_and_general_paths_agree(tmp_path, features):
    job = shop_job(
        tmp_path,
        features=features,
        statistics="auto",
        model={"kind": "deepfm"},
        serve={"uncertainty": True},
    )
    train(job)
    predictor = open_job_store(job).predictor(SystemClock())
    assert FastPathReader.can_read(predictor.spec)
    reader = FastPathReader(predictor.spec, 100, None)

    def read(candidates):
        request = reader.decode(row_wise_request({"user": 5}, candidates).SerializeToString())
        return reader.extract_features(request, FIRST_S * 1_000_000)

    candidates = [
        {k: v for k, v in candidate.items() if k in predictor.fields} for candidate in CANDIDATES
    ]
    wanted = SlateRequest(Explore(Thompson()), "r")
    found = predictor.predict_from_features(read(candidates), wanted)
    expected = predictor.predict(query(predictor, {"user": 5}, candidates), wanted)
    np.testing.assert_allclose(found.deviations, expected.deviations, rtol=1e-5)
    np.testing.assert_allclose(found.slate.scores, expected.slate.scores, rtol=1e-3)
    assert np.ptp(expected.probabilities) > 1e-3
    np.testing.assert_allclose(found.probabilities, expected.probabilities, rtol=1e-4)
    assert found.known.dense.tobytes() == expected.known.dense.tobytes()
    assert found.known.columns() == expected.known.columns()


LABELS = {"label": None, "labels": [{"column": "click"}, {"column": "spent", "loss": "poisson"}]}
NARROW = {"items": {"dim": 2}, "tags": {}}
JOBS = {
    "logistic": {"serve": {"uncertainty": True}},
    "deepfm": {"model": sequences.DEEP, "serve": {"uncertainty": True}},
    "attention": {"model": sequences.DEEP, "history": {"pooling": "attention"}},
    "two labels": {"model": sequences.DEEP, **LABELS},
    "dcn": {"model": {"kind": "dcn", "dim": 4, "hidden": [4]}, "tables": NARROW},
    "module": {"model": TORCH},
    "module with several sizes": {"model": module("Plain"), "tables": NARROW},
}


def random_weighted_request(rng):
    """Return a context and candidates. Each list is absent, shared, repeated with other weights, or different."""
    context = {"user": rng.randrange(9)}
    candidates = [{"item": item} for item in rng.sample(range(8), rng.randint(1, 4))]
    for name, weights, pool in ("seen", "secs", [None, *range(7)]), ("tags", "scores", "abc"):
        repeated = rng.choice([None, rng.choices(pool, k=3)])
        for record in rng.choice([[], [context], candidates]):
            record[name] = repeated or rng.choices(pool, k=rng.randrange(6))
            record[weights] = rng.choices([0.0, 1.0, 0.3, -2.0], k=len(record[name]))
            if name == "seen":
                record["acts"] = rng.choices([0, 1], k=len(record[name]))
    return context, candidates


@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_paths_agree_on_weighted_lists_in_several_tables(tmp_path, name):
    if "module" in name:
        pytest.importorskip("torch")
    keys = {"tables": {"items": {}, "tags": {}}} | JOBS[name]
    history = BEFORE | keys.pop("history", {"pooling": "mean"})
    tags = sequences.TAGS | {"table": "tags", "pooling": "sqrtn"}
    features = [USER, ITEM | {"table": "items"}, *sequences.WEIGHTED[2:4], tags, history]
    shown = [record | {"spent": record["user"]} for record in sequences.records(300)]
    settings = {"batch_size": 20, "floor": False}
    train(job := shop_job(tmp_path, shown, features=features, train=settings, **keys))
    predictor = open_job_store(job).predictor(SystemClock())
    reader, rng = FastPathReader(predictor.spec, 100, None), random.Random(5)  # noqa: S311
    wanted = SlateRequest(Explore(predictor.default_policy), "r")
    for _ in range(40):
        given = random_weighted_request(rng)
        request = reader.decode(row_wise_request(*given).SerializeToString())
        extracted = reader.extract_features(request, FIRST_S * 1_000_000)
        general = query(predictor, *given)
        expected = predictor.predict(general, wanted)
        for served in (
            predictor.predict_from_features(extracted, wanted),
            # A request that gives a history is parsed by the general path, but scored as candidates.
            predictor.predict(replace(general, histories={"before": []}), wanted),
        ):
            np.testing.assert_allclose(served.probabilities, expected.probabilities, rtol=1e-4)
            assert served.unknown_fids == expected.unknown_fids
            assert served.known.columns() == expected.known.columns()
            if "serve" in keys:
                np.testing.assert_allclose(served.deviations, expected.deviations, rtol=1e-5)
                np.testing.assert_allclose(served.slate.scores, expected.slate.scores, rtol=1e-3)


def test_a_module_encodes_a_shared_context_once_without_a_batch(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    predictor = encoder_predictor(tmp_path, "expand")
    model, reader = predictor.make_model(), FastPathReader(predictor.spec, 100, None)
    predictor = predictor.with_model(lambda: model)
    monkeypatch.setattr(Candidates, "to_inputs", None)
    for context, own, encoded in (
        ({"user": 1, "age": 3}, [{}] * 3, 1),
        ({}, [{"user": 1, "age": 3}] * 3, 1),
        ({"age": 3}, [{"user": user} for user in (1, 1, 2)], 3),
        ({"user": 1}, [{"age": age} for age in (3, 3, 8)], 3),
    ):
        candidates = [values | {"item": f"i{at}"} for at, values in enumerate(own)]
        request = reader.decode(row_wise_request(context, candidates).SerializeToString())
        served = predictor.predict_from_features(reader.extract_features(request, FIRST_S * 10**6))
        assert model.core._module.sizes[-1] == encoded
        expected = predictor.predict(query(predictor, context, candidates))
        np.testing.assert_allclose(served.probabilities, expected.probabilities, atol=1e-6)


def test_a_bandit_solves_only_its_heads(tmp_path):
    features = [USER, ITEM, {"name": "age", "kind": "numeric"}]
    train(job := shop_job(tmp_path, features=features, bandit={"item": "item"}))
    predictor = open_job_store(job).predictor(SystemClock())
    model, reader = predictor.make_model(), FastPathReader(predictor.spec, 100, None)
    predictor = predictor.with_model(lambda: model)
    given = {"user": 1, "age": 3}, [{"item": "i1"}, {"item": "i2"}]
    expected = predictor.predict(query(predictor, *given))
    heads = set(model.core._heads.cache._slots)
    request = reader.decode(row_wise_request(*given).SerializeToString())
    served = predictor.predict_from_features(reader.extract_features(request, FIRST_S * 10**6))
    np.testing.assert_allclose(served.probabilities, expected.probabilities, rtol=1e-5)
    assert set(model.core._heads.cache._slots) == heads
