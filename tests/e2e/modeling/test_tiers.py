"""A model adds its logits to those of a frozen base model, which can be replaced while it serves."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.conditions import until
from tests.e2e.served_models import background_requests, is_ready
from tests.e2e.serving import serving
from tests.e2e.tiers import (
    WEEKLY,
    newest_base_number,
    plan_on_base_model,
    train_base_model,
    write_weekly,
)
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.opening import base_models
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.opening.followed_model import describe_followed_model
from trilith.job.plan import with_cli_overrides
from trilith.job.planner import resolve_job_config
from trilith.job.spec_builder import build_spec
from trilith.model.loss import sigmoid
from trilith.model.stages.tiers import BASE, base_model_number
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch

pytestmark = pytest.mark.system

FTRL = {"default": {"optimizer": {"kind": "ftrl", "alpha": 0.1}}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """With a base that has learned half of its stream."""
    made = tmp_path_factory.mktemp("tiers")
    write_weekly(made)
    train_base_model(made, 1_024)
    return made


@pytest.mark.parametrize("grain", ["batch", "example"])
def test_served_predictions_match_training_predictions(folder: Path, grain: str) -> None:
    """Bit for bit; by example, of the first of a batch, and to the rounding of a kernel that adds up in another order."""
    train = {"batch_size": 256, "grain": grain}
    plan = plan_on_base_model(folder, train=train, tables=FTRL, store={"url": f"live-{grain}"})
    clock = SystemClock()
    seen: list[tuple[Batch, F32]] = []
    for examples in (1_024, 1_280):
        plan = with_cli_overrides(plan, max_examples=examples, keep_going=False)
        seen.clear()
        with LocalRun(
            plan, clock=clock, serve=False, on_batch=lambda _, batch, p: seen.append((batch, p))
        ) as run:
            run.run()
        if examples == 1_024:
            served = open_checkpoint(plan, plan.store_url, None, print).predictor(clock)
    [(batch, predicted)] = seen
    logits = served.logits(batch)
    weekly = resolve_job_config(load_job(folder / WEEKLY))
    base = open_checkpoint(weekly, weekly.store_url, "after-1024", print)
    alone = base.predictor(clock).logits(batch)
    assert np.abs(logits - alone).max() > 0.01
    assert np.abs(alone).max() > 0.1
    if grain == "batch":
        np.testing.assert_array_equal(sigmoid(logits), predicted)
    else:
        np.testing.assert_allclose(sigmoid(logits)[0], predicted[0], rtol=0, atol=1e-6)


def test_new_base_model_is_loaded_under_traffic(tmp_path: Path) -> None:
    write_weekly(tmp_path)
    first, clicks = train_base_model(tmp_path, 512), tmp_path / "clicks.jsonl"
    written = 0

    def click() -> None:
        nonlocal written
        written += 1
        event = {"user_id": written % 50, "item_id": written % 7, "click": written % 3 == 0}
        with clicks.open("a") as file:
            file.write(json.dumps(event) + "\n")

    click()
    plan = plan_on_base_model(
        tmp_path,
        source={"format": "jsonl", "path": str(clicks), "follow": True},
        label={"column": "click"},
        base={"job": WEEKLY, "look_every": "20ms"},
    )
    with serving(plan) as run, background_requests(run.addresses) as answers:
        replica = run.fleet.replica_processes[0].replica

        def served() -> int:
            click()
            return base_model_number(replica.read({}).dense[BASE])

        until(lambda: served() == first)
        second, before = train_base_model(tmp_path, 1_024), answers["live"]
        assert second > first
        until(lambda: served() == second)
        until(lambda: answers["live"] > before)


def test_served_models_share_a_common_base_model(folder: Path) -> None:
    """Also where one of them is added while it runs; its base's job file is read there."""
    candidate = plan_on_base_model(folder, job="candidate", store={"url": "candidate"})
    source = ModelSource("", (folder / "live.yaml").read_text(), "live.yaml", str(folder))
    with LocalRun(candidate, clock=SystemClock(), serve=False) as run:
        run.run()
    with serving(plan_on_base_model(folder, store={"url": "shared"})) as run:
        run.target.add_model(source, 0.5, new_columns=False)
        until(lambda: is_ready(run.target, "candidate"))
        with PredictClient(run.addresses, timeout_s=60.0) as client:
            for model in ("live", "candidate"):
                assert client.predict({"user_id": 1}, [{"item_id": 1}], model=model).model == model
        url = str(folder / "weekly")
        assert [key for key in base_models._HELD if key[0] == url] == [
            (url, newest_base_number(url))
        ]
    with pytest.raises(SpecError, match="put its job file on"):
        describe_followed_model(replace(source, folder=str(folder / "elsewhere")), build_spec)


@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ({"base": {"job": "nowhere.yaml"}}, r"base\.job: .*nowhere.yaml cannot be read"),
        ({"base": {"job": WEEKLY, "store": "none"}}, "has no snapshot to use as a base"),
        ({"base": {"job": "live.yaml"}}, "must not have a base itself"),
        ({"model": {"kind": "deepfm"}}, "put layers into the base"),
        ({"train": {"initial_bias": 1}}, "initial_bias: found 1; the base model gives"),
        ({"serve": {"processes": 2}}, "leave it out, and raise replicas"),
        (
            {"features": [{"name": "user", "kind": "categorical", "column": "user_id"}]},
            "it uses the features item; add them",
        ),
        (
            {
                "features": [
                    {"name": "user", "kind": "categorical", "column": "item_id"},
                    {"name": "item", "kind": "categorical", "column": "item_id"},
                ]
            },
            "feature user: column is item_id in the job, user_id in the store",
        ),
        ({"label": {"column": "click", "loss": "poisson"}}, "with the same loss"),
    ],
)
def test_missing_or_incompatible_base_model_is_rejected(
    folder: Path, changes: dict[str, Any], match: str
) -> None:
    with pytest.raises(JobFileError, match=match):
        plan_on_base_model(folder, **changes)


def test_snapshot_of_an_untrained_job_cannot_be_a_base_model(folder: Path) -> None:
    weekly = resolve_job_config(load_job(folder / WEEKLY))
    found = base_models.StoredBases(weekly, weekly.store_url, SystemClock(), 1.0)
    [snapshot] = found.snapshots()
    empty = replace(snapshot.manifest, positions={"a": 0}, rows={"default": 0})
    assert not found._incompatibility_reason(snapshot)
    assert "was created before job" in found._incompatibility_reason(
        replace(snapshot, manifest=empty)
    )


def test_job_features_keep_the_slots_of_the_base_model(folder: Path) -> None:
    item = {"name": "item", "kind": "categorical", "column": "item_id"}
    user = {"name": "user", "kind": "categorical", "column": "user_id"}
    new = {"name": "device", "kind": "categorical"}
    plan = plan_on_base_model(folder, features=[new, item, user], store={"url": "wider"})
    slots = {field.name: field.slot for field in plan.examples.features.layout.fields}
    assert slots == {"user": 1, "item": 2, "device": 3}
