"""trilith.ChangeReader and ps-admin export --since. tests/properties has the test on a running job."""

import doctest
import gc
import json
import shutil
from contextlib import closing
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.cli.admin.commands import run as ps_admin
from tests.cluster.admin.consumer import Consumer, restored_rows
from tests.cluster.admin.stores import SmallJob
from tests.conditions import until
from tests.ps.store.conftest import s3_bucket, s3_environment  # noqa: F401
from tests.ps.store.models import specs
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.admin.offline.change_resume import SCHEDULES
from trilith.model.fids import value_identity
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.base_reader import BaseReader
from trilith.ps.store.lifecycle.snapshots import create_snapshot, delete_snapshot
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.names import LAST_GOOD, block_name, manifest_name
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.ps.store.records.deletions import read_deletions, write_deletions
from trilith.ps.store.records.verdict import GuardVerdict, accept_verdict, write_verdict
from trilith.ps.store.removals.skips import NO_SKIPS, write_skip_history

pytestmark = pytest.mark.system

ADA, BOB = "ada@example.org", "bob@example.org"


class Following:
    """A small job with a TTL and several tables, and a consumer that has read its first checkpoint."""

    def __init__(self, store):
        self.store = store
        self.job = SmallJob(store)
        self.location = self.job.location
        self.first = self.job.train_and_checkpoint()
        self.reader = trilith.ChangeReader(store)
        self.consumer = Consumer("factors")  # the tables of this job share their fids
        self.poll(self.first)

    def poll(self, manifest):
        """Apply the changes, check that they lead to a checkpoint, and return them."""
        changes = self.reader.read(self.consumer.version)
        self.consumer.apply(changes)
        assert changes.model_version == manifest.at.epoch
        assert self.consumer.rows == restored_rows(self.location, manifest, specs(2), "factors")
        return changes


@pytest.fixture
def following(tmp_path):
    following = Following(tmp_path / "store")
    yield following
    following.job.close()


def test_the_example_in_the_docstring_runs():
    example = doctest.DocTestParser().get_doctest(
        trilith.ChangeReader.__doc__, {"trilith": trilith}, "ChangeReader", None, None
    )
    assert doctest.DocTestRunner(verbose=False).run(example).failed == 0


def test_a_reader_that_keeps_up_reads_no_rows_of_a_base_snapshot(following, monkeypatch):
    job = following.job
    for chain in job.writer.chains:
        compact(job.location, chain, memory_bytes=1 << 20)
    job.writer.use_base_snapshots({chain.shard: chain.cursor for chain in job.writer.chains})
    following.poll(job.train_and_checkpoint(4))
    # The TTL is six steps, so only rows of the first checkpoint expire now.
    later = job.train_and_checkpoint(3)

    with monkeypatch.context() as patch:
        patch.delattr(BaseReader, "sections")
        batches = [*following.reader.read(following.consumer.version)]
    assert any(batch["removed"].true_count for batch in batches)
    assert not following.poll(later).is_full


@pytest.mark.parametrize("schedule", ["intact", "missing", "damaged", "older"])
def test_an_export_needs_no_scan_if_the_previous_one_lists_the_expiring_rows(
    following, tmp_path, monkeypatch, schedule
):
    job = following.job
    store = OfflineStore.open(str(following.store))
    options = {"features": None, "all_names": False, "on_progress": print}
    folders = [tmp_path / f"v1-{number}" for number in range(3)]
    store.export_changes(None, None, str(folders[0]), **options)
    following.poll(job.train_and_checkpoint(4))
    store.export_changes(str(folders[0]), None, str(folders[1]), **options)
    job.train_and_checkpoint(3)
    updates, removals = following.consumer.apply(following.reader.read(following.consumer.version))

    file = folders[1] / SCHEDULES
    match schedule:
        case "intact":
            monkeypatch.delattr(CheckpointReader, "read_rows")
        case "missing":
            file.unlink()
        case "damaged":
            file.write_bytes(file.read_bytes()[:-1])
        case "older":
            shutil.copy(folders[0] / SCHEDULES, file)
    assert not store.export_changes(str(folders[1]), None, str(folders[2]), **options).is_full

    rows = pq.read_table(folders[2] / "rows-factors.parquet").to_pylist()
    assert removals
    assert {row["fid"]: row["weights"] for row in rows} == {
        record["fid"]: record["weights"] for record in updates + removals
    }


@pytest.fixture
def url(s3_bucket, tmp_path):  # noqa: F811
    yield f"{s3_bucket}/{tmp_path.name}"
    # A client waits in real time when it is collected, which would fail a later unit test.
    gc.collect()


@pytest.mark.slow
def test_a_consumer_follows_a_store_on_s3(url):
    following = Following(f"{url}/store")
    with closing(following.job):
        assert (
            ps_admin("export", "--since", "start", f"{url}/1", "-t", following.store).exit_code == 0
        )
        assert not following.poll(following.job.train_and_checkpoint(7)).is_full

    result = ps_admin("export", "--since", f"{url}/1", f"{url}/2", "--json", "-t", following.store)
    report = json.loads(result.stdout)
    assert (report["is_full"], report["version"]) == (False, following.consumer.version)


