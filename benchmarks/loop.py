"""Measure the closed loop: `trilith serve` answers requests, logs them, joins clicks, and trains on them.

    python -m benchmarks.loop [--quick] [--long] [--json FILE]

The job is a DeepFM with `statistics: auto` and otherwise default settings. Each request has 50 candidates, and
half of the requests get a click. The callers use trilith.Client and share the machine with the job.

loop_requests_per_s, loop_vs_alone: Throughput with 4 callers, and relative to the same model without the loop.
loop_p50_ms, loop_p50_vs_alone: The same for the median latency with one caller.

Requests take priority over training, so training may fall behind at that peak. A steady run therefore
follows, for one minute, or ten with --long. It has only STEADY_USERS users, because the model keeps counts for
each pair of a user and an item, and its growth would hide a leak.

steady_requests_per_s: Its rate, which is STEADY_PER_S, or STEADY_SHARE of the peak on a slower machine.
steady_examples_per_s: The rate at which the job trained on examples.
steady_p99_ms: The 99th percentile of latency.
steady_behind_s: The largest backlog of impressions, in seconds of traffic. Label windows account for 2 s.
steady_memory_ratio: The memory of all the job's processes in the last fifth of the run, relative to the second.

The benchmark fails unless each impression became one example with the statistics that it was served with.
"""

from __future__ import annotations

import json
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil

import trilith
from benchmarks.harness import finish, median, medians, notify, parse_options
from benchmarks.loop_audit import audit
from benchmarks.other_tree import this_tree
from trilith.cluster.admin.client import AdminClient
from trilith.serving.errors import PredictError

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.harness import Figures
    from benchmarks.other_tree import Tree

USERS, ITEMS, BRANDS, CANDIDATES, CALLERS = 5_000, 2_000, 20, 50, 4
STEADY_PER_S, STEADY_SHARE, STEADY_USERS = 760, 0.85, 100
# The limit for starting a job, which may compile kernels, and for training on a backlog.
_DEADLINE_S = 240.0


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def _write_job(folder: Path, *, is_closed: bool) -> Path:
    """Write the job of the closed loop, or of the same model trained on a short file, and return its file."""
    names = ("user", "device", "item", "brand")
    job: dict[str, Any] = {
        "job": "loop",
        "features": [{"name": name, "kind": "categorical"} for name in names],
        "label": {"column": "click"},
        "statistics": "auto",
        "model": {"kind": "deepfm"},
        "serve": {"listen": free_address()},
        "admin": {"listen": free_address()},
        "status_page": "off",
    }
    folder.mkdir()
    if is_closed:
        job["serve"]["impressions"] = {"item": "item"}
        job["events"] = {"listen": free_address()}
        job["join"] = {"labels": {"click": {"window": "1s"}}, "lateness": "1s"}
        job["source"] = {"format": "log", "path": "events/examples"}
    else:
        rng, lines = random.Random(1), ["ts,page,user,device,item,brand,click"]  # noqa: S311
        for page in range(1_000):
            user = rng.randrange(USERS)
            for item in rng.sample(range(ITEMS), 20):
                ids, click = f"{user},{user % 3},{item},{item % BRANDS}", int(rng.random() < 0.1)
                lines.append(f"{1_790_000_000 + page},{page},{ids},{click}")
        (folder / "log.csv").write_text("\n".join(lines) + "\n")
        job["source"] = {"format": "csv", "path": "log.csv"}
        job["event_time"] = {"column": "ts", "unit": "s"}
        job["train"] = {"metrics": {"impression": "page"}}
    (folder / "job.yaml").write_text(json.dumps(job))
    return folder / "job.yaml"


class ServedJob(ABC):
    """A `trilith serve` process and its callers. `responses` counts the requests that it has answered."""

    def __init__(self, file: Path, stack: ExitStack, tree: Tree) -> None:
        job = json.loads(file.read_text())
        command = [sys.executable, *tree.serve_arguments(file)]
        self._process = stack.enter_context(
            subprocess.Popen(
                command, cwd=tree.root, env=tree.environment, stdout=subprocess.DEVNULL
            )
        )
        stack.callback(self._process.terminate)
        events = job["events"]["listen"] if "events" in job else None
        self._client = trilith.Client(job["serve"]["listen"], events=events)
        stack.enter_context(closing(self._client))
        self._admin = stack.enter_context(AdminClient(job["admin"]["listen"]))
        self._rng = random.Random(1)  # noqa: S311
        self._counting = threading.Lock()
        self.responses = 0

    def call(self, seconds: float, callers: int, per_s: float | None = None) -> list[float]:
        """Send requests, at most `per_s` a second in total, and return their latencies in seconds."""
        began_s = time.monotonic()

        def caller(number: int) -> list[float]:
            took_s: list[float] = []
            while (now_s := time.monotonic()) < began_s + seconds:
                due_s = began_s + (len(took_s) * callers + number) / per_s if per_s else now_s
                if due_s > now_s:
                    time.sleep(due_s - now_s)
                took_s.append(self._request())
            return took_s

        with ThreadPoolExecutor(callers) as pool:
            return [
                latency for latencies in pool.map(caller, range(callers)) for latency in latencies
            ]

    def trained(self) -> int:
        """Return the number of examples that the job has trained on."""
        return self._admin.status(within_s=30.0).examples

    def wait_trained(self, examples: int) -> None:
        """Send the queued feedback, and wait until the job has trained on this many examples."""
        self._client.flush()
        self._wait(lambda: self.trained() >= examples, "train on everything")

    def memory_bytes(self) -> int:
        """Return the memory of the job's processes. Pages that they share count once."""
        main = psutil.Process(self._process.pid)
        return sum(
            process.memory_full_info().pss for process in (main, *main.children(recursive=True))
        )

    @abstractmethod
    def _request(self) -> float:
        """Send and count one request, and return its latency in seconds."""

    def _responds(self) -> bool:
        try:
            self._request()
        except PredictError:
            return False
        return True

    def _wait(self, is_done: Callable[[], bool], what: str) -> None:
        until_s = time.monotonic() + _DEADLINE_S
        while not is_done():
            if time.monotonic() > until_s or self._process.poll() is not None:
                sys.exit(f"the job did not {what} within {_DEADLINE_S:g} s")
            time.sleep(0.25)


