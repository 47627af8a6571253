"""Measure the CPU time of a start on Ray, and the pause of training during a deployment.

    python -m benchmarks.deployment [--against REV] [--checkout FOLDER] [--warm] [--quick] [--json FILE]     (Linux)

The job is the README's ranker with two shards and two replicas. `loop` trains on feedback, and `file` on a small file.

A start lasts from the launch of `trilith serve` until both replicas respond with trained weights. Its CPU time is that
of all processes, including the command and Ray's services, minus the time that an idle Ray uses in the same period.
Each start gets a new Ray node without idle workers. The ratios compare this tree with the commit of --against, or
else with the files in the folder of --checkout.

The deployment adds a feature to `loop` under traffic, with `--replace --detach`. The pause is the longest time in
which the responses show no newer training, so it includes the usual interval between model versions.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from benchmarks.harness import finish, notify, parse_options
from benchmarks.other_tree import ROOT, ChildError, Tree, this_tree, tree_of
from tests.home import use_temporary_home
from tests.ports import free_port
from tests.ray_cluster import shipped_settings
from trilith import Client
from trilith.base.errors import TrilithError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from benchmarks.harness import Figures
    from benchmarks.other_tree import Child

_REPLICAS = 2
# A first start compiles the job's kernels.
_TIMEOUT_S = 800.0
# A process that exits takes at most this much unsampled time with it.
_SAMPLE_S = 0.4
_REQUEST_INTERVAL_S = 0.1
_IDLE_S = 2.0
# The traffic before a deployment gives the check of the change some recent records.
_STEADY_S = 8.0
_FILE_PAGES = 200
_RAY_SERVICES = "Ray's services"
_RAY_SETTINGS = {
    "RAY_AUTH_MODE": "token",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    # Idle workers would become actors, and so hide the start of their processes.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "RAY_health_check_timeout_ms": "30000",
}


class CpuMeter:
    """The CPU seconds that this process's descendants have used since the meter was created."""

    def __init__(self) -> None:
        self._used_s: dict[psutil.Process, float] = {}
        self._roles: dict[psutil.Process, str] = {}
        self.sample()
        self._before_s = dict(self._used_s)

    def sample(self) -> None:
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                self._used_s[process] = sum(process.cpu_times()[:2])
                # An actor's title shows its name only at times, so a process keeps the first name that it shows.
                if self._roles.get(process) in (None, _RAY_SERVICES, "tasks"):
                    self._roles[process] = _role_of(process)

    def by_role(self) -> dict[str, float]:
        totals_s: dict[str, float] = Counter()  # type: ignore[assignment]
        for process, used_s in self._used_s.items():
            role = self._roles.get(process, _RAY_SERVICES)
            totals_s[role] += used_s - self._before_s.get(process, 0.0)
        return dict(sorted(totals_s.items()))


def _role_of(process: psutil.Process) -> str:
    title = " ".join(process.cmdline())
    if actor := re.match(r"ray::videos\.([a-z]+)", title):
        return actor[1]
    if title.startswith("ray::"):
        return "tasks"
    return "command" if "videos.yaml" in title else _RAY_SERVICES


class RankerJob:
    """The README's ranker in a folder. It is a closed loop if `events` is an address."""

    def __init__(self, folder: Path, *, is_loop: bool) -> None:
        self.file = folder / "videos.yaml"
        port = _free_ports(_REPLICAS)
        self.replicas = [f"127.0.0.1:{port + number}" for number in range(_REPLICAS)]
        self.events = f"127.0.0.1:{free_port()}" if is_loop else None

        self._settings: dict[str, Any] = {
            "job": "videos",
            "label": {"column": "click"},
            "features": [
                {"name": "device", "kind": "categorical"},
                {"name": "video", "kind": "categorical", "ttl": "30d"},
                {"name": "watched", "kind": "sequence", "of": "video", "last": 20},
            ],
            "model": {"kind": "torch", "module": "video_ranker:Ranker", "dim": 16},
            "store": {"url": str(folder / "store")},
            "serve": {"listen": self.replicas[0]},
            "cluster": {"shards": 2, "replicas": _REPLICAS, "start_timeout": "10m"},
        }
        self._settings |= self._loop_settings(folder) if is_loop else _file_settings(folder)
        self.file.write_text(json.dumps(self._settings))

        readme = (ROOT / "README.md").read_text(encoding="utf-8")
        [module] = re.findall(r"```python\n(# video_ranker\.py\n.*?)```", readme, re.DOTALL)
        (folder / "video_ranker.py").write_text(module)

    def add_feature(self, name: str) -> None:
        self._settings["features"].append({"name": name, "kind": "categorical"})
        self.file.write_text(json.dumps(self._settings))

    def _loop_settings(self, folder: Path) -> dict[str, Any]:
        return {
            "source": {"format": "log", "path": str(folder / "events" / "examples")},
            "events": {"path": str(folder / "events"), "listen": self.events},
            "join": {"labels": {"click": {"window": "1s"}}, "lateness": "0s", "idle": "1s"},
            "serve": {"listen": self.replicas[0], "impressions": {"item": "video"}},
        }