def test_an_interrupted_read_can_be_repeated(following):
    later = following.job.train_and_checkpoint(6)
    changes = following.reader.read(following.consumer.version)
    next(iter(changes))
    with pytest.raises(trilith.ArgumentError, match="read all their batches"):
        _ = changes.version
    assert not following.poll(later).is_full


def test_a_pruned_checkpoint_between_two_versions_costs_no_restart(following):
    between = following.job.train_and_checkpoint()
    later = following.job.train_and_checkpoint()
    following.location.delete([manifest_name(between.at)])
    assert not following.poll(later).is_full


def test_a_consumer_starts_again_if_its_version_is_pruned(following):
    later = following.job.train_and_checkpoint()
    following.location.delete([manifest_name(following.first.at)])
    assert "no longer has" in following.poll(later).reason


def test_a_consumer_starts_again_if_a_block_since_its_version_is_pruned(following):
    job = following.job
    between = job.train_and_checkpoint()
    compact(job.location, between.shards[0], memory_bytes=1 << 20)
    job.writer.use_base_snapshots({0: between.shards[0].cursor})
    later = job.train_and_checkpoint()
    job.location.delete([block_name(0, between.shards[0].cursor)])
    assert "no longer has" in following.poll(later).reason


def test_a_consumer_starts_again_in_a_store_that_repeats_its_model_version(following):
    following.job.close()
    shutil.rmtree(following.store)
    following.job = SmallJob(following.store)
    repeated = following.job.train_and_checkpoint(steps=1)
    assert repeated.at == following.first.at
    assert "another model" in following.poll(following.job.train_and_checkpoint()).reason


def test_a_consumer_returns_to_the_last_good_checkpoint_during_a_hold(following, caplog):
    following.poll(following.job.train_and_checkpoint())
    write_verdict(following.location, GuardVerdict(("bad data",), since_us=1))
    with pytest.raises(trilith.NoCheckpointError, match="known to be good"):
        following.reader.read(following.consumer.version)

    create_snapshot(CheckpointCatalog(following.location), LAST_GOOD, following.first.at, now_us=1)
    assert "earlier state" in following.poll(following.first).reason
    later = following.job.train_and_checkpoint()
    assert [*following.poll(following.first)] == []
    assert caplog.text.count("last good checkpoint") == 1

    accept_verdict(following.location)
    delete_snapshot(following.location, LAST_GOOD)
    assert not following.poll(later).is_full


def test_a_consumer_leaves_a_checkpoint_that_has_trained_on_skipped_records(following):
    following.poll(following.job.train_and_checkpoint())
    write_skip_history(following.location, NO_SKIPS.with_skipped({"p": ((2, 3),)}, now_us=1), 1)
    assert following.poll(following.first).is_full


@pytest.mark.parametrize(
    "damage", [lambda text: text[:-1], lambda text: f"v1-B{text[4:]}", len, lambda _: "", str.upper]
)
def test_a_damaged_version_is_rejected(following, damage):
    with pytest.raises(trilith.SpecError, match="is not a version of changes"):
        following.reader.read(damage(following.consumer.version))


def train_on_table(job, events):
    job.train(pa.Table.from_pylist(events))


def serve_to_the_end(job, events):
    with job.serve(events) as loop:
        until(lambda: loop._run.target.status().examples == len(events))


def train(folder, users, run=train_on_table):
    """Train the job in a folder on two events of each user, and return its store."""
    job = {
        "job": "shop",
        "label": {"column": "click"},
        "features": [
            {"name": "user", "kind": "categorical", "keep_names": True},
            {"name": "item", "kind": "categorical"},
            {"name": "both", "kind": "cross", "of": ["user", "item"]},
            {"name": "price", "kind": "numeric"},
        ],
        "model": {"kind": "fm", "dim": 2},
        "store": {"url": str(folder / "store")},
        "serve": {"listen": "127.0.0.1:0"},
        "status_page": "off",
    }
    events = [{"user": user, "item": n, "price": n, "click": n} for user in users for n in (0, 1)]
    run(trilith.Job(job), events)
    return folder / "store"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(tmp_path_factory.mktemp("shop"), [ADA, BOB])


@pytest.fixture
def store(trained, tmp_path):
    return shutil.copytree(trained, tmp_path / "store")


def read_into(consumer, store, **options):
    return consumer.apply(trilith.ChangeReader(store, **options).read(consumer.version))


def list_as_deleted(store, user):
    location = OfflineStore.open(str(store)).location
    ids = {"user": pa.array([value_identity(user)], pa.uint64()).to_numpy()}
    write_deletions(location, read_deletions(location).with_ids(ids), term=99)


