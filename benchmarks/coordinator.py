"""Measure the CPU that the coordinator of a large job uses.

    python -m benchmarks.coordinator [--workers 256] [--shards 64] [--replicas 2] [--seconds 100] [--quick] [--json FILE]

The product's coordinator actor runs on a real Ray node with default settings. Every heartbeat and every command is a Ray
actor call. Workers, shards and replicas are simulated (benchmarks.simulated_members). A command watches the job, a
browser shows the status page, and Prometheus scrapes it. The result is the CPU time of the coordinator's process, Ray's
threads included. The members share two processes, so the coordinator has 2 connections instead of one for each member.

A store takes an hour to hold all the checkpoints that it keeps, so pruning a full one is measured separately and added.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# Before Ray is imported: everything stays on loopback.
os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
# By default Ray's processes give way to all others, and a starved coordinator would seem cheap.
os.environ.setdefault("RAY_worker_niceness", "0")
# A thread that outlives the node must not connect to another cluster of this machine.
os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"

import argparse
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray

from benchmarks.harness import Options, finish, notify
from benchmarks.simulated_members import Crowd, MeasuredCoordinator, run_workers
from tests.home import use_temporary_home
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.ray.actors import make_coordinator
from trilith.cluster.fleet.ray.cluster_run import ClusterRun
from trilith.cluster.fleet.ray.names import NAMESPACE
from trilith.cluster.fleet.ray.placement import coordinator_placement, reserve_groups
from trilith.cluster.fleet.ray.probe import check_nodes
from trilith.cluster.fleet.ray.sharing import SharedPaths
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.cluster.status_page.history import EVERY_S
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.block.block import Cursor
from trilith.ps.net.access import DataAccess
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import ModelDescription
from trilith.ps.store.lifecycle.maintenance import MaintenancePolicy, StoreUsage
from trilith.ps.store.lifecycle.retention import prune
from trilith.ps.store.manifest import Manifest, ShardChain, encode_manifest
from trilith.ps.store.names import base_name, block_name, manifest_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.store.settings import KeepSection

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from benchmarks.harness import Figures

JOB = """\
job: bench-coordinator
source: {format: jsonl, path: "log-*.jsonl"}
event_time: {column: ts, unit: s}
explode: {columns: [item, click]}
label: {column: click}
features:
  - {name: user, kind: categorical}
  - {name: item, kind: categorical}
  - {name: "C{1..8}", kind: categorical}
model: {kind: fm, dim: 8}
train: {active_workers: all}
store: {url: store}
"""
_START_S, _SETTLE_S = 180.0, 8.0
# Prometheus scrapes about every 15 s.
_PAGE_READS_PER_SCRAPE = 7


def write_job(folder: Path, workers: int, shards: int, replicas: int) -> JobText:
    """Write a job with slates and one partition for each worker."""
    fields = "".join(f', "C{number}": "x"' for number in range(1, 9))
    for number in range(workers):
        record = f'{{"ts": 1700000000, "user": "u{number}", "item": ["a", "b"], "click": [0, 1]{fields}}}\n'
        (folder / f"log-{number:04}.jsonl").write_text(record)
    (folder / "job.yaml").write_text(JOB)
    spread = ProcessCounts(shards=shards, workers=workers, standbys=0, replicas=replicas)
    return JobText.read(folder / "job.yaml", spread=spread)


@contextmanager
def one_node() -> Iterator[None]:
    """Start a Ray node on loopback, and connect to it."""
    use_temporary_home()
    ray.init(
        "local",
        namespace=NAMESPACE,
        num_cpus=2,
        include_dashboard=False,
        _node_ip_address="127.0.0.1",
        logging_level="error",
    )
    try:
        yield
    finally:
        ray.shutdown()


def read_page(url: str, stop: threading.Event) -> None:
    """Read the status page as a browser and Prometheus do."""
    opener, reads = urllib.request.build_opener(urllib.request.ProxyHandler({})), 0
    while not stop.wait(EVERY_S):
        reads += 1
        paths = [f"status.json?after={time.time() - EVERY_S}"]
        for path in paths if reads % _PAGE_READS_PER_SCRAPE else [*paths, "metrics"]:
            with opener.open(f"{url}/{path}", timeout=30) as response:
                response.read()


def wait_until_running(handle: Any, workers: int) -> str:
    """Wait until the job runs and so many workers train, and return the URL of the status page."""
    until_s, step = time.monotonic() + _START_S, ""
    while time.monotonic() < until_s:
        poll = ray.get(handle.look.remote(None, 0, "benchmark"))
        if poll.failure is not None:
            raise poll.failure
        if step != (step := poll.step or "waiting for the workers"):
            notify(step)
        if poll.step is None and ray.get(handle.usage.remote())["workers"] == workers:
            return str(poll.page)
        time.sleep(1.0)
    raise TimeoutError(f"the job did not start within {_START_S:g} s")


def measure(folder: Path, workers: int, shards: int, replicas: int, seconds: float) -> Figures:
    """Run the simulated job, and return the coordinator's usage per second. Needs a connection to Ray."""
    job = write_job(folder, workers, shards, replicas)
    clock, stop = SystemClock(), threading.Event()
    plan, began_s = job.plan(), time.time()
    crowd = ray.remote(num_cpus=0, max_concurrency=10_000)(Crowd).remote(job, began_s)
    ray.get(crowd.call.remote("worker-0", "hello"))
    store = plan.store_url or ""
    paths = SharedPaths(job.name, store, tuple(check_nodes(store, clock, _START_S)))
    given = (crowd, job, paths, DataAccess.generate(clock, encrypt=False), ResumeSpec(), None, 0)
    reserve_groups([coordinator_placement(job.name, plan.cluster)], _START_S, notify)
    handle: Any = make_coordinator(
        job.name, MeasuredCoordinator, given, plan.cluster.resources.coordinator
    )
    threads: list[threading.Thread] = []

    def start(target: Callable[..., object], *args: object) -> None:
        threads.append(threading.Thread(target=target, args=args, daemon=True))
        threads[-1].start()

    try:
        wait_until_running(handle, 0)
        start(run_workers, plan, began_s, stop)
        url = wait_until_running(handle, workers)
        run = ClusterRun(job, handle, 0, attached=True, notify=notify, step=notify, clock=clock)
        start(run.monitor, stop, lambda _: None)
        start(read_page, url, stop)
        notify(f"measuring for {seconds:g} s")
        time.sleep(_SETTLE_S)
        before = ray.get(handle.usage.remote())
        time.sleep(seconds)
        after = ray.get(handle.usage.remote())
        notify(
            f"{after['cpu_s'] - before['cpu_s']:.1f} s of CPU in {after['at_s'] - before['at_s']:.1f} s"
        )
    finally:
        stop.set()
        for thread in threads:
            thread.join(_START_S)  # A call to Ray after its shutdown ends the process.
        ray.kill(handle)
        ray.kill(crowd)
    per_s = {
        name: (after[name] - before[name]) / (after["at_s"] - before["at_s"]) for name in after
    }
    return {
        "coordinator_cores": per_s["cpu_s"],
        "epochs_per_s": per_s["epochs"],
        "checkpoints_per_s": per_s["checkpoints"],
        # Shows that the checkpoints keep up with what the workers count.
        "checkpointed_examples_per_s": per_s["examples"],
        "training_workers": after["workers"],
        # Below --replicas, some heartbeats took too long.
        "reporting_replicas": after["replicas"],
        # Above 0, the machine was too busy: shards or workers timed out and were replaced.
        "replacements": after["generation"] - before["generation"],
        "load_average": os.getloadavg()[0],
    }