class RankingJob(ServedJob):
    """The job that ranks the candidates of Predict requests, with or without the closed loop."""

    def __init__(self, folder: Path, stack: ExitStack, *, is_closed: bool) -> None:
        super().__init__(_write_job(folder, is_closed=is_closed), stack, this_tree())
        self._is_closed = is_closed
        self.users = USERS
        self._slates = [
            [{"item": i, "brand": i % BRANDS} for i in self._rng.sample(range(ITEMS), CANDIDATES)]
            for _ in range(200)
        ]
        self._wait(self._responds, "answer a request")

    def _request(self) -> float:
        user, slate = self._rng.randrange(self.users), self._rng.choice(self._slates)
        began_s = time.monotonic()
        response = self._client.predict({"user": user, "device": user % 3}, slate, timeout_s=30.0)
        took_s = time.monotonic() - began_s
        if self._is_closed and self._rng.random() < 0.5:
            self._client.feedback(response, item=slate[0]["item"])
        with self._counting:
            self.responses += 1
        return took_s

    def catch_up(self) -> None:
        """Wait until the job has trained on all impressions."""
        self.wait_trained(self.responses * CANDIDATES)


def measure_peak(loop: RankingJob, alone: RankingJob, seconds: float) -> Figures:
    """Measure both jobs in turn, without a limit on the request rate."""
    found = []
    for job in (alone, loop):
        job.call(seconds / 2, 1)
        p50_s = median(job.call(seconds, 1))
        found.append((len(job.call(seconds, CALLERS)) / seconds, 1e3 * p50_s))
    loop.catch_up()
    (alone_per_s, alone_ms), (per_s, p50_ms) = found
    notify(
        f"closed loop {per_s:,.0f}/s, {p50_ms:.2f} ms; alone {alone_per_s:,.0f}/s, {alone_ms:.2f} ms"
    )
    return {
        "loop_requests_per_s": per_s,
        "loop_vs_alone": per_s / alone_per_s,
        "loop_p50_ms": p50_ms,
        "loop_p50_vs_alone": p50_ms / alone_ms,
    }


def measure_steady(loop: RankingJob, seconds: float, per_s: float) -> Figures:
    """Send `per_s` requests a second, and watch the backlog and the memory."""
    loop.users = STEADY_USERS
    samples: list[tuple[float, int, int, int]] = []
    with ThreadPoolExecutor(1) as pool:
        calls = pool.submit(loop.call, seconds, CALLERS, per_s)
        for number in range(1, 21):
            time.sleep(seconds / 20 * 0.99)
            trained, memory = loop.trained(), loop.memory_bytes()
            behind = loop.responses * CANDIDATES - trained
            samples.append((time.monotonic(), trained, behind, memory))
            if number % 2 == 0:
                notify(f"{5 * number:3} %: {behind:,} impressions behind, {memory / 1e6:,.0f} MB")
        took_s = calls.result()
    at_s, examples, backlog, memories = np.array(samples).T
    return {
        "steady_requests_per_s": len(took_s) / seconds,
        "steady_examples_per_s": (examples[-1] - examples[3]) / (at_s[-1] - at_s[3]),
        "steady_p99_ms": 1e3 * float(np.quantile(took_s, 0.99)),
        "steady_behind_s": backlog.max() / (CANDIDATES * len(took_s) / seconds),
        "steady_memory_ratio": memories[16:].mean() / memories[4:8].mean(),
    }


def main() -> None:
    """Run the peak rounds, the steady run and the audit."""
    options = parse_options(__doc__, long="run steadily for ten minutes; this writes about 40 GB")
    rounds, round_s, steady_s = (1, 2.0, 10.0) if options.quick else (5, 4.0, 60.0)
    steady_s = 600.0 if "long" in options.flags else steady_s
    with tempfile.TemporaryDirectory(prefix="trilith-loop-") as name:
        folder = Path(name)
        if shutil.disk_usage(folder).free < 7e7 * (steady_s + 60):
            sys.exit(f"not enough free space in {folder.parent}; set TMPDIR to a larger disk")
        with ExitStack() as stack:
            loop = RankingJob(folder / "loop", stack, is_closed=True)
            with ExitStack() as shorter:
                alone = RankingJob(folder / "alone", shorter, is_closed=False)
                figures = medians([measure_peak(loop, alone, round_s) for _ in range(rounds)])
            per_s = min(STEADY_PER_S, STEADY_SHARE * figures["loop_requests_per_s"])
            figures |= measure_steady(loop, steady_s, per_s)
            loop.catch_up()
            expected, trained = loop.responses * CANDIDATES, loop.trained()
        notify("comparing impressions with examples …")
        impressions, examples = audit(folder / "loop" / "job.yaml")
    notify(
        f"{expected:,} candidates served, {impressions.records:,} impressions, "
        f"{examples.records:,} examples, {trained:,} trained on; their keys and statistics "
        f"{'are equal to the bit' if impressions == examples else 'DIFFER'}"
    )
    finish(options, figures)
    sys.exit(impressions != examples or not expected == trained == examples.records)


if __name__ == "__main__":
    main()
