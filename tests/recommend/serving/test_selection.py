"""Selection rules, caps and pages, for every kind of model that recommends."""

from collections import Counter

import numpy as np
import pytest

import trilith
from trilith.job.errors import JobFileError
from trilith.recommend.serving.pages import decode_page_token, encode_page_token
from trilith.serving.errors import BadRequestError

ITEMS = 300
KINDS = {
    "feed": {"kind": "recommender"},
    "fm": {"kind": "fm"},
    "deepfm": {"kind": "deepfm"},
    "bandit": {"bandit": {"item": "item"}},
}
every_kind = pytest.mark.parametrize("kind", KINDS)
GREEDY = trilith.Explore(trilith.EpsilonGreedy(0.0))


def trained(kind, selection=None, *, has_attributes=False, **serve):
    """Return a model whose items all have clicks. The first ten have the most, and one author wrote the first 280."""
    random = np.random.default_rng(1)
    items = np.concatenate([np.arange(ITEMS), random.integers(0, ITEMS, 1_500)])
    clicks = (random.random(len(items)) < np.where(items < 10, 0.6, 0.2)) | (
        np.arange(len(items)) < ITEMS
    )
    log = {
        "user": random.integers(0, 3_000, len(items)),
        "item": items,
        "click": clicks.astype(int),
    }
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
    if has_attributes:
        log |= {
            "author": np.where(items < 280, 0, items % 4 + 1),
            "tags": [[item % 3, 3 + item % 2] for item in items],
        }
        features += [
            {"name": "author", "kind": "categorical", "attribute_of": "item"},
            {"name": "tags", "kind": "multi_valued", "attribute_of": "item"},
        ]
    recommend = {"item": "item", "selection": selection} | (
        {} if kind == "feed" else {"shortlist": 30}
    )
    keys = {
        "features": features,
        "serve": {"recommend": recommend, **serve},
        "event_time": {"records_per_s": 1},
    }
    return trilith.Model(label="click", **KINDS[kind], **keys).fit(log)


def show(model, user, items, click):
    model.partial_fit(
        [{"user": user, "item": item, "position": 0, "click": click} for item in items]
    )


@pytest.mark.slow
@every_kind
@pytest.mark.parametrize("repeats", [False, True])
def test_a_clicked_item_returns_only_if_repeats_are_allowed(kind, repeats):
    if kind == "feed":
        model = trilith.Model("recommender", label="click", repeats=repeats).fit(
            {"item": range(ITEMS)}
        )
    else:
        model = trained(kind, {"repeats": repeats})
    show(model, "ada", range(200), 1)  # more than the views that a user's row holds
    every = {*map(str, range(ITEMS))}
    assert {*model.recommend("ada", ITEMS, include_had=True).items} == every
    # A recommender never repeats the latest item.
    wanted = ITEMS - (kind == "feed") if repeats else 100
    found = model.recommend("ada", wanted).items
    assert len(found) == wanted
    assert repeats or {*found} == {*map(str, range(200, ITEMS))}


@pytest.mark.slow
@every_kind
def test_ignored_items_are_demoted_for_their_user_only(kind):
    model = trained(kind, {})
    best = model.recommend("ada", 3, explore=GREEDY).items
    show(model, "ada", best * 2, 0)
    assert not {*best} & {*model.recommend("ada", 5, explore=GREEDY).items}
    assert {*best} & {*model.recommend("bo", 10, explore=GREEDY).items}


@pytest.mark.slow
@every_kind
def test_new_item_without_attributes_is_shown_last_until_exploration_ends(kind):
    model = trained(kind, {"trial_views": 3})
    model.partial_fit([{"user": None, "item": "lamp", "click": None}])
    for user in ("ada", "bo", "cy"):
        slates = [model.recommend(user, 10, explore=GREEDY, request_id=n) for n in range(20)]
        found, *more = (slate for slate in slates if "lamp" in slate.items)
        assert len(more) < 5  # a lone item is in a tenth of the slates
        assert (found.items[-1], found.reasons[-1], found.slate.propensities[-1]) == (
            "lamp",
            "new",
            1,
        )
        assert len({*found.items}) == 10
        show(model, user, ["lamp"], 0)
    assert not any(
        "lamp" in model.recommend("di", 10, explore=GREEDY, request_id=n).items for n in range(20)
    )


@pytest.mark.system
def test_new_item_is_added_but_not_promoted_without_selection_rules():
    model = trained("fm")
    best = model.recommend("ada", 3)
    model.partial_fit([{"user": None, "item": "lamp", "click": None}])
    assert (model.recommend("ada", 3).items, best.slate) == (best.items, None)
    assert "lamp" in model.recommend("ada", ITEMS + 1).items


@pytest.mark.system
def test_new_item_propensity_matches_its_empirical_frequency():
    serve = {"recommend": {"item": "item", "selection": {"trial_share": 1}}}
    model = trilith.Model("recommender", label="click", serve=serve).fit({"item": range(12)})
    show(model, "ada", range(6), 0)
    found = [model.recommend("ada", 1, request_id=n) for n in range(300)]
    counts = Counter(result.items for result in found)
    chances = {result.items: result.slate.propensities[0] for result in found}
    assert sum(chances.values()) == pytest.approx(1, abs=0.03)
    assert chances[("9",)] > 5 * chances[("0",)]
    for items, chance in chances.items():
        assert counts[items] == pytest.approx(300 * chance, abs=4 * (300 * chance) ** 0.5)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "selection"), [*((kind, {}) for kind in KINDS), ("fm", None)])
def test_max_per_still_fills_the_slate_and_pagination_never_repeats_items(kind, selection):
    model = trained(kind, selection, has_attributes=True)
    items = [*map(int, model.recommend("ada", 12, max_per={"author": 2}).items)]
    assert Counter(0 if item < 280 else item % 4 + 1 for item in items) == dict.fromkeys(
        range(5), 2
    )
    items = (
        [*map(int, model.similar(1, 9, max_per={"tags": 2}).items)]
        if kind != "bandit"
        else items[:1]
    )
    assert max(Counter(tag for item in items for tag in (item % 3, 3 + item % 2)).values()) <= 2
    items, page = [], ""
    for _ in range(5):
        found = model.recommend("ada", 70, page=page)
        items, page = [*items, *found.items], found.next_page
    assert sorted(map(int, items)) == [*range(ITEMS)]
    with pytest.raises(BadRequestError, match=r"cannot be used in max_per.*author, tags"):
        model.recommend("ada", max_per={"user": 1})


@pytest.mark.system
def test_selection_rules_require_a_user_feature():
    features = dict.fromkeys(("user", "device", "item"), "categorical")
    model = trilith.Model(
        "fm", features=features, serve={"recommend": {"item": "item", "selection": {}}}
    )
    with pytest.raises(JobFileError, match="identifies the user: user, device"):
        model.fit({"user": [1], "device": [1], "item": [1], "label": [1]})


def test_page_token_encodes_its_items_and_is_validated():
    items = np.array([0, 7, (1 << 48) - 1])
    token = encode_page_token(items)
    assert decode_page_token(token, 3).tolist() == items.tolist()
    for wrong in (token[:-8], token[:-1], "2", "ü"):
        with pytest.raises(BadRequestError, match="not a page token"):
            decode_page_token(wrong, 3)
    with pytest.raises(BadRequestError, match="limit is 2"):
        decode_page_token(token, 2)
