"""Embedding retrieval gives the responses, impressions and errors of its reference, for random requests."""

import random
from copy import copy

import numpy as np
import pytest

import trilith
from tests.e2e.jobs import TORCH
from tests.recommend.serving.reference_embedded import ReferenceRetriever, context_query
from tests.seeds import seed_of
from trilith.base.clock import SystemClock
from trilith.recommend.serving import embedded_shortlist
from trilith.serving.config import ImpressionSettings
from trilith.serving.errors import BadRequestError
from trilith.serving.predict.query import build_query_rules
from trilith.serving.recommend_hook import build_recommender, parse_context_query
from trilith.serving.recommend_messages import Between, Not, build_recommend_request
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.server.impression_records import LoggedResponse, build_impressions

pytestmark = pytest.mark.system

NOW_US = 1_800_000_000_000_000
NAMES = [*map(str, range(40)), *(f"ï{n}" for n in range(76)), *("x" * n for n in (45, 47, 48, 300))]
SINGLE = [
    {"name": "user", "kind": "categorical"},
    {"name": "item", "kind": "categorical"},
    {"name": "brand", "kind": "categorical", "attribute_of": "item"},
    {"name": "price", "kind": "numeric", "attribute_of": "item"},
    {"name": "city", "kind": "categorical", "attribute_of": "user"},
    {"name": "age", "kind": "numeric", "transform": "log1p"},
    {"name": "decade", "kind": "bucketised", "column": "age", "buckets": "log2"},
    {"name": "hour", "kind": "hour_of_day"},
    {"name": "taste", "kind": "cross", "of": ["city", "brand"]},
    {"name": "pair", "kind": "cross", "of": ["decade", "item"]},
]
LISTS = [
    *SINGLE,
    {"name": "tags", "kind": "multi_valued", "attribute_of": "item"},
    {"name": "likes", "kind": "multi_valued", "separator": "|"},
    {"name": "before", "kind": "history", "of": "item", "by": "user", "last": 4},
]
DEEP = {"kind": "deepfm", "dim": 4, "hidden": [8]}
# The arguments of a model, and its keys under serve.recommend.
JOBS = {
    "fm with rules": ({"kind": "fm"}, {"selection": {"user": "user"}}),
    "deepfm with statistics": (DEEP | {"statistics": {"of": ["item", "user"]}}, {}),
    "fm with lists and an index": ({"kind": "fm", "features": LISTS}, {"exact_up_to": 1}),
    "several labels": (DEEP | {"label": ["click", "buy"]}, {"value": {"buy": 1}}),
    "torch": (TORCH | {"features": LISTS}, {}),
    "another feature of the name": (
        {
            "kind": "fm",
            "features": [*SINGLE, {"name": "same", "kind": "categorical", "column": "item"}],
        },
        {},
    ),
}
VALUES = {
    "user": [1, "2", 3.0, "4.0", -5, "nobody", "null", "undefined", True, [6], [1, 2]],
    "city": ["c1", "c2", "", 1.5],
    "age": [20, 31.5, 0, -3, "40", "-2.50", " 7", True, float("nan"), float("inf"), "old"],
    "likes": [[1, 2], ["1", "", "1"], [2.0, 0.5], "1|2", [" 1"], "[1, 2]", 3, [*range(70)]],
    "before": [[1, 2], NAMES[38:80], "ï1", [3.0]],
}
OPTIONS = {
    "where": [
        {"brand": [1, 2]},
        {"price": Between(5, 30)},
        {"brand": Not(0)},
        {"brand": "none"},
        {"item": NAMES[-20:]},
        {"tags": 1},
    ],
    "exclude": [[1, 1, "ï2"], NAMES[:100]],
    "session": [[7], NAMES[35:45]],
    "guest": [8, "new"],
    "explore": [trilith.Explore(trilith.EpsilonGreedy(0.5)), trilith.Explore(trilith.Thompson())],
    "max_per": [{"brand": 1}, {"brand": 3}, {"tags": 2}],
}


def served(keys, recommend):
    """Return the predictor of a replica, and its settings."""
    rng, n = np.random.default_rng(1), 1_500
    users, items = rng.integers(0, 20, n), rng.integers(0, len(NAMES), n)
    log = {
        "time": 1_700_000_000 + 100 * np.arange(n),
        "user": users,
        "item": [NAMES[item] for item in items],
        "brand": items % 5,
        "price": items / 2,
        "tags": [[item % 3, 3 + item % 2] for item in items],
        "city": [f"c{user % 3}" for user in users],
        "age": 10 + 3 * users,
        "likes": [[user % 2, user % 5] for user in users],
        "click": rng.random(n) < 0.1 + 0.6 * (users % 5 == items % 5),
        "buy": rng.random(n) < items / 200,
    }
    serve = {"recommend": {"item": "item", "shortlist": 30, **recommend}}
    keys = {
        "label": "click",
        "features": SINGLE,
        "event_time": {"column": "time", "unit": "s"},
        **keys,
    }
    serve["uncertainty"] = keys["kind"] == "fm"
    engine = trilith.Model(serve=serve, **keys).fit(log)._require_engine("test")
    replica = build_replica(engine.spec.shards, engine.clock)
    replica.apply(engine.shards[0].export(0))
    return engine.spec.predictor(replica, engine.clock), engine.spec.recommend


