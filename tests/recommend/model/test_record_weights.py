"""The keys `weight` and `train.metrics.group_by` in a recommender."""

import numpy as np
import pytest

import trilith
from trilith.ingest.errors import RecordsError

pytestmark = pytest.mark.system

FEEDS = [{"kind": "recommender"}, {"kind": "fm", "candidates": {}}]


@pytest.mark.parametrize("keys", FEEDS)
def test_predictions_follow_the_weighted_rates_in_any_unit(keys):
    rows = np.arange(4_000)
    click, like = np.random.default_rng(0).random((2, len(rows))) < 0.5
    log = {
        "user": rows // 8,
        "request_id": rows // 8,
        "item": rows % 8,
        "click": click,
        "like": click & like,
    }
    labels = ["click", {"column": "like", "given": "click"}]
    weights = np.where(click, 1, 4) * np.where(like, 4, 1) * 1e-9
    model = trilith.Model(**keys, label=labels, weight="w").fit(
        log | {"w": weights * (rows >= 300)}
    )
    heads = model.recommend(-1, 8, request_id="r").heads
    assert [np.mean(heads[name]) for name in ("click", "like")] == pytest.approx(
        [0.2, 0.8], abs=0.07
    )


def test_the_scorer_does_not_train_on_an_impression_of_weight_0():
    def embeddings(weight, click):
        model = trilith.Model("fm", label="click", candidates={}, weight="w")
        model.fit({"user": [1, 2], "item": [1, 2], "click": [1, click], "w": [1, weight]})
        return sorted(
            model._require_engine("test").shards[0].table("default").export().weights.tolist()
        )

    assert embeddings(0, 0) == embeddings(0, 1) != embeddings(1, 1)


@pytest.mark.parametrize("keys", FEEDS)
def test_only_impressions_are_grouped_and_need_a_weight(keys):
    model = trilith.Model(**keys, label="click", weight="w", metrics={"group_by": ["device"]})
    model.fit({"item": range(5)}).partial_fit({"user": [9], "item": [1]})
    log = {"user": range(4), "item": range(4), "click": [None, 1, 0, 0], "w": [None, 3, 1, 2]}
    model.partial_fit(log | {"device": ["tv", "phone", "phone", "pc"]})
    groups = model.metrics["groups"]["device"]
    assert {name: (own["examples"], own["weight"]) for name, own in groups.items()} == {
        "phone": (2, 4),
        "pc": (1, 2),
    }
    with pytest.raises(RecordsError, match="is missing"):
        model.learn_one({"user": 1, "item": 4, "device": "pc"}, 1)


def test_an_event_counts_like_a_type_of_its_weight():
    log = {"user": range(4), "item": [7, 7, 8, 9]}
    model = trilith.Model("recommender", weight="w").fit(log | {"w": [None, 1, 5, 0.5]})
    typed = trilith.Model("recommender", event="w", weights={"a": 1, "b": 5, "c": 0.5})
    slate, wanted = model.recommend(-1), typed.fit(log | {"w": [*"aabc"]}).recommend(-1)
    assert slate.items == wanted.items
    assert slate.probabilities.tolist() == wanted.probabilities.tolist()
    plain = trilith.Model("recommender").fit(log).recommend(-1)
    assert slate.probabilities.tolist() != plain.probabilities.tolist()
    assert (
        "6"
        in model.partial_fit({"user": [None], "item": [6], "w": [None]})
        .recommend(-1, where={"item": [6]})
        .items
    )
    with pytest.raises(RecordsError, match="above 100"):
        model.learn_one({"user": 1, "item": 4, "w": 101})
