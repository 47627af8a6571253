"""The sources that find items by their attributes and vectors."""

import numpy as np
import pyarrow as pa
import pytest

import trilith
from trilith.model.deleted_ids import USERS
from trilith.model.fids import make_fid
from trilith.recommend.model.attribute_source import SharedAttributes
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.tables import BEST

pytestmark = pytest.mark.system

TOPICS, SIZE = 8, 16
KINDS = {
    "topic": {"kind": "categorical"},
    "tags": {"kind": "multi_valued"},
    "vector": {"kind": "vector", "size": SIZE},
}
SCHEMA = pa.schema(
    dict.fromkeys(("user", "item", "topic"), pa.string())
    | {"tags": pa.list_(pa.string()), "vector": pa.list_(pa.float32())}
)


def item_attributes(item, topic, random):
    vector = np.eye(SIZE)[topic] + random.normal(0, 0.05, SIZE)
    return {"item": item, "topic": f"t{topic}", "tags": [f"t{topic}", "news"], "vector": vector}


def table(records):
    return pa.Table.from_pylist(records, SCHEMA)


def news(rounds=30):
    """Return a log in which each topic gets an article a round, and some of the topic's readers read it."""
    random, records = np.random.default_rng(0), []
    for number in range(rounds):
        records += [item_attributes(f"{t}-{number}", t, random) for t in range(TOPICS)]
        for user in random.permutation(10 * TOPICS)[:24]:
            records.append({"user": f"u{user}", "item": f"{user % TOPICS}-{number}"})
    return table(records)


def model_with(*names):
    features = [{"name": name, **KINDS[name]} for name in names]
    return trilith.Model("recommender", features=features, batch_size=8)


@pytest.mark.slow
@pytest.mark.parametrize("name", KINDS)
def test_cold_start_item_is_recommended_by_topic_and_found_as_similar(name):
    model, random = model_with(name).fit(news()), np.random.default_rng(1)
    model.partial_fit(table([item_attributes(f"new {t}", t, random) for t in range(TOPICS)]))
    for topic in range(TOPICS):
        best = model.recommend(f"u{topic}", k=3)
        assert f"new {topic}" in best.items
        assert best.reasons[best.items.index(f"new {topic}")].startswith(f"similar to {topic}-")
    similar = model.similar("new 2", k=5)
    assert {item[0] for item in similar.items} == {"2"}
    assert set(similar.reasons) == {"similar to new 2"}
    model.partial_fit(table([item_attributes("newer 2", 2, random)]))
    assert "newer 2" in model.similar("new 2", k=31).items


@pytest.mark.slow
def test_vector_search_finds_a_neighbor_dropped_from_the_neighbor_lists():
    random = np.random.default_rng(0)
    twin = item_attributes("twin", 0, random)
    crowd = [item_attributes(f"c{n}", 0, random) for n in range(600)]
    events = [{"user": record["item"], "item": record["item"]} for record in crowd]
    model = model_with("vector").fit(table([twin, *crowd, *events, twin | {"item": "given"}]))
    assert "twin" not in inputs_of(model, "nobody", "given")
    assert model.similar("given", k=1).items == ("twin",)


def inputs_of(model, user, *history):
    """Return the raw inputs of a request's candidates by item and input, after logging the user's history."""
    model.partial_fit(table([{"user": user, "item": item} for item in history]))
    engine = model._require_engine("test")
    retrieval, pull = engine.spec.make_model().retrieval, engine.client.pull
    retrieval.ranker.scale = lambda _: None
    users = np.array([make_fid(retrieval.state.user_slot, user)], np.uint64)
    requests = Requests.from_rows(
        users, np.array([engine.event_ts_us / 1e6]), pull({USERS: users})[USERS]
    )
    found = retrieval.retrieve(requests, 10, pull)
    names = [feature.name for source in retrieval.sources for feature in source.inputs]
    known = {make_fid(0, item): item for item in ("twin", *"abcde")}
    return {
        known[item]: dict(zip(names, found.x[1:, at], strict=True))
        for at, item in enumerate(found.listed.items.tolist())
        if item in known
    }


def test_content_inputs_are_cosine_similarities_to_the_history():
    x, y = np.eye(SIZE)[:2]
    catalog = [
        {"item": "a", "topic": "p", "tags": ["x", "y"], "vector": x},
        {"item": "b", "tags": ["y", "y"], "vector": y},
        {"item": "c", "topic": "p", "tags": ["w", "x", "y", "z"], "vector": 3 * x + 4 * y},
        {"item": "d"},
    ]
    found = inputs_of(model_with(*KINDS).fit(table(catalog)), "u", "a", "b")
    expected = {
        "overlap with the last item\ttopic": 0,
        "overlap with recent items\ttopic": 0.7 / 1.7,
        "overlap with the last item\ttags": 1 / 2,
        "overlap with all items\ttags": (1 / 2 + 0.97 * 2 / 8**0.5) / 1.97,
        "distance from the last item\tvector": 1 - 0.8,
        "distance from recent items\tvector": 1 - (0.8 + 0.7 * 0.6) / 1.7,
        "distance from the nearest item\tvector": 1 - 0.8,
    }
    assert {name: found["c"][name] for name in expected} == pytest.approx(expected, abs=1e-5)
    # Two missing values are no overlap.
    assert [found["d"][name] for name in expected] == [0, 0, 0, 0, 1, 1, 1]


def test_job_enables_only_usable_candidate_sources():
    def sources(*features):
        model = trilith.Model("recommender", features=list(features))
        engine = model.fit({"user": [1], "item": [2], "price": [3.0]})._require_engine("test")
        return [type(source).__name__ for source in engine.spec.make_model().retrieval.sources]

    assert sources() == sources("price")
    assert {*sources({"name": "price", "kind": "categorical"})} - {*sources()} == {
        "SharedAttributes"
    }


def test_a_long_list_starts_the_candidate_lists_of_one_value(monkeypatch):
    written, state_updates = set(), SharedAttributes.state_updates

    def record(*arguments):
        updates = state_updates(*arguments)
        written.update(updates[BEST].fids.tolist())
        return updates

    monkeypatch.setattr(SharedAttributes, "state_updates", record)
    items = [{"item": f"i{n}", "tags": [f"{n % 3}-{at}" for at in range(20)]} for n in range(9)]
    model = model_with("tags").fit(table([*items, {"user": "ada", "item": "i0"}]))
    assert len(written) == 2 * 3
    assert {*model.similar("i1", k=2).items} == {"i4", "i7"}
