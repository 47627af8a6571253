"""Recommend returns the items that Predict would rank first, among the available items that pass the filters."""

from __future__ import annotations

import json

import numpy as np
import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import LOOP, running_loop
from tests.e2e.closed_loop.test_counted_loop import REMEMBERED
from tests.e2e.jobs import job_text
from tests.e2e.serving import serving
from tests.e2e.shop import (
    BEFORE,
    BRAND,
    FEATURES,
    ITEM,
    ITEMS,
    USER,
    item_attributes,
    open_job_store,
    query,
    records,
    shop_job,
    train,
)
from tests.more import extra_cases
from trilith import Between, Client, Not
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.recommend.serving.recommender import Recommender
from trilith.serving.client import PredictClient
from trilith.serving.config import RecommendSettings
from trilith.serving.errors import RequestRefusedError
from trilith.serving.predict.query import QueryRules
from trilith.serving.recommend_hook import parse_context_query
from trilith.serving.recommend_messages import build_recommend_request
from trilith.tools.load.synthetic import SyntheticRequests

pytestmark = pytest.mark.system

SERVE = {
    "listen": "127.0.0.1:0",
    "sync_interval": "50ms",
    "recommend": {"item": "item", "shortlist": 1},
}
FM = {"kind": "fm", "dim": 4}
ALL = [f"i{item}" for item in range(ITEMS)]


def make_recommender(job, **settings):
    """Of what a job learns: a predictor, a keeper that has caught up, and what recommends."""
    train(job)
    predictor = open_job_store(job).predictor(SystemClock())
    recommender = Recommender(
        predictor, RecommendSettings("item", **settings), SystemClock(), 1_000
    )
    catch_up(recommender.keeper)

    def recommend(user, k, where=None):
        request = build_recommend_request({"user": user}, k, where or {}, None)
        request.include_had = True
        context = parse_context_query(
            request, QueryRules(predictor.fields, 1_000), SystemClock().now_us()
        )
        return recommender.recommend(request, context).items

    return predictor, recommender.keeper, recommend


def catch_up(keeper) -> None:
    keeper.scan_changes()
    while keeper.catch_up() or keeper.refresh_next_chunk() or keeper.rebuild_index_step():
        pass


def rank_items(items, prediction):
    return [items[at] for at in np.argsort(-prediction.probabilities)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "shortlist"),
    [
        ({}, 1),
        ({"model": FM, "train": {"batch_size": 50, "shards": 3}}, 1),
        (
            {
                "model": FM,
                "calibration": {},
                "features": [*FEATURES, {"name": "both", "kind": "cross", "of": ["item", "brand"]}],
            },
            1,
        ),
        (
            {"model": {"kind": "deepfm", "dim": 4, "hidden": [8]}, "statistics": {"of": ["item"]}},
            40,
        ),
        ({"model": {"kind": "dcn", "dim": 4, "hidden": [8]}}, ITEMS),
    ],
    ids=["logistic", "fm on three shards", "fm, calibrated", "deepfm with statistics", "dcn"],
)
def test_recommendations_match_the_top_predictions(tmp_path, changes, shortlist) -> None:
    predictor, _, recommend = make_recommender(
        shop_job(tmp_path, serve=SERVE, **changes), shortlist=shortlist
    )
    for user in (0, 1, 5, "nobody"):
        everything = predictor.predict(
            query(predictor, {"user": user}, [{"item": item} for item in ALL])
        )
        assert recommend(user, 3) == rank_items(ALL, everything)[:3]


@pytest.mark.parametrize("exact_up_to", [None, 1])
def test_stale_catalog_returns_no_expired_or_changed_items(tmp_path, exact_up_to) -> None:
    """Items of long ago are still in histories, which keep their rows alive."""
    settings = {
        "features": [USER, {**ITEM, "ttl": "400s"}, BRAND, BEFORE],
        "model": FM,
        "serve": SERVE,
    }
    predictor, keeper, recommend = make_recommender(
        shop_job(tmp_path, records(600), **settings), shortlist=1, exact_up_to=exact_up_to
    )
    assert (keeper.groups is None) == (exact_up_to is None)
    assert sorted(recommend(1, 999)) == sorted(ALL)
    left = {
        "i0": "b0",
        "i5": "other",
        "i10": "other",
        "i15": "other",
        "i1": "b1",
        "new": "b0",
        "long" * 2_100: "b0",
    }
    later = [
        {**record, "item": item, "brand": left[item], "click": 0}
        for record, item in zip(records(950)[600:], [*left] * 50, strict=True)
    ]
    job = shop_job(tmp_path, records(600) + later, **settings)
    train(job)
    predictor.replica.switch(open_job_store(job).read_replica(SystemClock())._published.shards)
    for user in range(12):
        assert {*recommend(user, 5)} == {"i0", "i5", "i10", "i15", "i1"}
        assert recommend(user, 1, {"brand": "b0"}) == ["i0"]
    catch_up(keeper)
    assert len(keeper.catalog) == 6
    assert {*recommend(1, 9, {"brand": "b0"})} == {"i0", "new"}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    job = shop_job(tmp_path_factory.mktemp("shop"), model=FM, serve=SERVE)
    train(job)
    with (
        serving(resolve_plan(load_job(job))) as run,
        Client(run.addresses, timeout_s=60.0) as client,
    ):
        until(lambda: client.recommend({}).among == ITEMS, "all items are known")
        yield client, run.addresses[0]