@pytest.mark.parametrize("features", [None, ["user"]])
@pytest.mark.parametrize("is_erased", [False, True])
def test_a_deleted_user_is_removed_without_a_new_checkpoint(store, features, is_erased):
    consumer = Consumer()
    read_into(consumer, store, features=features)
    before = len(consumer.rows)
    if is_erased:
        OfflineStore.open(str(store)).forget("user", [ADA])
    else:
        list_as_deleted(store, ADA)

    updates, removals = read_into(consumer, store, features=features, all_names=True)
    assert ADA not in str([updates, removals])
    assert {row.name for row in consumer.rows.values()} - {None} == {BOB}
    assert before - len(consumer.rows) == (1 if features else 3)  # with the user's two crosses
    # Only the erased crosses cannot be listed.
    assert bool(updates) == (is_erased and not features)
    assert read_into(consumer, store, features=features) == ([], [])


@pytest.mark.parametrize("run", [trilith.Job.train, serve_to_the_end])
def test_a_user_can_be_deleted_from_a_moved_store_that_was_trained_on_a_list(tmp_path, run):
    store = train(tmp_path, [ADA, BOB], run).rename(tmp_path / "moved")
    assert OfflineStore.open(str(store)).forget("user", [ADA]).is_complete


def test_the_blocks_of_a_user_who_was_deleted_later_do_not_leak(store, tmp_path):
    consumer = Consumer()
    read_into(consumer, store)
    train(tmp_path, ["eve", "joe"])
    list_as_deleted(store, "eve")
    updates, removals = read_into(consumer, store)
    assert [record["name"] for record in updates if record["feature"] == "user"] == ["joe"]
    assert sum(record["feature"] == "both" for record in updates) == 2
    assert {(record["name"], record["weights"]) for record in removals} == {(None, None)}


def test_a_consumer_starts_again_with_other_features(store):
    consumer = Consumer()
    read_into(consumer, store, features="user")
    changes = trilith.ChangeReader(store, features=["user", "item"]).read(consumer.version)
    assert "other features" in changes.reason


def test_a_consumer_starts_again_if_the_model_changes(store):
    consumer = Consumer()
    read_into(consumer, store)
    location = OfflineStore.open(str(store)).location
    manifest = CheckpointCatalog(location).newest_intact()
    other = replace(manifest, at=manifest.at._replace(epoch=manifest.at.epoch + 1), model="other")
    location.write(manifest_name(other.at), [encode_manifest(other)])
    assert "another model" in trilith.ChangeReader(store).read(consumer.version).reason


@pytest.mark.parametrize(
    ("features", "message"),
    [(["usr"], "choose from: user, item, both"), (["price"], "no embeddings"), ([], "is empty")],
)
def test_features_without_embeddings_are_rejected(trained, features, message):
    with pytest.raises(trilith.ArgumentError, match=message):
        trilith.ChangeReader(trained, features=features).read()


def export(store, folder, *options):
    result = ps_admin("export", *map(str, options), str(folder), "-t", str(store))
    assert result.exit_code == 0, result.output
    return pq.read_table(folder / "rows-default.parquet"), result.stdout


def test_the_first_export_of_changes_equals_a_parquet_export(store, tmp_path):
    epoch = trilith.ChangeReader(store).read().model_version
    whole, _ = export(store, tmp_path / "whole", "--format", "parquet", epoch)
    changes, output = export(store, tmp_path / "changes", "--since", "start", epoch)
    assert changes.drop_columns("removed").equals(whole)
    assert "all 8 embeddings" in output


def test_an_export_continues_the_version_of_the_one_before(store, tmp_path):
    export(store, tmp_path / "1", "--since", "start", "--feature", "user")
    first = json.loads((tmp_path / "1/changes.json").read_text())
    train(tmp_path, [BOB])
    OfflineStore.open(str(store)).forget("user", [ADA])

    options = ["--since", first["version"], "--feature", "user", "--all-names", "--json"]
    rows, output = export(store, tmp_path / "2", *options)
    second = json.loads((tmp_path / "2/changes.json").read_text())
    assert json.loads(output) == second
    assert (first["is_full"], second["is_full"]) == (True, False)
    assert (second["updated"], second["removed"]) == (1, 1)
    assert rows.select(["id", "name", "removed"]).sort_by("removed").to_pylist() == [
        {"id": value_identity(BOB), "name": BOB, "removed": False},
        {"id": value_identity(ADA), "name": None, "removed": True},
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--since", "12", "out"], "neither a version nor a complete export"),
        (["--since", "v1-" + "A" * 70, "out"], "is not a version of changes"),
        (["--since", "start", "--format", "store", "out"], "only Parquet"),
        (["--since", "start", "store"], "is not empty"),
        (["--feature", "user", "1", "out"], "need --since"),
        (["out"], "a checkpoint and a folder"),
    ],
)
def test_a_wrong_export_writes_nothing(store, tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    result = ps_admin("export", *arguments, "-t", str(store))
    assert result.exit_code == 2
    assert message in " ".join(result.output.split())
    assert not (tmp_path / "out").exists()
