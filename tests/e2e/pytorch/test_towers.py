"""Recommend searches with a PyTorch module's own query and item vectors."""

from __future__ import annotations

import json
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from typer.testing import CliRunner

import trilith
from tests.cluster.fleet.local.operated import wait_for_replicas, wait_until_paused
from tests.conditions import until
from tests.e2e.served_models import is_ready
from tests.e2e.serving import serving
from tests.e2e.shop import FEATURES, ITEMS, item_attributes, records, shop_job, train
from trilith.base.clock import ManualClock
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.model_recipe import ModelRecipe
from trilith.job.planner import resolve_plan
from trilith.model.errors import ModelOptionsError
from trilith.ps.store.records.serving_record import ModelSource
from trilith.recommend.serving.embedded import EmbeddingRetriever
from trilith.recommend.serving.in_training import TrainingRecommender
from trilith.serving.client import PredictClient
from trilith.serving.replica.served_blocks import build_replica

pytest.importorskip("torch")
pytestmark = pytest.mark.system

NAMES = [f"i{item}" for item in range(ITEMS)]
# The shortlist has only 2 * k items, so the ranking cannot hide a wrong search.
RECOMMEND = {"item": "item", "shortlist": 1}
SERVE = {"listen": "127.0.0.1:0", "processes": 1, "sync_interval": "50ms", "recommend": RECOMMEND}
USER = {"user": 3}


def towers_job(folder, module="Towers", arguments=None, **changes):
    model = {"kind": "torch", "module": f"tests.model.towers:{module}", "arguments": arguments}
    model |= {"dim": 4, "served_by": "torch", "raw_logits": True}
    return shop_job(folder, **({"model": model, "serve": SERVE} | changes))


def trained(folder, *arguments, **changes):
    train(job := towers_job(folder, *arguments, **changes))
    return trilith.load(job)


def finds_the_best(model, context=USER, **options):
    """Return whether the top 5 are those that forward() gives for the whole catalog."""
    best, every = (model.recommend(context, k, **options).items for k in (5, ITEMS))
    return len(best) == 5 and best == every[:5]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("towers"))


def test_the_search_finds_the_items_with_the_highest_predictions(model):
    for user in (*range(6), "stranger"):
        scores = {name: model.predict_one({"user": user, "item": name}) for name in NAMES}
        best = model.recommend({"user": user}, 5, include_had=True)
        assert [*best.items] == sorted(NAMES, key=scores.get, reverse=True)[:5]


def test_filters_sessions_and_pages(model):
    assert finds_the_best(model, where={"brand": "b2"})
    assert {int(i[1:]) % 5 for i in model.recommend(USER, 9, where={"brand": "b2"}).items} == {2}
    assert all(finds_the_best(model, {}, session=[name]) for name in NAMES[:9])
    assert len({model.recommend({}, 1, session=[name]).items[0] for name in NAMES[:9]}) > 1
    first = model.recommend(USER, 5)
    second = model.recommend(USER, 5, page=first.next_page)
    assert first.items + second.items == model.recommend(USER, 10).items


def test_popular_items_are_those_of_an_unknown_user(model):
    popular = model.recommend({}, 5)
    assert {*popular.reasons} == {"popular"}
    assert model.similar("unknown", 5).items == popular.items
    assert model.recommend(USER, 1).reasons[0].startswith("after i")


def test_similar_compares_item_vectors_and_forward_ranks_the_shortlist(tmp_path):
    towers = {"item": "x.vectors['look']", "query": "x.embeddings['user'][:, :3] * 0 + 1"}
    model = trained(tmp_path, "Reads", towers)
    looks = np.array([item_attributes(item)["look"] for item in range(ITEMS)])
    looks /= np.linalg.norm(looks, axis=1, keepdims=True)
    cosines = looks @ looks[7]
    assert [*model.similar("i7", 5).items] == [NAMES[at] for at in np.argsort(-cosines)[1:6]]
    shortlist = [NAMES[at] for at in np.argsort(-looks.sum(1))[:10]]
    shortlist.sort(key=lambda name: -model.predict_one({**USER, "item": name}))
    assert [*model.recommend(USER, 5, include_had=True).items] == shortlist[:5]


