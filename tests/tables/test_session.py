"""The reads and steps of a TableSession, its bad input and its credentials."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys

import numpy as np
import pytest
import yaml

import trilith
from tests.tables.jobs import tables_job, tables_keys
from tests.tables.loops import (
    IDS,
    all_rows,
    batch_fids,
    fids,
    gradients_of,
    shard_steps,
    train,
)
from trilith.base.errors import (
    NonFiniteGradientError,
    ResumeError,
    ShapeError,
    SpecError,
    TableFullError,
    UnknownTableError,
)
from trilith.cluster.admin.errors import AdminRefusedError, AdminUnreachableError
from trilith.cluster.admin.loop_client import LoopClient
from trilith.model.batch import IdTexts
from trilith.ps.kernels.pull import INITIAL_ROW, STORED_ROW, ZERO_ROW
from trilith.ps.optimizers import AdaGrad, Sgd
from trilith.tables.schema import FeatureInfo, TableInfo
from trilith.tables.session import TableSession

pytestmark = pytest.mark.system

HOUR_S = 3_600
NOW_S = 1_700_000_000
FEATURES = [
    {"name": "user", "kind": "categorical", "ttl": "1h", "admission": {"after": 2}},
    {"name": "item", "kind": "categorical", "table": "items", "keep_names": True},
]


def ones(table, ids):
    dim = {"default": 8, "items": 4}[table]
    return {table: gradients_of(fids(table, ids), np.ones((len(ids), dim)))}


def kinds(session, table, ids, time_s=None):
    return session.read({table: fids(table, ids)}, time_s=time_s)[table].kinds.tolist()


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    with tables_job(tmp_path_factory.mktemp("job"), shards=2, features=FEATURES) as job:
        yield job


@pytest.fixture
def session(job):
    """The writer of the shared job. Each test uses IDs of its own."""
    with TableSession(job.store) as session:
        session.continue_training()
        session.step({}, time_s=NOW_S)
        yield session


def test_the_session_lists_the_features_and_tables(session):
    assert session.features == {
        "user": FeatureInfo("user", 1, "default", HOUR_S, is_filtered=True, keeps_names=False),
        "item": FeatureInfo("item", 2, "items", None, is_filtered=False, keeps_names=True),
    }
    assert session.tables == {
        "default": TableInfo("default", 8, AdaGrad()),
        "items": TableInfo("items", 4, AdaGrad()),
    }


@pytest.mark.parametrize("shards", [1, 3])
def test_steps_equal_plain_adagrad_with_the_settings_of_each_step(tmp_path, shards):
    with tables_job(tmp_path, shards=shards) as job, TableSession(job.store) as session:
        weights = session.read({"items": fids("items")})["items"].weights.astype(np.float64)
        squares = np.zeros_like(weights)

        for step in range(5):
            keys = batch_fids(step)["items"]
            at = np.searchsorted(fids("items"), keys)
            grads = np.random.default_rng(step).normal(size=(len(keys), 4))
            optimizer = AdaGrad(0.5 / (step + 1), initial_accumulator=0.0, epsilon=1e-3)
            session.step({"items": gradients_of(keys, grads)}, optimizers={"items": optimizer})

            squares[at] += grads**2
            weights[at] -= optimizer.learning_rate * grads / (np.sqrt(squares[at]) + 1e-3)

        rows = session.read({"items": fids("items")})["items"]
        np.testing.assert_allclose(rows.weights, weights, atol=1e-5)
        assert rows.weights.flags.writeable
        assert shard_steps(job) == [5] * shards


def test_a_read_shows_admission_and_previews_expiry_without_changing_the_table(session):
    session.step(ones("default", [1]), time_s=NOW_S)
    assert kinds(session, "default", [1]) == [ZERO_ROW]
    session.step(ones("default", [1]), time_s=NOW_S)

    assert kinds(session, "default", [1], NOW_S + 2 * HOUR_S) == [ZERO_ROW]
    assert kinds(session, "default", [1, 1]) == [STORED_ROW, STORED_ROW]
    assert kinds(session, "items", [1]) == [INITIAL_ROW]


def test_names_are_stored_only_for_features_that_keep_them(job, session):
    keys = np.append(fids("default", [7]), fids("items", [7]))
    names = IdTexts(keys, np.array([b"ada", b"teapot" * 20], object))
    for _ in range(2):
        session.step(ones("default", [7]) | ones("items", [7]), time_s=NOW_S, names=names)

    [user] = job.run.target.inspect_fid(int(keys[0]), "default")
    [item] = job.run.target.inspect_fid(int(keys[1]), "items")
    assert (user.present, user.name) == (True, None)
    assert item.name == "teapot" * 20


def test_assigned_rows_pass_the_filter_and_get_a_new_optimizer_state(job, session):
    keys = {"default": fids("default", [20, 21]), "items": fids("items", [20, 21])}
    session.step(ones("items", [20]), optimizers={"items": AdaGrad(initial_accumulator=0.25)})
    weights = {"default": np.full((2, 8), 3, np.float32), "items": np.full((2, 4), 5, np.float32)}
    names = IdTexts(keys["items"], np.array([b"a", b"b"], object))
    session.assign({name: (keys[name], weights[name]) for name in keys}, time_s=NOW_S, names=names)

    for name, rows in session.read(keys).items():
        np.testing.assert_array_equal(rows.weights, weights[name])
    inspected = [job.run.target.inspect_fid(int(key), "items")[0] for key in keys["items"]]
    assert [(row.name, list(row.state)) for row in inspected] == [
        ("a", [0.25] * 4),
        ("b", [0.25] * 4),
    ]


def with_value(value):
    gradients = ones("items", IDS)
    gradients["items"].grads[-1, -1] = value
    return gradients


BAD_CALLS = {
    "NaN": (NonFiniteGradientError, "items", lambda s: s.step(with_value(np.nan))),
    "infinity": (NonFiniteGradientError, "items", lambda s: s.step(with_value(np.inf))),
    "assigned NaN": (
        NonFiniteGradientError,
        "items",
        lambda s: s.assign({"items": (fids("items"), with_value(np.nan)["items"].grads)}),
    ),
    "width": (
        ShapeError,
        r"float32\[1, 4\]",
        lambda s: s.step({"items": ones("default", [1])["default"]}),
    ),
    "table": (UnknownTableError, "nowhere", lambda s: s.read({"nowhere": IDS})),
    "IDs": (ShapeError, "uint64", lambda s: s.read({"items": np.arange(3)})),
    "optimizer": (
        SpecError,
        "set tables.items.optimizer.kind to sgd",
        lambda s: s.step(ones("items", IDS), optimizers={"items": Sgd()}),
    ),
    "no time": (SpecError, "has no time", lambda s: s.step(ones("default", IDS))),
    "milliseconds": (SpecError, "pass seconds", lambda s: s.step({}, time_s=1_000 * NOW_S)),
    "wrong year": (SpecError, "over a year", lambda s: s.step({}, time_s=2 * NOW_S)),
    "mark": (SpecError, "is not a mark", lambda s: s.restore("../model")),
}


@pytest.mark.parametrize("case", BAD_CALLS)
def test_bad_input_changes_nothing_and_the_loop_continues(job, session, case):
    error, message, call = BAD_CALLS[case]
    before = session.position, all_rows(session)

    with pytest.raises(error, match=message):
        call(session)

    assert (session.position, all_rows(session)) == before
    session.step({})
    assert shard_steps(job) == [before[0].step + 1] * 2


def test_a_read_only_or_closed_session_cannot_train(job):
    session = TableSession(job.store, read_only=True)
    with session, pytest.raises(SpecError, match="read-only"):
        session.continue_training()
    with pytest.raises(SpecError, match="closed"):
        session.read({})


def test_a_full_table_ends_the_writer_until_it_restores_a_mark(tmp_path):
    tables = {"default": {"dim": 8}, "items": {"dim": 4, "capacity_rows": 100, "on_full": "error"}}
    with tables_job(tmp_path, shards=2, tables=tables) as job, TableSession(job.store) as session:
        train(session, 0, 2)
        mark = session.mark()
        marked = all_rows(session)

        with pytest.raises(TableFullError, match="raise its capacity_rows"):
            session.step(ones("default", IDS) | ones("items", range(1_000)))
        with pytest.raises(ResumeError, match=r"is full.*to resume"):
            all_rows(session)

        session.restore(mark)
        assert all_rows(session) == marked
        train(session, 2, 3)


def test_the_admin_token_guards_the_tables(tmp_path):
    (tmp_path / "token").write_text(secrets.token_hex(16))
    with tables_job(tmp_path, admin={"tokens": [{"file": "token"}]}) as job:
        for target in (job.store, job.loop.admin_address):
            for wrong in (None, secrets.token_hex(16)):
                with pytest.raises(AdminRefusedError):
                    TableSession(target, token=wrong)

        with TableSession(job.loop.admin_address, token=tmp_path / "token") as session:
            train(session, 0, 1)


COUNT_THREADS_OF_CHILDREN = """
import os, sys
from trilith.tables.session import TableSession

