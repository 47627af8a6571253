"""A recommender with a label: its records, its click model, and its state."""

import pickle
import warnings

import numpy as np
import pytest

import trilith
from trilith.base.errors import SpecError
from trilith.ingest.errors import SourceSpecError
from trilith.job.errors import JobFileError
from trilith.model.deleted_ids import VIEWS

pytestmark = pytest.mark.system

BEGIN_S, DAY_S = 1_700_000_000, 86_400
NO_TRIALS = {"recommend": {"item": "item", "selection": {"trial_share": 0}}}


def feed(items=60, **keys):
    return trilith.Model("recommender", label="click", **keys).fit({"item": range(items)})


def impressions(user, slate, is_liked, **more):
    shared = {"user": user, "request_id": slate.request_id, **more}
    return [
        {**shared, "item": item, "position": at, "click": int(is_liked(int(item)))}
        for at, item in enumerate(slate.items)
    ]


def play(model, likes, rounds, first=0, context=lambda _: {}):
    """Show five items to 20 new users in each round, and return the clicks per request of the last round."""
    for number in range(first, first + rounds):
        records = []
        for user in range(20 * number, 20 * number + 20):
            slate = model.recommend({"user": user, **context(user)}, 5, request_id=f"r{user}")
            records += impressions(
                user, slate, lambda item, user=user: likes(user, item), **context(user)
            )
        model.partial_fit(records)
    return sum(record["click"] for record in records) / 20


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_feed_learns_liked_items_from_a_cold_start_catalog(shards):
    model = feed(200, shards=shards)
    assert play(model, lambda _, item: item % 20 == 3, 10) >= 3.8  # random slates get 0.25
    assert model.metrics["examples"] == 1_000
    assert model.metrics["auc"] > 0.9


@pytest.mark.slow
def test_the_context_decides_which_items_are_shown():
    model = feed(40, context=["device"], serve=NO_TRIALS)
    play(
        model,
        lambda user, item: item % 8 == user % 2,
        25,
        context=lambda user: {"device": user % 2},
    )
    for device in (0, 1):
        items = model.recommend({"user": "new", "device": device}, 4, request_id="r").items
        assert {int(item) % 8 for item in items} == {device}


@pytest.mark.parametrize("kind", ["categorical", "numeric"])
def test_new_item_is_initially_scored_by_its_attribute(kind):
    model = trilith.Model("recommender", label="click", features={"size": kind})
    for number in range(12):
        items = np.arange(100 * number, 100 * number + 100)
        model.partial_fit({"item": items, "size": items % 2})
        shown = [{"user": None, "item": item, "position": 0, "click": item % 2} for item in items]
        model.partial_fit(shown)
    model.partial_fit({"item": [5_000, 5_001], "size": [0, 1]})
    best = model.recommend("ada", 2, exclude=range(1_200), request_id="r")
    odds = dict(zip(best.items, best.probabilities / (1 - best.probabilities), strict=True))
    assert odds["5001"] > 5 * odds["5000"]


def test_the_click_model_trains_on_the_inputs_that_were_served():
    model = feed()
    slate = model.recommend("ada", 5, request_id="r")
    model.partial_fit({"user": range(100), "item": [slate.items[0]] * 100})
    model.partial_fit(impressions("ada", slate, lambda item: str(item) == slate.items[0]))
    chances = np.append(slate.probabilities[0], 1 - slate.probabilities[1:])
    assert model.metrics["log_loss"] == pytest.approx(-np.log(chances).mean(), rel=1e-4)


def test_feed_can_be_trained_with_learn_one():
    model = feed(4)
    slate = model.recommend("ada", 2)
    for at, item in enumerate(slate.items):
        model.learn_one(
            {"user": "ada", "item": item, "position": at, "request_id": slate.request_id}, 1 - at
        )
    model.learn_one({"item": "lamp"})
    assert {*model.recommend("ada", 9).items} == {"0", "1", "2", "3", "lamp"} - {slate.items[0]}
    assert model.metrics["log_loss"] == pytest.approx(
        -np.log([slate.probabilities[0], 1 - slate.probabilities[1]]).mean(), rel=1e-4
    )


def test_non_impression_events_are_trained_on_but_not_predicted():
    model = feed(serve=NO_TRIALS)
    events = [{"user": n // 2, "item": (7, 9)[n % 2]} for n in range(200)]
    model.partial_fit([*events, {"user": "bo", "item": 1, "position": 0, "click": 0}])
    best = model.recommend(session=[7], k=1, request_id="r")
    assert (best.items, best.reasons) == (("9",), ("after 7",))
    assert (model.metrics["examples"], model.metrics["catalog_updates"]) == (201, 60)
    assert model.history["examples"].to_pylist()[-1] == 1


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        ({"position": 0}, "'click' is missing, but the record has a position"),
        ({"position": 0, "click": 3}, "'click' is not 0 and 1"),
        ({"position": -1, "click": 1}, "'position' is not a position"),
    ],
)
def test_an_invalid_impression_is_rejected(record, reason):
    with pytest.raises(trilith.TrilithError, match=reason):
        feed().learn_one({"user": "ada", "item": 1, **record})