def test_the_search_includes_the_shares_of_drawn_negatives(tmp_path):
    clicks = [record for record in records() + records(900, 9) if record["click"]]
    negatives = {"draw": {"columns": [*item_attributes(0)]}}
    model = trained(tmp_path, shown=clicks, negatives=negatives, label={"column": "label"})
    assert all(finds_the_best(model, {"user": user}) for user in range(12))


def test_top_k_metrics_score_the_best_items(tmp_path, monkeypatch):
    recommend, matches = TrainingRecommender.recommend, []

    def compare(self, *given):
        short, whole = (recommend(self, *given[:-1], k) for k in (given[-1], ITEMS))
        matches.extend((short[0] == whole[0][:, : given[-1]]).all(1))
        return short

    monkeypatch.setattr(TrainingRecommender, "recommend", compare)
    train(towers_job(tmp_path, store=None))
    assert len(matches) > 50
    assert all(matches)


def test_vectors_follow_the_layers_a_rollback_and_a_promotion(tmp_path):
    (other := tmp_path / "next").mkdir()
    challenger = trained(other, job="next", shown=records(600))
    dense = {"optimizer": {"kind": "adam", "learning_rate": 0.05}}
    job = towers_job(
        tmp_path, dense=dense, source={"format": "jsonl", "path": "*.jsonl", "follow": True}
    )
    with (
        serving(resolve_plan(load_job(job), follow=True)) as run,
        PredictClient(run.addresses, timeout_s=60.0) as client,
    ):

        def best_after(examples):
            until(lambda: run.progress().examples == examples, "the log is trained on")
            run.target.pause("training")
            wait_until_paused(run)
            snapshot = run.target.create_snapshot(f"after-{examples}")
            wait_for_replicas(run)
            until(lambda: len(client.recommend({}, ITEMS).items) == ITEMS, "all items are served")
            until(lambda: finds_the_best(client), "the vectors are fresh")
            return snapshot.epoch, client.recommend(USER, 5).items

        epoch, then = best_after(1_500)
        with (tmp_path / "more").open("w") as log:  # most items get no further event
            log.writelines(json.dumps(record) + "\n" for record in records(2_500, 3)[1_500:])
        (tmp_path / "more").rename(tmp_path / "more.jsonl")
        run.target.resume("training")
        assert best_after(2_500)[1] != then
        run.target.rollback(epoch, {}, dry_run=False)
        until(lambda: client.recommend(USER, 5).items == then, "the old vectors are back")
        source = ModelSource("", (other / "job.yaml").read_text(), "job.yaml", str(other))
        run.target.add_model(source, 0.0, new_columns=False)
        until(lambda: is_ready(run.target, "next"), "the challenger is ready")
        run.target.promote("next", max_behind_s=1e12)
        wanted = challenger.recommend(USER, 5).items
        assert wanted != then
        until(lambda: client.recommend(USER, 5).items == wanted, "the challenger's vectors serve")


def test_a_request_recomputes_stale_vectors_until_the_sweep_has_passed(model, monkeypatch):
    monkeypatch.setattr("trilith.recommend.serving.embedded._RECOMPUTED_SHARE", 1)
    engine, clock = model._require_engine("the test"), ManualClock()
    replica = build_replica(engine.spec.shards, clock)
    replica.apply(engine.shards[0].export(0))
    dense = dict(replica.read({}).dense)
    weights = Mock(read=lambda fids: replica.read(fids)._replace(dense=dense))
    settings = replace(engine.spec.recommend, shortlist=10)
    retriever = EmbeddingRetriever(engine.spec.predictor(replica, clock, weights), settings, ITEMS)
    keeper, queries = retriever.keeper, np.eye(5, dtype=np.float32)
    keeper.scan_changes()
    keeper.catch_up()
    keeper.scan_changes()
    assert not keeper.lags_towers
    dense["module.item.bias"] = dense["module.item.bias"] + 0.5  # no row changes
    keeper.scan_changes()
    stale = [keeper.search(query, 5, []).tolist() for query in queries]
    found = [retriever._search(query, 5, None, 10, [])[:5].tolist() for query in queries]
    keeper.refresh_next_chunk()
    assert keeper.is_drifting
    assert not keeper.lags_towers
    assert stale != found == [keeper.search(query, 5, []).tolist() for query in queries]
    dense["module.item.bias"] += 0.001
    keeper.scan_changes()
    keeper.refresh_next_chunk()
    assert not keeper.is_drifting


