"""Recommenders and feeds train and respond as their NumPy reference does, for all request options."""

from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pytest

import trilith
from tests.more import extra_cases
from tests.recommend.serving import reference_sourced
from tests.seeds import seed_of
from trilith.model.features import FeatureSpec, MultiValued
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import MISSING_IDENTITY
from trilith.recommend.serving.filters import filter_values
from trilith.serving.exploration import policies
from trilith.serving.exploration.policies import EpsilonGreedy, Explore, Thompson, Ucb
from trilith.serving.recommend_hook import parse_context_query
from trilith.serving.recommend_messages import Between, Not, build_recommend_request

pytestmark = pytest.mark.system

ITEMS, RECORDS, REQUESTS, START_S = 500, 900, 40, 1_700_000_000
ATTRIBUTES = {
    "tags": {"kind": "multi_valued"},
    "text": {"kind": "vector", "size": 3},
    "topic": {"kind": "categorical"},
    "price": {"kind": "numeric"},
    "brand": {"kind": "categorical"},
}
CONTEXT = {"device": "categorical", "likes": "multi_valued", "age": "numeric"}
LABELS = ["click", {"column": "like", "given": "click"}, {"column": "spent", "loss": "poisson"}]
VALUE = {"recommend": {"item": "item", "value": {"like": 2, "spent": 1}}}
HIDES = {"event": "action", "weights": {"view": 1, "buy": 4, "hide": -1}}
JOBS = {
    "recommender": {"guest": "cookie", "history": 6, **HIDES},
    "feed": {"label": "click", "guest": "cookie", "context": CONTEXT, "repeats": True},
    "scorer": {"label": LABELS, "serve": VALUE, "candidates": {"guest": "cookie"}},
    "labels": {"label": LABELS, "serve": VALUE, "guest": "cookie", "context": CONTEXT, "shards": 2},
}
FILTERS = [
    {"topic": ["t1", "t2"]},
    {"topic": ""},
    {"brand": 3, "price": Between(5, None)},
    {"tags": ["g1", "g 2", ""]},
    {"tags": Not("g1"), "price": Not([3, 4])},
    {"item": range(0, ITEMS, 7)},
    {"item": Not(range(50))},
    {"brand": "unknown"},
]


def pick(random, choices):
    return choices[random.integers(len(choices))]


def random_context(random):
    return {
        "user": pick(random, [None, "u0", f"u{random.integers(9)}", f"u{random.integers(60)}"]),
        "cookie": pick(random, [None, None, f"c{random.integers(20)}"]),
        "device": pick(random, [None, "phone", "tv"]),
        "likes": [f"l{n}" for n in random.integers(5, size=random.integers(4))],
        "age": pick(random, [None, 20.0, 45.0]),
    }


