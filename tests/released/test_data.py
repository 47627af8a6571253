"""Today's code serves the stores that a release wrote, resumes training from them, and continues its closed loop."""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.cli.admin.commands import run as admin
from tests.cluster.recipes import rows, run
from tests.conditions import until
from tests.e2e.modeling.test_recipe import description_in, recipe_in
from tests.e2e.serving import serving
from tests.ps.pieces import assemble_base
from tests.released.archives import extract_release, records_of
from tests.released.commands import run_train, scores, verify
from tests.released.jobs import LEARNED, RECORDED, RELEASES, REPEATED
from tests.released.loops import ITEMS, USERS, events_between, logged_statistics, send_traffic
from trilith.base.clock import SystemClock
from trilith.ingest.log.streams import LogStreams
from trilith.job import load_job
from trilith.job.model_spec import TrainedModel
from trilith.job.planner import resolve_plan
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.reading.whole_shard import read_shard_pieces
from trilith.serving.replica.served_blocks import make_block_preprocessor

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

# The impressions of the first 90 minutes whose click also falls within them.
CLICKED = range(0, 85, 3)
# The item is the second feature of the loop.
ITEM_SLOT = 2


def item_counts(store: Path, out: Path) -> dict[int, tuple[int, int]]:
    """Export the newest checkpoint to `out`, and return the views and clicks of each item."""
    listed = json.loads(admin("snapshot", "list", "--target", store, "--json").stdout)
    epoch = listed["checkpoints"][-1]["epoch"]
    result = admin("snapshot", "export", epoch, out, "--format", "parquet", "--target", store)
    assert result.exit_code == 0, result.output
    return {
        row["id"]: (row["views_1d"], row["click_1d"])
        for row in pq.read_table(out / "statistics.parquet").to_pylist()
        if row["slot"] == ITEM_SLOT
    }


def finish_loop(folder: Path, examples_before: int) -> None:
    """Close all windows and train. Check that each impression of the 90 minutes gave one correctly labelled example."""
    result = run("join", folder / "loop.yaml", "--to-end")
    assert result.exit_code == 0, result.output
    examples = [
        example
        for example in records_of(folder / "events" / "examples")
        if example.get("tally", "not") == "not"
    ]
    found = Counter((example["request_id"], example["click"]) for example in examples)
    assert found == Counter((f"r{n}", int(n in CLICKED)) for n in range(90))
    resumed = run_train(folder, "loop")
    assert (resumed["examples_before"], resumed["examples"]) == (examples_before, 90)
    verify(folder / "stores" / "loop")


@pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release, names in RELEASES.items() for name in names]
)
def test_released_store_serves_the_same_predictions_and_resumes(
    release: str, name: str, tmp_path: Path
) -> None:
    if name == "torch":
        pytest.importorskip("torch", reason="the extra torch is not installed")
    expected = extract_release(release, tmp_path)[name]
    verify(tmp_path / "stores" / name)
    assert scores(tmp_path, name, "ask.jsonl") == pytest.approx(expected["probabilities"], abs=1e-6)
    as_written = run_train(tmp_path, name, "--max-examples", LEARNED, "--digest")
    compared = {"examples", "rows", "auc", "log_loss"}
    if release != "146bcbb":  # whose digest was another function of the same rows
        compared.add("digest")
    assert {key: as_written[key] for key in compared} == {key: expected[key] for key in compared}
    gone_on = run_train(tmp_path, name)
    assert (gone_on["examples_before"], gone_on["examples"]) == (LEARNED, RECORDED)
    assert gone_on["quarantined"] == 0
    # Only the stored event IDs can identify these repeats.
    assert gone_on["repeated"] == (REPEATED if name == "stateful" else 0)
    verify(tmp_path / "stores" / name)


@pytest.mark.parametrize(
    "release", [release for release, names in RELEASES.items() if "logistic" in names]
)
def test_a_released_snapshot_can_be_read(release: str, tmp_path: Path) -> None:
    extract_release(release, tmp_path)
    found = admin("snapshot", "verify", "launch", "--target", tmp_path / "stores" / "logistic")
    assert (found.exit_code, "1 of 1 checkpoints" in found.output) == (0, True), found.output


