"""A warm start copies the compatible weights of another model, and reports the incompatible ones."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.base.errors import NoCheckpointError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.optimizers import OPTIMIZERS
from trilith.ps.optimizers.initial_state import initial_state
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan
    from trilith.ps.block.block import Block, TableDelta

pytestmark = pytest.mark.system

USER = {"name": "user", "kind": "categorical", "column": "user_id"}
ITEM = {"name": "item", "kind": "categorical", "column": "item_id"}
TAGS = {"name": "tags", "kind": "multi_valued", "column": "item_tags", "separator": "|"}
AGE = {"name": "age", "kind": "numeric", "column": "user_age", "missing": 30, "scale": 50}
DEEP = {"kind": "deepfm", "dim": 4, "hidden": [8]}
SLOTS = np.uint64(48)


def plan_of(store: Path, **changes: Any) -> Plan:
    features = changes.pop("features", [USER, ITEM, TAGS, AGE])
    settings = {"model": DEEP, "admin": "off", "store": {"url": str(store)}, **changes}
    return resolve_plan(parse_job(job_text(features=features, **settings)))


def warm_start_job(store: Path, other: Path, **changes: Any) -> list[str]:
    """Begin a new model with the other one's, and learn nothing; what was said."""
    messages: list[str] = []
    plan = plan_of(store, init_from={"store": str(other)}, **changes)
    with LocalRun(plan, clock=ManualClock(1), serve=False, notify=messages.append):
        pass
    return messages


def stored_rows(store: Path) -> tuple[dict[str, TableDelta], Block]:
    """The rows of the newest checkpoint, and the header of its first shard."""
    location = open_location(str(store))
    manifest = CheckpointCatalog(location).newest_intact()
    assert manifest is not None
    reader = CheckpointReader(location, manifest)
    rows, header = reader.read_rows(0, 1_024), reader.header(0)
    assert header is not None
    return rows, header


@pytest.fixture(scope="module")
def learned(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("other") / "store"
    with LocalRun(plan_of(folder), clock=ManualClock(1), serve=False) as run:
        run.run(threading.Event())
    return folder


def test_same_job_copies_everything_except_the_stream_position(
    learned: Path, tmp_path: Path
) -> None:
    messages = warm_start_job(tmp_path / "new", learned)
    assert messages == [
        f"starting from checkpoint {CheckpointCatalog(open_location(str(learned))).newest_cursor().epoch} of {learned}"
    ]
    (before, old), (after, new) = stored_rows(learned), stored_rows(tmp_path / "new")
    assert before.keys() == after.keys()
    for name, rows in before.items():
        for column in ("fids", "weights", "state", "last_seen_s"):
            np.testing.assert_array_equal(getattr(rows, column), getattr(after[name], column))
    for name, value in old.dense.items():
        np.testing.assert_array_equal(value.weights, new.dense[name].weights)
        np.testing.assert_array_equal(value.state, new.dense[name].state)
    assert (new.positions, new.event_ts_us, new.owners) == ({}, 0, {})


def test_warm_start_reads_the_whole_stream_then_resumes_its_own_checkpoint(
    learned: Path, tmp_path: Path
) -> None:
    plan = plan_of(tmp_path / "new", init_from={"store": str(learned)}, train={"shards": 2})
    examples = []
    for _ in range(2):
        with LocalRun(plan, clock=ManualClock(1), serve=False) as run:
            examples.append(run.run(threading.Event()).examples)
    assert examples == [2_000, 2_000]


def test_different_optimizer_keeps_the_weights_and_resets_its_state(
    learned: Path, tmp_path: Path
) -> None:
    ftrl = {"kind": "ftrl", "alpha": 0.1, "beta": 1.0}
    messages = warm_start_job(tmp_path / "new", learned, tables={"default": {"optimizer": ftrl}})
    assert any("state reset: default: the optimizer is ftrl in the job" in s for s in messages)
    before, after = stored_rows(learned)[0]["default"], stored_rows(tmp_path / "new")[0]["default"]
    np.testing.assert_array_equal(before.weights, after.weights)
    np.testing.assert_allclose(after.state[:, :5], -10 * after.weights, rtol=1e-6)
    assert not after.state[:, 5:].any()


def test_changed_or_removed_features_are_reported_and_the_rest_are_copied(
    learned: Path, tmp_path: Path
) -> None:
    by_comma, kept = {**TAGS, "separator": ","}, {**USER, "ttl": "1h"}
    messages = warm_start_job(tmp_path / "new", learned, features=[by_comma, kept, AGE])
    assert [line for line in messages if "starting from" not in line] == [
        "reset: tags: separator is ',' in the job, '|' in the store",
        "not copied, because the job does not have them: item",
        "changed settings for user: kept 3600 s, all admitted; previously kept for ever, all admitted",
    ]
    before, after = stored_rows(learned)[0]["default"], stored_rows(tmp_path / "new")[0]["default"]
    users = before.fids >> SLOTS == 1
    np.testing.assert_array_equal(before.fids[users], after.fids)
    np.testing.assert_array_equal(before.weights[users], after.weights)


def test_changed_dimensions_are_reinitialized(learned: Path, tmp_path: Path) -> None:
    messages = warm_start_job(tmp_path / "new", learned, model={**DEEP, "dim": 6})
    assert "reset: default: a row has 7 weights in the job, 5 in the store" in messages
    rows, header = stored_rows(tmp_path / "new")
    assert rows == {}
    assert {"mlp.0.weight", "mlp.0.bias"} - header.dense.keys() == {"mlp.0.weight"}


@pytest.mark.parametrize("kind", sorted(OPTIMIZERS))
def test_initial_optimizer_state_matches_that_of_a_new_row(kind: str) -> None:
    optimizer = OPTIMIZERS[kind]()
    store = DenseStore([DenseSpec("one", (5,), optimizer, init_scale=0.3)], seed=3)
    begun_with = store.export()["one"]
    state = initial_state(optimizer, np.stack([begun_with.weights] * 2))
    np.testing.assert_allclose(state, [begun_with.state] * 2, rtol=1e-6)


def test_invalid_warm_start_source_is_rejected(learned: Path, tmp_path: Path) -> None:
    with pytest.raises(JobFileError, match=r"init_from.*add store"):
        resolve_plan(parse_job(job_text(init_from={"store": str(learned)})))
    with pytest.raises(JobFileError, match="is the job's own store"):
        plan_of(learned, init_from={"store": str(learned)})
    with pytest.raises(NoCheckpointError, match="holds no model to start from"):
        warm_start_job(tmp_path / "new", tmp_path / "nothing")
    by_name = plan_of(tmp_path / "new", init_from={"store": str(learned), "checkpoint": "launch"})
    with pytest.raises(NoCheckpointError, match="has no checkpoint 'launch'"):
        LocalRun(by_name, clock=ManualClock(1), serve=False)