def trained_model(job, random):
    """Train on a catalog with missing and repeated values, and then on events and impressions."""
    records = [
        {
            "item": item,
            "tags": [f"g{n}" for n in random.integers(9, size=random.integers(5))],
            "text": random.normal(size=3).tolist() if item % 9 else None,
            "topic": pick(random, [None, "t0", "t0", "t1", "t2"]),
            "price": float(random.integers(20)) if item % 7 else None,
            "brand": int(random.integers(40)),
        }
        for item in range(ITEMS)
    ]
    for _ in range(RECORDS // 3):
        context, is_shown = random_context(random), random.random() < 0.6
        # The most popular item is 1, because a dominant 0 is reported as a placeholder.
        for item in (1 + (ITEMS - 1) * random.random(3) ** 3).astype(int).tolist():
            labels = {name: int(random.random() < 0.4) for name in ("click", "like", "spent")}
            labels["like"] *= labels["click"]
            action = pick(random, ["view", "view", "view", "buy", "hide"])
            records.append(
                context | {"item": item, "action": action} | (labels if is_shown else {})
            )
    names = dict.fromkeys(name for record in records for name in record)
    log = {name: [record.get(name) for record in records] for name in names}
    features = {name: keys | {"attribute_of": "item"} for name, keys in ATTRIBUTES.items()}
    return trilith.Model(
        "fm" if job == "scorer" else "recommender",
        features=features | (CONTEXT if job == "scorer" else {}),
        event_time={"column": "time", "unit": "s"},
        batch_size=250,
        **JOBS[job],
    ).fit(log | {"time": START_S + 3_000 * (np.arange(len(records)) // 3)})


def random_request(job, random, page):
    k = pick(random, [1, 10, 10, 60])
    options = {
        "where": pick(random, FILTERS),
        "exclude": random.integers(ITEMS, size=40),
        "max_per": pick(random, [{"topic": 2}, {"tags": 1}, {"brand": 1, "tags": 3}]),
        "page": page,
    }
    if not (is_similar := random.random() < 0.15):
        options["session"] = random.integers(ITEMS + 9, size=pick(random, [1, 70]))
        options["guest"] = f"c{random.integers(20)}"
        if job != "recommender":
            options["explore"] = Explore(pick(random, [Ucb(), Thompson(), EpsilonGreedy(0.3)]), k)
    chosen = {name: value for name, value in options.items() if random.random() < 0.35}
    request = build_recommend_request(
        random_context(random), k, **{"where": None, "exclude": None} | chosen
    )
    request.similar_to.extend(map(str, random.integers(ITEMS, size=2 * is_similar)))
    request.include_had = random.random() < 0.2
    request.request_id = f"r{random.integers(1_000)}"
    request.ignore_unknown_features = True
    return request


def responses(job, seed):
    """Return the strings and the numbers of each response and its impressions."""
    random = np.random.default_rng(seed)
    inline = trained_model(job, random)._require_recommender("test")
    results, page = [], ""
    for _ in range(REQUESTS):
        request = random_request(job, random, page)
        context = parse_context_query(request, inline._rules, 2 * START_S * 1_000_000)
        top = inline._recommender.recommend(request, context)
        page, prediction, logged = top.next_page, top.prediction, dict(top.logged)
        strings = top.items, top.reasons, page, logged.pop("@source", None)
        numbers = [prediction.probabilities, prediction.deviations, prediction.values]
        numbers += [*prediction.heads.values(), *logged.values()]
        if (slate := prediction.slate) is not None:
            numbers += [slate.scores, slate.propensities, slate.greedy, slate.greedy_scores]
        results.append((strings, np.concatenate([np.ravel(n) for n in numbers if n is not None])))
    return results


@pytest.mark.slow
@pytest.mark.parametrize("job", ["recommender", "feed", "scorer", *extra_cases(["labels"])])
def test_slates_reasons_and_impressions_equal_the_reference(job, monkeypatch):
    print(seed := seed_of())
    compiled = responses(job, seed)
    assert len({reason.split()[0] for strings, _ in compiled for reason in strings[1]}) >= 3
    reference_sourced.install(monkeypatch)
    for (strings, numbers), wanted in zip(compiled, responses(job, seed), strict=True):
        assert strings == wanted[0]
        np.testing.assert_allclose(numbers, wanted[1], rtol=1e-4, atol=1e-5)


def test_a_feed_warms_up_the_kernels_of_every_policy(monkeypatch):
    model = trilith.Model("recommender", user="user", item="item", label="click")
    model.update_items([{"item": "lamp"}])
    predictor = model._require_engine("test").predictor
    names = "fill_slate", "take_best_samples", "win_chances"
    for name in names:
        monkeypatch.setattr(policies, name, Mock(wraps=getattr(policies, name)))
    predictor.warm_up_model()
    assert [name for name in names if not getattr(policies, name).called] == []


@pytest.mark.parametrize("separator", [None, "|", "-", " "])
def test_filter_values_are_read_as_records_are(separator):
    feature = MultiValued("tags", "tags", 3, separator)
    spec = FeatureSpec((feature,))
    for text in ("a", "12", "12.0", "NA", "null", "a b", "a-b", "a|b", " a", "['a']", "é", ""):
        records = pa.RecordBatch.from_pydict({"tags": [text]})
        fids = spec.extract(records, np.zeros(1, np.int64)).columns["tags"].fids
        wanted = fids_to_values(fids).tolist() or [MISSING_IDENTITY]
        assert filter_values(feature, [text], spec).tolist() == wanted
