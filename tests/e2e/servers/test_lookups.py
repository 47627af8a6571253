"""Every kind of server returns the trained embeddings of the features in serve.lookup."""

from __future__ import annotations

import signal

import numpy as np
import pytest

import trilith
from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from tests.e2e.served_models import DEADLINE_S, is_ready
from tests.e2e.servers.test_serving_process import ready_replica, served
from tests.tables.jobs import tables_job, write_tables_job
from trilith.cluster.admin.client import AdminClient
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.fids import make_fid
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient
from trilith.serving.errors import RequestRefusedError
from trilith.tables.session import TableSession

__all__ = ["start"]

pytestmark = pytest.mark.system

SERVE = {"listen": "127.0.0.1:0", "sync_interval": "50ms", "lookup": ["item"]}
NEW_ID = -1


def write_fm(folder, dim=4, serve=None, **keys):
    folder.mkdir(exist_ok=True)
    model = {"kind": "fm", "dim": dim}
    store = {"url": "store"}
    return write_job(folder, model=model, store=store, serve=SERVE | (serve or {}), **keys)


def train(job):
    """Train a job to the end of its data, and return its table of item embeddings."""
    trilith.Job(job).train()
    return trilith.load(job).embeddings("item").to_pydict()


def assert_serves(client, trained, **options):
    result = client.lookup("item", [*trained["id"], NEW_ID], **options)
    assert result.found.tolist() == [True] * len(trained["id"]) + [False]
    assert result.embeddings[:-1].tolist() == trained["embedding"]
    assert result.weights[:-1, 0].tolist() == trained["weight"]
    with pytest.raises(RequestRefusedError, match=r"serve\.lookup"):
        client.lookup("user", [1], **options)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [None, 1, 2], ids=["child", "threads", "processes"])
def test_a_running_job_serves_its_embeddings_until_they_are_deleted(start, tmp_path, processes):
    job = write_fm(tmp_path, serve={"processes": processes})
    trained = train(job)
    process, admin, target = served(start, job)
    with admin, PredictClient(target, timeout_s=DEADLINE_S) as client:
        until(lambda: any(replica.ready for replica in admin.status().replicas))
        if processes is None:
            assert ready_replica(admin).serving_pid != process.pid
        assert_serves(client, trained)
        assert [(feature.name, feature.dim) for feature in client.get_model().lookup] == [
            ("item", 4)
        ]

        items = trained["id"][:2]
        admin.forget("item", [str(items[0])])
        until(lambda: client.lookup("item", items).found.tolist() == [False, True])
    assert process.end(signal.SIGTERM)[0] == 0


@pytest.mark.parametrize("has_parts", [False, True])
def test_a_frozen_server_serves_the_embeddings_of_its_checkpoint(start, tmp_path, has_parts):
    job = write_fm(tmp_path)
    trained = train(job)
    command = ("serve", job, "--frozen", "--plain")
    if has_parts:
        part = start(*command, "--part", "1/1")
        command += ("--parts", part.wait_for(r"rows, on (\S+:\d+)")[1])

    target = start(*command).wait_for(r"serving small on (\S+:\d+)")[1]
    with PredictClient(target, timeout_s=DEADLINE_S) as client:
        assert_serves(client, trained)


def test_the_serving_jobs_list_applies_to_a_challenger_and_after_its_promotion(tmp_path):
    other = write_fm(tmp_path / "other", dim=6, serve={"lookup": ["user"]}, job="other")
    trained = train(other)
    source = ModelSource("", other.read_text(), other.name, str(other.parent))

    job = write_fm(tmp_path, admin={"listen": "127.0.0.1:0"})
    with (
        trilith.Job(job).serve() as loop,
        AdminClient(loop.admin_address) as admin,
        PredictClient(loop.address, timeout_s=DEADLINE_S) as client,
    ):
        admin.add_model(source, 0.9, new_columns=False)
        until(lambda: is_ready(admin, "other"))
        assert_serves(client, trained, model="other")
        assert loop.lookup("item", [1], timeout_s=DEADLINE_S).embeddings.shape == (1, 4)

        admin.promote("other", max_behind_s=1e9)
        assert_serves(client, trained)
        assert client.get_model().lookup[0].dim == 6


@pytest.mark.parametrize("serve", [{}, {"parts": 2}], ids=["whole", "parts"])
def test_a_job_of_tables_alone_serves_what_its_loop_reads(tmp_path, serve):
    ids = [*range(20), "lamp", "new"]
    options = {"shards": 2, "ttl": "1h", "serve": {"lookup": ["item"], **serve}}
    with tables_job(tmp_path, **options) as job, TableSession(job.store) as session:
        fids = np.array([make_fid(session.features["item"].slot, id_) for id_ in ids], np.uint64)
        weights = np.arange(4 * len(ids), dtype=np.float32).reshape(-1, 4)
        session.assign({"items": (fids[:10], weights[:10])}, time_s=1_000)
        session.assign({"items": (fids[10:-1], weights[10:-1])}, time_s=10_000)

        def look_up():
            return job.loop.lookup("item", ids, timeout_s=DEADLINE_S)

        until(lambda: look_up().found.tolist() == [False] * 10 + [True] * 11 + [False])
        on_shards = session.read({"items": fids})["items"].weights
        np.testing.assert_array_equal(look_up().embeddings, on_shards)
        assert look_up().weights.shape == (len(ids), 0)


