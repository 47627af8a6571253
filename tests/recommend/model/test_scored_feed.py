"""A feed with a `candidates` section, whose model rescores the best candidates."""

import json
import pickle

import numpy as np
import pytest
from typer.testing import CliRunner

import trilith
from trilith.cli.app import app
from trilith.job.errors import JobFileError

pytestmark = pytest.mark.system

LABELS = ["click", {"column": "like", "given": "click"}]
RECOMMEND = {"item": "item", "selection": {"trial_share": 0}}
# A feed counts by one context feature at a time, so only this cross shows who likes an item.
FEATURES = {
    "a": "categorical",
    "b": "categorical",
    "abi": {"kind": "cross", "of": ["a", "b", "item"]},
}
CONTEXTS = [{"user": -1, "a": a, "b": b} for a in (0, 1) for b in (0, 1)]


def parity_log(label, size=4_000):
    """Return impressions in which `label` is likely if a + b + item is even. The other label is random."""
    rng = np.random.default_rng(3)
    users = np.arange(size) // 8
    items, a, b = np.arange(size) % 8, users % 2, users // 2 % 2
    log = {"user": users, "request_id": users, "item": items, "a": a, "b": b}
    log |= {"click": rng.random(size) < 0.6, "like": rng.random(size) < 0.5}
    log[label] = rng.random(size) < np.where((a + b + items) % 2, 0.1, 0.8)
    return log | {"like": log["click"] & log["like"]}


def slates(model, k=3, **request):
    return [model.recommend(context, k, request_id="r", **request) for context in CONTEXTS]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "labels", "decisive"),
    [("fm", "click", "click"), ("fm", LABELS, "click"), ("deepfm", LABELS, "like")],
)
def test_the_model_finds_what_counts_cannot_and_is_saved(kind, labels, decisive, tmp_path):
    serve = {"recommend": RECOMMEND | ({"value": {"like": 1}} if labels == LABELS else {})}
    model = trilith.Model(
        kind, label=labels, candidates={}, features=FEATURES, serve=serve, shards=2
    )
    wanted = slates(model.fit(parity_log(decisive)))
    assert [{int(item) % 2 for item in slate.items} for slate in wanted] == [{0}, {1}, {1}, {0}]
    model.save(tmp_path)
    for copy in (trilith.load(tmp_path), pickle.loads(pickle.dumps(model))):  # noqa: S301
        assert [slate.probabilities.tolist() for slate in slates(copy)] == [
            slate.probabilities.tolist() for slate in wanted
        ]


def test_only_eligible_candidates_take_the_places_of_the_shortlist():
    serve = {"recommend": RECOMMEND | {"shortlist": 2}}
    model = trilith.Model("fm", label="click", candidates={}, features=FEATURES, serve=serve).fit(
        parity_log("click")
    )
    for even in (0, 2, 4, 6):
        chosen = slates(model, 1, where={"item": [even, even + 1]})
        assert [int(slate.items[0]) - even for slate in chosen] == [0, 1, 1, 0]
    assert not model.recommend(-1, exclude=range(8)).items


def test_events_feed_the_sources_but_neither_the_model_nor_its_statistics():
    features = {
        "age": {"kind": "numeric", "attribute_of": "user"},
        "text": {"kind": "vector", "size": 2, "attribute_of": "item"},
        "seen": {"kind": "history", "of": "item", "by": "user"},
    }
    model = trilith.Model(
        "deepfm", label="click", candidates={}, features=features, statistics="auto"
    )
    model.fit({"item": range(10), "text": [[1.0, at] for at in range(10)]})
    [shard] = model._require_engine("test").shards

    def state():
        counts = shard.table("@statistics").pull(items).view(np.uint32)[:, layout.counts_at :]
        return shard.table("default").pull(items).tolist(), counts[:, :4].sum()

    layout = shard.table("@statistics").spec.rule.layout
    items = shard.table("default").export().fids
    before = state()
    model.partial_fit([{"user": n // 2, "item": (7, 9)[n % 2], "age": 30} for n in range(200)])
    assert state() == (before[0], 0)
    assert "after 7" in model.recommend(session=[7], request_id="r").reasons
    model.learn_one({"user": 1, "item": 3, "position": 0}, 1)
    assert all(now != earlier for now, earlier in zip(state(), before, strict=True))


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"candidates": {"item": "user"}}, r"candidates\.item.*must be different"),
        ({"label": None}, "label.*is missing"),
        ({"features": {"user": {"slot": 3}, "item": {"slot": 3}}}, "different slots"),
        ({"features": {"user": {"in_requests": 1}}}, "only on context"),
        (
            {"serve": {"recommend": {"item": "item", "selection": {"user": "item"}}}},
            r"equal candidates\.user",
        ),
    ],
)
def test_invalid_settings_are_rejected(keys, message):
    with pytest.raises(JobFileError, match=message):
        trilith.Model("fm", **{"label": "click", "candidates": {}} | keys).fit(
            {"user": [1], "item": [1], "click": [1]}
        )


@pytest.mark.parametrize("keys", [{"kind": "recommender"}, {"kind": "fm", "candidates": {}}])
def test_a_feed_takes_tables_slots_and_the_selection_of_other_models(keys):
    model = trilith.Model(
        **keys,
        label="click",
        features={"user": {"slot": 9}, "item": {"table": "items"}},
        tables={"items": {}},
        serve={"recommend": {"item": "item", "selection": {"user": "user", "repeats": True}}},
    ).fit({"user": [1, 1, 1, 2], "item": [7, 8, 9, 9], "click": [1, None, 1, 0]})
    [shard] = model._require_engine("test").shards
    assert [len(shard.table(name)) for name in ("default", "items")] == [2, 3]
    assert {*model.recommend(1).items} == {"7", "8"}


def test_a_feed_keeps_its_items_when_it_gets_a_scorer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ids = {"user": "user", "item": "item"}
    job = {
        "job": "feed",
        "source": {"format": "csv", "path": "*.csv"},
        "event_time": {"column": "ts", "unit": "s"},
        "features": [{"name": name, "kind": "categorical"} for name in ids],
        "label": {"column": "click"},
        "model": {"kind": "recommender", **ids},
        "store": {"url": "store"},
        "admin": "off",
        "status_page": "off",
    }

    def run(*words, exit_code=0):
        (tmp_path / "job.yaml").write_text(json.dumps(job))
        result = CliRunner().invoke(app, [*words, "job.yaml"])
        assert result.exit_code == exit_code, result.output
        return " ".join(result.output.split())

    rows = "".join(f"u{n},i{n},{n % 2},{1_700_000_000 + n}\n" for n in range(20))
    (tmp_path / "log.csv").write_text("user,item,click,ts\n" + rows)
    run("train")
    job |= {"model": {"kind": "fm"}, "candidates": ids, "train": {"shards": 2}}
    assert "--reset default, which keeps" in run("train", exit_code=2)
    run("train", "--reset", "default")
    model = trilith.load("store")
    assert {*model.recommend("u1", 30).items} == {f"i{n}" for n in range(20)} - {"i1"}
    for shard in model._require_engine("test").shards:
        weights = shard.table("default").export().weights
        assert not weights[:, 0].any()  # the counts were here
        assert weights[:, 1:].all()

    job |= {"store": None, "train": {}, "dense": {"optimizer": {"kind": "adam"}}}
    summary = run("job", "validate")
    assert "floats, adam" in summary
    assert "a feed trains its model together" in summary
