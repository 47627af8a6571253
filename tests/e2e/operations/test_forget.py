"""A deleted user's rows leave every table and reader, and do not return."""

import json
import threading
from copy import deepcopy

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

import trilith
from tests.cli.admin.commands import run as ps_admin
from tests.conditions import until
from tests.e2e.retrieval.test_feed_operations import serving, shop_of
from trilith.base.clock import SystemClock
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.offline.changes import hold_lease
from trilith.cluster.fleet.local.run import LocalRun
from trilith.engine.storing import restore_engine
from trilith.job import load_job
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.planner import resolve_plan
from trilith.model.fids import STRANGER_SALT, make_fid, value_identity
from trilith.ps.shard.shard import Shard
from trilith.ps.store.formats.rows import ALL_BUCKETS
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.records.deletions import read_deletions, write_deletions
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.table.eviction import Evictor
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system

ADA = "ada-" + "long" * 20
USER = {"name": "user", "kind": "categorical", "column": "user_id", "keep_names": True}
ITEM = {"name": "item", "kind": "categorical"}
JOBS = {
    "ranker": {
        "label": {"column": "click"},
        "features": [
            USER,
            ITEM,
            {"name": "city", "kind": "categorical", "attribute_of": "user"},
            {"name": "recent", "kind": "history", "of": "item", "by": "user"},
        ],
        "statistics": {"of": ["user", "item"]},
        "pairs": {"of": [["item", "city"]]},
        "model": {"kind": "logistic"},
    },
    "recommender": {
        "features": [USER, ITEM],
        "model": {"kind": "recommender", "user": "user", "item": "item", "history": 8}
        | {"event": "type", "weights": {"view": 1, "dislike": -1}},
    },
}


def write_job(folder, kind, users):
    records = [
        {"user_id": user, "item": f"i{n}", "city": "Oslo", "click": n % 2}
        | {"type": "view" if n % 5 else "dislike", "event_ts_us": (1_700_000_000 + n) * 10**6}
        for n in range(30)
        for user in users
    ]
    (folder / "data").mkdir(parents=True)
    pq.write_table(pa.Table.from_pylist(records), folder / "data" / "1.parquet")
    job = {"job": "shop", "source": {"format": "parquet", "path": "data"}, "status_page": "off"}
    job |= {"store": {"url": "store", "keep": {"age": "7d"}}, "train": {"shards": 2}}
    job |= {"event_time": {"column": "event_ts_us", "unit": "us"}}
    (folder / "job.yaml").write_text(yaml.safe_dump(job | JOBS[kind]))
    return folder / "job.yaml"


def train(job, **resume):
    plan = resolve_plan(load_job(job))
    with LocalRun(plan, clock=SystemClock(), serve=False, resume_from=ResumeSpec(**resume)) as run:
        run.run(threading.Event())
    return open_checkpoint(plan, plan.store_url, None, print)


def user_keys(checkpoint):
    """Return the tables and keys of all rows that a checkpoint's files have in the users' slot."""
    slot = checkpoint.spec.examples.features.features[0].slot
    tables = CheckpointReader(checkpoint.location, checkpoint.manifest).read_rows(*ALL_BUCKETS)
    return {
        (t, key) for t, rows in tables.items() for key in rows.fids.tolist() if key >> 48 == slot
    }


def list_as_deleted(store, column, value):
    """Add an ID to a store's list without erasing it, as a job does that stops before its purge."""
    location = open_location(str(store))
    added = {column: np.array([value_identity(value)], np.uint64)}
    with hold_lease(location, "test") as lease:
        write_deletions(location, read_deletions(location).with_ids(added), lease.fencing_token)


def is_served(replica, table, key):
    return not replica.read({table: np.array([key], np.uint64)}).unknown[table]


