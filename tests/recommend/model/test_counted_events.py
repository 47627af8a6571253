"""Reloads make no item popular, and an event adds no item to a closed catalog."""

import numpy as np
import pytest

import trilith
from trilith.api.errors import DataWarning
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.tables import AddToHistory, RecommenderState, history_entries
from trilith.recommend.model.updates import _find_reloads


def reloads(stored, events, *, repeats=False):
    """Return the reloads among one user's events, each of which is an item, a time and a weight."""
    state = RecommenderState(1, 2, repeats, 8, 4)
    items, times_s, weights = np.array(stored + events).T
    entries, users = history_entries(items, times_s, weights), np.zeros(len(items), np.int64)
    row, n = np.zeros((1, state.history_width), np.float32), len(stored)
    AddToHistory().add(row, users[:n], entries[:n])
    histories = Requests.from_rows(np.ones(1, np.uint64), np.zeros(1), row)
    return sorted(_find_reloads(state, histories, users[n:], items[n:], entries[n:]) + n)


@pytest.mark.parametrize(("repeats", "expected"), [(False, [2, 4, 5]), (True, [2, 4])])
def test_only_a_heavier_event_or_a_later_visit_counts_again(repeats, expected):
    events = [(7, 1, 1), (8, 2, 1), (7, 3, 1), (7, 4, 5), (7, 1_803, 3), (7, 3_603, 1)]
    for cut in range(len(events)):
        found = reloads(events[:cut], events[cut:], repeats=repeats)
        assert found == [at for at in expected if at >= cut]


def test_replayed_batch_is_no_reload_of_itself():
    events = [(7, 1, 1), (8, 2, 1), (7, 3, 1)]
    assert reloads(events, events) == [5]
    assert reloads(events, events[:1]) == []


@pytest.mark.system
def test_five_users_outweigh_the_reloads_of_one():
    model = trilith.Model("recommender").fit({"user": range(5), "item": ["liked"] * 5})
    for _ in range(10):
        model.partial_fit({"user": [9] * 10, "item": ["reloaded"] * 10})
    assert model.recommend("new", 2).items == ("liked", "reloaded")


@pytest.mark.system
@pytest.mark.parametrize("keys", [{}, {"label": "click", "shards": 2}])
def test_item_is_recommended_only_once_it_is_listed(keys):
    options = {"kind": "recommender", "user": "user", "item": "item", "catalog_only": True}
    model = trilith.Model(options, **keys).fit({"user": [None] * 2, "item": ["a", "b" * 100]})
    with pytest.warns(DataWarning, match="item 'typo' has an event"):
        model.partial_fit({"user": [1, 2], "item": ["typo", "b" * 100]})
    assert {*model.recommend("new").items} == {"a", "b" * 100}
    assert model.recommend("new").among == 2
    model.partial_fit({"user": [None], "item": ["typo"]})
    assert model.recommend("new").among == 3
    assert "typo" in model.recommend("new").items


@pytest.mark.system
def test_repeats_without_times_are_no_reloads():
    options = {"kind": "recommender", "user": "user", "item": "item", "repeats": True}
    events = {"user": [*range(45), *[*range(30)] * 10], "item": ["salt"] * 45 + ["milk"] * 300}
    assert trilith.Model(options).fit(events).recommend("new", 2).items == ("milk", "salt")
