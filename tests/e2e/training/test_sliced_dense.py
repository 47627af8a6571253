"""A job whose layers are sliced over its shards trains, resumes and serves as one with whole layers.

The tests lower the size from which variables are sliced, so that they can use small models.
"""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import pyarrow.parquet as pq
import pytest

from tests.cli.admin.commands import run as admin
from tests.cluster.fleet.local.operated import wait_for_replicas, wait_until_paused
from tests.cluster.recipes import run
from tests.conditions import until
from tests.e2e.exported import check_export
from tests.e2e.jobs import TORCH, write_job
from tests.e2e.served_models import background_requests, plan_of, source_of
from tests.e2e.serving import serving
from tests.e2e.shop import (
    BRAND,
    FEATURES,
    ITEM,
    PRICE,
    USER,
    open_job_store,
    records,
    shop_job,
    train,
)
from tests.released import test_data as released
from tests.released.archives import extract_release
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.dense import slices as dense_slices
from trilith.ps.dense.slices import parse_slice_key
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system

DEEP = {"kind": "deepfm", "dim": 4, "hidden": [8]}
ADAM = {"optimizer": {"kind": "adam"}}
ASKED = {"user_id": 1}, [{"item_id": item} for item in range(9)]
NEVER = 1 << 60


@pytest.fixture
def slice_from(monkeypatch):
    return lambda size: monkeypatch.setattr(dense_slices, "MIN_SLICED_SIZE", size)


def newest(store):
    location = open_location(str(store))
    return CheckpointReader(location, CheckpointCatalog(location).newest_intact())


def dense_in(store):
    """Return the weights and optimizer state of the newest checkpoint's whole variables."""
    return {
        name: (delta.weights.shape, delta.weights.tobytes(), delta.state.tobytes())
        for name, delta in newest(store).dense().items()
    }


def sliced_in(store):
    """Return the sliced variables of the newest checkpoint. Check that each is stored once, and in every shard."""
    reader = newest(store)
    keys = [reader.header(shard).dense for shard in range(len(reader.chains))]
    [sliced] = {
        frozenset(piece.name for piece in map(parse_slice_key, own) if piece) for own in keys
    }
    assert not any(sliced & own.keys() for own in keys)
    return sliced


def job_of(folder, store, count, shards, **changes):
    settings = {"model": DEEP, "dense": ADAM, "store": {"url": store}} | changes
    section = {"batch_size": 50, "shards": shards, "grain": "batch"}
    return shop_job(folder, records(count), train=section, **settings)


