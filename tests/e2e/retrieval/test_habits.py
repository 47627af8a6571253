"""A recommender with `repeats` remembers the items that each user keeps coming back to."""

from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import pytest
from typer.testing import CliRunner

import trilith
from tests.cluster.fleet.local.operated import rows_of
from tests.e2e.retrieval.test_recommender import (
    FIRST_S,
    MODEL,
    plan_of,
    state_of,
    trained,
    wait_until_served,
)
from tests.e2e.serving import serving
from trilith.cli.admin.app import app as ps_admin
from trilith.job.recipe.defaults import Defaults
from trilith.model.deleted_ids import USERS
from trilith.recommend.model.clicks import ClickModel
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.sources import Habits
from trilith.recommend.model.updates import _sample_visits
from trilith.serving.client import PredictClient

HOUR_S = 3_600
REPEATS = MODEL | {"repeats": True}
SHOPPERS = 20


def baskets(rounds):
    """Return events in which user n buys item n at every third visit, among more new items than `history`."""
    events = []
    for visit in range(rounds * SHOPPERS):
        user = 1 + visit % SHOPPERS
        usual = [user] if (visit // SHOPPERS + user) % 3 == 0 else []
        items = [*usual, *range(100 + 5 * visit, 105 + 5 * visit)]
        events += [(user, item, FIRST_S + HOUR_S * visit) for item in items]
    return events


def columns_of(events):
    return dict(
        zip(("user", "item", "time"), map(np.array, zip(*events, strict=True)), strict=True)
    )


def new_model(options=REPEATS, **keys):
    return trilith.Model(options, time={"column": "time", "unit": "s"}, **keys)


def highest_counts(run):
    """Return the largest count in each user's history."""
    return [
        count
        for rows in rows_of(run, USERS)
        for count in Requests.from_rows(rows.fids, np.zeros(len(rows.fids)), rows.weights.copy())
        .counts.max(axis=1)
        .tolist()
    ]


@contextmanager
def without_smoothed_share():
    """Build models as the releases did whose ranker lacked the last input of Habits."""
    create, write = Habits.__init__, Habits.write_features

    def create_earlier(self, state):
        create(self, state)
        self.inputs = self.inputs[:3]

    def write_earlier(self, requests, listed, proposed, out):
        rows = np.empty((4, out.shape[1]), np.float32)
        support = write(self, requests, listed, proposed, rows)
        out[:] = rows[:3]
        return support

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Habits, "__init__", create_earlier)
        patch.setattr(Habits, "write_features", write_earlier)
        yield


@pytest.mark.system
def test_smoothed_share_adds_the_users_repeats_to_a_part_of_the_items_popularity(monkeypatch):
    pairs = [(1, 7), (1, 7), (1, 7), (1, 8), (2, 9), (3, 9), (4, 9), (5, 9), (6, 9), (7, 9)]
    events = [(*pair, FIRST_S + HOUR_S * hour) for hour, pair in enumerate(pairs)]
    model = new_model().fit(columns_of(events))

    written = []
    write = Habits.write_features

    def record(self, requests, listed, proposed, out):
        support = write(self, requests, listed, proposed, out)
        written.append(dict(zip(listed.own_counts(requests).tolist(), out[3], strict=True)))
        return support

    monkeypatch.setattr(Habits, "write_features", record)
    model.recommend(1)

    # With the imaginary events, the user has 24 events, of which 2 are repeats, and all users have 20.
    # Each item has 0.02 imaginary events too.
    rest = 22 / 24
    by_own_count = {3: 2 / 24 + rest * 3.02 / 20, 1: rest * 1.02 / 20, 0: rest * 6.02 / 20}
    assert written[-1] == pytest.approx(by_own_count)


def test_click_model_has_the_inputs_that_earlier_impressions_logged():
    state = SimpleNamespace(keeps_habits=True)
    with without_smoothed_share():
        logged = ClickModel([Habits(state)]).column
    assert ClickModel([Habits(state)]).column == logged


@pytest.mark.slow
@pytest.mark.parametrize("is_feed", [False, True])
def test_model_that_was_stored_without_the_smoothed_share_predicts_the_same(tmp_path, is_feed):
    columns = columns_of(baskets(6))
    columns["genre"] = columns["item"] % 3
    keys = {"features": [{"name": "genre", "kind": "categorical", "attribute_of": "item"}]}
    if is_feed:
        columns["click"] = (columns["item"] % 4 > 0).astype(int)
        keys["label"] = "click"

    def predictions():
        model = trilith.load(tmp_path / "model")
        # The request's ID seeds a feed's random candidates.
        responses = [model.recommend(user, 5, request_id="r") for user in range(1, SHOPPERS)]
        return np.array([response.probabilities for response in responses])

    with without_smoothed_share():
        new_model(**keys).fit(columns).save(tmp_path / "model")
        stored = predictions()
    np.testing.assert_allclose(predictions(), stored, rtol=1e-5)


