"""A server ranks the popular items once for each model that its replica publishes."""

import pytest

import trilith
from trilith.recommend.model import sources
from trilith.serving import predict_pb2 as pb
from trilith.serving.predict.predictor import Predictor
from trilith.serving.predict.query import build_query_rules
from trilith.serving.recommend_hook import build_recommender, parse_context_query
from trilith.serving.replica.served_blocks import build_replica

pytestmark = pytest.mark.system


def engine_with(items):
    log = [{"user": f"u{n}", "item": item, "event_ts_us": 1} for n, item in enumerate(items)]
    return trilith.Model("recommender").fit(log)._require_engine("test")


def test_popular_items_follow_a_model_switch_even_with_equal_versions(monkeypatch):
    engines = {items: engine_with(items) for items in ("ab", "cd")}
    plan, clock, spec = engines["ab"].spec, engines["ab"].clock, engines["ab"].predictor.spec
    replica = build_replica(plan.shards, clock, make_model=plan.make_model)
    predictor = Predictor(spec, plan.make_model, replica, clock)
    recommender = build_recommender(predictor, plan.recommend, clock, 100)
    recommender.retriever.before_scan = lambda: pytest.fail("the popular items were out of date")
    ranked, by_share = [], sources._order_by_popularity
    monkeypatch.setattr(
        sources, "_order_by_popularity", lambda rows: ranked.append(rows) or by_share(rows)
    )
    request, versions = pb.RecommendRequest(k=2), set()
    context = parse_context_query(request, build_query_rules(spec, 100, 100), clock.now_us())
    for items in "ab", "cd", "ab":
        replica.reshard([[shard.export(0)] for shard in engines[items].shards])
        versions.add(replica.version())
        for _ in range(2):
            assert sorted(recommender.recommend(request, context).items) == [*items]
    assert (len(versions), len(ranked)) == (1, 3)
