"""Compaction and resharding as Ray tasks."""

from __future__ import annotations

import os
import shutil
import signal
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from tests.ps.store.models import Job
from trilith.base.clock import SystemClock
from trilith.base.errors import FileMissingError, StoreUnavailableError
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.ps.block.block import Cursor
from trilith.ps.store.lifecycle.maintenance import _compact_chain
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.merging.tasks import StoreTask, run_tasks_serially
from trilith.ps.store.names import BASES
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.identity import ensure_identity

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from ray.cluster_utils import Cluster

    from trilith.ps.store.location import Location
    from trilith.ps.store.merging.tasks import RunTasks

pytestmark = pytest.mark.system

MEMORY_BYTES = 1 << 20


@pytest.fixture
def _cpus_are_reserved(cluster: Cluster) -> Iterator[None]:
    """Connect to a cluster, and put all its free CPUs into the placement group of shard 0."""
    with connect_to_cluster(cluster.address):
        from ray.util.placement_group import placement_group, remove_placement_group

        from trilith.cluster.fleet.ray.internals import free_resources_by_node
        from trilith.cluster.fleet.ray.names import member_name

        # The cluster is shared, so an earlier test may still hold some of its CPUs.
        nodes = free_resources_by_node().values()
        bundles = [{"CPU": free["CPU"]} for free in nodes if free.get("CPU")]
        group = placement_group(bundles, name=member_name("job", "shard-0"))
        try:
            assert group.wait(60)
            yield
        finally:
            remove_placement_group(group)


def make_ray_tasks(folder: Path, *, is_closed: bool = False, **options: Any) -> RunTasks:
    from trilith.cluster.fleet.ray.store_tasks import RayTasks

    return RayTasks("job", str(folder), SystemClock(), lambda: is_closed, **options)


def attempt(log: Path, first: signal.Signals | None, task: StoreTask[Any], *args: Any) -> Any:
    """Record this process and run a task. The first attempt sends itself a signal before."""
    is_first = not log.exists()
    with log.open("a") as out:
        out.write(f"{os.getpid()}\n")
    if is_first and first is not None:
        os.kill(os.getpid(), first)
    return task.run(*args)


def read_missing(location: Location, _: object) -> bytes:
    return location.read("missing")


def pids(log: Path) -> list[int]:
    return [int(line) for line in log.read_text().split()]


@pytest.mark.usefixtures("_cpus_are_reserved")
def test_remote_tasks_write_the_same_bytes_even_if_one_is_killed(
    tmp_path: Path,
) -> None:
    here, remote = open_location(str(tmp_path / "here")), open_location(str(tmp_path / "there"))
    ensure_identity(here, 1)
    job = Job(here, 2)
    for _ in range(3):
        job.learn(3)
        job.seal()
    shutil.copytree(here.url, remote.url)
    manifest, run, logs = job.commit(), make_ray_tasks(tmp_path / "there"), []

    def logged(location: Location, tasks: Sequence[StoreTask[Any]], on_written: Any = None) -> Any:
        wrapped = []
        for task in tasks:
            first = None if logs else signal.SIGKILL
            logs.append(tmp_path / str(task))
            wrapped.append(replace(task, run=partial(attempt, logs[-1], first, task)))
        return run(location, wrapped, on_written)

    def rewrite(location: Location, run_tasks: RunTasks) -> object:
        compactions = [
            StoreTask("compacting", chain.shard, partial(_compact_chain, chain, MEMORY_BYTES))
            for chain in manifest.shards
        ]
        sizes, progress = run_tasks(location, compactions), []
        made = reshard_bases(
            location,
            manifest,
            3,
            Cursor(9, 9),
            memory_bytes=MEMORY_BYTES,
            on_progress=lambda *pair: progress.append(pair),
            run_tasks=run_tasks,
        )
        files = {file.name: location.read(file.name) for file in location.list(BASES)}
        return sizes, made, progress[-1], files

    assert rewrite(remote, logged) == rewrite(here, run_tasks_serially)
    assert [len(pids(log)) for log in logs] == [2, 1, 1, 1, 1, 1, 1]
    assert os.getpid() not in {pid for log in logs for pid in pids(log)}
    with pytest.raises(FileMissingError) as caught:
        run(remote, [StoreTask("reading", 0, read_missing)])
    assert caught.value.name == "missing"


@pytest.mark.more
@pytest.mark.usefixtures("_cpus_are_reserved")
def test_hung_task_is_retried_and_repeated_failures_raise(tmp_path: Path) -> None:
    location, log = open_location(str(tmp_path / "store")), tmp_path / "log"
    ensure_identity(location, 1)
    task = StoreTask("listing", 0, lambda location, _: len(location.list()))
    stopped = replace(task, run=partial(attempt, log, signal.SIGSTOP, task))
    try:
        assert make_ray_tasks(tmp_path / "store", timeout_s=20.0)(location, [stopped]) == [1]
        assert len(pids(log)) == 2
    finally:
        os.kill(pids(log)[0], signal.SIGKILL)
    with pytest.raises(StoreUnavailableError, match=r"failed 3 times.* does not share the job's"):
        make_ray_tasks(tmp_path / "elsewhere")(location, [task])
    with pytest.raises(StoreUnavailableError, match="cancelled"):
        make_ray_tasks(tmp_path / "store", is_closed=True)(location, [task])
