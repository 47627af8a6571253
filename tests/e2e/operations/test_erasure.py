"""A deleted ID leaves the files of a store and of a saved model, and no inspection or copy has it."""

import json
import pickle
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

import trilith
from tests.cli.admin.commands import run as ps_admin
from tests.conditions import until
from tests.e2e.operations.test_forget import list_as_deleted, train
from tests.e2e.retrieval.test_feed_operations import serving
from trilith.cluster.admin.offline import OfflineStore
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.fids import IDENTITY_MASK, value_identity
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.rows import ALL_BUCKETS
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.merging.erasure import RowFile
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.worker.accounting.state import WorkerState

pytestmark = pytest.mark.system

ADA, BOB = "ada@example.org", "bob@example.org"
USER = {"name": "user", "kind": "categorical", "keep_names": True}
ITEM = {"name": "item", "kind": "categorical"}
CITY = {"name": "city", "kind": "categorical", "attribute_of": "user"}
RANKER = {
    "label": {"column": "click"},
    "features": [
        USER,
        ITEM,
        CITY,
        {"name": "price", "kind": "numeric"},
        {"name": "recent", "kind": "history", "of": "item", "by": "user"},
        {"name": "both", "kind": "cross", "of": ["item", "user"]},
        {"name": "all", "kind": "cross", "of": ["item", "user", "city"]},
    ],
    "statistics": {"of": ["user", "item", "both"]},
    "pairs": {"of": [["item", "user"], ["user", "price"], ["city", "user"]]},
    "model": {"kind": "logistic"},
    "train": {"shards": 2, "metrics": {"group_by": ["user"]}},
}
JOBS = {
    "ranker": RANKER,
    "slates": {
        "label": {"column": "click"},
        "features": [USER, ITEM],
        "slates": {"column": "slate", "items": ["item"]},
        "statistics": "auto",
        "model": {"kind": "logistic"},
    },
    "recommender": {
        "features": [USER, ITEM],
        "model": {"kind": "recommender", "user": "user", "item": "item", "history": 8},
    },
}


