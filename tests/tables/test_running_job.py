"""A job of tables alone in one process: its tables' rules, restarts, status and commands."""

from __future__ import annotations

import json
import signal
from urllib.request import urlopen

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.cli.admin.commands import run as ps_admin
from tests.conditions import until
from tests.e2e.processes import start
from tests.tables.jobs import tables_job, tables_keys, write_tables_job
from trilith.base.errors import IncompatibleModelError, SpecError
from trilith.job.errors import JobFileError
from trilith.ps.messages import RowGradients
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient
from trilith.serving.errors import RequestRefusedError
from trilith.tables.session import TableSession

__all__ = ["start"]
pytestmark = pytest.mark.system

NOW_S = 1_700_000_000
LOOKUP = {"lookup": ["user"]}
TAG = {"name": "tag", "kind": "categorical"}


def user_fids(users):
    """The feature IDs of small integers in slot 1."""
    return np.array(users, np.uint64) + np.uint64(1 << 48)


def train(session, users, time_s=NOW_S):
    """Take one step with a gradient of ones for these users."""
    count = len(users)
    rows = RowGradients(
        user_fids(users), np.ones((count, 8), np.float32), np.ones(count, np.uint32)
    )
    session.step({"default": rows}, time_s=time_s, examples=count)


def weights(session, users):
    return session.read({"default": user_fids(users)}, time_s=NOW_S)["default"].weights


def train_and_stop(folder, **options):
    """Run a job for one step, and return the weights of users 1 to 3."""
    with tables_job(folder, **options) as job, TableSession(job.store) as session:
        train(session, [1, 2, 3])
        return weights(session, [1, 2, 3])


def wait_until_served(client, users, found):
    def is_served():
        return client.lookup("user", users).found.tolist() == found

    until(is_served, f"the replica has {found} of {users}")