def _file_settings(folder: Path) -> dict[str, Any]:
    with (folder / "views.jsonl").open("w") as file:
        for page in range(_FILE_PAGES):
            context = {"time": 1_750_000_000 + 30 * page, "page": page, **_context(page)}
            for position, candidate in enumerate(_candidates(page)):
                print(json.dumps({**context, **candidate, "click": int(position == 0)}), file=file)
    return {
        "source": {"format": "jsonl", "path": str(folder / "views.jsonl")},
        "event_time": {"column": "time", "unit": "s"},
        "slates": {"column": "page"},
    }


def _context(page: int) -> dict[str, Any]:
    watched = [f"v{(page + 4 * step) % 40}" for step in range(1 + page % 8)]
    return {"device": "tv" if page % 3 else "phone", "watched": watched}


def _candidates(page: int) -> list[dict[str, Any]]:
    """Return five videos. The first has the topic of the watched ones, and gets the click."""
    return [{"video": f"v{(page + offset) % 40}"} for offset in (0, 1, 2, 3, 5)]


def _free_ports(count: int) -> int:
    """Return the first of some consecutive free ports."""
    while True:
        first: int = free_port()
        with suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first


class Traffic:
    """A thread that requests predictions from some replicas, and clicks the first video of each response.

    newer_s: The times of the responses that showed newer training than all before.
    model: The model of the latest response.
    """

    def __init__(self, job: RankerJob, replicas: list[str]) -> None:
        self.newer_s: list[float] = []
        self.model = ""
        self.failures = 0
        self._job = job
        self._replicas = replicas
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._ended.set()
        self._thread.join()

    def longest_pause_s(self, since_s: float) -> float:
        """Return the longest time without newer training that ended after `since_s`."""
        times_s = [*self.newer_s, time.monotonic()]
        return max(end - begin for begin, end in pairwise(times_s) if end > since_s)

    def _run(self) -> None:
        # A client that connects too early would wait for its next attempt, and so lengthen the start.
        while not all(map(_is_listening, self._replicas)):
            if self._ended.wait(_REQUEST_INTERVAL_S):
                return

        newest_us = 0
        page = 0
        with Client(self._replicas, self._job.events, timeout_s=10.0) as client:
            while not self._ended.wait(_REQUEST_INTERVAL_S):
                page += 1
                candidates = _candidates(page)
                try:
                    response = client.predict(_context(page), candidates)
                    if self._job.events is not None:
                        client.feedback(response, candidates[0]["video"])
                except TrilithError:
                    self.failures += 1
                    continue

                self.model = response.version.model
                if response.version.newest_event_ts_us > newest_us:
                    newest_us = response.version.newest_event_ts_us
                    self.newer_s.append(time.monotonic())


