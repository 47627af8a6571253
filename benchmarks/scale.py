"""Measure the time and memory of failures, resharding and a rollback on a small and a large FM, under steady requests.

    python -m benchmarks.scale                          5 and 50 million rows; needs 23 GB of memory and 30 GB of disk
    python -m benchmarks.scale --rows 200000 2000000
    python -m benchmarks.scale --update 1               roll back all rows, which goes through the store

For each size, one process trains the model. A one-node Ray cluster then serves it with two shards and two replicas,
through these steps: start, update (a snapshot, then training on 2% of the rows), kill a shard, kill a replica, reshard
to three shards, and roll back to the snapshot. A step ends when both replicas serve a newer model version.
Replicas hold float16 weights, because two float32 replicas of 50 million rows would need about 15 GB while resharding.

seconds, cpu_s: the wall time of a step, and the CPU time of all processes, including Ray's.
peak_mb: the highest sampled private memory of all processes together.
shard_mb, replica_mb, coordinator_mb: the exact peak resident memory of the largest such process.
failed, wrong: the requests that failed after the client's retries, and those with unexpected predictions.

The exit code is 1 if a request fails or is wrong, or if seconds or peak_mb per row grow more than 1.3 times from the
first size to the last. Both include fixed costs, such as starting a process. Linux only.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.harness import check_installed, notify
from benchmarks.usage import Usage
from tests.home import use_temporary_home
from tests.ports import free_port
from trilith.base.errors import PsError
from trilith.cluster.admin.client import AdminClient, replicas_from_admin
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from benchmarks.harness import Figures
    from trilith.base.arrays import F32, I64

# Each record creates one row per feature, so wide records build a large model quickly.
_FEATURES = [f"id{number}" for number in range(25)]
_REQUEST_S, _POLL_S, _STEP_S = 0.05, 0.5, 1_800.0
_MOST_GROWTH = 1.3
_ROLES = ("shard", "replica", "coordinator")
_COLUMNS = (
    "seconds",
    "cpu_s",
    "peak_mb",
    *(f"{role}_mb" for role in _ROLES),
    "requests",
    "failed",
    "wrong",
)
_TRILITH = (sys.executable, "-m", "trilith")
# Ray changes the title of a process during calls, so remember the titles that had an actor's name.
_actor_names: dict[psutil.Process, str] = {}


def actors(role: str = "") -> list[psutil.Process]:
    """Return the descendants of this process that have been seen to be the job's actors of one role."""
    processes = psutil.Process().children(recursive=True)
    for process in set(processes) - set(_actor_names):
        with suppress(psutil.NoSuchProcess):
            if found := re.match(r"ray::scale\.(.+)", "".join(process.cmdline())):
                _actor_names[process] = found[1]
    return [
        process
        for process in processes
        if process in _actor_names and _actor_names[process].startswith(role)
    ]


def take_peak_mb(role: str) -> float:
    """Return the highest resident memory of a role's processes since the last call."""
    peak_kib = 0
    for process in actors(role):
        with suppress(FileNotFoundError, ProcessLookupError):
            if found := re.search(
                r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()
            ):
                peak_kib = max(peak_kib, int(found[1]))
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")
    return peak_kib * 1024 / 1e6


@contextmanager
def ray_cluster() -> Iterator[str]:
    """Start one Ray node with enough logical CPUs for the job, and yield its address."""
    from tests.ray_cluster import add_head  # isort: skip  # configures Ray, so it comes first
    from ray.cluster_utils import Cluster

    # Ray would start an idle process for each logical CPU, which would distort memory and startup time.
    os.environ |= {"RAY_enable_worker_prestart": "0", "RAY_prestart_worker_first_driver": "0"}
    cluster = Cluster()
    try:
        add_head(cluster, num_cpus=10)
        yield cluster.address
    finally:
        cluster.shutdown()