def test_every_second_request_precedes_its_basket_and_continued_baskets_come_last():
    users = np.array([0, 0, 1, 1, 2, 1, 1, 1])
    seconds = np.array([5, 5, 6, 6, 6, 6, 7, 7])
    sample, moments = _sample_visits(users, seconds, users == 0, 6)
    assert sample.tolist() == [2, 3, 4, 5, 6, 7]
    sample, moments = _sample_visits(users, seconds, users == 0, 7)
    assert sample.tolist() == [0, 2, 3, 4, 5, 6, 7]
    assert moments.tolist() == [0, 2, 2, 4, 2, 6, 6]


@pytest.mark.slow
def test_recommender_beats_each_users_most_frequent_items():
    random = np.random.default_rng(7)
    shares = 1 / np.arange(10, 3_010) ** 0.7
    shares /= shares.sum()
    favorites = random.choice(3_000, (300, 30), p=shares)
    events = []
    for visit in range(6_000):
        user = int(random.integers(300))
        usual = favorites[user, random.random(30) < 1 / np.arange(3, 33)]
        items = np.union1d(usual, random.choice(3_000, 12, p=shares))
        events += [(user, item, FIRST_S + HOUR_S * visit) for item in items.tolist()]
    past, later = events[:30_000], events[30_000:]

    model = new_model("recommender", user="user", item="item", repeats=True).fit(columns_of(past))
    counts = [Counter() for _ in favorites]
    for user, item, _ in past:
        counts[user][item] += 1
    frequent = [dict(own.most_common(10)) for own in counts]
    recommended = [{*map(int, model.recommend(user, 10).items)} for user in range(300)]

    def hits(lists):
        return sum(item in lists[user] for user, item, _ in later)

    assert hits(recommended) > hits(frequent)
    assert "each user's own most frequent items" in repr(model)


@pytest.mark.slow
def test_server_recommends_a_frequent_item_that_is_not_among_the_latest(tmp_path):
    events = baskets(30)
    with (
        serving(plan_of(tmp_path, events, model=REPEATS)) as run,
        PredictClient(run.addresses, timeout_s=60.0) as client,
    ):
        wait_until_served(client, events)
        for user in range(1, SHOPPERS):
            assert client.recommend({"user": user}, 1).items == (str(user),)


@pytest.mark.slow
def test_histories_keep_their_counts_over_a_restart_and_with_several_workers(tmp_path):
    def run(name, events, read, **changes):
        (tmp_path / name).mkdir(exist_ok=True)
        keys = {"model": REPEATS, "store": {"url": "store"}, **changes}
        return trained(plan_of(tmp_path / name, events, **keys), read)

    def histories(run):
        return {key: row for key, row in state_of(run).items() if key[0] == USERS}

    events = baskets(12)
    whole = run("whole", events, histories)
    run("resumed", events[:600], histories)
    assert run("resumed", events, histories) == whole

    parallel = {
        "file_of": lambda user, *_: user % 2,
        "train": {"batch_size": 50, "shards": 2, "workers": 2},
    }
    assert run("parallel", events, highest_counts, **parallel) == [4] * SHOPPERS


@pytest.mark.system
def test_frequent_items_move_at_a_login():
    columns = columns_of(baskets(30))
    is_guest = columns["user"] == 1
    columns["cookie"] = np.where(is_guest, "c", None).tolist()
    columns["user"] = np.where(is_guest, None, columns["user"]).tolist()
    model = new_model(REPEATS | {"guest": "cookie"}).fit(columns)
    assert model.recommend("ada", 1, guest="c").items == ("1",)

    login = {"user": ["ada"], "cookie": ["c"], "item": [99], "time": columns["time"][-1:]}
    assert model.partial_fit(login).recommend("ada", 1).items == ("1",)


@pytest.mark.slow
def test_deleted_user_gets_no_frequent_items(tmp_path):
    trained(plan_of(tmp_path, baskets(30), model=REPEATS, store={"url": "store"}))
    command = ["forget", "user", "1", "--yes", "-t", str(tmp_path / "store")]
    assert CliRunner().invoke(ps_admin, command).exit_code == 0

    model = trilith.load(tmp_path / "job.yaml")
    assert model.recommend(1).items == model.recommend("stranger").items
    assert model.recommend(2, 1).items == ("2",)


@pytest.mark.system
@pytest.mark.parametrize("is_released", [False, True])
def test_latest_item_returns_at_the_next_visit_except_in_a_model_of_an_earlier_release(
    tmp_path, monkeypatch, is_released
):
    events = [(1, 7, FIRST_S), (2, 8, FIRST_S + HOUR_S)]
    with monkeypatch.context() as patch:
        if is_released:
            patch.setattr(Defaults, "keeps_habits", lambda *_: False)
        new_model().fit(columns_of(events)).save(tmp_path / "model")

    model = trilith.load(tmp_path / "model")
    assert ("7" in model.recommend(1).items) != is_released
    assert model.recommend(2).items == ("7",)