def test_rows_without_event_order_columns_migrate_without_data_loss(tmp_path: Path) -> None:
    """A restart or a rollback restores the release's checkpoint, and another job's server may follow it."""
    extract_release("499ec90", tmp_path)
    location = open_location(str(tmp_path / "stores" / "stateful"))
    manifest = CheckpointCatalog(location).newest_intact()
    assert manifest is not None
    plan = resolve_plan(load_job(tmp_path / "stateful.yaml")).with_stored_model(
        TrainedModel(manifest.description)
    )
    stored = assemble_base(read_shard_pieces(location, manifest, manifest.shards[0]))
    [restored] = restore_shards(location, manifest, plan.shard_specs(1))
    followed = make_block_preprocessor(plan.shard_specs(1))(stored)
    for name in ("@statistics", "@histories", "@attributes", "@vectors"):
        old = stored.tables[name]
        alive = restored.table(name).contains(old.fids)
        for new in (restored.pull({name: old.fids})[name], followed.tables[name].weights):
            kept, orders = np.hsplit(new[alive].view(np.uint32), [old.weights.shape[1]])
            assert kept.tobytes() == old.weights[alive].tobytes()
            assert orders.size > 0
            assert not orders.any()


def test_released_events_resume_joining_and_training_at_the_saved_position(
    tmp_path: Path,
) -> None:
    """A click may come after the upgrade, or have come before its impression's window ends after it."""
    expected = extract_release("5e68cc3", tmp_path)["loop"]
    assert expected["examples"] + expected["waiting"] == 60
    with LogStreams(tmp_path / "events", SystemClock()) as streams:
        for name, records in events_between(60, 90).items():
            streams.stream(name).append(pa.RecordBatch.from_pylist(records))
    finish_loop(tmp_path, expected["examples"])


@pytest.mark.parametrize("release", ["499ec90", "cf08d55"])
def test_released_loop_store_serves_the_same_predictions_and_resumes(
    release: str, tmp_path: Path
) -> None:
    expected = extract_release(release, tmp_path)["loop"]
    verify(tmp_path / "stores" / "loop")
    found = scores(tmp_path, "loop", "ask-loop.jsonl")
    assert found == pytest.approx(expected["probabilities"], abs=1e-6)
    resumed = run_train(tmp_path, "loop")
    assert resumed["examples_before"] == resumed["examples"] == expected["examples"]


def test_released_loop_with_counters_and_sequences_counts_each_event_once(
    tmp_path: Path,
) -> None:
    """The release has already counted the views and clicks of the impressions that still wait in its joiner."""
    extract_release("499ec90", tmp_path)
    job, impressions = trilith.Job(tmp_path / "loop.yaml"), tmp_path / "events" / "impressions"
    with job.serve() as loop:
        send_traffic(loop, 60, 90)
        until(lambda: len(records_of(impressions)) >= 90, "all impressions are logged")
    finish_loop(tmp_path, loop.progress.examples)

    views, clicks = (Counter(n % ITEMS for n in minutes) for minutes in (range(90), CLICKED))
    counts = item_counts(tmp_path / "stores" / "loop", tmp_path / "export")
    assert counts == {item: (views[item], clicks[item]) for item in range(ITEMS)}

    # One more request for each user logs that user's history.
    with job.serve() as loop:
        send_traffic(loop, 90, 90 + USERS)
        until(lambda: len(records_of(impressions)) >= 90 + USERS, "all impressions are logged")
    histories = {
        record["user"]: record["clicked as served"] for record in records_of(impressions)[90:]
    }
    assert histories == {
        user: [n % ITEMS for n in reversed(CLICKED) if n % USERS == user] for user in range(USERS)
    }


def test_packed_statistics_in_a_released_log_and_joiner_reach_the_examples(tmp_path: Path) -> None:
    served = extract_release("cf08d55", tmp_path)["statistics"]
    assert logged_statistics(tmp_path / "events" / "impressions") == served
    assert len(logged_statistics(tmp_path / "events" / "examples")) < len(served)
    result = run("join", tmp_path / "loop.yaml", "--to-end")
    assert result.exit_code == 0, result.output
    assert logged_statistics(tmp_path / "events" / "examples") == served
    resumed = run_train(tmp_path, "loop")
    assert (resumed["examples"], resumed["quarantined"]) == (len(served), 0)