def admin_json(job, *arguments):
    result = ps_admin(*arguments, "-t", job.store, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def test_filter_and_expiry_reach_the_replica(tmp_path):
    options = {"shards": 2, "ttl": "1h", "admission": {"after": 2}, "serve": LOOKUP}
    with tables_job(tmp_path, **options) as job, TableSession(job.store) as session:
        train(session, [1, 2])
        train(session, [1, 3])
        wait_until_served(job.loop, [1, 2, 3], [True, False, False])

        train(session, [4], NOW_S + 7_200)
        train(session, [4], NOW_S + 7_200)
        wait_until_served(job.loop, [1, 4], [False, True])
        admin_json(job, "expire", "--yes")
        assert admin_json(job, "tables")["tables"][0]["rows"] == 1


def test_full_table_evicts(tmp_path):
    tables = {"default": {"dim": 8, "capacity_rows": 100}, "items": {"dim": 4}}
    with tables_job(tmp_path, tables=tables) as job, TableSession(job.store) as session:
        for first in range(0, 500, 20):
            train(session, range(first, first + 20), NOW_S + first)
        table = admin_json(job, "tables")["tables"][0]
    assert 0 < table["rows"] <= 100
    assert table["rows"] + table["rows_evicted"] == 500


def test_restart_keeps_the_rows_through_edits_of_the_job_file(tmp_path):
    trained = train_and_stop(tmp_path)

    # The new feature comes first, and must not take the slot of `user`.
    features = [TAG, *tables_keys(ttl="1d")["features"]]
    with (
        tables_job(tmp_path, shards=2, features=features) as job,
        TableSession(job.store) as session,
    ):
        assert {name: feature.slot for name, feature in session.features.items()} == {
            "user": 1,
            "item": 2,
            "tag": 3,
        }
        np.testing.assert_array_equal(weights(session, [1, 2, 3]), trained)
        assert job.loop.progress.steps == 1
        session.continue_training()
        train(session, [1])

    with pytest.raises(IncompatibleModelError, match="no longer has tag"):
        train_and_stop(tmp_path)
    wider = {"default": {"dim": 16}, "items": {"dim": 4}}
    with pytest.raises(IncompatibleModelError, match="table default"):
        train_and_stop(tmp_path, features=features, tables=wider)


@pytest.mark.parametrize("origin", ["store", "files"])
def test_new_tables_start_from_other_embeddings(origin, tmp_path):
    if origin == "store":
        (tmp_path / "earlier").mkdir()
        expected = train_and_stop(tmp_path / "earlier")
        init_from = {"store": "earlier/store"}
    else:
        expected = np.arange(24, dtype=np.float32).reshape(3, 8)
        table = pa.table({"id": [1, 2, 3], "embedding": expected.tolist()})
        pq.write_table(table, tmp_path / "users.parquet")
        init_from = {"embeddings": {"user": "users.parquet"}}

    with tables_job(tmp_path, init_from=init_from) as job, TableSession(job.store) as session:
        np.testing.assert_array_equal(weights(session, [1, 2, 3]), expected)
        session.continue_training()
        train(session, [1])
        assert session.position.step == 1


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A job whose loop has taken two steps on five examples, and has gone."""
    options = {"shards": 2, "standbys": 1, "status_page": {"listen": "127.0.0.1:0"}}
    with tables_job(tmp_path_factory.mktemp("trained"), **options) as job:
        with TableSession(job.store) as session:
            train(session, [1, 2, 3])
            train(session, [3, 4])
        until(lambda: job.loop.progress.steps == 2, "the job has seen both steps")
        yield job


def test_idle_job_is_healthy_and_shows_its_steps(trained):
    until(lambda: not admin_json(trained, "status")["problems"], "the standbys follow")
    status = admin_json(trained, "status")
    assert (status["steps"], status["examples"], status["state"]) == (2, 5, "training")
    assert (status["metrics"], status["guard"], status["idle_workers_reason"]) == ({}, None, "")
    assert "steps 2" in ps_admin("status", "-t", trained.store).output

    def read_page(path):
        with urlopen(f"{trained.loop.page_url.rstrip('/')}/{path}", timeout=60) as response:
            return response.read().decode()

    until(lambda: json.loads(read_page("status.json"))["steps"] == 2, "the page shows the steps")
    until(lambda: "trilith_training_step 2.0" in read_page("metrics"), "Prometheus gets them")
    assert json.loads(read_page("status.json"))["wanted"]["workers"] == 0
    assert "worker-" not in read_page("metrics")


def test_operations_that_need_a_model_are_rejected(trained):
    with pytest.raises(RequestRefusedError, match="tables alone"):
        trained.loop.predict({"user": 1}, [{"item": 2}])

    target = trained.run.target
    epoch = target.create_snapshot("now").epoch
    challenger = ModelSource("", trained.file.read_text(), str(trained.file), ".", None)
    with pytest.raises(SpecError, match="cannot skip records"):
        target.rollback(epoch, {"loop": ((2, 3),)}, dry_run=False)
    with pytest.raises(SpecError, match="has no workers"):
        target.scale(workers=2)
    with pytest.raises(SpecError, match="serves no other model"):
        target.add_model(challenger, 0.0, new_columns=False)


def test_operator_commands_keep_the_rows(tmp_path):
    with (
        tables_job(tmp_path, shards=2, standbys=1, serve=LOOKUP) as job,
        TableSession(job.store) as session,
    ):
        train(session, [1, 2, 3])
        admin_json(job, "snapshot", "create", "before")
        train(session, [3, 4])
        admin_json(job, "snapshot", "create", "after")
        expected = weights(session, [1, 2, 3, 4])

        assert "your loop continues from step 2" in ps_admin("failover", 0, "-t", job.store).output
        admin_json(job, "reshard", "--shards", 3, "--yes")
        np.testing.assert_array_equal(weights(session, [1, 2, 3, 4]), expected)

        difference = admin_json(job, "diff", "before", "after")["tables"][0]
        assert (difference["added"], difference["changed"]) == (1, 1)
        admin_json(job, "export", "after", tmp_path / "out", "--format", "parquet")
        exported = pq.read_table(tmp_path / "out" / "rows-default.parquet").sort_by("fid")
        np.testing.assert_array_equal(exported["weights"].to_pylist(), expected)

        admin_json(job, "forget", "user", "2", "--yes")
        train(session, [2, 5])
        wait_until_served(job.loop, [1, 2, 5], [True, False, True])
        assert admin_json(job, "tables")["tables"][0]["rows"] == 4


def test_serve_command_answers_lookups_and_so_does_a_frozen_server(start, tmp_path):
    file = write_tables_job(tmp_path, serve=LOOKUP | {"notice": "0s"})
    server = start("serve", file, "--plain")
    address = server.wait_for(r"serving feed on (\S+);")[1]
    with (
        TableSession(tmp_path / "store") as session,
        PredictClient(address, timeout_s=60) as client,
    ):
        train(session, [1, 2])
        expected = weights(session, [1, 2])
        wait_until_served(client, [1, 2], [True, True])
    assert server.end(signal.SIGTERM)[0] == 0

    frozen = start("serve", file, "--frozen", "--plain")
    address = frozen.wait_for(r"on (127\.0\.0\.1:\d+)")[1]
    with PredictClient(address, timeout_s=60) as client:
        np.testing.assert_array_equal(client.lookup("user", [1, 2]).embeddings, expected)
    assert frozen.end(signal.SIGTERM)[0] == 0


def test_train_command_runs_until_it_is_stopped_and_reports_the_steps(start, tmp_path):
    results = tmp_path / "results.json"
    trainer = start("train", write_tables_job(tmp_path), "--plain", "--json", results)
    trainer.wait_for(" 0 steps")
    with TableSession(tmp_path / "store") as session:
        train(session, [1, 2])
        train(session, [2, 3])

    code, out, err = trainer.end(signal.SIGINT)
    assert code == 130, err
    assert "steps" in out
    assert "AUC" not in out
    reported = json.loads(results.read_text())
    assert (reported["steps"], reported["examples"], reported["rows"]) == (2, 4, 3)
    with pytest.raises(JobFileError, match="tables alone"):
        trilith.load(tmp_path / "store")


def test_a_loop_can_wait_until_its_own_steps_are_served(tmp_path):
    serve = {**LOOKUP, "sync_interval": "1h"}
    with tables_job(tmp_path, serve=serve) as job, TableSession(job.store) as session:
        for examples in (3, 6):
            train(session, [1, 2, 3])
            expected = weights(session, [1, 2, 3])

            assert job.loop.wait_for(examples).examples == examples
            served = job.loop.lookup("user", [1, 2, 3], timeout_s=60).embeddings
            np.testing.assert_array_equal(served, expected)
