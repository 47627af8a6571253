"""However a trained job is edited and then opened, it keeps its loss, is rejected, or warns of a documented change."""

from __future__ import annotations

import random
import re
import warnings
from dataclasses import replace
from functools import cache

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import trilith
from tests.e2e.exported import exported_predict
from tests.e2e.serving import serving
from tests.e2e.shop import query
from tests.job.changes.versions import (
    HELD_OUT,
    Version,
    add_layer,
    log_losses,
    negate_logits,
    predict,
    store_contents,
)
from tests.more import extra_cases
from trilith.cli import frozen
from trilith.cli.admin.app import app as admin_app
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

pytest.importorskip("torch")
pytestmark = pytest.mark.system

MODELS = (
    Version(),
    Version(
        {"kind": "torch", "raw_logits": False}, keys={"train": {"batch_size": 100, "shards": 2}}
    ),
    Version({"kind": "deepfm", "dim": 4, "hidden": [16]}),
    Version({"kind": "fm", "dim": 4}, labels=("click",)),
)
FEATURE_EDITS = {
    "add a feature": lambda version: replace(version, features=("device", *version.features)),
    "reorder features": lambda version: replace(version, features=version.features[::-1]),
    "remove the item": lambda version: version.without("item"),
    "remove the price": lambda version: version.without("price"),
    "remove noise": lambda version: version.without("noise"),
    "remove a constant": lambda version: version.without("constant"),
}
LABEL_EDITS = {
    "add a label": lambda version: replace(version, labels=("share", *version.labels)),
    "reorder labels": lambda version: replace(version, labels=version.labels[::-1]),
    "remove a label": lambda version: replace(version, labels=version.labels[1:]),
}
CODE_EDITS = {
    "rename a layer": lambda version: version.edit("self.hidden", "self.bottom"),
    "reorder inputs": lambda version: version.edit("x.flat, x.numbers", "x.numbers, x.flat"),
    "change an activation": lambda version: version.edit(".relu()", ".sigmoid()"),
    "negate the logits": negate_logits,
    "add a layer": add_layer,
}
EDITS = FEATURE_EDITS | LABEL_EDITS | CODE_EDITS


def draw_edits(version, seed):
    """Return the names of up to three edits, each of another kind."""
    rng = random.Random(seed)  # noqa: S311
    kinds = [FEATURE_EDITS]
    if len(version.labels) > 1:
        kinds.append(LABEL_EDITS)
    if version.is_module:
        kinds.append(CODE_EDITS)
    return [rng.choice([*kind]) for kind in rng.sample(kinds, rng.randint(1, len(kinds)))]


def newest_epoch(job):
    catalog = CheckpointCatalog(open_location(str(job.with_name("store"))))
    return catalog.take_inventory().newest_manifest.at.epoch


def run_command(command, *arguments):
    result = CliRunner().invoke(command, [*map(str, arguments)], catch_exceptions=False)
    if result.exit_code and "no longer matches" in result.output:
        raise trilith.IncompatibleModelError("store", [result.output])
    assert result.exit_code == 0, result.output


def score(job):
    pq.write_table(HELD_OUT, records := job.with_name("held-out.parquet"))
    run_command(app, "score", job, records, "--out", out := job.with_name("scores.parquet"))
    scores = pq.read_table(out)
    return np.column_stack(
        [column for column in scores.columns if pa.types.is_floating(column.type)]
    )


def serve_frozen(job):
    """Run the command up to the start of its server, and return the predictions that it would serve."""

    def stop_with_predictor(_, model, *__):
        raise SystemExit(model.predictor)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as stopped:  # noqa: PT012
        patch.setattr(frozen._Loader, "start", stop_with_predictor)
        frozen.serve_frozen(job, None, frozen.FrozenOptions(None, None), plain=True, quiet=True)

    predictor = stopped.value.code
    response = predictor.predict(query(predictor, {}, HELD_OUT.to_pylist()))
    return np.column_stack([*response.heads.values()] or [response.probabilities])


def export(job):
    options = "--format", "onnx", "--job", job, "-t", job.with_name("store")
    run_command(admin_app, "export", newest_epoch(job), job.with_name("out"), *options)
    return exported_predict(job)(HELD_OUT.to_pylist())


def train(job):
    trilith.Job(job).train()
    return predict(job)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    @cache
    def train_model(number):
        job = MODELS[number].write(tmp_path_factory.mktemp("trained") / "job")
        losses = log_losses(MODELS[number], train(job))
        assert losses["click"] < 0.55, "a constant has 0.68"
        return job, losses

    return train_model


def assert_losses_are_kept(before, after, route):
    for label in before.keys() & after.keys():
        assert after[label] <= 1.01 * before[label], f"{route} harmed {label}"


def open_edited_job(route, job):
    """Return a route's predictions and warnings. The predictions are None after a clean rejection."""
    contents = store_contents(job)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", trilith.DataWarning)
        try:
            return route(job), " ".join(str(warning.message) for warning in caught)
        except trilith.IncompatibleModelError as error:
            assert store_contents(job) == contents
            return None, str(error)


def restore(job, epoch):
    """Roll a running job back, as ps-admin restore, rollback and the guard do. Return None if that is rejected."""
    with serving(resolve_plan(load_job(job))) as run:
        deployed = predict(job)
        try:
            run.target.rollback(epoch, {}, dry_run=False)
        except trilith.IncompatibleModelError:
            np.testing.assert_array_equal(predict(job), deployed)
            return None
        return predict(job)


QUICK_SEEDS = range(12)


@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *extra_cases(range(12, 100))])
def test_no_edit_harms_a_trained_model_in_silence(trained, tmp_path, seed) -> None:
    version = MODELS[seed % len(MODELS)]
    previous, before = trained(seed % len(MODELS))
    edits = draw_edits(version, seed)
    print(version.model, edits)
    for name in edits:
        version = EDITS[name](version)
    job = version.write(tmp_path / "edited", after=previous)

    readers = [predict, score, serve_frozen]
    if not (version.is_module and seed in QUICK_SEEDS):  # a module's export takes ten seconds
        readers.append(export)
    for route in readers:
        predictions, _ = open_edited_job(route, job)
        if predictions is not None:
            assert "share" not in version.labels, "only training may add a label"
            assert_losses_are_kept(before, log_losses(version, predictions), route.__name__)

    predictions, message = open_edited_job(train, job)
    print(message)
    if predictions is None:
        if "--accept-change" not in message:
            return  # the weights do not fit, so there is no deploy to roll back
        with pytest.warns(trilith.DataWarning):
            trilith.Job(job).train(accept_change=True)
    elif "add a layer" in edits:
        assert re.search(r"log loss of \w+ [\d.]+ -> [\d.]+", message)
    else:
        assert_losses_are_kept(before, log_losses(version, predictions), "train")

    predictions = restore(job, newest_epoch(previous))
    if predictions is not None:
        assert_losses_are_kept(before, log_losses(version, predictions), "restore")
