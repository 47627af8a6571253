"""A job that cannot load its model exits with the cause, and one signal ends a job that is stuck."""

import math
import os
import shutil
import signal
from contextlib import closing

import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from tests.web import Web
from trilith.base.clock import ManualClock
from trilith.cli.app import app
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease_record import read_leases
from trilith.ps.store.settings import StoreSection

pytestmark = pytest.mark.system

__all__ = ["start"]

# The job imports this module for a computed column. It makes one method hang, as on an unresponsive disk.
HANGING = """
import sys, threading
from {module} import {owner}
from trilith.cli import run_setup

def hang(*_, **__):
    print("the call hangs", file=sys.stderr, flush=True)
    threading.Event().wait()

def unchanged(item_id):
    return item_id

{owner}.{method} = hang
run_setup._START_STOP_S = run_setup._RUN_STOP_S = {timeout_s}
"""
STORE = {"url": "store"}


def invoke(*arguments):
    result = CliRunner().invoke(app, [*map(str, arguments)])
    return result.exit_code, " ".join(result.output.split())


def newest_checkpoint(folder):
    return CheckpointCatalog(open_location(str(folder / "store"))).newest_intact()


def limited_job(folder, capacity_rows, **changes):
    tables = {"default": {"capacity_rows": capacity_rows, "on_full": "error"}}
    return write_job(folder, store=STORE, tables=tables, **changes)


@pytest.fixture(scope="module")
def trained_store(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    assert invoke("train", write_job(folder, store=STORE), "--quiet", "--no-report")[0] == 0
    return folder / "store"


@pytest.fixture
def rows(trained_store, tmp_path):
    """Copy the trained store into the test's folder, and return its number of rows."""
    shutil.copytree(trained_store, tmp_path / "store")
    return newest_checkpoint(tmp_path).rows["default"]


def test_a_capacity_below_the_stored_rows_is_rejected_in_advance(rows, tmp_path):
    before = newest_checkpoint(tmp_path)
    job = limited_job(tmp_path, rows - 1)
    for command in (["job", "validate"], ["train"]):
        code, output = invoke(*command, job)
        assert (code, f"has {rows:,} stored rows" in output) == (2, True), output
    assert newest_checkpoint(tmp_path) == before
    assert invoke("job", "validate", limited_job(tmp_path, rows))[0] == 0


def test_an_overfull_shard_ends_the_start_and_leaves_the_model_whole(rows, tmp_path):
    def train(job):
        return invoke("train", job, "--no-report", "--quiet", "--json", tmp_path / "out.json")

    assert train(limited_job(tmp_path, rows))[0] == 0
    positions = newest_checkpoint(tmp_path).positions

    code, output = train(limited_job(tmp_path, rows, train={"batch_size": 256, "shards": 5}))
    assert (code, "in each of 5 shards" in output, "ttl" in output) == (1, True, False), output

    assert train(limited_job(tmp_path, rows))[0] == 0
    assert f'"rows": {rows},' in (tmp_path / "out.json").read_text()
    assert newest_checkpoint(tmp_path).positions == positions


def test_a_cluster_job_ends_on_an_overfull_shard_and_on_a_signal_while_starting(
    cluster, rows, start, tmp_path
):
    job = limited_job(tmp_path, rows + rows % 2)
    command = "train", job, "--cluster", cluster.address, "--shards=2", "--standbys=0", "--plain"
    code, _, stderr = start(*command, deadline_s=400).end()
    assert (code, "in each of 2 shards" in stderr.splitlines()[-1]) == (1, True), stderr

    process = start(*command, deadline_s=400)
    process.wait_for("opening|starting processes")
    code, _, stderr = process.end(signal.SIGTERM)
    assert (code, "before training started" in stderr) == (143, True), stderr


@pytest.mark.usefixtures("rows")
def test_a_resharding_counts_as_progress_for_the_deadline_of_a_signal(tmp_path):
    manifest = newest_checkpoint(tmp_path)
    section = StoreSection(str(tmp_path / "store"))
    store = CheckpointStore("small", section, clock=ManualClock(), notify=print, successor=False)
    with closing(store):
        assert store.since_write_s == math.inf
        store.reshard(manifest, 2, Cursor(manifest.at.epoch + 1, store.next_generation()))
        assert store.since_write_s == 0


def hanging_job(folder, method, timeout_s, **changes):
    module, owner, name = method.rsplit(".", 2)
    text = HANGING.format(module=module, owner=owner, method=name, timeout_s=timeout_s)
    (folder / "hanging.py").write_text(text)
    computed = {"item_id": {"function": "hanging:unchanged", "of": {"item_id": "number"}}}
    return write_job(folder, computed=computed, store=STORE, **changes)


@pytest.mark.parametrize(
    ("command", "number", "code"), [("train", signal.SIGINT, 130), ("serve", signal.SIGTERM, 0)]
)
def test_a_signal_ends_a_loading_job_and_releases_its_store(start, tmp_path, command, number, code):
    job = hanging_job(tmp_path, "trilith.ps.server.shard_server.ShardServer.restore", 600)
    process = start(command, job, "--plain")
    process.wait_for("the call hangs")
    ended, _, stderr = process.end(number)
    assert (ended, "while starting" in stderr) == (code, True), stderr
    assert read_leases(open_location(str(tmp_path / "store")))[-1].released


def test_a_process_that_is_stopped_while_it_takes_over_gives_its_clients_notice(start, tmp_path):
    method = "trilith.ps.server.shard_server.ShardServer.restore"
    serve = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "notice": "10m"}
    job = hanging_job(tmp_path, method, 600, serve=serve)
    # The training run must not hang, so only the serving process gets the patch.
    module = tmp_path / "hanging.py"
    text = module.read_text()
    module.write_text(text.replace("ShardServer.restore = hang", ""))
    assert start("train", job, "--quiet", "--no-report").end()[0] == 0
    module.write_text(text)

    process = start("serve", job, "--wait", "--plain")
    web = Web(process.wait_for(r"serving HTTP at (\S+)")[1])
    process.wait_for("the call hangs")
    os.kill(process.pid, signal.SIGTERM)
    process.wait_for("finishing the requests in flight")

    until(lambda: web.status("/readyz") == 503)
    request = {"context": {"user_id": 1}, "candidates": [{"item_id": 2}]}
    assert web.ask("/v1/predict", request).status == 200


@pytest.mark.parametrize(
    ("method", "code", "message"),
    [("save_definition", 143, "while starting"), ("commit", 4, "stopped by force")],
)
def test_a_signal_ends_a_job_whose_store_hangs(start, tmp_path, method, code, message):
    job = hanging_job(tmp_path, f"trilith.engine.checkpoint_store.CheckpointStore.{method}", 1)
    process = start("train", job, "--plain")
    process.wait_for("the call hangs")
    ended, _, stderr = process.end(signal.SIGTERM)
    assert (ended, message in stderr) == (code, True), stderr
