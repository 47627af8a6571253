"""Catalog updates, withdrawal, multi-valued attributes, seen items and popularity, from records to answers."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

import trilith
from tests.conditions import until
from tests.e2e.exported import export, exported_predict
from tests.e2e.shop import FIRST_S, ITEM, LOOK, PRICE, USER, open_job_store, query, shop_job, train
from trilith.base.clock import SystemClock
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.model.features.entries import fids_to_values
from trilith.serving.predict.query import QueryRules
from trilith.serving.recommend_hook import build_recommender, parse_context_query
from trilith.serving.recommend_messages import Between, Not, build_recommend_request

pytestmark = pytest.mark.system

STOCK = {"name": "stock", "kind": "categorical", "attribute_of": "item"}
TAGS = {"name": "tags", "kind": "multi_valued", "separator": "|", "attribute_of": "item"}
FEATURES = [USER, ITEM, STOCK, TAGS, PRICE]
SERVE = {"recommend": {"item": "item", "available": "stock"}}
KINDS = {
    "fm": {"model": {"kind": "fm"}},
    "shards": {"model": {"kind": "fm"}, "train": {"batch_size": 7, "shards": 2}},
    "drawn": {
        "label": None,
        "negatives": {"draw": {"columns": ["item", "stock", "tags", "price"]}},
    },
    "recommender": {
        "label": None,
        "model": {"kind": "recommender", "user": "user", "item": "item"},
    },
}
LARGE_BATCHES = {"train": {"batch_size": 500}}


def timed(records):
    return [{"ts": FIRST_S + at, **record} for at, record in enumerate(records)]


def clicks(count=60, items=20):
    return [
        {
            "user": at % 7,
            "item": f"i{at % items}",
            "stock": True,
            "tags": ["kitchen", "sale"] if at % 2 else ["garden"],
            "price": at % items,
            "click": at % 3 == 0,
        }
        for at in range(count)
    ]


def train_and_serve(folder, records, **changes):
    """Train, and return the progress and a function that recommends from the store."""
    job = shop_job(folder, timed(records), **{"features": FEATURES, "serve": SERVE, **changes})
    progress, predictor = train(job)[1], open_job_store(job).predictor(SystemClock())
    settings = resolve_plan(load_job(job)).serve.recommend
    recommender = build_recommender(predictor, settings, SystemClock(), 1_000)
    keeper = recommender.keeper
    keeper.scan_changes()
    while keeper.catch_up():
        pass

    def recommend(k=100, user="new", **where):
        request = build_recommend_request({"user": user}, k, where, None)
        context = parse_context_query(request, QueryRules(predictor.fields, 1_000), FIRST_S * 10**6)
        return recommender.recommend(request, context).items

    return progress, recommend


@pytest.mark.parametrize("kind", KINDS)
def test_updates_add_change_withdraw_and_restore_items(tmp_path, kind) -> None:
    updates = [
        {"item": "i1", "stock": False},
        {"item": "i3", "stock": False},
        {"item": "i3", "stock": True},
        {"item": "i5", "tags": []},
        {"item": "i7", "price": 500},
        {"item": "lamp", "tags": ["sale", "a", "b", "c"]},
    ]
    # Later examples do not repeat the attributes, but drawn negatives do.
    later = [{"user": 1, "item": f"i{at % 20}", "click": 1} for at in range(40)]
    progress, recommend = train_and_serve(tmp_path, clicks() + updates + later, **KINDS[kind])
    assert (progress.catalog_updates, progress.quarantined) == (6, {})
    assert {*recommend()} == {"lamp", *(f"i{at}" for at in range(20) if at != 1)}
    assert {*recommend(tags="sale")} == {"lamp", "i3", *(f"i{at}" for at in range(7, 20, 2))}
    assert {*recommend(tags=Not(["garden", "kitchen"]))} == {"lamp", "i5"}
    assert recommend(tags=[None]) == ["i5"]
    assert recommend(price=Between(at_least=100), tags=["sale", "none"]) == ["i7"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fm", "drawn", "recommender"])
def test_a_record_clears_the_attributes_that_it_lists(tmp_path, kind) -> None:
    update = {"item": "i1", "stock": True, "@cleared": "price\ttags"}
    _, recommend = train_and_serve(
        tmp_path, [*clicks(1_200), update], **KINDS[kind], **LARGE_BATCHES
    )
    assert recommend(price=Between(at_most=1)) == ["i0"]
    assert recommend(tags=[None]) == ["i1"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mark", "updates", "warnings"), [(False, 1, 0), (True, 2, 0), (None, 2, 1)]
)
def test_a_mark_tells_updates_from_clicks_without_a_user(tmp_path, caplog, mark, updates, warnings):
    ambiguous = [{"item": "i1", "price": 1, "@update": mark}, {"item": "lamp", "@update": True}]
    progress, recommend = train_and_serve(
        tmp_path, clicks(1_200) + ambiguous, **KINDS["drawn"], **LARGE_BATCHES
    )
    assert (progress.catalog_updates, progress.quarantined) == (updates, {})
    assert "lamp" in recommend()
    assert caplog.text.count("@update") == warnings


def test_item_calls_add_and_clear_in_a_job_with_drawn_negatives(tmp_path) -> None:
    job = shop_job(
        tmp_path,
        [],
        **KINDS["drawn"],
        source={"format": "log", "path": "events/clicks"},
        events={"path": "events", "listen": "127.0.0.1:0"},
        features=FEATURES,
        serve={**SERVE, "listen": "127.0.0.1:0", "sync_interval": "50ms"},
        status_page=None,
        guard=None,
    )
    with trilith.Job(job).serve() as client:
        client.update_items([{"item": "desk", "price": 90}])
        client.update_items([{"item": "desk", "price": None}, {"item": "lamp"}])
        until(lambda: client.progress.catalog_updates == 3)
        recommend = partial(client.recommend, {"user": 1}, timeout_s=30)
        until(lambda: {*recommend().items} == {"desk", "lamp"})
        assert not recommend(where={"price": Between(at_least=1)}).items


def test_selective_filter_finds_items_that_no_candidate_source_proposes(tmp_path) -> None:
    rare = [{"item": f"r{at}", "tags": ["rare"], "price": at % 2} for at in range(30)]
    serve = {"recommend": {"item": "item", "available": "price"}}
    _, recommend = train_and_serve(
        tmp_path, rare + clicks(900, 600), **KINDS["recommender"], serve=serve
    )
    assert {*recommend(20, tags="rare")} == {f"r{at}" for at in range(1, 30, 2)}
    assert len(recommend(10, tags="rare")) == 10


def test_catalog_updates_do_not_train_and_invalid_ones_are_quarantined(tmp_path) -> None:
    updates = [{"item": "i1", "stock": False}, {"item": "i2", "look": [0, 3, 0]}, {"item": "i1"}]
    mistakes = [
        {"user": 1, "item": "i1", "stock": True},
        {"stock": True},
        {"item": "i1", "price": "dear"},
        {"item": "undefined", "price": 1},
        {"item": "i1", "tags": [*map(str, range(33))]},
    ]
    found = []
    for name, more in (("plain", []), ("more", updates + mistakes)):
        (folder := tmp_path / name).mkdir()
        records = timed([{**record, "look": [1, 0, 0]} for record in clicks(100)] + more)
        job = shop_job(folder, records, features=[*FEATURES, LOOK], serve=SERVE)
        progress, predictor = train(job)[1], open_job_store(job).predictor(SystemClock())
        whole = [{**record, "look": [1, 0, 0], "user": None} for record in clicks(5)]
        found.append(predictor.predict(query(predictor, {"user": 1}, whole)).probabilities)
    np.testing.assert_array_equal(*found)
    assert (progress.examples, progress.catalog_updates) == (100, 3)
    assert sorted(progress.quarantined.values()) == [1, 1, 1, 2]
    batch = predictor.build_batch(query(predictor, {}, [{"item": "i2"}]))
    assert batch.dense[0, predictor.spec.layout.dense_slices["look"]].tolist() == [0, 1, 0]


def test_list_attributes_are_filled_in_and_logged_with_their_served_values(tmp_path) -> None:
    records = [
        {"user": 1, "item": "a", "tags": "1|2", "click": 1},
        {"user": 1, "item": "a", "click": 0},
        {"item": "a", "tags": "3"},
        {"user": 1, "item": "a", "click": 0},
        {"user": 1, "item": "b", "click": 0},
        {"user": 1, "item": "a", "tags as served": [7, 8], "click": 0},
    ]
    cross = {"name": "both", "kind": "cross", "of": ["user", "tags"]}
    job, batches = shop_job(tmp_path, timed(records), features=[USER, ITEM, TAGS, cross]), []
    train(job, on_batch=lambda _, batch, __: batches.append(batch))
    tags, both = (batches[0].columns[name] for name in ("tags", "both"))
    assert fids_to_values(tags.fids).tolist() == [1, 2, 1, 2, 3, 7, 8]
    assert tags.lengths.tolist() == both.lengths.tolist() == [2, 2, 1, 0, 2]
    predictor = open_job_store(job).predictor(SystemClock())
    found = predictor.predict(query(predictor, {}, [{"item": "a"}, {"item": "a", "tags": [5]}]))
    assert found.known.columns()["tags as served"].to_pylist() == [[3], [5]]
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    exported = exported_predict(job)([{"item": "a", "tags as served": [tag]} for tag in (3, 5)])
    np.testing.assert_allclose(exported[:, 0], found.probabilities, atol=1e-6)


def test_repeated_item_does_not_evict_other_items_from_the_exclusion_list(tmp_path) -> None:
    had = [{"user": "ada", "item": f"i{at}", "click": 1} for at in (0, 1, 2, 3, *[4] * 9)]
    history = {"name": "read", "kind": "history", "of": "item", "by": "user", "last": 4}
    _, recommend = train_and_serve(tmp_path, clicks() + had, features=[*FEATURES, history])
    assert {*recommend(user="ada")} == {f"i{at}" for at in (0, *range(5, 20))}


def test_sampled_negatives_keep_popular_items_on_top(tmp_path) -> None:
    rng = np.random.default_rng(0)
    items = np.where(
        rng.random(1_500) < 0.5, rng.integers(3, size=1_500), rng.integers(60, size=1_500)
    )
    records = [{"user": at, "item": item} for at, item in enumerate(items.tolist())]
    _, recommend = train_and_serve(
        tmp_path,
        records,
        features=[USER, ITEM],
        label=None,
        negatives={"draw": {"columns": ["item"]}},
        serve={"recommend": {"item": "item", "shortlist": 6}},
    )
    assert {*recommend(3)} == {"0", "1", "2"}


def test_available_setting_must_name_a_single_valued_attribute(tmp_path) -> None:
    serve = {"recommend": {"item": "item", "available": "tags"}}
    with pytest.raises(JobFileError, match="allowed: stock, price"):
        resolve_plan(load_job(shop_job(tmp_path, timed(clicks()), features=FEATURES, serve=serve)))


def test_closed_loop_accepts_catalog_updates_among_its_actions(tmp_path) -> None:
    job = shop_job(
        tmp_path,
        [],
        source={"format": "log", "path": "events/examples"},
        event_time=None,
        events={"path": "events", "listen": "127.0.0.1:0"},
        join={"labels": {"click": {"window": "100ms"}}, "lateness": "50ms", "idle": "50ms"},
        features=FEATURES,
        serve={
            **SERVE,
            "listen": "127.0.0.1:0",
            "sync_interval": "50ms",
            "impressions": {"item": "item"},
        },
        status_page=None,
        guard=None,
    )

    def wait_for(items):
        where = {"tags": "sale"}
        until(lambda: {*loop.recommend({"user": 1}, where=where, timeout_s=30).items} == items)

    with trilith.Job(job).serve() as loop:
        loop.append("actions", [{"item": item, "tags": ["sale"]} for item in "ab"])
        wait_for({"a", "b"})
        loop.wait_for(examples=2)
        loop.append("actions", {"item": "a", "stock": False})
        wait_for({"b"})
        loop.append("actions", {"item": "a", "stock": True})
        wait_for({"a", "b"})
        assert not loop.progress.quarantined
