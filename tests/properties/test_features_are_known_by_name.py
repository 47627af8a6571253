"""A job that goes on from a store may list its features in any order, and have more of them."""

from __future__ import annotations

import os
import shutil
import threading
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch

pytestmark = pytest.mark.system

LEARNED: list[dict[str, Any]] = [
    {"name": "user", "kind": "categorical", "column": "user_id"},
    {"name": "age", "kind": "numeric", "column": "user_age", "missing": 30, "scale": 50},
    {"name": "tags", "kind": "multi_valued", "column": "item_tags", "pooling": "mean"},
    {"name": "price", "kind": "bucketised", "column": "item_price", "buckets": "log2"},
    {
        "name": "cents",
        "kind": "numeric",
        "column": "item_price",
        "missing": 0,
        "transform": "log1p",
    },
    {"name": "user_tag", "kind": "cross", "of": ["user", "tags"], "ttl": "1h"},
]
NEW: list[dict[str, Any]] = [
    {"name": "item", "kind": "categorical", "column": "item_id"},
    {"name": "hour", "kind": "hour_of_day"},
    {"name": "older", "kind": "numeric", "column": "user_age", "missing": 0, "scale": 9},
    {"name": "item_hour", "kind": "cross", "of": ["price", "tags"]},
]
# Each trains jobs, for each of the models.
EXAMPLES = 20 if "TRILITH_FAULTS" in os.environ else 3
MODELS: dict[str, dict[str, Any]] = {
    "logistic": {"kind": "logistic"},
    "deepfm": {"kind": "deepfm", "dim": 3, "hidden": [6, 4]},
    "dcn": {"kind": "dcn", "dim": 3, "hidden": [6]},
    "dcn, stacked, low rank": {
        "kind": "dcn",
        "dim": 3,
        "hidden": [6],
        "structure": "stacked",
        "rank": 2,
    },
}
OPTIMIZERS = ["adagrad", "adam", "ftrl", "rowwise_adagrad"]
FIRST_BATCHES = 4


class Ended:
    """A run: every batch's probabilities, and the model it left."""

    def __init__(
        self, store: Path, batches: int | None, *, accepts_change: bool = False, **changes: Any
    ) -> None:
        self.predicted: list[F32] = []
        self.said: list[str] = []
        stop = threading.Event()

        def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
            del records, batch
            self.predicted.append(probabilities.copy())
            if len(self.predicted) == batches:
                stop.set()

        text = job_text(store={"url": str(store), "checkpoint_every": "1h"}, admin="off", **changes)
        plan = resolve_plan(parse_job(text))
        with LocalRun(
            plan,
            clock=ManualClock(1),
            serve=False,
            on_batch=observe,
            notify=self.said.append,
            resume_from=ResumeSpec(accepts_change=accepts_change),
        ) as run:
            run.run(stop)
            self.digest = run.digest()


@pytest.fixture(scope="module", params=[*MODELS])
def begun(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A model, the store of a run that was stopped, and what the same job came to from there."""
    place = [*MODELS].index(request.param)
    folder = tmp_path_factory.mktemp("named")
    changes = {
        "model": MODELS[request.param],
        "dense": {"optimizer": {"kind": OPTIMIZERS[place]}},
        # By example, a new feature would be learned within the first batch.
        "train": {"batch_size": 256, "shards": 1 + place % 2, "grain": "batch"},
    }
    Ended(folder / "begun", FIRST_BATCHES, features=LEARNED, **changes)
    shutil.copytree(folder / "begun", folder / "unchanged")
    return folder, changes, Ended(folder / "unchanged", None, features=LEARNED, **changes)


def resume_with_features(
    begun: Any, features: list[dict[str, Any]], batches: int | None, *, accepts_change: bool = False
) -> Ended:
    folder, changes, _ = begun
    shutil.rmtree(folder / "changed", ignore_errors=True)
    shutil.copytree(folder / "begun", folder / "changed")
    return Ended(
        folder / "changed", batches, accepts_change=accepts_change, features=features, **changes
    )


@pytest.mark.slow
@given(features=st.permutations(LEARNED))
@settings(max_examples=EXAMPLES)
def test_reordering_features_gives_bit_identical_results(
    begun: Any, features: list[dict[str, Any]]
) -> None:
    found = resume_with_features(begun, features, None)
    assert found.digest == begun[2].digest
    for now, before in zip(found.predicted, begun[2].predicted, strict=True):
        np.testing.assert_array_equal(now, before)
    assert any("reordered" in line for line in found.said) == (features != LEARNED)


@pytest.mark.slow
@given(
    features=st.lists(
        st.sampled_from(NEW), min_size=1, unique_by=lambda feature: feature["name"]
    ).flatmap(lambda new: st.permutations([*LEARNED, *new]))
)
@settings(max_examples=EXAMPLES)
def test_added_feature_barely_changes_predictions_before_training(
    begun: Any, features: list[dict[str, Any]]
) -> None:
    found = resume_with_features(begun, features, 1)
    assert any("features added" in line for line in found.said)
    # In a deep model, rows of new fids begin at random near zero, and meet all others at once.
    is_deep = begun[1]["model"]["kind"] != "logistic"
    has_new_rows = {feature["name"] for feature in features} & {"item", "hour", "item_hour"}
    tolerance = 2e-2 if is_deep and has_new_rows else 1e-6
    np.testing.assert_allclose(found.predicted[0], begun[2].predicted[0], atol=tolerance)


@pytest.mark.slow
@given(features=st.permutations(LEARNED[:5]), others=st.permutations([*LEARNED, *NEW]))
@settings(max_examples=EXAMPLES)
def test_restored_feature_recovers_its_slot_and_rows(
    begun: Any, features: list[dict[str, Any]], others: list[dict[str, Any]]
) -> None:
    folder, changes, _ = begun
    without = resume_with_features(begun, features, 1, accepts_change=True)
    assert any("features removed: user_tag" in line for line in without.said)
    again = Ended(folder / "changed", 1, features=others, **changes)
    assert any("features restored: user_tag (slot 6)" in line for line in again.said)