with TableSession(sys.argv[1]):
    for _ in range(20):
        if not os.fork():
            os._exit(len(os.listdir("/proc/self/task")))
        print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_a_forked_child_starts_no_threads_of_grpc(job):
    environment = os.environ.copy()
    environment.pop("GRPC_ENABLE_FORK_SUPPORT", None)
    command = [sys.executable, "-c", COUNT_THREADS_OF_CHILDREN, job.store]
    output = subprocess.check_output(command, env=environment, text=True)

    assert output.split() == ["1"] * 20


def test_a_wrong_secret_is_not_replaced_with_that_of_the_store(job):
    with pytest.raises(AdminRefusedError):
        TableSession(job.store, token=secrets.token_hex(16))


def test_a_job_with_a_model_of_its_own_lends_no_tables(tmp_path):
    keys = tables_keys(
        source={"format": "csv", "path": "clicks.csv"},
        label={"column": "click"},
        model={"kind": "logistic"},
        features=[{"name": "user", "kind": "categorical"}],
    )
    del keys["tables"]
    (tmp_path / "clicks.csv").write_text("user,click\n1,1\n2,0\n")
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(keys))

    with trilith.Job(tmp_path / "job.yaml").serve() as loop:
        with pytest.raises(SpecError, match="trains its own model"):
            TableSession(tmp_path / "store")
        with LoopClient(loop.admin_address) as client, pytest.raises(SpecError):
            client.heartbeat("")


def test_opening_a_store_without_a_running_job_fails_at_once(tmp_path):
    with tables_job(tmp_path) as job:
        pass
    with pytest.raises(AdminUnreachableError, match="no job runs on this store"):
        TableSession(job.store)
