"""A store that predates the current defaults keeps its settings, unless the job overrides them.

The tests set the earlier defaults explicitly, so that the current code writes such stores.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.model_spec import TrainedModel
from trilith.job.plan import with_cli_overrides
from trilith.job.planner import resolve_plan
from trilith.ps.store.description import describe_model

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

ITEM = {"name": "item", "kind": "categorical", "column": "item_id"}
PRICE = {"name": "price", "kind": "numeric", "column": "item_price"}
FTRL, ADAGRAD = {"kind": "ftrl", "alpha": 0.1}, {"kind": "adagrad"}
MODELS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "logistic": ({"kind": "logistic"}, FTRL),
    "fm": ({"kind": "fm", "dim": 4}, ADAGRAD),
    "deepfm": ({"kind": "deepfm", "dim": 4, "hidden": [8]}, ADAGRAD),
}


def plan_of(model: str, store: Path, *, spelled_out: bool) -> Plan:
    """A job of that kind: with the former defaults, or with none of them."""
    kind, optimizer = MODELS[model]
    changes: dict[str, Any] = {"features": [ITEM, PRICE], "train": {"batch_size": 64}}
    if spelled_out:
        changes = {
            "features": [ITEM, {**PRICE, "mean": 0, "scale": 1}],
            "tables": {"default": {"optimizer": optimizer}},
            "dense": {"optimizer": optimizer},
            "train": {"batch_size": 64, "initial_bias": 0},
        }
    text = job_text(model=kind, admin="off", store={"url": str(store)}, **changes)
    return resolve_plan(parse_job(text))


def learn(plan: Plan, records: int) -> str:
    """Go on to that record; the digest."""
    stopped = with_cli_overrides(plan, max_examples=records, keep_going=False)
    with LocalRun(stopped, clock=ManualClock(1), serve=False) as run:
        run.run(threading.Event())
        return run.digest()


@pytest.mark.system
@pytest.mark.parametrize("model", MODELS)
def test_store_keeps_its_original_settings_when_resumed(model: str, tmp_path: Path) -> None:
    whole = learn(plan_of(model, tmp_path / "whole", spelled_out=True), 2_000)
    learn(plan_of(model, tmp_path / "halves", spelled_out=True), 960)
    assert learn(plan_of(model, tmp_path / "halves", spelled_out=False), 2_000) == whole


@pytest.mark.parametrize("model", MODELS)
def test_numeric_features_are_not_normalized_for_a_store_without_features(
    model: str, tmp_path: Path
) -> None:
    """Stores older still have no names of features, and no quantiles to scale numbers by."""
    described = describe_model(plan_of(model, tmp_path, spelled_out=True).shards)
    dense = {name: variable for name, variable in described.dense.items() if name != "quantiles"}
    today = plan_of(model, tmp_path, spelled_out=False)
    assert today.examples.features.layout.normalised == ("price",)
    by_place = today.with_stored_model(TrainedModel(replace(described, dense=dense, features=None)))
    assert by_place.examples.features.layout.normalised == ()
    assert by_place.shards == today.with_stored_model(TrainedModel(described)).shards