def test_the_closed_loop_with_catalog_updates_and_selection_rules(tmp_path):
    recommend = RECOMMEND | {"selection": {"user": "user"}}
    job = towers_job(
        tmp_path,
        "Reads",
        {"item": "x.vectors['look']", "query": "x.embeddings['user'][:, :3] * 0 + 1"},
        source={"format": "log", "path": "events/examples"},
        event_time=None,
        events={"path": "events", "listen": "127.0.0.1:0"},
        join={"labels": {"click": {"window": "1h"}}},
        serve=SERVE | {"recommend": recommend, "impressions": {"item": "item"}},
        status_page=None,
        guard=None,
    )
    with trilith.Job(job).serve() as loop:
        loop.update_items([*map(item_attributes, range(20))])
        until(lambda: len(loop.recommend({}, 20).items) == 20, "all items are served")
        slate = loop.recommend(USER, 5)
        loop.feedback(slate.request_id, clicked := slate.items[0])
        until(lambda: clicked not in loop.recommend(USER, 20).items, "the click is trained on")
        farthest = loop.similar("i0", 19).items[-1]
        loop.update_items([item_attributes(0) | {"item": farthest}])
        until(lambda: farthest in loop.similar("i0", 1).items, "the vector follows the attribute")
        loop.withdraw_items(farthest)
        until(lambda: farthest not in loop.recommend({}, 20).items, "the item is withdrawn")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("towers", "message"),
    [
        (None, "has only query_vectors"),
        ({"item": "x.embeddings['user']"}, "reads user in item_vectors.*attribute_of"),
        ({"item": "x.histories['before'].sum(1)"}, "reads before in item_vectors"),
        ({"item": "x.embeddings['pair']"}, "reads pair in item_vectors"),
        ({"query": "x.embeddings['pair']"}, "reads pair in query_vectors"),
        ({"query": "x.embeddings['item']"}, "reads item in query_vectors"),
        ({"query": "x.scalars['price']"}, "reads price in query_vectors"),
        ({"query": "x.flat"}, r"query_vectors\(\) has no x.flat"),
        ({"query": "x.histories['before']"}, r"returned \[11, 4, 4\] from query_vectors"),
        ({"item": "None"}, "returned NoneType from item_vectors"),
        ({"item": "x.vectors['look']"}, "size 4 and item vectors of size 3"),
        ({"item": "x.embeddings['item'].softmax(0)"}, "depend on the other examples"),
        ({"query": "1 / x.lengths['before'][:, None]"}, "for an empty history"),
    ],
)
def test_invalid_towers_are_rejected(tmp_path, towers, message):
    features = [*FEATURES, {"name": "pair", "kind": "cross", "of": ["user", "brand"]}]
    module = "Reads" if towers else "OnlyQuery"
    with pytest.raises(ModelOptionsError, match=message):
        train(towers_job(tmp_path, module, towers, features=features, shown=records(9)))


def test_validate_reports_invalid_towers(tmp_path):
    result = CliRunner().invoke(app, ["job", "validate", str(towers_job(tmp_path, "OnlyQuery"))])
    assert result.exit_code
    assert "has only query_vectors" in result.output


def test_a_helper_named_item_vectors_causes_only_a_warning(tmp_path, caplog):
    assert len(trained(tmp_path, "OnlyItem", shown=records(99)).recommend(USER, 5).items) == 5
    assert "Recommend ignores item_vectors()" in caplog.text


def test_a_job_without_retrieval_ignores_towers(tmp_path):
    assert train(towers_job(tmp_path, "OnlyQuery", shown=records(99), serve={}))[1].examples == 99


def test_a_model_of_an_earlier_release_resumes_with_invalid_towers(tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        earlier = lambda *values, **keys: ModelRecipe(*values, **keys | {"checks_towers": False})  # noqa: E731
        patch.setattr("trilith.job.recipe.resolve.ModelRecipe", earlier)
        train(towers_job(tmp_path, "OnlyQuery", shown=records(99)))
    assert len(trained(tmp_path, "OnlyQuery", shown=records(199)).recommend(USER, 5).items) == 5
    assert "estimates the module's vectors from forward()" in caplog.text
