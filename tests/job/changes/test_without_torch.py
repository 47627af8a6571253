"""A process that delegates a module's calls imports no PyTorch, and gets the results of one that does."""

from __future__ import annotations

import pickle
import subprocess
import sys
from contextlib import redirect_stdout
from dataclasses import replace
from tempfile import TemporaryDirectory

import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.job.changes.versions import MODULE, Version, negate_logits
from trilith.base.module_calls import delegating_module_calls
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.cluster.fleet.ray.module_results import resolve_and_record
from trilith.job import load_job
from trilith.job.planner import resolve_job_config
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.resume import ResumeSpec

pytestmark = pytest.mark.system

# A removed feature then leaves a constant, which moves into the next layer's bias.
RANKER = Version().edit("[x.flat,", "[x.flat + 1,")
RECOMMENDS = {"serve": {"listen": "127.0.0.1:0", "recommend": {"item": "item"}}}


def resume(job):
    """Return the messages about a job's changes, the model's identity, and the layers that it resumes with."""
    fitted = check_plan(resolve_job_config(load_job(job)), ResumeSpec(accepts_change=True))
    [spec] = fitted.plan.shards
    location = open_location(fitted.plan.store.url)
    [shard] = restore_shards(location, CheckpointCatalog(location).newest_intact(), [spec])
    layers = {name: values.tolist() for name, values in shard.pull_dense().items()}
    return fitted.changes, spec.model, spec.trace, spec.definition, layers


def import_files(job):
    """Return the row counts and the layers of the first checkpoint of a job with init_from."""
    fitted = check_plan(resolve_job_config(load_job(job)), ResumeSpec())
    with TemporaryDirectory() as folder:
        location = open_location(folder)
        manifest = fitted.start.write(location, Cursor(1, 1), print)
        [shard] = restore_shards(location, manifest, fitted.plan.shards)
    return manifest.rows, {name: values.tolist() for name, values in shard.pull_dense().items()}


def main():
    function, job, recorded = pickle.load(sys.stdin.buffer)  # noqa: S301
    with delegating_module_calls(recorded), redirect_stdout(sys.stderr):
        outcome = function(job)
        children = len(psutil.Process().children())
    assert not psutil.Process().children()
    assert {"torch", MODULE}.isdisjoint(sys.modules)
    pickle.dump((outcome, children), sys.stdout.buffer)


def without_torch(function, job):
    """Return a function's result in a process that delegates, and its number of children."""
    recorded = resolve_and_record(lambda: resolve_job_config(load_job(job))).module_results
    command = [sys.executable, "-c", f"from {__name__} import main; main()"]
    done = subprocess.run(
        command, input=pickle.dumps((function, job, recorded)), stdout=subprocess.PIPE, check=True
    )
    return pickle.loads(done.stdout)  # noqa: S301


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    pytest.importorskip("torch")
    job = RANKER.write(tmp_path_factory.mktemp("ranker") / "job")
    trilith.Job(job).train()
    return job


def test_an_unchanged_module_needs_no_child_even_if_the_features_are_reordered(trained, tmp_path):
    job = replace(RANKER, features=RANKER.features[::-1]).write(tmp_path / "job", after=trained)
    assert without_torch(resume, job) == (resume(job), 0)


def test_a_child_checks_and_converts_a_changed_module(trained, tmp_path):
    edited = negate_logits(RANKER.without("noise"))
    edited = replace(edited, features=(*edited.features, "device"))
    job = edited.write(tmp_path / "job", after=trained)

    expected = resume(job)
    assert any("log loss of click" in message for message in expected[0])
    assert without_torch(resume, job) == (expected, 1)


@pytest.mark.more
def test_a_child_checks_the_towers_of_a_module_that_recommends(tmp_path):
    pytest.importorskip("torch")
    job = replace(RANKER, labels=("click",), keys=RECOMMENDS).write(tmp_path / "job")
    trilith.Job(job).train()
    assert without_torch(resume, job) == (resume(job), 1)


@pytest.mark.more
def test_a_child_reads_the_state_dict_of_a_warm_start(tmp_path):
    torch = pytest.importorskip("torch")
    files = {"embeddings": {"item": "items.parquet"}, "state_dict": "state.pt"}
    job = replace(RANKER, keys={"init_from": files}).write(tmp_path / "job")
    items = pa.table({"id": [1, 2], "embedding": [[0.5] * 4, [0.25] * 4]})
    pq.write_table(items, job.with_name("items.parquet"))
    module = resolve_job_config(load_job(job)).make_model().core.variables.spec.create_module()
    state = {key: tensor + 1 for key, tensor in module.state_dict().items()}
    torch.save(state, job.with_name("state.pt"))

    expected = import_files(job)
    assert sum(expected[0].values()) == 3  # a module also gets a row of zeros for a missing item
    assert without_torch(import_files, job) == (expected, 1)