def test_pending_labels_in_a_released_store_get_the_served_predictions(tmp_path: Path) -> None:
    expected = extract_release("cf08d55", tmp_path)["delayed"]
    verify(tmp_path / "stores" / "delayed")
    found = scores(tmp_path, "delayed", "ask.jsonl")
    assert found == pytest.approx(expected["probabilities"], abs=1e-6)
    resumed = run_train(tmp_path, "delayed", "--predictions", tmp_path / "served.csv")
    assert (resumed["examples_before"], resumed["examples"]) == (expected["examples"], RECORDED)
    assert resumed["quarantined"] == 0
    served = [float(row["probability"]) for row in rows(tmp_path / "served.csv")]
    assert served[: len(expected["waiting"])] == pytest.approx(expected["waiting"], abs=1e-6)
    verify(tmp_path / "stores" / "delayed")


@pytest.mark.parametrize(
    ("release", "name", "has_slates", "stacks"),
    [
        ("499ec90", "stateful", False, False),
        ("cf08d55", "delayed", False, True),
        ("cf08d55", "loop", True, False),
    ],
)
def test_released_store_resumes_with_its_original_training_defaults(
    release, name, has_slates, stacks, tmp_path
) -> None:
    extract_release(release, tmp_path)
    store, job = tmp_path / "stores" / name, tmp_path / f"{name}.yaml"
    before = description_in(store)
    assert before.recipe is None
    if name == "loop":
        assert run("join", job, "--to-end").exit_code == 0
    inferred = run_train(tmp_path, name)["recipe"]
    assert (bool(inferred["slates"]["value"]), inferred["stacking"]["value"]) == (
        has_slates,
        stacks,
    )
    assert recipe_in(store)["rules"]["limits_stacking"] is False
    assert run_train(tmp_path, name)["recipe"] == inferred
    trilith.load(job).save(tmp_path / "saved")
    for after in map(description_in, (store, tmp_path / "saved" / "store")):
        assert (after.features, after.dense.keys()) == (before.features, before.dense.keys())


def test_a_released_store_opens_without_its_job_file(tmp_path: Path) -> None:
    expected = extract_release("cf08d55", tmp_path)["delayed"]
    (tmp_path / "delayed.yaml").unlink()
    model = trilith.load(tmp_path / "stores" / "delayed")
    assert model.metrics["log_loss"] == expected["log_loss"]
    assert model.predict(tmp_path / "ask.jsonl") == pytest.approx(
        expected["probabilities"], abs=1e-6
    )


def test_a_store_that_was_resharded_before_its_migration_still_migrates(tmp_path: Path) -> None:
    expected = extract_release("499ec90", tmp_path)["stateful"]["probabilities"]
    store = tmp_path / "stores" / "stateful"
    result = admin("reshard", "--shards", 2, "--yes", "--target", store)
    assert result.exit_code == 0, result.output
    assert description_in(store).old_tables
    assert scores(tmp_path, "stateful", "ask.jsonl") == pytest.approx(expected, abs=1e-6)

    run_train(tmp_path, "stateful")
    assert not description_in(store).old_tables
    verify(store)


def test_a_migrated_store_rolls_back_to_a_checkpoint_of_its_release(tmp_path: Path) -> None:
    released = extract_release("499ec90", tmp_path)["stateful"]["probabilities"]
    expected = pytest.approx(released, abs=1e-6)
    store = tmp_path / "stores" / "stateful"
    old = CheckpointCatalog(open_location(str(store))).newest_intact()
    run_train(tmp_path, "stateful")
    assert scores(tmp_path, "stateful", "ask.jsonl") != expected

    # The archive's job has a fixed port, which may be in use.
    file = tmp_path / "stateful.yaml"
    keys = json.loads(file.read_text())
    keys["serve"]["listen"] = "127.0.0.1:0"
    file.write_text(json.dumps(keys))

    with serving(resolve_plan(load_job(file))) as job:
        job.target.pause("training")
        job.target.rollback(old.at.epoch, {}, dry_run=False)
        assert scores(tmp_path, "stateful", "ask.jsonl") == expected
    verify(store)