def served_dense(job):
    return {
        name: weights.tolist()
        for name, weights in open_job_store(job).read_replica(SystemClock()).read({}).dense.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("model", [DEEP, TORCH], ids=["deepfm", "torch"])
def test_restarts_and_resharding_change_no_weight(model, slice_from, tmp_path) -> None:
    if model is TORCH:
        pytest.importorskip("torch", reason="the extra torch is not installed")
    train(job := job_of(tmp_path, "whole", 400, 1, model=model))
    expected = served_dense(job)
    slice_from(16)
    for count, shards in ((100, 2), (200, 2), (300, 3)):
        train(job_of(tmp_path, "sliced", count, shards, model=model))
    result = admin("reshard", "--shards", 4, "--yes", "--target", tmp_path / "sliced")
    assert result.exit_code == 0, result.output
    train(job := job_of(tmp_path, "sliced", 400, 4, model=model))
    assert sliced_in(tmp_path / "sliced")
    assert dense_in(tmp_path / "sliced") == dense_in(tmp_path / "whole")
    assert served_dense(job) == expected


@pytest.mark.parametrize(
    ("before", "after", "threshold"),
    [
        ([USER, ITEM, PRICE], [BRAND, USER, ITEM, PRICE], 16),
        ([USER, ITEM, PRICE], [BRAND, USER, ITEM, PRICE], 100),
        ([BRAND, USER, ITEM, PRICE], [USER, ITEM, PRICE], 100),
    ],
    ids=["stays sliced", "grows above the threshold", "shrinks below the threshold"],
)
def test_first_layer_adapts_to_changed_features(
    before, after, threshold, slice_from, tmp_path
) -> None:
    found = []
    for store, size in (("whole", NEVER), ("sliced", threshold)):
        slice_from(size)
        train(job_of(tmp_path, store, 100, 2, features=before))
        layouts = [sliced_in(tmp_path / store)]
        job = job_of(tmp_path, store, 200, 2, features=after)
        before_training = served_dense(job)
        train(job)
        layouts.append(sliced_in(tmp_path / store))
        found.append((before_training, dense_in(tmp_path / store)))
    assert [bool(layout) for layout in layouts] == [
        threshold == 16 or BRAND in layout for layout in (before, after)
    ]
    assert found[0] == found[1]


def test_warm_start_copies_sharded_dense_weights_with_another_optimizer(
    slice_from, tmp_path
) -> None:
    for store, size in (("whole", NEVER), ("sliced", 16)):
        slice_from(size)
        train(job_of(tmp_path, f"first-{store}", 100, 2))
        other = {"init_from": {"store": f"first-{store}"}, "features": FEATURES[:-1]}
        train(job_of(tmp_path, store, 100, 3, dense={"optimizer": {"kind": "ftrl"}}, **other))
    assert sliced_in(tmp_path / "sliced")
    assert dense_in(tmp_path / "sliced") == dense_in(tmp_path / "whole")


@pytest.mark.parametrize("release", ["5e68cc3", "499ec90"])
def test_store_of_an_earlier_release_is_scored_and_shards_dense_weights(
    release, slice_from, tmp_path
) -> None:
    whole, sliced = tmp_path / "whole", tmp_path / "sliced"
    expected = extract_release(release, whole)["deepfm"]
    shutil.copytree(whole, sliced)
    released.run_train(whole, "deepfm")
    slice_from(16)
    scores = released.scores(sliced, "deepfm", "ask.jsonl")
    assert scores == pytest.approx(expected["probabilities"], abs=1e-6)
    released.run_train(sliced, "deepfm")
    released.verify(sliced / "stores" / "deepfm")
    assert sliced_in(sliced / "stores" / "deepfm")
    assert dense_in(sliced / "stores" / "deepfm") == dense_in(whole / "stores" / "deepfm")
    assert released.scores(sliced, "deepfm", "ask.jsonl") == (
        released.scores(whole, "deepfm", "ask.jsonl")
    )


def test_exports_and_inspection_show_whole_variables(slice_from, tmp_path) -> None:
    slice_from(16)
    job, store = job_of(tmp_path, "store", 1_500, 2), tmp_path / "store"
    check_export(job)
    weights, epoch = served_dense(job), open_job_store(job).manifest.at.epoch
    assert sliced_in(store) == {"mlp.0.weight"}

    result = admin("snapshot", "export", epoch, tmp_path / "pq", "--format", "parquet", "-t", store)
    assert result.exit_code == 0, result.output
    exported = {
        row["name"]: row for row in pq.read_table(tmp_path / "pq/dense.parquet").to_pylist()
    }
    assert exported.keys() == weights.keys()
    assert exported["mlp.0.weight"]["values"] == [x for row in weights["mlp.0.weight"] for x in row]

    assert admin("reshard", "--shards", 3, "--yes", "-t", store).exit_code == 0
    diff = json.loads(admin("diff", epoch, epoch + 1, "--json", "-t", store).stdout)
    assert {change["variable"]: change["how"] for change in diff["dense"]} == dict.fromkeys(
        weights, "same"
    )

    facts = json.loads(run("job", "validate", job, "--json").stdout)["dense"]
    assert sorted((variable["name"], variable["slices"]) for variable in facts) == [
        (name, 2 if name == "mlp.0.weight" else 1) for name in sorted(weights)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_job_reshards_and_rolls_back_with_and_without_sharded_dense_weights(
    shards, slice_from, tmp_path
) -> None:
    job = write_job(
        tmp_path,
        model=DEEP,
        source={"format": "synthetic", "records": 10**8},
        store={"url": "store"},
        train={"batch_size": 256, "grain": "batch", "shards": shards},
    )

    def respond():
        return client.predict(*ASKED).probabilities.tolist()

    def train_and_snapshot(name):
        before = respond()
        live.target.resume("training")
        until(lambda: respond() != before, "the model has changed")
        live.target.pause("training")
        wait_until_paused(live)
        epoch = live.target.create_snapshot(name).epoch
        wait_for_replicas(live)
        return epoch, respond()

    def roll_back(epoch, expected):
        live.target.rollback(epoch, {}, dry_run=False)
        until(lambda: respond() == expected, f"the replica serves checkpoint {epoch}")

    with (
        serving(resolve_plan(load_job(job))) as live,
        PredictClient(live.addresses, timeout_s=60.0) as client,
    ):
        unsliced = train_and_snapshot("unsliced")
    slice_from(16)
    with (
        serving(resolve_plan(load_job(job))) as live,
        PredictClient(live.addresses, timeout_s=60.0) as client,
    ):
        sliced = train_and_snapshot("sliced")
        roll_back(*unsliced)
        live.target.reshard(3, dry_run=False)
        wait_for_replicas(live)
        assert respond() == unsliced[1]
        train_and_snapshot("resharded")
        roll_back(*sliced)
        roll_back(*unsliced)
    assert sliced_in(tmp_path / "store")


def test_challenger_with_sharded_dense_weights_is_served_from_its_store(
    slice_from, tmp_path
) -> None:
    slice_from(16)
    source = source_of(tmp_path, "next", model=DEEP)
    section = {"batch_size": 256, "shards": 2}
    source = replace(source, text=json.dumps(json.loads(source.text) | {"train": section}))
    with LocalRun(plan_of(source, tmp_path), clock=SystemClock(), serve=False) as trainer:
        trainer.run()
    assert sliced_in(tmp_path / "store-next")
    own = plan_of(source_of(tmp_path, "own"), tmp_path)
    with serving(own) as live, background_requests(live.addresses) as answers:
        live.target.add_model(source, 0.5, new_columns=False)
        until(lambda: answers["next"], "the challenger responds")
