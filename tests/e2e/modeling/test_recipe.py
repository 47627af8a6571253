"""Every way to run a job resolves it to the same recipe, and a store keeps its recipe."""

import copy
import json
import pickle
from dataclasses import replace

import pyarrow as pa
import pytest

import trilith
from tests.cli.admin.commands import run as admin
from tests.cluster.recipes import rows, run
from tests.conditions import until
from tests.e2e.shop import ITEM, USER, records, shop_job, train
from trilith.base.errors import SpecError
from trilith.job import load_job
from trilith.job.model_spec import TrainedModel
from trilith.job.planner import resolve_plan
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe_model
from trilith.ps.store.opening import open_location

pytestmark = pytest.mark.system

MODEL = {"features": [USER, ITEM], "model": {"kind": "deepfm"}, "statistics": "auto", "train": None}
SLATES = {"train": {"metrics": {"impression": "page"}}}
LOOP = {
    "source": {"format": "log", "path": "events/examples"},
    "event_time": None,
    "events": {"path": "events", "listen": "127.0.0.1:0"},
    "join": {"labels": {"click": {"window": "100ms"}}, "lateness": "100ms", "idle": "200ms"},
    "serve": {"listen": "127.0.0.1:0", "sync_interval": "50ms", "impressions": {"item": "item"}},
}
# Each page shows three items to one user.
LOG = [{**record, "page": at // 3, "user": at // 3 % 12} for at, record in enumerate(records(600))]


def job_in(folder, **changes):
    return shop_job(folder, LOG, **MODEL | changes)


def description_in(store):
    return CheckpointCatalog(open_location(str(store))).newest_intact().description


def recipe_in(store):
    return json.loads(description_in(store).recipe)


def fitted(**settings):
    keys = {"label": "click", "time": "ts", "features": [USER, ITEM], "statistics": "auto"}
    return trilith.Model("deepfm", **keys | settings).fit(pa.Table.from_pylist(LOG))


def saved_recipe(model, folder):
    model.save(folder)
    return recipe_in(folder / "store")


def reported_recipe(command, job, *options):
    """Run a command, and return the recipe in its JSON file."""
    result = run(command, job, "--json", job.parent / "out.json", "--no-report", *options)
    assert result.exit_code == 0, result.output
    recipe = json.loads((job.parent / "out.json").read_text())["recipe"]
    assert all(decision["reason"] in result.stdout for decision in recipe.values())
    return recipe


def serve_a_request(job, candidates=({"item": "i1"}, {"item": "i2"})):
    with trilith.Job(job).serve() as loop:
        before = loop.progress.examples
        loop.predict({"user": 1}, [*candidates], timeout_s=60.0)
        loop.flush()
        until(lambda: loop.progress.examples > before, "the request is trained on")


@pytest.mark.parametrize("changes", [{}, SLATES], ids=["plain", "slates"])
def test_validate_train_backtest_and_model_resolve_the_same_recipe(tmp_path, changes):
    job, model = job_in(tmp_path, **changes), fitted(**changes.get("train", {}))
    validated = json.loads(run("job", "validate", job, "--json").stdout)["recipe"]
    assert validated["statistics"]["value"]["roles"]["who"] == ("user" if changes else None)
    assert (
        reported_recipe("train", job)
        == reported_recipe("backtest", job, "--every", "10m")
        == validated
    )
    assert saved_recipe(model, tmp_path / "saved") == recipe_in(tmp_path / "store")
    assert validated["statistics"]["reason"] in model.report()


def test_closed_loop_stores_the_same_recipe_as_model_fit_with_delayed_labels(tmp_path):
    keys, serve = {"features": [USER]}, LOOP["serve"] | {"impressions": {}}
    serve_a_request(job_in(tmp_path, **LOOP | {"serve": serve}, **keys), [{}])
    model = fitted(label={"column": "click", "delay": "100ms"}, **keys)
    assert recipe_in(tmp_path / "store") == saved_recipe(model, tmp_path / "saved")


def test_a_store_keeps_its_model_when_the_job_becomes_a_closed_loop(tmp_path):
    train(job_in(tmp_path))
    offline = description_in(tmp_path / "store")
    serve_a_request(job_in(tmp_path, **LOOP))
    online = description_in(tmp_path / "store")
    assert replace(online, recipe=offline.recipe, definition=offline.definition) == offline
    before, after = json.loads(offline.recipe), recipe_in(tmp_path / "store")
    # The loop's request IDs replace the slates that were inferred from the file.
    assert before.pop("inferred_slates")["value"]["column"] == "user"
    assert after.pop("inferred_slates")["value"] is None
    assert after == before


def test_new_slate_column_changes_training_but_not_checkpoint_scores(tmp_path):
    def scores(job, name):
        result = run("score", job, tmp_path / "log.jsonl", "--out", tmp_path / name)
        assert result.exit_code == 0, result.output
        return rows(tmp_path / name)

    train(job := job_in(tmp_path))
    assert scores(job, "before.csv") == scores(job_in(tmp_path, **SLATES), "after.csv")
    assert reported_recipe("train", job)["slates"]["summary"] == "by page"


def test_model_copies_keep_the_inferred_user_and_item_roles(tmp_path):
    model, store = fitted(**SLATES["train"]), tmp_path / "first" / "store"
    recipe = saved_recipe(model, store.parent)
    for command in (("snapshot", "create", "kept"), ("reshard", "--shards", 2, "--yes")):
        result = admin(*command, "--target", store)
        assert result.exit_code == 0, result.output
    assert recipe_in(store) == recipe
    pickled = pickle.loads(pickle.dumps(model))  # noqa: S301
    for at, restored in enumerate(
        (pickled, copy.deepcopy(model), trilith.load(store, checkpoint="kept"))
    ):
        assert saved_recipe(restored, tmp_path / str(at)) == recipe
    swapped = [{**record, "user": record["item"], "item": record["user"]} for record in LOG]
    train(shop_job(tmp_path, swapped, **MODEL | SLATES, init_from={"store": str(store)}))
    origins = {"trained_before": None, "inherited_ranges": None}
    assert recipe_in(tmp_path / "store") | origins == recipe


@pytest.mark.parametrize("recipe", ['{"version": 99}', '{"stacking": 1}'])
def test_a_recipe_of_a_newer_release_is_rejected(tmp_path, recipe):
    plan = resolve_plan(load_job(job_in(tmp_path)))
    with pytest.raises(SpecError, match="upgrade Trilith"):
        plan.with_stored_model(TrainedModel(replace(describe_model(plan.shards), recipe=recipe)))
