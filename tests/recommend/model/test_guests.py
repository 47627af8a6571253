"""Carry-over of a guest's history and seen items at login."""

from collections import Counter, defaultdict

import numpy as np
import pyarrow as pa
import pytest

import trilith
from trilith.model.batch import Batch
from trilith.model.deleted_ids import USERS
from trilith.model.fids import make_fid
from trilith.ps.stream import Span
from trilith.recommend.model.guests import login_changes
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.tables import LOGINS, SEEN, MoveHistories, history_entries

pytestmark = pytest.mark.system


def table(events):
    columns = dict(zip(("user", "cookie", "item"), zip(*events, strict=True), strict=True))
    return pa.table(
        {name: pa.array([v and str(v) for v in own], pa.string()) for name, own in columns.items()}
    )


def fitted(events, **keys):
    return trilith.Model("recommender", guest="cookie", **keys).fit(table(events))


def state_of(model):
    engine = model._require_engine("test")
    return engine.spec.make_model().retrieval.state, engine.client.pull


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [1, 7, 500])
@pytest.mark.parametrize("history", [3, 50])
def test_each_event_belongs_to_exactly_one_guest_or_user(batch_size, history):
    random, events = np.random.default_rng(0), []
    for _ in range(200):
        user, cookie, item = random.integers(1, (6, 6, 40)).tolist()
        kind = random.choice(4, p=[0.7, 0.1, 0.1, 0.1])
        events.append(([None, "undefined", user, user][kind], None if kind == 3 else cookie, item))
    with pytest.warns(trilith.DataWarning, match="user seems to have placeholders: 'undefined'"):
        model = fitted(events, batch_size=batch_size, history=history)
    state, pull = state_of(model)
    had = defaultdict(list)
    for user, cookie, item in events:
        guest = make_fid(state.guest_slot, cookie)
        if isinstance(user, int):
            had[make_fid(state.user_slot, user)] += [*had[guest], item]
            had[guest] = []
        else:
            had[guest].append(item)
    for owner, items in had.items():
        key = np.array([owner], np.uint64)
        found = Requests.from_rows(key, np.zeros(1), pull({USERS: key})[USERS])
        assert found.events[0] == len(items)
        listed = {i: n for i, n in zip(found.items[0], found.counts[0], strict=True) if i >= 0}
        assert listed == Counter(items) if history == 50 else {*listed} <= {*items}
        if owner >> 48 == state.user_slot:
            seen = pull({SEEN: state.seen_item_keys(key, np.arange(40))})[SEEN][:, 0]
            assert {*np.flatnonzero(seen)} == {*items}


def test_requests_follow_a_guest_through_login_and_logout():
    ring = [(f"u{n}", None, 1 + (n + step) % 30) for n in range(90) for step in range(3)]
    model = fitted(ring + [(None, "c", item) for item in range(1, 11)], history=4, batch_size=16)
    unseen = {str(item) for item in range(11, 31)}
    for request in ({"user": {"cookie": "c"}}, {"guest": "c"}, {"user": "ann", "guest": "c"}):
        best = model.recommend(**request, k=30)
        assert (best.items[0], best.reasons[0], {*best.items}) == ("11", "after 10", unseen)
    # A user and a guest with the same ID are different people.
    assert len(model.recommend("c", k=30).items) == 30
    model.partial_fit(table([("ann", "c", 11)]))
    assert {*model.recommend("ann", k=30).items} == unseen - {"11"}
    assert len(model.recommend(guest="c", k=30).items) == 30
    model.partial_fit(table([("bob", "c", 20)]))
    assert len(model.recommend("bob", k=30).items) == 29


def test_replayed_login_moves_the_same_history_after_the_guest_shard_applied_it():
    state, pull = state_of(fitted([(None, "c", item) for item in range(1, 9)], history=4))
    ids = [(state.user_slot, "ann"), (state.guest_slot, "c"), (state.item_slot, 9)]
    user, guest, item = (np.array([make_fid(*key)], np.uint64) for key in ids)

    def login(offset, pull):
        empty, spans = np.empty((1, 0), np.float32), (Span("p", offset, offset + 1),)
        batch = Batch(1, {}, empty, np.zeros(1, np.int64), np.ones(1, np.float32), spans)
        return login_changes(state, batch, user, guest, item, pull)

    first = login(8, pull)

    def later(wanted):
        rows = dict(first.wrap_pull(state, pull)(wanted))
        return rows | ({LOGINS: first.updates[LOGINS].rows} if LOGINS in wanted else {})

    assert not later({USERS: guest})[USERS].any()
    for name in (USERS, SEEN):
        assert login(8, later).updates[name].rows.tobytes() == first.updates[name].rows.tobytes()
        assert len(first.updates[name].fids) > len(login(9, later).updates[name].fids) == 0


def test_login_keeps_events_added_concurrently_by_another_worker():
    entries = history_entries(np.array([5, 6, 7]), np.array([1, 2, 3]), np.ones(3, np.float32))
    rows, expected = np.zeros((2, 1, 2 + 3 * 4), np.float32)
    MoveHistories().add(rows, np.zeros(3, np.int64), entries)
    MoveHistories().add(expected, np.zeros(1, np.int64), entries[1:2])
    entries.view(np.uint32)[:, 2] = MoveHistories.REMOVE
    MoveHistories().add(rows, np.zeros(2, np.int64), entries[::2])
    assert rows.tobytes() == expected.tobytes()