def pruning_s(folder: Path, shards: int, kept: int) -> float:
    """Return the CPU seconds of one pruning of a store that keeps so many checkpoints. Its files are empty."""
    location, description = open_location(str(folder)), ModelDescription(1, {}, {})
    policy = MaintenancePolicy(KeepSection.only(kept))
    cursors = [Cursor(epoch, 1) for epoch in range(1, kept + policy.prune_checkpoints + 1)]
    for count, at in enumerate(cursors, start=1):
        first = count - 1 - (count - 1) % policy.compact_after.blocks
        base, blocks = cursors[first - 1] if first else None, tuple(cursors[first:count])
        chains = tuple(ShardChain(shard, base, blocks) for shard in range(shards))
        files = {
            manifest_name(at): encode_manifest(Manifest(at, "", description, chains, {}, 0, 0))
        }
        for shard in range(shards):
            files[block_name(shard, at)] = b""
            if base is not None and len(blocks) == 1:
                files[base_name(shard, base)] = b""
        for name, data in files.items():
            if len(blocks) == 1:
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
    catalog = CheckpointCatalog(location)
    catalog.positions()  # A running coordinator has read the manifests before.
    began_s = time.process_time()
    # As ps.store.lifecycle.maintenance does.
    prune(catalog, policy.keep, now_us=0, chains=chains)
    StoreUsage().recount(location)
    catalog.positions()
    return time.process_time() - began_s


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--workers", type=int, default=256)
    parser.add_argument("--shards", type=int, default=64)
    parser.add_argument("--replicas", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=100.0, help="how long to measure")
    parser.add_argument("--quick", action="store_true", help="8 workers, 2 shards, 5 seconds")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    given = parser.parse_args()
    sys.setswitchinterval(0.05)  # This process has a thread for each worker.
    size = given.workers, given.shards, given.replicas, given.seconds
    if given.quick:
        size = 8, 2, 2, 5.0
    with tempfile.TemporaryDirectory(prefix="bench-coordinator-") as folder, one_node():
        metrics = measure(Path(folder), *size)
    notify("pruning a full store")
    policy = MaintenancePolicy()
    with tempfile.TemporaryDirectory(prefix="bench-coordinator-") as folder:
        spent_s = pruning_s(Path(folder), size[1], policy.keep.checkpoints or 0)
    pruning = spent_s * metrics["checkpoints_per_s"] / policy.prune_checkpoints
    metrics["full_store_pruning_cores"] = pruning
    metrics["coordinator_cores_with_full_store"] = metrics["coordinator_cores"] + pruning
    finish(Options(given.quick, given.json), metrics)


if __name__ == "__main__":
    main()