def records(users, first=0):
    """Return the same events for each user, so that only rows with the user's ID depend on who is there."""
    return [
        {"user": user, "item": f"i{n % 12}", "city": "Oslo", "price": 1.5 * (n % 7), "click": n % 2}
        | {"slate": f"{n // 4} of {place}", "time": 1_700_000_000 + 10 * (n // 4) + place}
        for start in range(first, first + 24, 4)
        for place, user in enumerate(users)
        for n in range(start, start + 4)
    ]


def write_job(folder, keys, users):
    (folder / "data").mkdir(parents=True)
    pq.write_table(pa.Table.from_pylist(records(users)), folder / "data" / "1.parquet")
    job = {"job": "shop", "source": {"format": "parquet", "path": "data"}, "status_page": "off"}
    job |= {"store": {"url": "store"}, "event_time": {"column": "time"}}
    (folder / "job.yaml").write_text(yaml.safe_dump(job | keys))
    return folder / "job.yaml"


def train_with_history(folder, keys, users):
    """Return a store with several checkpoints, base snapshots, and the snapshot `old`."""
    job = write_job(folder, keys, users)
    old = train(job)
    OfflineStore.open(old.location.url).create_snapshot("old")
    for chain in old.manifest.shards:
        compact(old.location, chain, memory_bytes=1 << 20)
    pq.write_table(pa.Table.from_pylist(records(users, first=24)), folder / "data" / "2.parquet")
    train(job)
    return folder / "store"


def keys_in_files(store):
    """Return the table and key of each row in any file, even if a later file has removed the row."""
    location = open_location(str(store))
    inventory = CheckpointCatalog(location).take_inventory()
    files = [RowFile(*key, is_base=True) for key in inventory.bases]
    files += [RowFile(*key, is_base=False) for key in inventory.blocks]
    return {
        (table, key)
        for file in files
        for table, rows in file.read(location)
        for key in rows.fids.tolist()
    }


def readable_text(folder):
    """Return the contents of a folder's Parquet files, and the metrics in the manifests and snapshots of its store."""
    parts = [pq.read_table(file).to_pydict() for file in folder.rglob("*.parquet")]
    for identity in folder.rglob("store.identity"):
        catalog = CheckpointCatalog(open_location(str(identity.parent)))
        manifests = [catalog.read(checkpoint.at) for checkpoint in catalog.checkpoints()]
        manifests += [snapshot.manifest for snapshot in catalog.snapshots()]
        parts += [WorkerState.decode(each.worker).metrics for each in manifests if each.worker]
    return repr(parts)


def forget(target, user=ADA):
    result = ps_admin("forget", "user", user, "--yes", "--json", "-t", str(target))
    assert result.exit_code == 0, result.stderr
    return json.loads(result.stdout)


@pytest.mark.slow
@pytest.mark.parametrize("kind", JOBS)
def test_every_file_of_a_stopped_store_is_left_with_the_rows_of_the_other_users(tmp_path, kind):
    expected = keys_in_files(train_with_history(tmp_path / "other", JOBS[kind], [BOB]))
    store = train_with_history(tmp_path, JOBS[kind], [BOB, ADA])
    assert keys_in_files(store) > expected

    report = forget(store)

    assert report["is_complete"]
    assert not {"checkpoints", "snapshots"} & {entry["kind"] for entry in report["remaining"]}
    assert keys_in_files(store) == expected
    text = readable_text(store)
    assert (ADA in text, BOB in text) == (False, kind == "ranker")
    assert ps_admin("verify", "-t", str(store)).exit_code == 0
    assert trilith.load(store, checkpoint="old").metrics


@pytest.mark.parametrize("kind", JOBS)
def test_copies_lack_an_id_that_the_store_has_only_listed(tmp_path, kind):
    expected = keys_in_files(train_with_history(tmp_path / "other", JOBS[kind], [BOB]))
    store = train_with_history(tmp_path, JOBS[kind], [BOB, ADA])
    list_as_deleted(store, "user", ADA)
    copies = tmp_path / "copies"

    assert ps_admin("export", "old", str(copies / "snapshot"), "-t", str(store)).exit_code == 0
    trilith.load(store, checkpoint="old").save(copies / "saved")
    OfflineStore.open(str(store)).export_parquet("old", str(copies / "rows"), on_progress=print)

    assert keys_in_files(copies / "snapshot") == keys_in_files(copies / "saved" / "store")
    assert keys_in_files(copies / "snapshot") <= expected
    exported = [pq.read_table(file) for file in (copies / "rows").glob("[rs]*.parquet")]
    fids = {fid for table in exported for fid in table["fid"].to_pylist()}
    assert fids <= {key for _, key in expected}
    text = readable_text(copies)
    assert (ADA in text, BOB in text) == (False, True)


def test_inspection_of_an_old_checkpoint_applies_the_list(tmp_path):
    store = train_with_history(tmp_path, RANKER, [BOB, ADA])
    offline = OfflineStore.open(str(store))

    def inspect():
        [slot] = offline.inspect_slot("user", None, 10, at="old")
        arguments = "inspect", "fid", f"user:{ADA}", "--at", "old", "-t", str(store)
        newest = str(offline.manifest(None).at.epoch)
        tables = offline.diff("old", newest, on_progress=print).tables
        names = next(table.rows_before for table in tables if table.table == "@names")
        return {row.name for row in slot.examples}, "views" in ps_admin(*arguments).stdout, names

    assert inspect() == ({ADA, BOB}, True, 2)
    list_as_deleted(store, "user", ADA)
    assert inspect() == ({BOB}, False, 1)


def fit(users):
    features = {"user": "categorical", "item": "categorical"}
    model = trilith.Model(
        label="click", time="time", features=features, metrics={"group_by": ["user"]}
    )
    return model.fit(records(users))


@pytest.mark.parametrize("target", ["", "store"])
def test_a_saved_model_loses_the_id_and_keeps_the_others(tmp_path, target):
    fit([BOB]).save(tmp_path / "other")
    fit([BOB, ADA]).save(saved := tmp_path / "saved")

    assert forget(saved / target)["is_complete"]

    text = readable_text(saved)
    assert (ADA in text, BOB in text) == (False, True)
    assert keys_in_files(saved / "store") == keys_in_files(tmp_path / "other" / "store")
    loaded = trilith.load(saved)
    assert loaded.embeddings("user")["id"].to_pylist() == [BOB]
    loaded.save(saved)  # the rewritten file still belongs to save()


def test_a_model_that_is_saved_over_a_deletion_does_not_bring_the_id_back(tmp_path):
    model = fit([BOB, ADA])
    model.save(tmp_path)
    forget(tmp_path)
    erased = keys_in_files(tmp_path / "store")

    model.save(tmp_path)

    assert ADA not in readable_text(tmp_path)
    assert keys_in_files(tmp_path / "store") == erased


def test_a_loaded_model_drops_an_id_that_the_saved_files_still_have(tmp_path):
    fit([BOB, ADA]).save(tmp_path / "saved")
    list_as_deleted(tmp_path / "saved" / "store", "user", ADA)

    model = trilith.load(tmp_path / "saved")
    model.save(tmp_path / "copy")

    assert ADA not in readable_text(tmp_path / "copy") + model.report()
    assert ADA.encode() not in pickle.dumps(model)


def test_fit_keeps_the_deletions_and_withdrawals_of_a_loaded_model(tmp_path):
    model = trilith.Model("recommender", user="user", item="item").fit(records([BOB, ADA]))
    model.withdraw_items("i3")
    model.save(tmp_path / "saved")
    forget(tmp_path / "saved")

    model = trilith.load(tmp_path / "saved").fit(records([BOB, ADA]))
    model.save(tmp_path / "copy")

    assert ADA not in readable_text(tmp_path / "copy")
    assert keys_in_files(tmp_path / "copy" / "store") == keys_in_files(tmp_path / "saved" / "store")
    assert {*model.recommend("stranger", k=20).items} == {f"i{n}" for n in range(12)} - {"i3"}


def test_a_file_of_the_user_is_not_rewritten(tmp_path):
    train(write_job(tmp_path, JOBS["recommender"], [BOB, ADA]))
    (tmp_path / "ids").mkdir()
    pq.write_table(pa.table({"id": [ADA]}), tmp_path / "ids" / "user.parquet")
    forget(tmp_path / "store")
    assert ADA in readable_text(tmp_path / "ids")


def test_a_deletion_fails_if_a_damaged_file_may_hold_the_id(tmp_path):
    store = train_with_history(tmp_path, JOBS["recommender"], [BOB, ADA])
    [base] = store.rglob("*.base")
    base.write_bytes(base.read_bytes()[:-9])

    result = ps_admin("forget", "user", ADA, "--yes", "-t", str(store))
    assert result.exit_code != 0
    assert base.name in result.stderr

    base.unlink()
    assert forget(store)["is_complete"]


def test_a_deletion_that_is_interrupted_at_any_file_can_be_repeated(tmp_path, monkeypatch):
    expected = keys_in_files(train_with_history(tmp_path / "other", JOBS["recommender"], [BOB]))
    store = train_with_history(tmp_path, JOBS["recommender"], [BOB, ADA])
    erase = RowFile.erase

    def erase_one_file(*arguments):
        sizes = [path.stat().st_size for path in sorted(store.rglob("e0*"))]
        erase(*arguments)
        if sizes != [path.stat().st_size for path in sorted(store.rglob("e0*"))]:
            raise InterruptedError

    monkeypatch.setattr(RowFile, "erase", erase_one_file)
    attempts = 0
    while keys_in_files(store) != expected:
        attempts += 1
        with pytest.raises(InterruptedError):
            OfflineStore.open(str(store)).forget("user", [ADA])
        assert ps_admin("verify", "-t", str(store)).exit_code == 0
    assert attempts > 2


def test_a_deletion_imports_no_code_of_the_model(tmp_path):
    (tmp_path / "erasure_columns.py").write_text("def doubled(price):\n    return 2 * price\n")
    computed = {"double": {"function": "erasure_columns:doubled", "of": {"price": "number"}}}
    features = [USER, ITEM, CITY, {"name": "double", "kind": "numeric"}]
    keys = {"label": {"column": "click"}, "computed": computed, "features": features, "pairs": {}}
    train(write_job(tmp_path, keys | {"model": {"kind": "logistic"}}, [BOB, ADA]))
    (tmp_path / "erasure_columns.py").unlink()
    sys.modules.pop("erasure_columns", None)

    assert forget(tmp_path / "store")["is_complete"]
    assert sum(table == "@attributes" for table, _ in keys_in_files(tmp_path / "store")) == 1


def newest_keys(store):
    offline = OfflineStore.open(str(store))
    tables = CheckpointReader(offline.location, offline.manifest(None)).read_rows(*ALL_BUCKETS)
    return {(table, key) for table, rows in tables.items() for key in rows.fids.tolist()}


@pytest.mark.parametrize("kind", ["ranker", "slates"])
def test_a_job_purges_the_crosses_and_pairs_of_a_listed_id(tmp_path, kind):
    train(write_job(tmp_path / "other", JOBS[kind], [BOB]))
    train(job := write_job(tmp_path, JOBS[kind], [BOB, ADA]))
    list_as_deleted(tmp_path / "store", "user", ADA)
    train(job)
    assert newest_keys(tmp_path / "store") == newest_keys(tmp_path / "other" / "store")


def test_a_job_purges_a_feature_that_it_no_longer_has(tmp_path):
    keys = {"label": {"column": "click"}, "model": {"kind": "logistic"}}
    noise = {"name": "noise", "kind": "categorical", "column": "user"}
    train(job := write_job(tmp_path, keys | {"features": [USER, ITEM, noise]}, [BOB, ADA]))
    job.write_text(yaml.safe_dump(yaml.safe_load(job.read_text()) | {"features": [USER, ITEM]}))
    list_as_deleted(tmp_path / "store", "user", ADA)
    train(job, accepts_change=True)
    identities = [key & IDENTITY_MASK for _, key in newest_keys(tmp_path / "store")]
    assert [identities.count(value_identity(user)) for user in (ADA, BOB)] == [0, 3]


def test_a_job_that_serves_a_saved_model_erases_its_ids_and_its_own_metrics(tmp_path):
    fit([BOB, ADA]).save(tmp_path)
    with serving(resolve_plan(load_job(tmp_path / "job.yaml"), follow=True)) as run:
        until(lambda: ADA in run.metrics.groups("user"), "the job has the saved metrics")
        until(lambda: run.target.forget("user", [ADA]).is_complete, "the deletion is complete")
        assert {*run.metrics.groups("user")} == {BOB, "(other)"}
    assert ADA not in readable_text(tmp_path / "ids")
    assert trilith.load(tmp_path).embeddings("user")["id"].to_pylist() == [BOB]
