"""A new run loads while the old run trains, and its replicas wait for a model that has caught up.

The longer forms, with traffic and killed commands, are in tests/faults/cluster/test_replace.py.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager

import pytest
import ray

from tests.cluster.fleet.counting import Occurrences, counts, newest, write_job
from tests.conditions import DEADLINE_S, until
from tests.ports import free_port
from tests.ray_cluster import end_jobs
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.errors import ProcessStartError
from trilith.cluster.fleet.ray.actors import find_coordinator, member_actors
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.cluster.fleet.ray.internals import live_actors
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.placement import job_groups
from trilith.cluster.fleet.ray.reservations import current_reservations, live_groups
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

LAST_ITEM = 999
# The job's own code. A worker writes its process ID when it imports it, and files in the folder make it wait or fail.
MODULE = """
import os
import threading
from pathlib import Path

import ray

FOLDER = Path({folder!r})
ACTOR = (ray.is_initialized() and ray.get_runtime_context().get_actor_id()) and (
    ray.get_runtime_context().get_actor_name()
)
IS_WORKER = "worker" in (ACTOR or "")


def wait_while(name):
    while (FOLDER / name).exists():
        threading.Event().wait(0.02)


if IS_WORKER:
    (FOLDER / f"{{ACTOR}}.pid").write_text(str(os.getpid()))
    wait_while("hold-import")
    if (FOLDER / "fail-import").exists():
        raise RuntimeError("this machine lacks a library")


def unchanged(item_id):
    if IS_WORKER and threading.current_thread().name.startswith("prefetch"):
        threading.Event().wait(0.05 * len(item_id) / 64)
        if {last_item} in item_id:
            wait_while("hold-last-item")
    return item_id
"""


@pytest.fixture
def write(tmp_path):
    """Return a function that writes the job's file, with the given sections."""
    module = f"own_{tmp_path.name}"
    (tmp_path / f"{module}.py").write_text(MODULE.format(folder=str(tmp_path), last_item=LAST_ITEM))
    computed = {"item_id": {"function": f"{module}:unchanged", "of": {"item_id": "number"}}}

    def write(**sections) -> JobText:
        file = write_job(tmp_path, computed=computed, train={"batch_size": 64}, **sections)
        return JobText.read(file, spread=ProcessCounts(), serve=True)

    return write


@contextmanager
def deployed(cluster, job, notify=print, step=print):
    """Start or replace the job, and leave it running unless the block finishes it."""
    with launch_job(
        job, cluster.address, wanted=ResumeSpec(), notify=notify, step=step, replace=True
    ) as run:
        yield run


def wait_until_serving(run) -> None:
    assert run.wait_until_serving(threading.Event(), lambda _: None, DEADLINE_S)


def wait_for_training(folder) -> None:
    def trained() -> int:
        return sum(newest(folder).positions.values())

    until(lambda: any((folder / "kept").glob("commits/*.commit")), "a first checkpoint")
    before = trained()
    until(lambda: trained() > before, "training continues")


@pytest.mark.slow
def test_new_processes_load_on_a_full_cluster_while_the_old_run_trains(cluster, tmp_path, write):
    def sizes(worker_cpus: float, workers: int, shards: int) -> dict:
        # Each of the three machines has 4 CPUs, so the workers of two runs do not fit.
        small = {"num_cpus": 0.25}
        resources = {"worker": {"num_cpus": worker_cpus}, "shard": small, "replica": small}
        return {"workers": workers, "shards": shards, "resources": resources}

    with deployed(cluster, write(cluster=sizes(3.0, workers=2, shards=2))) as run:
        wait_until_serving(run)
        old_processes = dict(live_actors())
        old_groups = job_groups("counts")
        run.detach()

    # A run that cannot load changes nothing.
    job = write(cluster=sizes(2.5, workers=3, shards=1))
    (tmp_path / "fail-import").touch()
    with pytest.raises(ProcessStartError, match="lacks a library"), deployed(cluster, job):
        pass
    (tmp_path / "fail-import").unlink()
    wait_for_training(tmp_path)
    with connect_to_cluster(cluster.address):
        assert {actor.run for actor in member_actors("counts").values()} == {0}
        assert old_processes.items() <= live_actors().items()
        assert job_groups("counts") == old_groups

    workers = [f"counts.worker-{number}.1" for number in range(3)]
    pid_files = [tmp_path / f"{worker}.pid" for worker in workers]
    for file in pid_files:
        file.unlink(missing_ok=True)
    hold = tmp_path / "hold-import"
    hold.touch()
    loading_pids = []

    def check_old_run_while_loading(step: str) -> None:
        if step.startswith("starting processes beside") and hold.exists():
            until(lambda: all(file.exists() for file in pid_files), "the new workers load")
            wait_for_training(tmp_path)
            loading_pids.extend(int(file.read_text()) for file in pid_files)
            hold.unlink()

    with deployed(cluster, job, step=check_old_run_while_loading) as run:
        wait_until_serving(run)
        wait_for_training(tmp_path)
        processes = live_actors()
        assert [processes[worker].pid for worker in workers] == loading_pids
        assert {actor.run for actor in member_actors("counts").values()} == {1}

        # Each worker runs where its new resources are reserved.
        reserved = current_reservations("counts")
        bundles = {group["name"]: group["bundles"] for group in live_groups()}
        for number, worker in enumerate(workers):
            reservation = reserved[f"worker-{number}"]
            assert reservation.node == processes[worker].node_id
            assert bundles[reservation.group][0] == {"CPU": 2.5}
        run.finish()

    plan, manifest = job.plan(), newest(tmp_path)
    assert counts(tmp_path, plan, manifest) == Occurrences(plan).up_to(manifest.positions)


