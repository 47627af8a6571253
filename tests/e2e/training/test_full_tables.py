"""A full table evicts by default, and survives every operation on its job."""

from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from typer.testing import CliRunner

import trilith
from tests.cluster.fleet import running
from tests.cluster.fleet.counting import ITEM_SLOT, Occurrences, counts, newest
from tests.more import extra_cases
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.recipe import resolve
from trilith.model.fids import make_fid
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.serving.client import PredictClient

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore:the model has reached its memory limit"),
    pytest.mark.filterwarnings("ignore:the metrics are unreliable"),
]

RECORDS = 4_000
ITEMS = 20
FEATURES = [
    {"name": "user", "kind": "categorical", "slot": 1},
    {"name": "item", "kind": "categorical", "slot": ITEM_SLOT},
]


@pytest.fixture(autouse=True)
def _log(tmp_path, monkeypatch):
    """Write a log in which each user occurs once, and the items recur."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    log = {
        "user": np.arange(RECORDS),
        "item": rng.integers(ITEMS, size=RECORDS),
        "click": rng.integers(2, size=RECORDS),
    }
    pq.write_table(pa.table(log), "log.parquet")


def train(records, *, name="job", fails=False, **keys):
    """Train for this many more records, and return the output."""
    job = {
        "job": name,
        "source": {"format": "parquet", "path": "log.parquet", "shuffle": False},
        "label": {"column": "click"},
        "features": FEATURES,
        "model": {"kind": "fm", "dim": 4},
        "store": {"url": name},
        "admin": "off",
        "status_page": "off",
    }
    Path(f"{name}.yaml").write_text(yaml.safe_dump(job | keys))
    arguments = ["train", f"{name}.yaml", "--plain", "--max-examples", str(records)]
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert bool(result.exit_code) == fails, result.output
    return " ".join(result.output.split())


def stored_tables(name="job"):
    """Return the embedding table of each shard of the newest checkpoint."""
    location = open_location(name)
    manifest = CheckpointCatalog(location).newest_intact()
    specs = resolve_plan(load_job(Path(f"{name}.yaml"))).shard_specs(len(manifest.shards))
    return [shard.table("default") for shard in restore_shards(location, manifest, specs)]


def stored_ids(name="job"):
    return {fid for table in stored_tables(name) for fid in table.export().fids.tolist()}


def capacity(rows, **keys):
    return {"default": {"capacity_rows": rows, **keys}}


ALL_ITEMS = {int(make_fid(ITEM_SLOT, item)) for item in range(ITEMS)}


@pytest.mark.parametrize(
    ("keys", "rows"),
    [
        ({"tables": capacity(600)}, 600),
        ({"tables": capacity(600), "train": {"shards": 3}}, 600),
        ({"tables": capacity(90)}, 90),
        ({"tables": capacity(90), "train": {"shards": 3}}, 90),
        ({"tables": capacity(90), "name": "next", "init_from": {"store": "job"}}, 90),
    ],
    ids=["restart", "reshard", "lower capacity", "both", "warm start"],
)
def test_a_full_table_keeps_its_recurring_ids_after_a_change(keys, rows):
    train(2_000, tables=capacity(600))

    train(3_000, **keys)

    ids = stored_ids(keys.get("name", "job"))
    assert len(ids) == rows
    assert ids >= ALL_ITEMS


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_only_new_models_evict_by_default(monkeypatch, is_from_earlier_release):
    with monkeypatch.context() as earlier_release:
        if is_from_earlier_release:
            recipe_type = resolve.ModelRecipe
            earlier_release.setattr(
                resolve,
                "ModelRecipe",
                lambda *values, **keys: msgspec.structs.replace(
                    recipe_type(*values, **keys), evicts=False
                ),
            )
        train(100)

    train(2_000, train={"memory": "20KiB"})

    [table] = stored_tables()
    assert (table.stats().rows_evicted == 0) == is_from_earlier_release
    assert (table.stats().occurrences_refused > 0) == is_from_earlier_release


def test_a_capacity_is_an_error_if_the_job_refuses_new_ids():
    assert "is full" in train(2_000, tables=capacity(600), train={"on_full": "refuse"}, fails=True)


@pytest.mark.parametrize("limit", [{"memory": "20KiB"}, {"tables": capacity(300)}])
def test_a_full_table_keeps_frozen_imports_that_never_occur(limit):
    vectors = np.random.default_rng(0).normal(0, 0.3, (200, 4)).astype(np.float32)
    pq.write_table(pa.table({"id": range(200), "embedding": [*vectors]}), "items.parquet")
    model = trilith.Model(
        model={"kind": "fm", "dim": 4},
        label="click",
        features=[FEATURES[0], FEATURES[1] | {"learning_rate": 0}],
        init_from={"embeddings": {"item": "items.parquet"}},
        batch_size=32,
        **limit,
    )

    model.fit(pq.read_table("log.parquet"))

    kept = model.embeddings("item").sort_by("id")
    assert kept["embedding"].to_pylist() == vectors.tolist()
    assert len(model.embeddings("user")) < 200


@pytest.mark.parametrize("limit", [{"memory": "200KiB"}, {"tables": capacity(300)}])
def test_a_full_table_keeps_the_items_that_only_a_catalog_update_can_add(limit):
    options = {"kind": "recommender", "user": "user", "item": "item", "catalog_only": True}
    model = trilith.Model(options, batch_size=64, **limit)
    model.fit({"user": [None] * 100, "item": range(100)})

    model.partial_fit(pq.read_table("log.parquet", columns=["user", "item"])[:1_500])

    assert len(model.embeddings("user")) < 500
    assert {item.state for item in model.get_items([*range(100)])} == {"available"}


def test_the_attributes_of_users_do_not_evict_those_of_a_catalog():
    features = [
        {"name": "price", "kind": "numeric", "attribute_of": "item"},
        {"name": "age", "kind": "categorical", "attribute_of": "user"},
    ]
    feed = {"user": "user", "item": "item", "catalog_only": True}
    model = trilith.Model(
        "logistic", label="click", candidates=feed, features=features, batch_size=64, memory="1MiB"
    )
    nothing = [None] * 100
    catalog = {"item": range(100), "price": [9.0] * 100}
    model.fit(catalog | {"user": nothing, "age": nothing, "click": nothing})

    events = pq.read_table("log.parquet").append_column("age", pa.array(np.arange(RECORDS) % 3))
    model.partial_fit(events.append_column("price", pa.nulls(RECORDS, pa.float64())))

    [shard] = model._fitted.engine.shards
    assert shard.table("@attributes").counter().rows_evicted > 1_000
    assert {item.attributes.get("price") for item in model.get_items([*range(100)])} == {9.0}


@pytest.mark.parametrize("items", [10, RECORDS])
def test_a_job_warns_if_its_catalog_loses_attributes(items):
    numbers = np.arange(RECORDS)
    is_event = numbers % 2 == 1
    log = {
        "user": pa.array(numbers, mask=~is_event),
        "item": numbers // 2 % items,
        "price": numbers,
    }
    pq.write_table(pa.table(log), "log.parquet")

    output = train(
        RECORDS,
        label=None,
        event_time={"records_per_s": 1},
        model={"kind": "recommender", "user": "user", "item": "item", "catalog_only": True},
        features=[*FEATURES, {"name": "price", "kind": "numeric", "attribute_of": "item"}],
        train={"memory": "200KiB", "batch_size": 64},
    )

    assert ("attributes of the catalog's items" in output) == (items == RECORDS)


def test_a_full_shard_keeps_the_attributes_that_training_only_reads():
    records = 20_000
    numbers = np.arange(records)
    is_popular = numbers % 4 == 0
    # The popular item has its price only in its first record. All other items occur once.
    has_price = ~is_popular | (numbers == 0)
    log = {
        "item": np.where(is_popular, 0, numbers),
        "price": pa.array(np.where(is_popular, 9.0, numbers % 3), mask=~has_price),
        "click": is_popular,
        "time": 1_700_000_000 + numbers,
    }
    price = {"name": "price", "kind": "numeric", "attribute_of": "item"}
    model = trilith.Model(
        "fm",
        label="click",
        time="time",
        features=[FEATURES[1], price],
        memory="400KiB",
        batch_size=32,
    )

    model.fit(pa.table(log))

    assert len(model.embeddings("item")) < records / 4
    assert model.predict_one({"item": 0}) == model.predict_one({"item": 0, "price": 9.0})


@pytest.mark.parametrize("fleet", ["local", *extra_cases(["ray"])])
def test_a_running_job_with_a_full_table_fails_over_reshards_and_rolls_back(
    tmp_path, request, fleet
):
    if fleet == "local":
        started = running.running_locally(tmp_path, tables=capacity(600))
    else:
        cluster = request.getfixturevalue("cluster")
        started = running.running_on_cluster(tmp_path, cluster, tables=capacity(600))

    with started as job:
        job.until("it evicts", lambda: job.target.tables()[0].rows_evicted > 600)
        job.target.failover(0)
        job.learn()
        job.target.reshard(3, dry_run=False)
        point = job.target.create_snapshot("resharded")
        job.learn()
        job.target.rollback(point.epoch, {}, dry_run=False)
        job.learn()
        job.until("it serves", lambda: any(each.ready for each in job.target.status().replicas))
        status = job.target.status()
        assert "memory" not in [problem.kind for problem in status.problems]
        with PredictClient(status.replicas[0].address, timeout_s=60) as client:
            client.predict({"user_id": 1}, [{"item_id": 1}])
        job.stop()

    manifest = newest(tmp_path)
    found = counts(tmp_path, job.plan, manifest)
    expected = Occurrences(job.plan).up_to(manifest.positions)
    # `found` lacks an ID that was evicted between its pull and its push, because its new row has counted nothing.
    shards = restore_shards(open_location("kept"), manifest, job.plan.shard_specs(3))
    assert [len(shard.table("default")) for shard in shards] == [200, 200, 200]
    assert all(count <= expected[fid] for fid, count in found.items())
    # The most frequent IDs were never evicted, so they have counted every occurrence.
    assert all(found[fid] == count for fid, count in expected.most_common(5))
