"""With remote shards, a batch takes few round trips, and trains the same model."""

import numpy as np
import pytest

import trilith
from trilith.ps.client import RoutingClient

pytestmark = pytest.mark.system

BATCHES, RNG = 5, np.random.default_rng(7)
SIZE = 256 * BATCHES
EVENTS = {"user": RNG.integers(90, size=SIZE), "item": RNG.integers(900, size=SIZE)}
CLICKS = {"click": RNG.random(SIZE) < 0.3}
GUESTS = {
    "user": [int(user) if user % 3 else None for user in EVENTS["user"]],
    "guest": RNG.integers(50, size=SIZE),
}


@pytest.mark.parametrize(
    ("keys", "columns", "trips"),
    [
        ({}, {}, 4),
        ({"label": "click"}, CLICKS, 6),
        ({"guest": "guest"}, GUESTS, 6),
    ],
    ids=["recommender", "feed", "guests"],
)
def test_prefetching_saves_round_trips_and_changes_no_weight(monkeypatch, keys, columns, trips):
    def train():
        model = trilith.Model("recommender", user="user", item="item", shards=2, **keys)
        return model.fit(EVENTS | columns).digest()

    def record(method):
        def call(*args, **options):
            calls.append(method.__name__)
            return method(*args, **options)

        monkeypatch.setattr(RoutingClient, method.__name__, call)

    wanted, calls = train(), []
    monkeypatch.setattr(
        RoutingClient, "is_remote", property(lambda _: True, lambda *_: None), False
    )
    record(RoutingClient.begin_pull)
    record(RoutingClient.begin_push)
    assert train() == wanted
    pushes = np.flatnonzero(np.array(calls) == "begin_push")
    assert np.diff(pushes).tolist() == [trips] * (BATCHES - 1)