@pytest.mark.parametrize(
    ("where", "passes"),
    [
        ({}, lambda _: True),
        ({"brand": "b1"}, lambda item: item["brand"] == "b1"),
        ({"brand": [f"b{n}" for n in range(3, 30)]}, lambda item: item["brand"] >= "b3"),
        (
            {"brand": Not(["b1", "b2"]), "price": Between(2, 2.75)},
            lambda item: item["price"] in (2, 2.25),
        ),
        ({"price": Between(at_most=1)}, lambda item: item["price"] == 1),
        ({"price": 1.25}, lambda item: item["price"] == 1.25),
        ({"brand": "none"}, lambda _: False),
    ],
)
def test_filters_histories_and_exclusions_return_the_best_remaining_items(
    shop, where, passes
) -> None:
    client, _ = shop
    had = [record["item"] for record in records() if record["user"] == 3 and record["click"]][-4:]
    everything = client.predict({"user": 3}, [{"item": item} for item in ALL])
    best = [
        item
        for item in rank_items(ALL, everything)
        if passes(item_attributes(int(item[1:]))) and item not in had
    ]
    for k in (3, ITEMS):
        found = client.recommend({"user": 3}, k, where=where, exclude=best[:1])
        assert [*found.items] == best[1 : 1 + k]
        np.testing.assert_allclose(
            found.probabilities, everything.probabilities[[*map(ALL.index, found.items)]], atol=1e-6
        )


@pytest.mark.parametrize(
    ("requested", "says"),
    [
        ({"k": 10_001}, "k is 10001, but this server's limit is 10000"),
        ({"exclude": range(10_001)}, "length of exclude is 10001"),
        ({"context": {"usr": 1}}, "is not an input of this model"),
        ({"context": {"brand": "b1"}}, "describes the item to recommend"),
        ({"where": {"look": 1}}, r"cannot be used in a filter; .* \(brand, price\)"),
        ({"where": {"brand": []}}, "the filter is empty"),
        ({"where": {"brand": Between(1)}}, "at_most work only on numeric features"),
        ({"where": {"price": Between(float("nan"))}}, "must not be NaN"),
        ({"where": {"price": "cheap"}}, "'cheap' in its filter is not a number"),
    ],
)
def test_invalid_request_error_suggests_a_fix(shop, requested, says) -> None:
    with pytest.raises(RequestRefusedError, match=says):
        shop[0].recommend(**({"context": {}} | requested))


def test_load_test_requests_have_vectors_that_the_model_accepts(shop) -> None:
    with PredictClient(shop[1], timeout_s=60.0) as client:
        requests = SyntheticRequests().generate(
            client.get_model().features, np.random.default_rng(1)
        )
        assert len(client.send(next(requests)).probabilities) == 100


def test_command_output_matches_the_client_response(shop) -> None:
    client, address = shop
    command = [
        "recommend",
        "-t",
        address,
        "-x",
        "user=2",
        "-k",
        "3",
        "-w",
        "brand!=b1|b2",
        "-w",
        "price>=2",
        "-w",
        "price<=5",
        "--timeout",
        "60",
    ]
    expected = client.recommend(
        {"user": 2}, 3, where={"brand": Not(["b1", "b2"]), "price": Between(2, 5)}
    ).items
    assert json.loads(CliRunner().invoke(app, [*command, "--json"]).output)["items"] == [*expected]
    assert all(
        text in CliRunner().invoke(app, command).output for text in (*expected, "of 150 items")
    )
    for wrong in ("price<3", "price<=4", "brand=b3", "age>=old"):
        assert CliRunner().invoke(app, [*command, "-w", wrong]).exit_code == 2


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, *extra_cases([2])])
def test_new_items_are_recommended_and_feedback_updates_the_results(tmp_path, processes) -> None:
    serve = {**LOOP["serve"], "recommend": {"item": "item"}, "processes": processes}
    with (
        running_loop(tmp_path, features=REMEMBERED, serve=serve) as (run, _),
        Client(run.addresses, run.events_address, timeout_s=60.0) as client,
    ):
        assert client.recommend({"user_id": 1}).items == ()
        client.predict({"user_id": 2}, [{"item_id": 7}, {"item_id": 8}])
        until(lambda: len(client.recommend({"user_id": 1}).items) == 2, "both are known")

        def clicks_until_it_is_gone() -> bool:
            """On a busy machine one click may miss its window of 300 ms."""
            response = client.recommend({"user_id": 1})
            if "7" in response.items:
                client.feedback(response, 7)
            return response.items == ("8",)

        until(clicks_until_it_is_gone, "the user has had the other")


def test_a_job_that_cannot_recommend_is_rejected() -> None:
    for serve, says in (
        ({"recommend": {"item": "itm"}}, "did you mean item"),
        ({**SERVE, "parts": 2}, "needs all embeddings"),
    ):
        with pytest.raises(JobFileError, match=says):
            resolve_plan(parse_job(job_text(serve=serve)))