def _is_listening(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with suppress(OSError), socket.create_connection((host, int(port)), timeout=1.0):
        return True
    return False


def _wait_until(holds: Callable[[], object], child: Child, meter: CpuMeter | None = None) -> None:
    """Wait for a condition. Raises ChildError if `child` exits first, or after the timeout."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not holds():
        if not child.runs or time.monotonic() > deadline_s:
            raise ChildError(f"the command has exited or timed out:\n{child.said()}")
        time.sleep(_SAMPLE_S)
        if meter is not None:
            meter.sample()


@dataclass(frozen=True, slots=True)
class Node:
    """A running Ray node with a tree's code, and a folder for one job."""

    tree: Tree
    address: str
    folder: Path
    head: Child

    def serve(self, job: RankerJob, *options: str) -> Child:
        command = ["-m", "trilith", "serve", str(job.file), "--cluster", self.address, "--plain"]
        return self.tree.start([*command, *options], self.folder / f"serve{len(options)}")


@contextmanager
def ray_node(tree: Tree) -> Iterator[Node]:
    """Run a Ray node, and kill all descendants of this process at the end."""
    port = free_port()
    # The sockets of Ray need a short path.
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder:
        options = [
            *("--head", "--block", "--num-cpus=16", "--node-ip-address=127.0.0.1"),
            *("--include-dashboard=false", "--disable-usage-stats"),
            *("--object-store-memory=100000000", f"--port={port}", f"--temp-dir={folder}"),
        ]
        command = ["-u", "-m", "ray.scripts.scripts", "start", *options]
        with tree.start(command, Path(folder, "ray")) as head:
            try:
                _wait_until(lambda: "--block" in Path(folder, "ray.out").read_text(), head)
                yield Node(tree, f"127.0.0.1:{port}", Path(folder), head)
            finally:
                for process in psutil.Process().children(recursive=True):
                    with suppress(psutil.NoSuchProcess):
                        process.kill()


def _idle_cores() -> float:
    """Return the cores that Ray uses without a job. The quietest period counts, because its agents start late."""
    cores = []
    for _ in range(3):
        meter = CpuMeter()
        time.sleep(_IDLE_S)
        meter.sample()
        cores.append(sum(meter.by_role().values()) / _IDLE_S)
    return min(cores)


def measure_start(node: Node, job: RankerJob, stack: ExitStack) -> float:
    """Start a job, print the CPU seconds of each role, and return their sum. The job runs until `stack` closes."""
    idle_cores = _idle_cores()
    meter = CpuMeter()
    began_s = time.monotonic()
    command = stack.enter_context(node.serve(job))

    with ExitStack() as clients:
        traffic = [Traffic(job, [replica]) for replica in job.replicas]
        for one in traffic:
            clients.callback(one.close)
        _wait_until(lambda: all(one.newer_s for one in traffic), command, meter)
        took_s = time.monotonic() - began_s

    used_s = meter.by_role()
    used_s[_RAY_SERVICES] -= idle_cores * took_s
    total_s = sum(used_s.values())
    roles = ", ".join(f"{role} {role_s:.1f}" for role, role_s in used_s.items())
    notify(f"  {node.tree.name}: {total_s:.1f} CPU seconds in {took_s:.0f} s ({roles})")
    return total_s


def measure_deployment(node: Node, job: RankerJob) -> Figures:
    """Add a feature to the running job under traffic. Raises ChildError if the command fails."""
    traffic = Traffic(job, job.replicas)
    try:
        time.sleep(_STEADY_S)
        _wait_until(lambda: len(traffic.newer_s) > 2, node.head)
        usual_pause_s = traffic.longest_pause_s(traffic.newer_s[1])
        old_model = traffic.model

        # The running job does not know the new feature, so the clients do not send it yet.
        job.add_feature("country")
        began_s = time.monotonic()
        with node.serve(job, "--replace", "--detach") as command:
            took_s = command.finish(_TIMEOUT_S).wall_s

        # The first response of the new model may show only the old run's last training.
        _wait_until(lambda: traffic.model != old_model, node.head)
        versions = len(traffic.newer_s)
        _wait_until(lambda: len(traffic.newer_s) > versions + 2, node.head)
        return {
            "deploy_s": took_s,
            "deploy_pause_s": traffic.longest_pause_s(began_s),
            "usual_pause_s": usual_pause_s,
            "deploy_failed_requests": traffic.failures,
        }
    finally:
        traffic.close()


def measure(tree: Tree, kind: str, *, deploys: bool = False) -> Figures:
    """Start the job `loop` or `file` on a new node, and perhaps replace it."""
    with ray_node(tree) as node, ExitStack() as stack:
        job = RankerJob(node.folder, is_loop=kind == "loop")
        figures = {f"{kind}_start_cpu_s": measure_start(node, job, stack)}
        return figures | measure_deployment(node, job) if deploys else figures


def prepare_environment() -> None:
    """Set the variables that the trees' processes inherit. Call this before creating a Tree."""
    use_temporary_home()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # an installation has bytecode
    os.environ |= shipped_settings() | _RAY_SETTINGS | {"RAY_AUTH_TOKEN": secrets.token_hex(16)}


def main() -> None:
    """Warm up the trees, and measure."""
    options = parse_options(
        __doc__,
        needs=["ray", "torch"],
        compares=True,
        warm="skip the unmeasured starts, because an earlier run has compiled the kernels",
    )
    prepare_environment()
    kinds = ["loop"] if options.quick else ["loop", "file"]

    figures: Figures = {}
    with ExitStack() as stack:
        this = this_tree()
        others = []
        if options.against is not None:
            others.append(stack.enter_context(tree_of(options.against, options.checkout)))
        elif options.checkout is not None:
            others.append(Tree("other", options.checkout))

        for kind in kinds:
            if "warm" not in options.flags:
                notify(f"{kind}, unmeasured:")
                for tree in (this, *others):
                    measure(tree, kind)

            notify(f"{kind}:")
            name = f"{kind}_start_cpu_s"
            others_s = [measure(other, kind)[name] for other in others]
            figures |= measure(this, kind, deploys=kind == "loop")
            if others_s:
                figures[f"{kind}_start_cpu_ratio"] = figures[name] / others_s[0]
    finish(options, figures)


if __name__ == "__main__":
    main()
