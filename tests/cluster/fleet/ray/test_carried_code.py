"""A job carries its code to every process of its run."""

from __future__ import annotations

import os
import pickle
import random
import shutil
import signal
import sys
from dataclasses import fields

import pytest
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from tests.faults.cluster.machines import descendants, kill
from tests.own_code import own_modules, write_files
from tests.ports import free_port
from tests.ray_cluster import end_jobs
from trilith.base.clock import SystemClock
from trilith.cli.admin.app import app as ps_admin
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.errors import AdminError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.fleet.ray import shipping
from trilith.cluster.fleet.ray.actors import find_coordinator
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job import load_job, resolve_plan
from trilith.job.errors import JobFileError
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.recipe.provenance import Provenance
from trilith.model.columns.computed import conflicting_source_path
from trilith.model.features import FeatureLayout
from trilith.model.models.pytorch.export import export_in_subprocess, verify_graph
from trilith.model.models.pytorch.fingerprint import graph_key
from trilith.model.models.pytorch.module import ModuleSpec
from trilith.ps.store.names import ADDRESSES

__all__ = ["own_modules", "start"]

COLUMNS = """
    def band(items):
        from team_bands import PREFIX
        return [PREFIX + item for item in items]
"""
RANKER = """
    from torch import nn

    class Ranker(nn.Module):
        def __init__(self, shapes):
            super().__init__()
            self.top = nn.Linear(len(shapes.numbers), 1)

        def forward(self, x):
            return self.top(x.numbers)[:, 0]
"""
UPLOAD = "session/runtime_resources/working_dir_files/_ray_pkg_0123"


def banded_job(folder, **changes):
    """Write a job whose only feature is computed. After edit_code(), the model knows none of its IDs."""
    write_files(folder, {"team_columns.py": COLUMNS, "team_bands.py": "PREFIX = 'first'"})
    keys = {
        "computed": {"band": {"function": "team_columns:band", "of": {"item_id": "text"}}},
        "features": [{"name": "band", "kind": "categorical"}],
        "store": {"url": str(folder.parent / "store")},
    }
    return write_job(folder, **keys | changes)


def edit_code(folder):
    write_files(folder, {"team_bands.py": "PREFIX = 'second'"})


def read(file, **options):
    return JobText.read(file, spread=ProcessCounts(), **options)


def compute_band(job):
    return job.config().examples.features.computed[0].function([""])[0]


def test_job_runs_its_own_code_after_an_edit_and_without_its_folder(tmp_path):
    file = banded_job(tmp_path / "job")
    first = pickle.loads(pickle.dumps(read(file)))  # noqa: S301
    edit_code(file.parent)
    second = read(file)
    shutil.rmtree(file.parent)

    assert [compute_band(job) for job in (first, second, first)] == ["first", "second", "first"]
    assert first.config().code_hash == first.code.hash != second.code.hash


def test_checkpoints_record_the_carried_code(tmp_path):
    def provenance(job):
        config = job.config()
        return Provenance.of(config.builder.job, config.recipe)

    file = banded_job(tmp_path / "job")
    first = read(file)
    before = provenance(first)
    write_files(file.parent, {"team_columns.py": COLUMNS.replace("+ item", "+ item + 'x'")})
    second = read(file)

    assert provenance(second).edited_code(before) == {"team_columns:band"}
    assert not provenance(first).edited_code(before)


def test_difference_names_the_edited_module_and_both_hashes(tmp_path):
    file = banded_job(tmp_path / "job")
    running = read(file)
    write_files(file.parent, {"team_unrelated.py": ""})
    assert running.difference(read(file)) is None

    edit_code(file.parent)
    edited = read(file)

    assert running.difference(edited) == (
        f"its code differs in team_bands (it runs {running.code.hash}, and the files here are "
        f"{edited.code.hash})"
    )


def test_job_of_a_release_without_carried_code_is_read_and_compared(tmp_path):
    job = read(banded_job(tmp_path / "job"))
    names = [declared.name for declared in fields(job)]
    state = [getattr(job, name) for name in names[: names.index("code")]]

    old = JobText.__new__(JobText)
    old.__setstate__(state)

    assert old.code is None
    assert old.difference(job) is None
    assert compute_band(old) == "first"


@pytest.mark.system
def test_job_carries_the_code_of_its_challengers_and_its_base_model(tmp_path):
    write_files(tmp_path / "base", {"team_base.py": "def band(items): return items"})
    computed = {"band": {"function": "team_base:band", "of": {"item_id": "text"}}}
    base_file = banded_job(tmp_path / "base", computed=computed)
    trilith.Job(base_file).train()
    snapshot = CliRunner().invoke(ps_admin, ["snapshot", "create", "-t", str(tmp_path / "store")])
    assert snapshot.exit_code == 0, snapshot.output
    write_files(tmp_path / "job", {"team_next.py": "import team_layers", "team_layers.py": ""})
    file = banded_job(
        tmp_path / "job",
        base={"job": str(base_file)},
        serve={"modules": ["team_next:Ranker", "an/encoder"]},
        store={"url": "store"},
    )

    carried = read(file).code.by_module

    assert set(carried) == {"team_columns", "team_bands", "team_base", "team_next", "team_layers"}
    assert "team_next" not in sys.modules


def test_edited_file_is_a_conflict_only_for_a_new_challenger(tmp_path):
    file = banded_job(tmp_path / "job")
    read(file).config()
    assert not conflicting_source_path("team_columns:band", file.parent, sees_edits=True)

    write_files(file.parent, {"team_columns.py": "band = str"})

    assert not conflicting_source_path("team_columns:band", file.parent)
    assert conflicting_source_path("team_columns:band", file.parent, sees_edits=True)


