"""A reader tells a store that continues its checkpoints from one that has been replaced."""

from __future__ import annotations

import shutil

import pyarrow as pa
import pytest

import trilith
from tests.cluster.recipes import run
from tests.e2e.jobs import write_job
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.cluster.fleet.local.waiting import WaitingProcess
from trilith.job import load_job
from trilith.job.planner import resolve_job_config
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lineage import Lineage, StoreReplacedError
from trilith.ps.store.names import manifest_name
from trilith.ps.store.opening import open_location

pytestmark = pytest.mark.system


class Store:
    def __init__(self, folder):
        self.folder = folder
        self.path = folder / "store"
        self.location = open_location(str(self.path))

    def train(self, records):
        source = {"format": "synthetic", "records": records}
        job = write_job(self.folder, source=source, serve=None, store={"url": "store"})
        assert run("train", job, "--quiet", "--no-report").exit_code == 0
        return self.newest()

    def newest(self):
        return CheckpointCatalog(self.location).newest_intact()

    def back_up(self):
        shutil.copytree(self.path, self.folder / "backup")

    def restore(self):
        shutil.rmtree(self.path)
        shutil.copytree(self.folder / "backup", self.path)


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path)
    store.train(300)
    store.back_up()
    store.train(600)
    return store


def following(store, **options):
    lineage = Lineage(store.location, str(store.path), **options)
    lineage.advance(store.newest())
    return lineage


@pytest.mark.parametrize("applies_updates", [True, False])
@pytest.mark.parametrize("how", ["deleted", "trained again", "backup", "backup trained on"])
def test_a_replaced_store_is_noticed_for_good(store, how, applies_updates):
    lineage = following(store, applies_updates=applies_updates)
    if how.startswith("backup"):
        store.restore()
    else:
        shutil.rmtree(store.path)
    if how == "trained again":
        store.train(300)
    if "trained" in how:
        store.train(600)

    for _ in range(2):
        with pytest.raises(StoreReplacedError):
            lineage.advance(store.newest())


def test_a_restart_an_identical_copy_and_a_damaged_manifest_replace_nothing(store):
    lineage = following(store)
    newest = store.train(900)
    lineage.advance(newest)

    shutil.rmtree(store.folder / "backup")
    store.back_up()
    store.restore()
    lineage.advance(store.newest())

    store.location.write(manifest_name(newest.at), [b"damaged"])
    lineage.advance(store.newest())
    assert not lineage.is_broken


def test_pruning_by_another_writer_matters_only_to_a_reader_that_applies_updates(store):
    follower, frozen = following(store), following(store, applies_updates=False)
    seen = store.newest()
    newest = store.train(900)
    store.location.delete([manifest_name(seen.at)])

    frozen.advance(newest)
    assert not frozen.is_broken
    with pytest.raises(StoreReplacedError):
        follower.advance(newest)


def test_erasing_a_deleted_id_from_the_manifests_replaces_nothing(tmp_path):
    (tmp_path / "log.csv").write_text("user,click\n" + "anna,1\ngus,0\n" * 100)
    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "log.csv"},
        label={"column": "click"},
        features=[{"name": "user", "kind": "categorical"}],
        train={"metrics": {"group_by": ["user"]}},
        serve=None,
        store={"url": "store"},
    )
    assert run("train", job, "--quiet", "--no-report").exit_code == 0
    store = Store(tmp_path)
    lineage = following(store)
    before = store.newest()

    OfflineStore.open(str(store.path)).forget("user", ["gus"])
    assert store.newest().worker != before.worker
    lineage.advance(store.newest())
    assert not lineage.is_broken


def test_saving_a_model_again_replaces_nothing_but_saving_another_model_does(tmp_path):
    def new_model():
        features = [{"name": "user", "kind": "categorical"}]
        return trilith.Model(features=features, label="click", model={"kind": "logistic"})

    def train_and_save(model, first):
        users = range(first, first + 100)
        model.partial_fit(pa.table({"user": users, "click": [user % 2 for user in users]}))
        model.save(tmp_path)

    model = new_model()
    train_and_save(model, 0)
    store = Store(tmp_path)
    lineage = following(store)

    train_and_save(model, 100)
    lineage.advance(store.newest())
    train_and_save(trilith.load(tmp_path), 200)
    lineage.advance(store.newest())
    assert not lineage.is_broken

    train_and_save(new_model(), 300)
    with pytest.raises(StoreReplacedError):
        lineage.advance(store.newest())


def test_only_a_deliberate_rename_takes_a_store_over(store):
    def train(name, *options):
        job = write_job(store.folder, job=name, serve=None, store={"url": "store"})
        return run("train", job, "--quiet", "--no-report", *options)

    before = store.newest().at
    rejected = train("other")
    assert rejected.exit_code == 2
    assert "--accept-change" in rejected.output
    assert store.newest().at == before

    assert train("other", "--accept-change").exit_code == 0
    assert train("other").exit_code == 0
    assert train("small").exit_code == 2


def test_a_standby_of_another_job_is_rejected_before_it_serves(store):
    plan = resolve_job_config(
        load_job(write_job(store.folder, job="other", store={"url": "store"}))
    )
    with pytest.raises(SpecError, match="holds the model of the job small"):
        WaitingProcess(plan, SystemClock(), print)