@pytest.mark.more
def test_a_failed_deploy_leaves_the_groups_into_which_the_old_run_has_resharded(
    cluster, tmp_path, write
):
    admin = f"127.0.0.1:{free_port()}"

    def job(shards: int) -> JobText:
        return write(cluster={"shards": shards, "workers": 1}, admin={"listen": admin})

    with deployed(cluster, job(shards=1)) as run:
        wait_until_serving(run)
        run.detach()

    hold = tmp_path / "hold-import"
    hold.touch()
    (tmp_path / "fail-import").touch()

    def reshard_while_loading(step: str) -> None:
        if step.startswith("starting processes beside") and hold.exists():
            with AdminClient(admin) as target:
                target.reshard(2, dry_run=False)
            hold.unlink()

    failing = deployed(cluster, job(shards=2), step=reshard_while_loading)
    with pytest.raises(ProcessStartError, match="lacks a library"), failing:
        pass
    with connect_to_cluster(cluster.address):
        assert "counts.shard-1" in job_groups("counts")
    wait_for_training(tmp_path)
    end_jobs(cluster)


def test_old_replicas_serve_until_the_model_of_an_empty_store_has_caught_up(
    cluster, tmp_path, write
):
    items = [*range(100), LAST_ITEM]
    rows = "".join(f"7,{item},1\n" for item in items)
    (tmp_path / "clicks.csv").write_text("user_id,item_id,click\n8,0,1\n" + rows)
    address = f"127.0.0.1:{free_port()}"
    admin = f"127.0.0.1:{free_port()}"
    sections = {
        "admin": {"listen": admin},
        "source": {"format": "csv", "path": "clicks.csv"},
        "label": {"column": "click"},
        "serve": {"listen": address, "sync_interval": "200ms"},
    }

    def knows_last_item(user=7) -> bool:
        # A new connection may reach any replica that listens on the port.
        with PredictClient(address, timeout_s=DEADLINE_S) as client:
            response = client.predict({"user_id": user}, [{"item_id": LAST_ITEM}])
        return not any(response.unknown_fids.values())

    with deployed(cluster, write(**sections)) as run:
        wait_until_serving(run)
        until(knows_last_item, "the first model has trained")
        run.detach()

    hold = tmp_path / "hold-last-item"
    hold.touch()
    messages = []
    moved = write(**sections, store={"url": "elsewhere"})
    with deployed(cluster, moved, notify=messages.append) as run:
        assert any(message.startswith("warning:") and "is empty" in message for message in messages)
        is_waiting = threading.Event()

        def note_wait(_) -> None:
            if any("the old replicas serve until" in message for message in messages):
                is_waiting.set()

        assert not run.wait_until_serving(is_waiting, note_wait, DEADLINE_S)

        # A restarted coordinator keeps waiting, although its store is no longer empty.
        coordinator = find_coordinator("counts")
        ray.kill(coordinator, no_restart=False)
        messages.clear()
        is_waiting.clear()
        assert not run.wait_until_serving(is_waiting, note_wait, DEADLINE_S)
        assert all(knows_last_item() for _ in range(10))

        assert knows_last_item(user=8)
        with AdminClient(admin) as target:
            target.forget("user", ["8"])
        until(lambda: not knows_last_item(user=8), "the old replicas get the deletion")
        assert "counts.replica-0" in live_actors()

        hold.unlink()
        while "counts.replica-0" in live_actors():
            assert knows_last_item()
        wait_until_serving(run)
        assert knows_last_item()
        assert any("the new model has caught up" in message for message in messages)
        run.finish()
