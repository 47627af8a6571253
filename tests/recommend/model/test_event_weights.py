"""Event types with weights, from the records to the ranking."""

import numpy as np
import pytest

import trilith

pytestmark = pytest.mark.system

WEIGHTS = {"view": 1, "purchase": 8, "stock": 0}


def shop(users=600):
    """Return a log in which three of four users view a bag, and the others buy a stove. Half view a tent first."""
    records, random = [], np.random.default_rng(0)
    for user in range(users):
        then = ("bag", "view") if random.random() < 0.75 else ("stove", "purchase")
        for item, action in (("tent", "view"), then)[random.integers(2) :]:
            records.append({"user": user, "item": item, "action": action})
    return records


def fitted(records, **weights):
    keys = {"event": "action", "weights": WEIGHTS | weights, "batch_size": 16}
    return trilith.Model("recommender", **keys).fit(records)


@pytest.mark.parametrize(("purchase", "order"), [(1, ("bag", "stove")), (8, ("stove", "bag"))])
def test_event_weights_determine_the_ranking(purchase, order):
    model = fitted(shop(), purchase=purchase)
    assert model.recommend(session=["tent"]).items == order
    assert model.recommend(exclude=["tent"]).items == order


def test_zero_weight_and_unknown_event_types_are_skipped():
    more = [{"user": 900, "item": "bag", "action": "stock"}]
    more += [{"user": 900, "item": "lamp", "action": action} for action in ("like", None)]
    with pytest.warns(trilith.DataWarning, match="not in model.weights"):
        model = fitted(shop() + more)
    assert {*model.recommend(900).items} == {"tent", "bag", "stove"}
