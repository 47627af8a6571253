"""A module that normalizes its embeddings trains as well with admission as without it."""

import runpy
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import trilith
from tests.e2e.exported import check_export
from tests.e2e.shop import BEFORE, FIRST_S, ITEM, LOOK, USER, open_job_store, shop_job, train
from trilith.job import load_job
from trilith.job.model_recipe import ModelRecipe
from trilith.job.planner import resolve_plan
from trilith.model.models.pytorch.changes.recording import record_trace
from trilith.model.models.pytorch.changes.replay import TracedModel

pytest.importorskip("torch", reason="the extra torch is not installed")
pytestmark = pytest.mark.system

EXAMPLES = Path(__file__).parents[3] / "examples"
NO_FLOOR = {"batch_size": 50, "floor": False}
AFTER_3 = {"admission": {"after": 3}}


def module(name, **arguments):
    path = f"tests.model.modules:{name}"
    return {"kind": "torch", "module": path, "dim": 4, "arguments": arguments, "served_by": "torch"}


def tastes(count, seed):
    """Return a log in which users click the items of their own parity."""
    rng = np.random.default_rng(seed)
    pairs = rng.integers(60, size=(count, 2)).tolist()
    return [
        {"ts": FIRST_S + at, "user": user, "item": item, "click": int(user % 2 == item % 2)}
        for at, (user, item) in enumerate(pairs)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "rule", "keys"),
    [
        ("with_epsilon", AFTER_3, {}),
        ("with_epsilon", {"admission": {"probability": 0.3}}, {}),
        ("with_epsilon", AFTER_3, {"train": {"workers": 2, "shards": 2, "active_workers": "all"}}),
        (
            "with_epsilon",
            {"table": "users"},
            {"tables": {"users": {"initializer": {"kind": "zeros"}}}},
        ),
        ("without_epsilon", AFTER_3, {}),
        (
            "with_zero_bias",
            AFTER_3,
            {"dense": {"optimizer": {"kind": "sgd", "learning_rate": 0.01}}},
        ),
    ],
    ids=["counted", "drawn", "workers", "zero_rows", "without_epsilon", "with_zero_bias"],
)
def test_cosine_model_learns_although_it_normalizes_zeros(tmp_path, how, rule, keys):
    keys = keys | {"train": {"batch_size": 50, **keys.get("train", {})}}
    model = module("Cosine", how=how)
    job = shop_job(tmp_path, tastes(10_000, 1), features=[USER | rule, ITEM], model=model, **keys)
    _, progress = train(job)
    assert (progress.examples, dict(progress.quarantined)) == (10_000, {})

    test = tastes(500, 2)
    labels = np.array([record.pop("click") for record in test])
    predictions = np.asarray(trilith.load(job).predict(test))
    # A constant has 0.693.
    assert -np.log(np.where(labels, predictions, 1 - predictions)).mean() < 0.2


@pytest.mark.slow
def test_only_the_features_that_need_a_stand_in_get_one_and_exports_agree(tmp_path, caplog):
    tags = {"name": "tags", "kind": "multi_valued", "separator": "|"}
    features = [USER | AFTER_3, ITEM | AFTER_3, tags, LOOK]
    model = module("UnitInputs", names=["user", "tags", "look"])
    job = shop_job(tmp_path, features=features, model=model)
    spec = resolve_plan(load_job(job)).make_model().core._spec
    assert spec.never_zero == ("user", "tags", "look")
    assert "NaN" not in caplog.text
    check_export(job)


@pytest.mark.slow
def test_entries_of_a_history_get_stand_ins_and_exports_agree(tmp_path, caplog):
    features = [USER, ITEM | {"admission": {"after": 30}}, BEFORE]
    job = shop_job(tmp_path, features=features, model=module("UnitEntries"), train=NO_FLOOR)
    assert resolve_plan(load_job(job)).make_model().core._spec.never_zero == ("before",)
    check_export(job)
    assert "NaN" not in caplog.text
    assert "not finite" not in caplog.text


def test_a_stored_trace_replaces_the_same_zeros_as_its_module(tmp_path):
    model = module("Cosine", how="without_epsilon")
    job = shop_job(tmp_path, tastes(10, 1), features=[USER | AFTER_3, ITEM], model=model)
    spec = resolve_plan(load_job(job)).make_model().core._spec
    traced = TracedModel(record_trace(spec), replace(spec, never_zero=()), has_heads=False)
    assert traced._arrays.spec.never_zero == ("user", "item")


def test_a_model_of_an_earlier_release_keeps_its_zeros(tmp_path, monkeypatch):
    def earlier_recipe(*values, **keys):
        return ModelRecipe(*values, **keys | {"replaces_zeros": False})

    model = module("GuardedNorm")
    job = shop_job(tmp_path, tastes(500, 1), features=[USER | AFTER_3, ITEM], model=model)
    assert resolve_plan(load_job(job)).make_model().core._spec.never_zero == ("user",)

    with monkeypatch.context() as patch:
        patch.setattr("trilith.job.recipe.resolve.ModelRecipe", earlier_recipe)
        train(job)
    assert open_job_store(job).spec.make_model().core._spec.never_zero == ()


@pytest.mark.slow
def test_two_tower_example_keeps_its_recall_with_admission(tmp_path):
    folder = shutil.copytree(EXAMPLES, tmp_path / "examples", ignore=lambda *_: ["node"])
    purchases = runpy.run_path(str(folder / "purchases.py"))
    purchases["main"]()
    plain = (folder / "two-tower.yaml").read_text()
    filtered = plain.replace("column: product}", "column: product, admission: {after: 3}}")
    assert filtered != plain

    # Customers tend to buy a category's products in order, so each product has a most likely successor.
    categories = [names.split() for names in purchases["CATALOG"].values()]
    cases = [(names[at - 2 : at], names[at]) for names in categories for at in range(2, len(names))]
    recalls = []
    for store, text in ("plain", plain), ("filtered", filtered):
        path = folder / f"{store}.yaml"
        path.write_text(f"{text}store: {{url: {store}}}\n")
        train(path)
        model = trilith.load(path)
        hits = [
            wanted in model.recommend({}, 3, session=session).items for session, wanted in cases
        ]
        recalls.append(np.mean(hits))
    print(recalls)
    assert recalls[1] >= 0.95 * recalls[0] > 0.5