def loaded_recommender(predictor, settings):
    recommender = build_recommender(predictor, settings, SystemClock(), 1_000)
    recommender.keeper.scan_changes()
    while recommender.keeper.catch_up() or recommender.keeper.rebuild_index_step():
        pass
    return recommender


def random_request(rng, page):
    context = {name: rng.choice(values) for name, values in VALUES.items() if rng.random() < 0.6}
    options = {
        name: rng.choice(values) if rng.random() < 0.25 else None
        for name, values in OPTIONS.items()
    }
    request = build_recommend_request(context, rng.choice([1, 5, 20]), page=page, **options)
    request.request_id, request.ignore_unknown_features = str(rng.random()), rng.random() < 0.95
    request.include_had, request.will_report = rng.random() < 0.3, rng.random() < 0.3
    if rng.random() < 0.3:
        request.event_ts_us = NOW_US - rng.randrange(10**11)
    if not (request.session or request.guest or options["explore"]) and rng.random() < 0.3:
        request.similar_to.append(rng.choice([*NAMES[:3], "unknown"]))
    return request


def impressions(responses):
    """Return the logged values by request, item and column."""
    logged = [
        LoggedResponse(
            request.request_id,
            top.query,
            top.prediction,
            0,
            request.will_report,
            top.logged,
            (top.prediction.known,),
            0,
        )
        for request, top in responses
        if top.items
    ]
    # The writer would sort the reference's similar items by score.
    similar = {request.request_id for request, _ in responses if request.similar_to}
    return {
        (row["request_id"], row["item"], name): value
        for batch in build_impressions(logged, ImpressionSettings(item="item"))
        for row in batch.to_pylist()
        for name, value in row.items()
        if not (name.startswith("position") and row["request_id"] in similar)
    }


def assert_close(value, expected, name):
    if isinstance(expected, float | np.ndarray):
        expected = pytest.approx(expected, rel=1e-3, nan_ok=True)
    assert value == expected, name


def respond(recommender, parse, request, rules):
    try:
        return recommender.recommend(request, parse(request, rules, NOW_US))
    except BadRequestError as error:
        # If several columns are unknown, either may be reported.
        return str(error).rpartition("is not an input")[2]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the feature same depends on item")
@pytest.mark.parametrize("job", JOBS)
def test_responses_and_impressions_equal_those_of_the_reference(job):
    print("seed", seed := seed_of())
    predictor, settings = served(*JOBS[job])
    recommender = loaded_recommender(predictor, settings)
    reference = copy(recommender)
    reference.retriever = ReferenceRetriever(predictor, settings, 1_000)
    reference.retriever.keeper = recommender.keeper
    rules, rng = build_query_rules(predictor.spec, 1_000, 2_800), random.Random(seed)  # noqa: S311
    page, responses, references, swaps = "", [], [], 0
    for _ in range(80):
        request = random_request(rng, rng.choice(["", "", page]))
        reference.retriever.has_near_tie = False
        top = respond(recommender, parse_context_query, request, rules)
        expected = respond(reference, context_query, request, rules)
        if isinstance(top, str) or isinstance(expected, str):
            assert top == expected, request
            continue
        if top.items != expected.items:
            # The two forward passes round differently.
            assert reference.retriever.has_near_tie, request
            swaps += 1
            continue
        assert top[3:6] == expected[3:6], request
        for name in "probabilities", "deviations", "values", "unknown_fids":
            assert_close(getattr(top.prediction, name), getattr(expected.prediction, name), name)
        page = top.next_page
        responses.append((request, top))
        references.append((request, expected))
    assert swaps <= 2
    assert len(responses) > 20
    logged, expected = impressions(responses), impressions(references)
    assert logged.keys() == expected.keys()
    for key, value in expected.items():
        assert_close(logged[key], value, key)


@pytest.fixture(scope="module")
def with_lists():
    return served({"kind": "fm", "features": LISTS}, {})


def test_usual_request_needs_no_arrow_and_skips_an_item_that_has_just_lost_its_name(
    with_lists, monkeypatch
):
    recommender, spec = loaded_recommender(*with_lists), with_lists[0].spec
    monkeypatch.delattr(type(spec), "extract")
    context = {"user": "1", "age": "2.5", "likes": [1, 2], "before": [3]}
    request = build_recommend_request(context, 3, None, [5], session=[4])
    given = recommender, parse_context_query, request, build_query_rules(spec, 100, None)
    lost, *others = respond(*given).items
    decode = embedded_shortlist.decode_names

    def without_lost(fids, read):
        names = decode(fids, read)[0]
        return names, [name != lost for name in names]

    monkeypatch.setattr(embedded_shortlist, "decode_names", without_lost)
    assert respond(*given).items[:-1] == others
