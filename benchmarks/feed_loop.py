"""Measure the CPU time per request of a feed's whole closed loop, relative to a bare gRPC server.

    python -m benchmarks.feed_loop [--quick] [--against REV [--checkout FOLDER]] [--json FILE]

`trilith serve` has 20,000 items with a topic, and receives 40 top-10 requests per second, of which 30% get a click. It
logs impressions, joins, trains, syncs and saves checkpoints. Five rounds alternate between the servers. It needs Linux.

serving_vs_bare, job_vs_bare: The CPU time of the serving process, and of all of the job's processes.
model_age_s: The median age of the newest event in a response's model.
peak_mb: The sum of the peak resident sizes of the job's processes, which counts shared pages repeatedly.
other_*: The same for the commit of --against.

The benchmark fails unless the job trains on as many examples as it has shown items.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.feed_requests import attributes_of, events_of
from benchmarks.harness import finish, median, medians, notify, parse_options
from benchmarks.loop import ServedJob, free_address
from benchmarks.other_tree import this_tree, tree_of
from benchmarks.predict import Server

if TYPE_CHECKING:
    from collections.abc import Iterable

    from benchmarks.harness import Figures
    from benchmarks.other_tree import Tree

_ITEMS, _USERS, _EVENTS, _K = 20_000, 1_000, 30_000, 10
_REQUESTS_PER_S, _CLICK_SHARE = 40, 0.3
# After this long, label windows close at the rate of the requests.
_WARM_UP_S = 2.0


def _cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time of processes. Their Linux clocks are finer than the 10 ms of psutil."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def write_job(folder: Path) -> Path:
    """Write a feed with a history that has every item, and return its job file."""
    events = events_of(_EVENTS, _USERS, _ITEMS)
    users = np.append(_USERS + np.arange(_ITEMS) // 2, events["user"])
    items = np.append(np.arange(_ITEMS), events["item"])
    now_s = int(time.time())
    history = {
        "user": np.char.add("u", users.astype(str)),
        "item": np.char.add("i", items.astype(str)),
        "topic": attributes_of(items)["topic"],
        "event_ts_us": (now_s - 3_600) * 1_000_000 + 50_000 * np.arange(len(items)),
    }
    job = {
        "job": "feed",
        "source": {"format": "log", "path": "events/examples"},
        "stages": {
            "history": {"format": "parquet", "path": "history.parquet"},
            "until": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now_s - 60)),
        },
        "event_time": {"column": "event_ts_us", "unit": "us"},
        "label": {"column": "click"},
        "features": [
            {"name": "user", "kind": "categorical", "ttl": "365d"},
            {"name": "item", "kind": "categorical"},
            {"name": "topic", "kind": "categorical", "attribute_of": "item"},
        ],
        "model": {"kind": "recommender", "user": "user", "item": "item"},
        "serve": {"listen": free_address(), "impressions": {"item": "item"}},
        "events": {"path": "events", "listen": free_address()},
        "join": {"labels": {"click": {"window": "500ms"}}, "lateness": "1s", "idle": "2s"},
        "store": {"url": "store"},
        "admin": {"listen": free_address()},
        "status_page": "off",
    }
    folder.mkdir()
    pq.write_table(pa.table(history), folder / "history.parquet")
    (folder / "job.yaml").write_text(json.dumps(job))
    return folder / "job.yaml"


class FeedJob(ServedJob):
    """A served feed that has trained on its history."""

    def __init__(self, folder: Path, stack: ExitStack, tree: Tree) -> None:
        super().__init__(write_job(folder), stack, tree)
        self._ages_s: list[float] = []
        self._examples = _ITEMS + _EVENTS
        self._wait(self._responds, "answer a request")
        self._catch_up()

    def measure(self, seconds: float, bare_s: float) -> Figures:
        """Measure one round, and wait until the job is idle. bare_s: The CPU time of a bare call."""
        self.call(_WARM_UP_S, 1, _REQUESTS_PER_S)
        serving, job = self._pids()[1:], self._pids()
        serving_s, job_s = _cpu_s(serving), _cpu_s(job)
        requests = len(self.call(seconds, 1, _REQUESTS_PER_S))
        figures = {
            "serving_vs_bare": (_cpu_s(serving) - serving_s) / requests / bare_s,
            "job_vs_bare": (_cpu_s(job) - job_s) / requests / bare_s,
            "model_age_s": median(self._ages_s[-requests:]),
            "requests_per_s": requests / seconds,
        }
        self._catch_up()
        return figures

    def peak_mb(self) -> float:
        """Return the sum of the peak resident sizes of the job's processes."""
        statuses = (Path(f"/proc/{pid}/status").read_text() for pid in self._pids())
        return sum(int(text.partition("VmHWM:")[2].split()[0]) for text in statuses) * 1024 / 1e6

    def _pids(self) -> list[int]:
        main = psutil.Process(self._process.pid)
        return [process.pid for process in (main, *main.children(recursive=True))]

    def _catch_up(self) -> None:
        self.wait_trained(self._examples)
        if (trained := self.trained()) != self._examples:
            sys.exit(f"the job trained on {trained:,} examples instead of {self._examples:,}")

    def _request(self) -> float:
        began_s = time.time()
        slate = self._client.recommend(
            {"user": f"u{self._rng.randrange(_USERS)}"}, _K, timeout_s=60.0
        )
        ended_s = time.time()
        self.responses += 1
        self._examples += len(slate.items)
        self._ages_s.append(ended_s - slate.version.newest_event_ts_us / 1e6)
        if slate.items and self._rng.random() < _CLICK_SHARE:
            self._client.feedback(slate, self._rng.choice(slate.items))
        return ended_s - began_s


def _bare_cpu_s(server: Server, calls: int) -> float:
    """Return the CPU time of a call, at the feed's rate."""
    server.call(bytes(20), timeout=60.0)
    began_s = _cpu_s([server.pid])
    for _ in range(calls):
        time.sleep(1 / _REQUESTS_PER_S)
        server.call(bytes(20), timeout=60.0)
    return (_cpu_s([server.pid]) - began_s) / calls


def main() -> None:
    options = parse_options(__doc__, compares=True)
    rounds: list[Figures] = []
    with tempfile.TemporaryDirectory(prefix="trilith-feed-") as name, ExitStack() as stack:
        folder = Path(name)
        (folder / "response").write_bytes(bytes(600))
        bare = stack.enter_context(closing(Server("bare", str(folder / "response"))))
        jobs = {"": FeedJob(folder / "this", stack, this_tree())}
        if options.against is not None:
            tree = stack.enter_context(tree_of(options.against, options.checkout))
            jobs["other_"] = FeedJob(folder / "other", stack, tree)
        for number in range(1 if options.quick else 5):
            bare_s = _bare_cpu_s(bare, 100)
            figures = {"bare_us": 1e6 * bare_s}
            for prefix in sorted(jobs, reverse=number % 2 == 1):
                measured = jobs[prefix].measure(8.0, bare_s)
                figures |= {prefix + key: value for key, value in measured.items()}
            notify(", ".join(f"{key} {value:.4g}" for key, value in figures.items()))
            rounds.append(figures)
        peaks = {f"{prefix}peak_mb": job.peak_mb() for prefix, job in jobs.items()}
    finish(options, medians(rounds) | peaks)


if __name__ == "__main__":
    main()