@pytest.mark.parametrize("processes", [None, 2], ids=["child", "processes"])
def test_serving_processes_read_tables_without_a_model(start, tmp_path, processes):
    job = write_tables_job(tmp_path, serve={"lookup": ["item"], "processes": processes})
    target = start("serve", job, "--plain").wait_for(r"serving feed on (\S+:\d+)")[1]
    with (
        TableSession(tmp_path / "store") as session,
        PredictClient(target, timeout_s=DEADLINE_S) as client,
    ):
        fid = make_fid(session.features["item"].slot, "lamp")
        session.assign({"items": (np.array([fid], np.uint64), np.ones((1, 4), np.float32))})

        until(lambda: client.lookup("item", "lamp").found.all())
        assert client.lookup("item", "lamp").embeddings.tolist() == [[1.0] * 4]
        with pytest.raises(RequestRefusedError, match="read its embeddings with Lookup"):
            client.predict({}, [{"item": "lamp"}])


@pytest.mark.parametrize(
    ("keys", "linear_weights", "dim"),
    [
        ({"model": {"kind": "logistic"}}, 1, 0),
        ({"model": {"kind": "dcn", "dim": 4}}, 0, 4),
        (
            {
                "model": {"kind": "deepfm", "dim": 4},
                "tables": {"default": {"initializer": {"kind": "zeros"}}},
            },
            1,
            4,
        ),
    ],
)
def test_the_model_decides_which_columns_are_linear_weights(tmp_path, keys, linear_weights, dim):
    with trilith.Job(write_job(tmp_path, serve=SERVE, **keys)).serve() as loop:
        result = loop.lookup("item", np.arange(3), timeout_s=DEADLINE_S)
    assert result.weights.shape == (3, linear_weights)
    assert result.embeddings.shape == (3, dim)


@pytest.mark.parametrize(
    ("name", "message"), [("itme", "did you mean item"), ("both", "allowed: item, user")]
)
def test_the_list_must_name_features_with_raw_ids(tmp_path, name, message):
    features = [
        {"name": "user", "kind": "categorical", "column": "user_id"},
        {"name": "item", "kind": "categorical", "column": "item_id"},
        {"name": "both", "kind": "cross", "of": ["user", "item"]},
    ]
    job = write_job(tmp_path, features=features, serve={"lookup": [name]})
    with pytest.raises(trilith.JobFileError, match=rf"serve\.lookup: found {name}.*{message}"):
        resolve_plan(load_job(job))


@pytest.mark.parametrize(
    ("other", "listed", "exposed"),
    [
        ({"kind": "categorical", "column": "user_id", "slot": 1}, ["item"], "other"),
        ({"kind": "cross", "of": ["item", "user"], "slot": 1}, ["item"], "other"),
        ({"kind": "sequence", "column": "seen", "of": "user"}, ["other"], "user"),
        ({"kind": "sequence", "column": "seen", "of": "item"}, ["item"], None),
        ({"kind": "categorical", "column": "user_id", "slot": 1}, ["item", "other"], None),
    ],
)
def test_the_list_must_name_every_feature_that_it_exposes(tmp_path, other, listed, exposed):
    features = [
        {"name": "item", "kind": "categorical", "column": "item_id"},
        {"name": "user", "kind": "categorical", "column": "user_id"},
        {"name": "other", **other},
    ]
    job = load_job(write_job(tmp_path, features=features, serve={"lookup": listed}))
    if exposed is None:
        resolve_plan(job)
    else:
        with pytest.raises(trilith.JobFileError, match=f"return the embeddings of {exposed}"):
            resolve_plan(job)


@pytest.mark.parametrize(("column", "is_rejected"), [("user_id", True), ("price", False)])
def test_the_list_cannot_name_ids_that_are_computed_from_deletable_ones(
    tmp_path, column, is_rejected
):
    features = [
        {"name": "user", "kind": "categorical", "column": "user_id"},
        {"name": "derived", "kind": "categorical"},
    ]
    computed = {"derived": {"function": "numpy:abs", "of": {column: "number"}}}
    job = load_job(
        write_job(tmp_path, features=features, computed=computed, serve={"lookup": ["derived"]})
    )
    if is_rejected:
        with pytest.raises(trilith.JobFileError, match="computed from those of user"):
            resolve_plan(job)
    else:
        resolve_plan(job)
