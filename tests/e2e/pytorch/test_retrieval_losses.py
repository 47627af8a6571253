"""A module's loss gets item numbers, sampling probabilities and negatives from a log of users, items and times."""

import runpy
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

import trilith
from tests.e2e.shop import BEFORE, FIRST_S, ITEM, USER, shop_job, train

modules = pytest.importorskip("tests.model.retrieval_modules")
pytestmark = pytest.mark.system

SHARES = np.array([0.5, 0.25, 0.15, 0.07, 0.03])
NUMBER = {"name": "number", "kind": "numeric", "scale": 1, "missing": 0, "attribute_of": "item"}


def events(count, shares=SHARES):
    items = np.random.default_rng(3).choice(len(shares), count, p=shares).tolist()
    return [
        {"ts": FIRST_S + at, "user": at % 3, "item": item, "number": item, "tags": [item]}
        for at, item in enumerate(items)
    ]


def job(folder, log, name="Dot", per_record=1, model=(), columns=("item", "number"), **keys):
    module = {"kind": "torch", "module": f"tests.model.retrieval_modules:{name}", "dim": 4}
    defaults = {
        "label": None,
        "features": [USER, ITEM, NUMBER, BEFORE],
        "negatives": {"draw": {"per_record": per_record, "columns": [*columns]}},
        "model": {**module, "served_by": "torch", **dict(model)},
        "serve": {"recommend": {"item": "item"}},
        "train": {"batch_size": 120},
    }
    return shop_job(folder, log, **(defaults | keys))


@pytest.mark.parametrize("per_record", [0, 2])
def test_loss_gets_the_items_and_their_shares(tmp_path, per_record):
    log = events(1_200)
    train(job(tmp_path, log, "Recording", per_record))
    labels, numbers, items = modules.CALLS[-1]
    size, logged = 120 // (1 + per_record), [event["item"] for event in log]
    assert (labels, numbers) == ([1] * size, logged[-size:])
    sampled = items.sampled.scalars["number"][:, 0].int().tolist()
    assert 115 <= len(sampled) <= 120
    pairs = {
        *zip([*items.ids.tolist(), *items.sampled_ids.tolist()], numbers + sampled, strict=True)
    }
    item_of = dict(pairs)
    assert len(pairs) == len(item_of) == len({*item_of.values()})
    assert [item_of[at] for at in items.histories["before"][-1].tolist()] == logged[-4:-14:-3]
    shares = np.bincount(logged)[sampled] / len(log)
    np.testing.assert_allclose(items.log_q[items.sampled_ids].exp(), shares, atol=1e-3)


def test_labeled_log_samples_only_its_positives(tmp_path):
    log = [{**event, "click": int(event["item"] > 0)} for event in events(240)]
    train(job(tmp_path, log, "Recording", negatives=None, label={"column": "click"}))
    labels, numbers, items = modules.CALLS[-1]
    assert labels == [event["click"] for event in log[120:]]
    assert items.sampled.scalars["number"][:, 0].tolist() == [*filter(None, numbers)]


def test_gradients_reach_the_embeddings_of_sampled_items(tmp_path):
    log, tags = events(240), {"name": "tags", "kind": "sequence", "keep_names": True}
    table = {"optimizer": {"kind": "sgd", "learning_rate": 1}, "initializer": {"kind": "zeros"}}
    keys = {"features": [USER, ITEM, BEFORE, tags], "tables": {"default": table}}
    train(path := job(tmp_path, log, "OnlySampled", 0, **keys))
    counts = Counter(str(event["item"]) for event in log)
    for feature, gradient in ("item", 1), ("tags", 2):
        rows = trilith.load(path).embeddings(feature).to_pylist()
        steps = {str(row["id"]): row["embedding"][-1] / -gradient for row in rows}
        assert steps == pytest.approx(dict(counts), abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(("per_record", "in_batch"), [(0, True), (1, False)])
def test_recommendations_count_popularity_once(tmp_path, per_record, in_batch):
    shares = np.repeat([4, 1], 20) / 100
    model = {"arguments": {"in_batch": in_batch}}
    train(path := job(tmp_path, events(6_000, shares), "Dot", per_record, model))
    best = trilith.load(path).recommend({"user": "new"}, 40)
    assert {*map(int, best.items[:20])} == {*range(20)}
    logits = np.log(best.probabilities) - np.log1p(-np.array(best.probabilities))
    assert logits[:20].mean() - logits[20:].mean() == pytest.approx(np.log(4), abs=0.3)


def test_stride_trains_on_few_examples_and_lists_the_items_of_their_histories(tmp_path):
    log = [{**event, "item": at} for at, event in enumerate(events(600))]
    _, progress = train(path := job(tmp_path, log, model={"stride": 10}))
    assert 40 < progress.examples < 80
    assert len(trilith.load(path).recommend({"user": "new"}, 1_000).items) > 3 * progress.examples


@pytest.mark.slow
def test_resumed_job_ends_with_the_same_model(tmp_path):
    # The draws depend on the partition, which is identified by the beginning of its file.
    log, model = events(1_800), {"stride": 3}
    once, _ = train(job(tmp_path, log, model=model, store=None))
    train(job(tmp_path, log[:1_200], model=model))
    assert train(job(tmp_path, log, model=model))[0] == once


@pytest.mark.parametrize(
    "settings",
    [{"batch_size": 1}, {"workers": 2, "shards": 2}, {"passes": 3}, {"replay": 0.3}],
    ids=str,
)
def test_loss_trains_with_other_settings(tmp_path, settings):
    log = events(300 if "batch_size" in settings else 3_000)
    train(path := job(tmp_path, log, model={"stride": 2}, features=[USER, ITEM], train=settings))
    assert {*trilith.load(path).recommend({"user": 1}, 2).items} == {"0", "1"}


def test_loss_must_not_ignore_the_weights(tmp_path):
    with pytest.raises(trilith.JobFileError, match="must also take and apply `weights`"):
        train(job(tmp_path, events(9), weight={"column": "ts"}))


def test_negatives_must_replace_the_item(tmp_path):
    with pytest.raises(trilith.JobFileError, match="add the column of item"):
        train(job(tmp_path, events(9), columns=["number"]))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["two-tower", "next-item"])
def test_example_recommends_the_next_product(tmp_path, name):
    folder = shutil.copytree(
        Path(__file__).parents[3] / "examples", tmp_path / "examples", ignore=lambda *_: ["node"]
    )
    runpy.run_path(str(folder / "purchases.py"), run_name="__main__")
    path = folder / f"{name}.yaml"
    path.write_text(path.read_text() + "store: {url: store}\n")
    train(path)
    model = trilith.load(path)
    assert "Recommends better than recently popular items" in repr(model)
    for *session, wanted in ("tent", "stove", "lantern"), ("desk", "chair", "lamp"):
        assert wanted in model.recommend({}, 3, session=session).items


@pytest.mark.parametrize("name", ["Dot", "Reversed"])
def test_top_k_metrics_follow_forward_if_it_differs_from_the_towers(tmp_path, name):
    log = [{**e, "item": e["item"] + 8 * e["user"]} for e in events(4_000, np.full(8, 1 / 8))]
    train(path := job(tmp_path, log, name, 0, features=[USER, ITEM]))
    assert ("better than recently popular" in repr(trilith.load(path))) == (name == "Dot")