@pytest.mark.parametrize(
    ("kind", "tables"),
    [
        ("ranker", {"@histories", "@attributes", "@statistics", "@pairs", "@names-2"}),
        ("recommender", {"@users", "@seen", "@names-2"}),
    ],
)
def test_a_store_keeps_the_rows_of_a_model_that_never_saw_the_user(tmp_path, kind, tables):
    expected = user_keys(train(write_job(tmp_path / "other", kind, ["bob", "7"])))
    job, store = write_job(tmp_path, kind, [ADA, "bob", "7"]), str(tmp_path / "store")
    old = train(job)
    before = user_keys(old)
    assert tables <= {table for table, _ in before - expected}

    for arguments, code in (("user bob", 4), ("user bob --dry-run", 0), ("usr bob --yes", 2)):
        assert ps_admin("forget", *arguments.split(), "-t", store).exit_code == code
    report = json.loads(ps_admin("forget", "user", ADA, "--yes", "--json", "-t", store).stdout)
    assert (report["ids"], report["is_complete"]) == (1, True)
    assert {e["kind"] for e in report["remaining"]} == {
        "streams",
        "crosses",
        "aggregates",
        "models",
    }
    assert user_keys(old) == expected
    [listing] = (tmp_path / "store" / "deletions").iterdir()
    assert b"ada" not in listing.read_bytes()

    epoch, copy, exported = old.manifest.at.epoch, str(tmp_path / "copy"), tmp_path / "exported"
    assert ps_admin("export", str(epoch), copy, "-t", store).exit_code == 0
    replica = open_checkpoint(old.spec, copy, None, print).read_replica(SystemClock())
    assert {row for row in before if is_served(replica, *row)} == expected
    engine = restore_engine(old, SystemClock())
    engine.purge_deleted_ids()
    shards = engine.shards
    assert {(t, k) for t, k in before if any(s.table(t).inspect(k) for s in shards)} == expected
    ps_admin("export", str(epoch), str(exported), "--format", "parquet", "-t", store)
    text = str([pq.read_table(file).to_pydict() for file in exported.rglob("*.parquet")])
    assert ("bob" in text, ADA in text) == (True, False)

    assert user_keys(train(job)) == expected
    earlier = pq.read_table(tmp_path / "data" / "1.parquet").to_pylist()
    later = [row | {"event_ts_us": row["event_ts_us"] + 30 * 10**6} for row in earlier[3:]]
    pq.write_table(pa.Table.from_pylist(later), tmp_path / "data" / "2.parquet")
    resumed = train(job, epoch=epoch)
    assert user_keys(resumed) == expected
    assert restore_engine(resumed, SystemClock()).ledger.counters.passed_over == 29


@pytest.mark.slow
def test_a_feed_forgets_during_a_pause_and_through_a_rollback(tmp_path):
    with shop_of(tmp_path, train={"shards": 2}) as shop:
        target, replica = shop.run.target, shop.run.fleet.replica_processes[0].replica
        slot = shop.run.coordinator.plan.examples.features.features[0].slot

        def known_users():
            users = 0, 1, STRANGER_SALT  # the last one replaces 0 in predictions
            return [user for user in users if is_served(replica, "@views", make_fid(slot, user))]

        shop.show()
        old = target.create_snapshot("old")
        shop.show()
        target.pause("publishing")
        until(lambda: replica.held_at, "the replica serves a checkpoint")
        assert known_users() == [0, 1]
        for feature, ids, message in (("item", ["1"], "withdraw"), ("user", [""], "missing")):
            response = shop.web.send_unchecked("/v1/forget", {"feature": feature, "ids": ids})
            assert (response.status, message in str(response.body)) == (400, True)
        request = {"feature": "user", "ids": [0]}
        until(lambda: shop.post("/v1/forget", request)["is_complete"], "the deletion is complete")
        assert known_users() == [1]
        with AdminClient(shop.run.admin_address) as admin:
            report = admin.forget("user", ["1"], dry_run=True)
        remaining = {e.what: e.retention_s for e in report.remaining}
        assert (remaining["snapshot old"], remaining["the event log"]) == (None, 7 * 86_400)
        target.resume("publishing")
        target.rollback(old.epoch, {}, dry_run=False)
        shop.show()
        shop.published()
        assert known_users() == [1]


@pytest.mark.parametrize("kind", JOBS)
def test_copies_of_a_model_never_train_on_the_user(tmp_path, kind):
    job, store = write_job(tmp_path, kind, [ADA, "bob"]), str(tmp_path / "store")
    train(job)
    assert ps_admin("forget", "user", ADA, "--yes", "-t", store).exit_code == 0
    deepcopy(trilith.load(store)).save(copy := tmp_path / "copy")
    model = trilith.load(copy)
    records = pq.read_table(tmp_path / "data" / "1.parquet").to_pylist()[-4:]
    model.partial_fit(records)
    model.partial_fit(records[:1])
    for record in records:
        model.learn_one(record)
    model.save(copy)
    successor = write_job(tmp_path / "next", kind, [ADA, "bob"])
    successor.write_text(successor.read_text() + yaml.safe_dump({"init_from": {"store": store}}))
    started, purged = train(successor), train(job)
    saved = open_checkpoint(purged.spec, str(copy / "store"), None, print)
    assert user_keys(saved) == user_keys(started) == user_keys(purged)
    assert restore_engine(saved, SystemClock()).ledger.counters.passed_over == 5
    ledger = restore_engine(started, SystemClock()).ledger
    assert ledger.outcomes["of deleted IDs"] == ledger.counters.passed_over > 0


