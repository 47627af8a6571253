"""Full responses, hidden and expired items, and events that are late or have equal times."""

import json

import numpy as np
import pytest

import trilith
from tests.e2e.serving import serving
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.schema.document import read_document

pytestmark = pytest.mark.system

BEGIN_S, HOUR_S = 1_700_000_000, 3_600
TYPES = {"event": "action", "weights": {"view": 1, "dislike": -1}}


def events(user, items, action="view", **more):
    return [{"user": user, "item": item, "action": action, **more} for item in items]


def recommended_items(model, *user, **request):
    return {*map(int, model.recommend(*user, k=99, **request).items)}


def test_pagination_covers_all_items_that_are_neither_seen_nor_hidden(tmp_path):
    log = events("bo", range(700)) + events("ada", range(100))
    log += events("ada", range(600, 700), "dislike")
    model = trilith.Model("recommender", **TYPES).fit(log)
    model.save(tmp_path)
    keys = read_document(tmp_path / "job.yaml", {}).root
    keys = {**keys, "serve": {"listen": "127.0.0.1:0"}, "admin": None}
    (tmp_path / "served.yaml").write_text(json.dumps(keys))
    with (
        serving(resolve_plan(load_job(tmp_path / "served.yaml"))) as run,
        trilith.Client(run.addresses, timeout_s=60.0) as client,
    ):
        for recommender in (model, client):
            items = []
            for page in range(1, 12):
                items += recommender.recommend({"user": "ada"}, 50, exclude=items).items
                assert len(items) == min(50 * page, 500)
            assert {*map(int, items)} == {*range(100, 600)}
            assert len(recommender.similar(3, 650).items) == 650


@pytest.mark.parametrize("repeats", [False, True])
def test_guest_dislike_still_hides_the_item_after_login(repeats):
    log = events("bo", range(20), cookie="b") + events(None, range(8), "dislike", cookie="c")
    keys = {"guest": "cookie", "history": 3, "repeats": repeats, **TYPES}
    model, left = trilith.Model("recommender", **keys).fit(log), {*range(8, 20)}
    assert recommended_items(model, guest="c") == recommended_items(model, "ada", guest="c") == left
    assert {*model.recommend(guest="c").reasons} == {"popular"}
    model.learn_one(*events("ada", [8], "dislike", cookie="c"))
    assert recommended_items(model, "ada", include_had=True) == left - {8}
    assert {*map(int, model.similar(9, 99, context={"user": "ada"}).items)} == left - {8, 9}
    model.learn_one(*events("cy", [19], cookie="c"))
    assert recommended_items(model, "cy") == {*range(19)}


@pytest.mark.filterwarnings("ignore::trilith.DataWarning")
@pytest.mark.parametrize("kind", ["recommender", "fm"])
def test_an_item_expires_by_the_time_of_its_own_latest_record(kind):
    def log(hours):
        rows = [{"item": i, "brand": "b", "time": BEGIN_S + HOUR_S * h} for i, h in hours.items()]
        event = {"user": "bo", "click": 1}  # odd items have only catalog updates
        return [row | (dict.fromkeys(event) if row["item"] % 2 else event) for row in rows]

    features = ["user", {"name": "item", "kind": "categorical", "ttl": "10h"}]
    features += [{"name": "brand", "kind": "categorical", "attribute_of": "item"}]
    keys = {"label": "click", "serve": {"recommend": {"item": "item"}}} if kind == "fm" else {}
    model = trilith.Model(kind, time="time", features=features, **keys)
    assert recommended_items(model.fit(log({2: 0, 3: 0, 4: 5, 5: 5, 6: 11, 7: 11})), "ada") == {
        4,
        5,
        6,
        7,
    }
    # Late records neither revive an item nor shorten its life.
    assert recommended_items(model.partial_fit(log({2: 0, 6: 2, 8: 3})), "ada") == {4, 5, 6, 7, 8}
    assert recommended_items(model.partial_fit(log({10: 16})), "ada") == {6, 7, 10}


@pytest.mark.filterwarnings("ignore::trilith.DataWarning")
def test_late_events_do_not_change_next_item_recommendations():
    users = np.arange(1_200) // 4
    items, times_s = (7 * users + np.arange(1_200) % 4) % 60, BEGIN_S + 30 * np.arange(1_200)
    model = trilith.Model("recommender", time="time")
    requests = model.fit({"user": users, "item": items, "time": times_s}).metrics
    for at in range(80):
        late = {"item": (items[at] + 30) % 60, "time": times_s[at] - 99 * HOUR_S}
        model.learn_one({"user": users[at], **late})
    assert model.metrics["retrieval_requests"] == requests["retrieval_requests"]
    for user in range(40):
        assert model.recommend(user, 1).items == (str((7 * user + 4) % 60),)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("batch_size", "users", "baskets"), [(256, 400, 400), (256, 150, 400), (4, 240, 240)]
)
def test_item_order_within_random_baskets_does_not_inflate_hit_rate(batch_size, users, baskets):
    random, order = np.random.default_rng(0), np.arange(8 * baskets) // 8
    items = np.sort([random.choice(150, 8, replace=False) for _ in range(baskets)]).ravel()
    model = trilith.Model("recommender", time="time", batch_size=batch_size)
    model.fit({"user": order % users, "item": items, "time": BEGIN_S + 60 * order})
    assert model.metrics["hr@10"] < 0.1  # chance is 0.07