def test_a_misspelled_label_does_not_turn_impressions_into_events():
    with pytest.raises(trilith.TrilithError, match=r"no column click.*clicked"):
        feed().partial_fit({"user": [1, 2], "item": [1, 2], "clicked": [0, 0]})
    with pytest.warns(trilith.DataWarning, match="positive events; if label is the label"):
        feed().partial_fit({"user": [1, 2], "item": [1, 2], "label": [0, 0]})


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"label": {"column": "click", "loss": "squared"}}, "the click, which is 0 or 1"),
        (
            {"label": "click", "context": {"x": {"kind": "cross", "of": ["user", "item"]}}},
            "no embeddings for a cross",
        ),
        ({"context": ["device"]}, "add a label to use it as context"),
        ({"serve": {"random_share": 0.1}}, "add label"),
    ],
)
def test_settings_that_a_recommender_cannot_use_are_rejected(keys, message):
    with pytest.raises((JobFileError, SpecError), match=message):
        trilith.Model("recommender", **keys).fit(
            {"user": [1], "item": [1], "age": [1], "device": [1]}
        )


def test_the_views_of_a_guest_move_to_the_user_at_login():
    model = trilith.Model("recommender", label="click", guest="cookie").fit({"item": range(5)})
    model.partial_fit(
        [{"cookie": "c", "item": item, "position": 0, "click": 0} for item in (0, 1, 2)] * 2
    )

    def chances(*user, **request):
        found = model.recommend(*user, explore=trilith.Explore(trilith.EpsilonGreedy(0)), **request)
        return dict(zip(found.items, found.slate.scores, strict=True))

    assert chances(guest="c")["0"] < chances("ada")["0"] / 10
    model.partial_fit([{"cookie": "c", "user": "ada", "item": 4}])
    assert chances("ada")["0"] < chances(guest="c")["0"] / 10


def test_a_saved_feed_gives_the_same_slates(tmp_path):
    model = feed()
    play(model, lambda _, item: item < 9, 4)
    model.save(tmp_path)
    wanted = model.recommend(3, request_id="r")
    for copy in (trilith.load(tmp_path), pickle.loads(pickle.dumps(model))):  # noqa: S301
        found = copy.recommend(3, request_id="r")
        assert (found.items, found.probabilities.tolist()) == (
            wanted.items,
            wanted.probabilities.tolist(),
        )


def test_store_switches_between_recommender_and_feed_without_a_reset(tmp_path):
    log = "".join(f"{n // 2},{(7, 9, 3, 4)[n % 4]}\n" for n in range(400))
    (tmp_path / "0.csv").write_text(f"user,item\n{log}")
    job = {
        "job": "shop",
        "source": {"format": "csv", "path": str(tmp_path / "*.csv")},
        "event_time": {"records_per_s": 1},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "recommender", "user": "user", "item": "item"},
        "store": {"url": str(tmp_path / "store")},
        "admin": "off",
        "status_page": "off",
    }
    trilith.Job(job).train()
    (tmp_path / "1.csv").write_text("user,item,click,position\nada,3,1,0\nada,4,0,1\n,new,,\n")
    trilith.Job(job | {"label": {"column": "click"}}).train()
    model = trilith.load(tmp_path / "store")
    found = model.recommend(session=[7])
    assert found.reasons[found.items.index("9")] == "after 7"
    assert {*model.recommend("ada").items} == {"7", "9", "4", "new"}
    (tmp_path / "2.csv").write_text("user,item\nbo,7\n")
    trilith.Job(job).train()
    assert trilith.load(tmp_path / "store").recommend("bo", 1).items == ("9",)


def test_the_state_of_a_user_is_bounded_and_expires():
    features = [{"name": "user", "kind": "categorical", "ttl": "1d"}]
    model = trilith.Model("recommender", label="click", time="time", features=features)
    model.fit(
        {
            "user": ["ada"] * 500,
            "item": range(500),
            "click": [0] * 499 + [1],
            "time": [BEGIN_S] * 500,
        }
    )
    [shard] = model._require_engine("test").shards

    def rows():
        return [len(shard.table(name)) for name in (VIEWS, "@users", "@seen")]

    assert rows() == [1, 1, 1]
    with warnings.catch_warnings(action="ignore"):
        model.partial_fit({"item": range(500), "time": [BEGIN_S + 2 * DAY_S] * 500})
    assert rows() == [0, 0, 0]
    assert "499" in model.recommend("ada", 500).items


def test_learn_one_does_not_treat_a_misnamed_label_as_a_positive_event():
    model = feed(3)
    with pytest.raises(SourceSpecError, match="no column click, did you mean clicked"):
        model.learn_one({"user": "ada", "item": 1, "clicked": 0})
    assert len(model.recommend("ada").items) == 3
    with pytest.warns(UserWarning, match="if tapped is the label"):
        model.learn_one({"user": "ada", "item": 1, "tapped": 0})
    with warnings.catch_warnings(action="error"):
        model.learn_one({"item": 3, "title": "Up"})
        model.learn_one({"user": "bo", "item": 1})
        model.learn_one({"user": "bo", "item": 2, "clicks_today": 4}, 0)


def test_a_recommender_without_a_label_quarantines_the_impressions_of_a_feed():
    records = {"user": [1, 1, 2], "item": [7, 8, 9], "@source": [None, None, "popular"]}
    with pytest.warns(trilith.DataWarning, match="give this recommender a label"):
        model = trilith.Model("recommender").fit(records)
    assert {*model.recommend("ada").items} == {"7", "8"}


def test_an_empty_slate_keeps_its_request_id():
    slate = feed(2).recommend("ada", exclude=[0, 1], request_id="r1")
    assert (slate.items, slate.request_id) == ((), "r1")