def test_a_purge_tries_only_the_items_that_a_guests_history_lists(tmp_path, monkeypatch):
    kind = {"kind": "recommender", "user": "user", "item": "item", "guest": "guest"}
    model = trilith.Model(kind, features=dict.fromkeys(("user", "item", "guest"), "categorical"))
    records = [{"user": "bob", "guest": None, "item": n} for n in range(300)]
    records += [{"user": None, "guest": guest, "item": n} for guest in "ab" for n in range(5)]
    model.partial_fit(records)
    model.partial_fit([{"user": "bob", "guest": "b", "item": 0}])
    model.save(tmp_path)
    tried, remove = [], Shard.remove
    monkeypatch.setattr(Shard, "remove", lambda *call: (tried.append(len(call[2])), remove(*call)))

    def pairs_without(guest):
        list_as_deleted(tmp_path / "store", "guest", guest)
        [shard] = deepcopy(trilith.load(tmp_path))._fitted.engine.shards
        return len(shard.table("@seen")), len(shard.table("@trails"))

    assert pairs_without("a") == (305, 5)
    assert sum(tried) < 20
    assert pairs_without("b") == (300, 0)  # the login has emptied this history


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("loss", ["evicted", "refused"])
def test_a_purge_finds_the_items_of_a_user_whose_history_is_lost(tmp_path, loss, is_erased):
    model = trilith.Model("recommender", user="user", item="item")
    model.partial_fit([{"user": "ada", "item": 0}])
    [shard] = model._fitted.engine.shards
    histories = shard.table("@users")
    histories.rows.is_closed = loss == "refused"
    model.partial_fit([{"user": "bob", "item": n} for n in range(5)])
    if loss == "evicted":
        Evictor(histories, max_rows=0).after_push()
    assert (len(histories), len(shard.table("@seen"))) == (int(loss == "refused"), 6)
    model.save(tmp_path)

    if is_erased:
        ps_admin("forget", "user", "bob", "--yes", "-t", str(tmp_path))
    else:
        list_as_deleted(tmp_path / "store", "user", "bob")

    [shard] = deepcopy(trilith.load(tmp_path))._fitted.engine.shards
    assert len(shard.table("@seen")) == 1


def test_a_job_that_resumes_another_store_knows_that_histories_were_evicted(tmp_path):
    def evicted_histories(job):
        checkpoint = train(job)
        shards = restore_shards(
            checkpoint.location, checkpoint.manifest, checkpoint.spec.shards, shards=2
        )
        return sum(shard.table("@users").counter().rows_evicted for shard in shards)

    job = write_job(tmp_path, "recommender", [f"user {n}" for n in range(100)])
    keys = yaml.safe_load(job.read_text())
    job.write_text(
        yaml.safe_dump(keys | {"train": {"shards": 2, "memory": "2KiB", "batch_size": 16}})
    )
    evicted = evicted_histories(job)

    keys |= {"store": {"url": "next"}, "init_from": {"store": "store", "resume": True}}
    job.write_text(yaml.safe_dump(keys))
    assert evicted_histories(job) == evicted > 0


@pytest.mark.slow
def test_serving_processes_ignore_the_pair_counts_of_a_deleted_user_during_a_pause(tmp_path):
    job = write_job(tmp_path, "ranker", [ADA, "bob"])
    keys = {"features": [USER, ITEM, {"name": "both", "kind": "cross", "of": ["user", "item"]}]}
    keys |= {"pairs": {}, "serve": {"listen": "127.0.0.1:0", "processes": 2}}
    job.write_text(yaml.safe_dump(yaml.safe_load(job.read_text()) | keys))
    train(job)
    with serving(resolve_plan(load_job(job), follow=True)) as run:
        [process] = run.fleet.replica_processes
        run.target.pause("publishing")
        until(lambda: process.replica.held_at, "the replica serves a checkpoint")
        with PredictClient(process.address) as client:

            def predict(user):
                return client.predict({"user_id": user}, [{"item": "i1"}]).probabilities[0]

            assert predict(ADA) != predict("stranger")
            run.target.forget("user", [ADA])
            until(lambda: predict(ADA) == predict("stranger"), "the user is a stranger")
            assert predict("bob") != predict("stranger")