def test_too_much_code_is_rejected_with_its_largest_file(tmp_path, monkeypatch):
    monkeypatch.setattr(shipping, "_MOST_CODE_BYTES", 50)
    with pytest.raises(JobFileError, match=r"The largest is .*team_columns\.py"):
        read(banded_job(tmp_path / "job"))


@pytest.mark.parametrize(
    ("key", "changes"),
    [
        ("store.url", {"store": {"url": "runs/shop"}}),
        ("events.path", {"events": {"path": "events", "listen": "127.0.0.1:0"}}),
        (
            "source.path",
            {"source": {"format": "log", "path": "events/examples"}, "label": {"column": "click"}},
        ),
        ("train.quarantine", {"train": {"quarantine": "invalid.jsonl"}}),
    ],
)
def test_state_inside_rays_upload_is_rejected(tmp_path, key, changes):
    outside = {"store": {"url": str(tmp_path / "store")}}
    file = banded_job(tmp_path / UPLOAD, **outside | changes)

    with pytest.raises(JobFileError, match=f"{key}.*inside the folder that Ray has uploaded"):
        read(file)


def test_store_option_and_single_process_are_checked_for_rays_upload(tmp_path, monkeypatch):
    file = banded_job(tmp_path / UPLOAD, store={"url": "runs/shop"})
    monkeypatch.chdir(file.parent)

    assert read(file, store=str(tmp_path / "store"))
    with pytest.raises(JobFileError, match="Ray has uploaded"):
        read(file, store="other")
    with pytest.raises(JobFileError, match="Ray has uploaded"):
        LocalRun(resolve_plan(load_job(file)), clock=SystemClock(), serve=False)
    assert not (file.parent / "runs").exists()


@pytest.mark.system
def test_single_process_has_the_same_hash_as_a_cluster(tmp_path):
    file = banded_job(tmp_path / "job")
    with LocalRun(resolve_plan(load_job(file)), clock=SystemClock(), serve=False) as run:
        assert run.coordinator.plan.code_hash == read(file).code.hash != ""


def knows_its_ids(address):
    """Return whether a server has embeddings for the IDs that it computes, or None if it does not respond."""
    candidates = [{"item_id": str(number)} for number in range(20)]
    try:
        with trilith.PredictClient(address, timeout_s=10) as client:
            response = client.predict({}, candidates)
    except trilith.TrilithError:
        return None
    return sum(response.unknown_fids.values()) < len(candidates)


def scales_to_two_replicas(admin_address):
    try:
        with AdminClient(admin_address) as admin:
            admin.scale(replicas=2)
    except AdminError:  # the coordinator is restarting
        return False
    return True


@pytest.mark.slow
def test_processes_that_start_after_an_edit_run_the_submitted_code(cluster, tmp_path, start):
    import ray

    admin_address = f"127.0.0.1:{free_port()}"
    file = banded_job(tmp_path / "job", admin={"listen": admin_address})
    # Ray would keep an argument of this size only as long as the command lives.
    padding = random.Random(0).randbytes(200_000).hex()  # noqa: S311
    write_files(file.parent, {"team_bands.py": f"PREFIX = 'first'  # {padding}"})
    command = start("serve", file, "--cluster", cluster.address, "--plain", deadline_s=600)
    command.wait_for("serving small on")
    until((tmp_path / "store" / ADDRESSES).exists, "the store lists the replicas")
    addresses = trilith.replicas_from_store(tmp_path / "store")
    until(lambda: knows_its_ids(addresses()[0]), "the model is trained")
    command.end(signal.SIGKILL)

    edit_code(file.parent)
    exit_code, _, errors = start("serve", file, "--cluster", cluster.address, "--plain").end()
    assert exit_code != 0
    assert "its code differs in team_bands" in " ".join(errors.split())

    shutil.rmtree(file.parent)
    with connect_to_cluster(cluster.address):
        coordinator = find_coordinator("small")
        kill(ray.get(coordinator.__ray_call__.remote(lambda _: os.getpid())))
    until(lambda: scales_to_two_replicas(admin_address), "the coordinator has restarted")
    until(lambda: len(addresses()) == 2, "the new replica is listed")
    until(lambda: all(map(knows_its_ids, addresses())), "both replicas know the trained IDs")
    end_jobs(cluster)


@pytest.mark.slow
def test_serving_processes_that_start_after_an_edit_run_the_first_code(tmp_path, start):
    address = f"127.0.0.1:{free_port()}"
    serve = {"listen": address, "sync_interval": "50ms", "processes": 2}
    file = banded_job(tmp_path / "job", serve=serve)
    command = start("serve", file, "--plain")
    command.wait_for("serving small on")
    until(lambda: knows_its_ids(address), "the model is trained")

    edit_code(file.parent)
    for pid in descendants(command.pid):  # the fork server and the serving processes
        kill(pid)

    until(lambda: knows_its_ids(address), "new processes know the trained IDs")


@pytest.mark.more
@pytest.mark.system
def test_module_is_exported_to_onnx_after_an_edit_of_its_file(tmp_path):
    pytest.importorskip("torch")
    write_files(tmp_path, {"team_ranker.py": RANKER})
    layout = FeatureLayout((), ("a", "b"))
    spec = ModuleSpec("team_ranker:Ranker", str(tmp_path), "{}", layout, dim=4, labels=1, seed=0)
    key = graph_key(spec)

    write_files(tmp_path, {"team_ranker.py": RANKER.replace("[:, 0]", "[:, 0] + 3")})

    verify_graph(spec, export_in_subprocess(spec, key))
