"""Measure the CPU time of an idle job on Ray, and the delays that follow an idle period.

    python -m benchmarks.idle [--quick] [--threads] [--json FILE]      (Linux; needs the bench extra)

The job is a closed loop with DeepFM, statistics, two shards, two workers and two replicas. It runs on one Ray node that is
started by `ray start`, with cluster/ray.env. The job's cores include the attached command, and Ray's threads
inside the job's processes.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.request import urlopen

import psutil

from benchmarks.harness import finish, median, notify, parse_options, seconds
from tests.home import use_temporary_home
from tests.ports import free_port
from tests.ray_cluster import shipped_settings
from trilith.cluster.admin.client import AdminClient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from benchmarks.harness import Figures

_TIMEOUT_S = 280.0
# Every part of a job is idle after this time.
_SETTLE_S = 8.0
_LISTED_CORES = 0.0005


@contextmanager
def running_program(log: Path, *command: str) -> Iterator[psutil.Process]:
    """Run a program of this environment, and end its process group on exit."""
    with log.open("w") as output:
        words = [str(Path(sys.executable).with_name(command[0])), *command[1:]]
        process = subprocess.Popen(words, stdout=output, stderr=output, start_new_session=True)
    try:
        yield psutil.Process(process.pid)
    finally:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(30.0)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def wait_until(holds: Callable[[], object], pause_s: float = 0.5) -> None:
    """Wait until a condition holds. An OSError counts as False."""
    until_s = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < until_s:
        with suppress(OSError):
            if holds():
                return
        time.sleep(pause_s)
    raise TimeoutError(f"the job is not ready after {_TIMEOUT_S:g} s")


def name_of(process: psutil.Process) -> str:
    """Return `job: NAME` or `ray: NAME`."""
    words = " ".join(process.cmdline())
    for owner in (process, *process.parents()):
        title = "".join(owner.cmdline()[:1]).strip()
        # During a call, the title is the actor's class and method.
        if title.startswith("ray::") and "." in title:
            return f"job: {title[5:]}" + ("" if owner == process else " (child)")
    if "job.yaml" in words:
        return "job: trilith serve"
    script = next((Path(word) for word in words.split()[:3] if word.endswith(".py")), None)
    return f"ray: {process.name() if script is None else f'{script.parent.name}/{script.name}'}"


def thread_seconds() -> Counter[tuple[int, int]]:
    """Return the CPU seconds of all descendants, by process and thread ID. ID 0 stands for exited threads."""
    found: dict[tuple[int, int], Any] = {}
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            exited_s = sum(process.cpu_times()[:2])
            for file in Path(f"/proc/{process.pid}/task").glob("*/schedstat"):
                with suppress(OSError):
                    cpu_s = int(file.read_text().split()[0]) / 1e9
                    found[process.pid, int(file.parent.name)] = cpu_s
                    exited_s -= cpu_s
            found[process.pid, 0] = exited_s
    return Counter(found)


def idle_cores(duration_s: float, *, by_thread: bool) -> Figures:
    """Print the cores that each process or thread uses, and return the sums."""
    names = {child.pid: name_of(child) for child in psutil.Process().children(recursive=True)}
    before, began_s = thread_seconds(), time.monotonic()
    time.sleep(duration_s)
    used, duration_s = thread_seconds(), time.monotonic() - began_s
    used.subtract(before)
    cores: dict[str, float] = {}
    for (pid, thread), cpu_s in used.items():
        name = names.get(pid, "ray: new processes")
        if by_thread:
            with suppress(OSError):
                name += f", {Path(f'/proc/{pid}/task/{thread}/comm').read_text().strip()}"
        cores[name] = cores.get(name, 0.0) + cpu_s / duration_s
    for name, share in sorted(cores.items()):
        if share >= _LISTED_CORES:
            notify(f"{name:64}{share:8.4f}")
    job, ray = (sum(cores[key] for key in cores if key.startswith(kind)) for kind in ("job", "ray"))
    return {"idle_job_cores": job, "idle_ray_cores": ray, "idle_cores": job + ray}


class Job:
    """The measured job, in a folder."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "job.yaml"
        self.admin, self._http = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self._examples = 0
        settings = {
            "job": "idle",
            "source": {"format": "log", "path": "events/examples"},
            "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
            "label": {"column": "click"},
            "model": {"kind": "deepfm"},
            "statistics": "auto",
            "events": {"listen": f"127.0.0.1:{free_port()}"},
            "join": {"labels": {"click": {"window": "1s"}}, "lateness": "0s", "idle": "1s"},
            "serve": {
                "listen": f"127.0.0.1:{free_port()}",
                "http": self._http,
                "impressions": {"item": "item"},
            },
            "admin": {"listen": self.admin},
            "status_page": {"listen": "127.0.0.1:0"},
            "store": {"url": str(folder / "store")},
            "cluster": {"shards": 2, "workers": 2, "replicas": 2, "start_timeout": "4m"},
        }
        self.file.write_text(json.dumps(settings))

    def show(self) -> Any:
        """Request predictions for 20 items, which become impressions."""
        self._examples += 1
        candidates = [{"item": f"i{number}"} for number in range(20)]
        request = {"context": {"user": f"u{self._examples}"}, "candidates": candidates}
        with urlopen(f"http://{self._http}/v1/predict", json.dumps(request).encode(), 30) as answer:
            return json.load(answer)

    def newest_event_us(self) -> int:
        """Return the time of the newest event in the served weights."""
        with urlopen(f"http://{self._http}/v1/model", timeout=30) as answer:
            return int(json.load(answer).get("newest_event_ts_us") or 0)

    def train(self) -> None:
        """Make impressions, and wait until a replica serves what was trained on them."""
        before_us = self.newest_event_us()
        self.show()
        wait_until(lambda: self.newest_event_us() > before_us, 0.02)


def main() -> None:
    """Start Ray and the job, and measure."""
    options = parse_options(__doc__, threads="list threads instead of processes")
    use_temporary_home()
    os.environ |= shipped_settings() | {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(16),
        "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0",
    }
    with ExitStack() as stack:
        folder, port = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
        job, log = Job(folder), folder / "ray.log"
        node = f"start --head --block --num-cpus=8 --disable-usage-stats --port={port}".split()
        stack.enter_context(running_program(log, "ray", *node, f"--temp-dir={folder}"))
        wait_until(lambda: "--block" in log.read_text())
        serve = "serve", str(job.file), "--cluster", f"127.0.0.1:{port}", "--plain"
        command = stack.enter_context(running_program(folder / "job.log", "trilith", *serve))

        def is_serving() -> object:
            if command.status() == psutil.STATUS_ZOMBIE:
                raise RuntimeError((folder / "job.log").read_text())
            return job.show()

        wait_until(is_serving)
        job.train()
        admin = stack.enter_context(AdminClient(job.admin))
        delays: dict[str, list[float]] = {"first_event_s": [], "snapshot_s": []}
        for number in range(1 if options.quick else 3):
            time.sleep(_SETTLE_S)
            delays["snapshot_s"].append(seconds(admin.create_snapshot, f"idle-{number}"))
            time.sleep(2.0)
            delays["first_event_s"].append(seconds(job.train))
        time.sleep(_SETTLE_S)
        figures = idle_cores(5.0 if options.quick else 30.0, by_thread="threads" in options.flags)
    finish(options, figures | {name: median(times) for name, times in delays.items()})


if __name__ == "__main__":
    main()