@contextmanager
def repeating(call: Callable[[], object], pause_s: float) -> Iterator[None]:
    """Call a function repeatedly in another thread. Its exception is raised at the end."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(pause_s):
            call()

    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(repeat)
        try:
            yield
        finally:
            ended.set()
    result.result()


class ScaleRun:
    """One model size: its job, its clients, and the metrics of each step. `stack` ends what it starts."""

    def __init__(self, rows: int, served_as: str, updated_one_in: int, stack: ExitStack) -> None:
        self.steps: dict[str, Figures] = {}
        self._stack = stack
        self._served_as, self._updated_one_in = served_as, updated_one_in
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trilith-")))
        self._ids = np.arange(rows // len(_FEATURES))
        self._records = 0
        self._address = f"127.0.0.1:{free_port()}"
        self._admin = stack.enter_context(AdminClient(self._address))
        # The predictions that every response must have, or None while the model changes.
        self._expected: F32 | None = None
        self._counts: Counter[str] = Counter()

    def run(self) -> None:
        """Train the model, and measure all steps."""
        self._add_file("first.parquet", self._ids)
        Usage().run([*_TRILITH, "train", self._job_file(follow=False), "--no-report"], _STEP_S)
        # Replicas and store tasks need logical CPUs too.
        cluster = self._stack.enter_context(ray_cluster())
        with self._step("start"):
            self._serve(cluster)
        client = self._stack.enter_context(
            PredictClient(replicas_from_admin(self._address), timeout_s=5.0)
        )
        updated = self._ids[:: self._updated_one_in]
        items = [dict.fromkeys(_FEATURES, int(key)) for key in updated[:: 1 + len(updated) // 20]]

        def predict() -> F32:
            return client.predict({}, items).probabilities

        original = predict()
        self._stack.enter_context(repeating(lambda: self._request(predict), _REQUEST_S))
        with self._step("update"):
            snapshot = self._admin.create_snapshot("original")
            self._add_file("second.parquet", updated)
        # Without a checkpoint, the killed shard would retrain while the other is ahead, and get other weights.
        self._admin.create_snapshot("updated")
        self._expected = predict()
        if np.allclose(self._expected, original, atol=1e-5):
            raise RuntimeError("the update did not change the predictions")
        for role in ("shard", "replica"):
            with self._step(f"kill {role}"):
                self._kill(f"{role}-0")
        with self._step("reshard"):
            self._admin.reshard(3, dry_run=False)
        self._expected = None
        with self._step("rollback", then_expected=original):
            self._admin.rollback(
                snapshot.epoch, {"second.parquet": ((0, len(updated)),)}, dry_run=False
            )

    def _add_file(self, name: str, ids: I64) -> None:
        columns: dict[str, Any] = dict.fromkeys(_FEATURES, ids)
        columns["click"] = np.random.default_rng(self._records).binomial(1, 0.25, len(ids))
        pq.write_table(pa.table(columns), partial := self._folder / "partial")
        partial.rename(self._folder / name)
        self._records += len(ids)

    def _job_file(self, *, follow: bool) -> str:
        job = {
            "job": "scale",
            "source": {"format": "parquet", "path": "*.parquet", "follow": follow},
            "label": {"column": "click"},
            "features": [{"name": name, "kind": "categorical"} for name in _FEATURES],
            "model": {"kind": "fm"},
            "tables": {"default": {"served_as": self._served_as}},
            "train": {
                "shards": 2,
                "memory": "1024GiB",
            },  # no limit, because the benchmark measures the peak
            "store": {"url": str(self._folder / "store")},
            "serve": {"listen": "127.0.0.1:0", "replicas": 2},
            "admin": {"listen": self._address},
            "status_page": "off",
        }
        (file := self._folder / "job.yaml").write_text(json.dumps(job))
        return str(file)

    def _serve(self, cluster: str) -> None:
        command = [*_TRILITH, "serve", self._job_file(follow=True), "--cluster", cluster]
        with (self._folder / "log").open("w") as log:
            self._command = subprocess.Popen(command, stdout=log, stderr=log)
        self._stack.enter_context(self._command)
        self._stack.callback(self._command.kill)

    def _kill(self, name: str) -> None:
        self._wait(lambda: bool(actors(name)))
        process = actors(name)[0]
        process.kill()
        self._wait(lambda: any(actor != process for actor in actors(name)))

    def _request(self, predict: Callable[[], F32]) -> None:
        expected = self._expected
        try:
            found = predict()
        except PredictError as error:
            notify(f"a request failed: {error}")
            self._counts["failed"] += 1
        else:
            if expected is not None and expected is self._expected:
                self._counts["wrong"] += not np.allclose(found, expected, atol=1e-5)
        self._counts["requests"] += 1

    def _wait(self, holds: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + _STEP_S
        while self._command.poll() is None and time.monotonic() < deadline_s:
            with suppress(PsError):  # the admin service is starting
                if holds():
                    return
            time.sleep(_POLL_S)
        raise RuntimeError("the job ended, or the step timed out")

    def _is_current(self, after_epoch: int) -> bool:
        """Return whether all records are trained on, and both replicas serve all rows at a later version."""
        status = self._admin.status()
        wanted = [shard.generation for shard in status.shards], len(self._ids) * len(_FEATURES)
        served = [replica for replica in status.replicas if replica.ready and replica.address]
        return (
            all(sum(shard.positions.values()) == self._records for shard in status.shards)
            and [(list(replica.generations), replica.rows) for replica in served] == [wanted] * 2
            and all(min(replica.epochs) > after_epoch for replica in served)
        )

    @contextmanager
    def _step(self, name: str, then_expected: F32 | None = None) -> Iterator[None]:
        usage, began_s = Usage(), time.monotonic()
        try:
            with repeating(usage.sample, _POLL_S), repeating(actors, _POLL_S):
                yield
                self._wait(lambda: self._is_current(0))
                epoch = self._admin.status().epoch
                self._wait(lambda: self._is_current(epoch))
        except Exception:
            notify((self._folder / "log").read_text()[-5_000:])
            raise
        found = {"seconds": time.monotonic() - began_s, "cpu_s": usage.cpu_s()}
        if then_expected is not None:
            self._expected, sent = then_expected, self._counts["requests"]
            self._wait(lambda: self._counts["requests"] > sent + 10)
        found["peak_mb"] = usage.peak_bytes / 1e6
        found |= {f"{role}_mb": take_peak_mb(role) for role in _ROLES}
        found |= {count: self._counts.pop(count, 0) for count in _COLUMNS[-3:]}
        self.steps[name] = found
        notify(f"{name:18}" + "".join(f"{found[column]:15,.0f}" for column in _COLUMNS))


def measure(rows: int, served_as: str, updated_one_in: int) -> dict[str, Figures]:
    """Return the metrics of each step at one model size."""
    with ExitStack() as stack:
        (run := ScaleRun(rows, served_as, updated_one_in, stack)).run()
    return run.steps


def check_targets(results: dict[int, dict[str, Figures]]) -> bool:
    """Report each step's growth in cost per row, and return whether all targets are met."""
    small, large = min(results), max(results)
    is_met = not any(
        step["failed"] or step["wrong"] for steps in results.values() for step in steps.values()
    )
    notify(f"\nper row, {large:,} rows relative to {small:,}")
    for name, step in results[large].items():
        growth = {
            column: step[column] / results[small][name][column] * small / large
            for column in _COLUMNS[:-3]
        }
        notify(f"{name:18}" + "".join(f"{ratio:15.2f}" for ratio in growth.values()))
        is_met &= max(growth["seconds"], growth["peak_mb"]) <= _MOST_GROWTH
    return is_met


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.scale",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--rows", type=int, nargs="+", default=[5_000_000, 50_000_000], help="the model sizes")
    add("--served-as", default="float16", help="the precision of the replicas (float16)")
    add("--update", type=int, default=50, metavar="N", help="update one row in N (50)")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_args()
    check_installed(["ray"])
    use_temporary_home()
    # gRPC's fork handlers can abort the processes that Ray starts. Only a new process reads this setting.
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    results = {}
    for rows in sorted(options.rows):
        notify(f"\n{f'{rows:,} rows':18}" + "".join(f"{name:>15}" for name in _COLUMNS))
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            results[rows] = process.submit(
                measure, rows, options.served_as, options.update
            ).result()
        if options.json is not None:
            options.json.parent.mkdir(parents=True, exist_ok=True)
            options.json.write_text(json.dumps(results, indent=2) + "\n")
    sys.exit(0 if check_targets(results) else "a target was missed")


if __name__ == "__main__":
    main()
