"""A feed matches every kind of context, and stored profiles, with the attributes of new items."""

import numpy as np
import pytest

import trilith

pytestmark = pytest.mark.system

ITEMS, ROWS = 20, 1_200
VECTOR = {"kind": "vector", "size": 3}
# The values of two groups of users, or of two topics.
IDS, VECTORS = ["a", "b"], [[1.0, 0.2, 0.0], [0.0, 0.2, 1.0]]
GREEDY = {"recommend": {"item": "item", "selection": {"trial_share": 0}}}


def train(model, tastes, topics):
    """Let each of two groups click one topic, and then add new items. The topic is the parity of an item."""
    rng = np.random.default_rng(5)
    items, groups = rng.integers(ITEMS, size=ROWS), rng.integers(2, size=ROWS)
    clicks = rng.random(ROWS) < np.where(items % 2 == groups, 0.5, 0.05)
    log = {"user": range(ROWS), "item": items, "click": clicks}
    model.fit(
        log | {"taste": [tastes[at] for at in groups], "topic": [topics[at % 2] for at in items]}
    )
    return model.partial_fit({"item": range(ITEMS, 2 * ITEMS), "topic": topics * (ITEMS // 2)})


def shown_topics(model, context):
    slate = model.recommend(context, 6, exclude=range(ITEMS), request_id="r")
    return {int(item) % 2 for item in slate.items}


@pytest.mark.parametrize(
    ("taste", "tastes", "topic", "topics"),
    [
        ("numeric", [23.0, 41.0], "categorical", IDS),
        ("numeric", [1965.0, 2001.0], "categorical", IDS),
        (
            "multi_valued",
            [["go", "tea"], ["tea", "ski", "run"]],
            "multi_valued",
            [["x", "y"], ["z"]],
        ),
        (VECTOR, VECTORS, "categorical", IDS),
        ("categorical", IDS, VECTOR, VECTORS),
    ],
)
def test_context_selects_new_items_by_their_attribute(taste, tastes, topic, topics):
    keys = {"features": {"topic": topic}, "context": {"taste": taste}, "serve": GREEDY}
    model = train(trilith.Model("recommender", label="click", **keys), tastes, topics)
    assert [shown_topics(model, {"user": -1, "taste": value}) for value in tastes] == [{0}, {1}]
    assert shown_topics(model, {"user": -1})


def test_a_profile_is_stored_by_an_event_or_by_a_record_without_an_item():
    features = {"topic": "categorical", "taste": {"kind": "categorical", "attribute_of": "user"}}
    model = train(
        trilith.Model("recommender", label="click", features=features, serve=GREEDY), IDS, IDS
    )
    model.partial_fit({"user": ["ada", "bo"], "taste": IDS})
    model.partial_fit([{"user": "cy", "item": 1, "taste": "a"}, {"user": "di", "taste": "b"}])
    assert [shown_topics(model, user) for user in ("ada", "bo", "cy", "di")] == [{0}, {1}] * 2
    model.learn_one({"user": "ada", "taste": "b"})
    assert shown_topics(model, "ada") == {1}
    assert model.recommend("ada").among == 2 * ITEMS


def test_context_can_be_fixed_in_requests():
    keys = {"features": {"topic": "categorical"}, "context": {"taste": {"in_requests": "b"}}}
    model = train(trilith.Model("recommender", label="click", serve=GREEDY, **keys), IDS, IDS)
    assert shown_topics(model, "ada") == {1}
