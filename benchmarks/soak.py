"""Run a cluster job under steady load, and check for failed requests and memory growth.

    python -m benchmarks.soak [--duration 10m] [--rate PER_S] [--quick] [--json FILE]

One shard, one worker, two replicas and the events service run on a local Ray cluster. Records arrive at a steady rate, and
half of their IDs expire after a few seconds. The benchmark first finds one replica's capacity during training. It then sends
70% of that rate, or --rate, to both replicas, and kills one replica with SIGKILL every minute.

A three-minute warm-up precedes --duration, during which requests count but memory does not. By its end, the shard's block
log has reached its full size, and both replicas have restarted. A replica that has loaded a whole model at startup
retains about 15 MB more freed memory than a first replica.

failed_requests: requests that failed in the client. rss_drift: growth of the job's median memory from the first to the last
fifth of --duration, while both replicas were up. anonymous_drift: the same without file-backed pages.
p99_ms: latency, measured from each request's scheduled time.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# Before Ray is imported: everything stays on loopback.
os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
# Ray runs actors behind all else on the machine: behind the client that takes their time as well.
os.environ.setdefault("RAY_worker_niceness", "0")

import argparse
import json
import signal
import tempfile
import threading
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import psutil
import pyarrow as pa

from benchmarks.harness import Options, finish, median, notify
from tests.home import use_temporary_home
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.base.units import parse_duration
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.names import NAMESPACE, member_name
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.ingest.events_service.client import EventsClient
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError
from trilith.tools.load.open_loop import OK, LoadSettings, run_load_test
from trilith.tools.load.ramp import best_passing_step, find_max_rate
from trilith.tools.load.summary import summarize
from trilith.tools.load.synthetic import SyntheticRequests

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from benchmarks.harness import Figures
    from trilith.serving import predict_pb2 as pb
    from trilith.tools.load.open_loop import Recording

JOB = "soak"
MEMBERS = ("coordinator", "events", "shard-0.0", "worker-0", "replica-0", "replica-1")
FIELDS, CANDIDATES, IDS = 10, 100, 20_000
RECORDS_PER_S = 2_000
TTL_S = 10.0
# A shard keeps 600 blocks (ps.server.concurrent_shard), one every 250 ms or, under load, every 280.
FULL_S = 180.0
LOAD = 0.7
RESTART_S = 60.0
DEADLINE_S = 1.0
_TICK_S, _POLL_S, _CALL_TIMEOUT_S = 0.05, 2.0, 5.0
_REQUESTS = 200
_FAILURES_SAID = 100


def write_job(folder: Path, serve: int, events: int) -> Path:
    """A job that learns from a stream and forgets half of its ids again."""
    fields = [
        {
            "name": f"c{number}",
            "kind": "categorical",
            **({"ttl": f"{TTL_S}s"} if number % 2 else {}),
        }
        for number in range(FIELDS)
    ]
    section = {
        "job": JOB,
        "source": {"format": "log", "path": "events/clicks"},
        "label": {"column": "click"},
        "events": {"path": "events", "listen": f"127.0.0.1:{events}", "keep": {"age": "1m"}},
        "features": fields,
        "model": {"kind": "fm", "dim": 8},
        "train": {"grain": "batch"},
        "serve": {"listen": f"127.0.0.1:{serve}"},
        "store": {
            "url": "store",
            "checkpoint_every": "5s",
            "keep": {"checkpoints": 5, "history": None},
        },
        "cluster": {
            "replicas": 2,
            "start_timeout": "5m",
            "resources": {role: {"num_cpus": 0.5} for role in ("shard", "worker", "replica")},
        },
    }
    file = folder / "job.yaml"
    file.write_text(json.dumps(section), encoding="utf-8")
    return file


@contextmanager
def one_node() -> Iterator[str]:
    """A Ray cluster on this machine; its address."""
    from ray.cluster_utils import Cluster

    arguments = {"num_cpus": 8, "include_dashboard": False, "node_ip_address": "127.0.0.1"}
    use_temporary_home()
    cluster = Cluster(initialize_head=True, head_node_args=arguments)
    try:
        yield cluster.address
    finally:
        cluster.shutdown()


@contextmanager
def feeding(events: str) -> Iterator[None]:
    """Records at a steady rate. Those of the odd fields have ids that move on with time."""
    clock, stop, rng = SystemClock(), threading.Event(), np.random.default_rng(1)
    count = round(RECORDS_PER_S * _TICK_S)

    def records() -> pa.RecordBatch:
        ids = rng.integers(0, IDS, (FIELDS, count))
        now_s = clock.now_us() // 1_000_000
        ids[1::2] = ids[1::2] % 1_000 + now_s * 1_000
        columns: dict[str, Any] = {f"c{number}": ids[number] for number in range(FIELDS)}
        return pa.record_batch({**columns, "click": (ids[0] % 7 == 0).astype(np.int64)})

    def feed(client: EventsClient) -> None:
        due_s = clock.monotonic_s()
        while not stop.wait(max(0.0, due_s - clock.monotonic_s())):
            client.append("clicks", records())
            due_s += _TICK_S

    with EventsClient(events) as client:
        thread = threading.Thread(target=feed, args=(client,))
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


@dataclass
class Processes:
    """The processes of the job. rss, anonymous: bytes of each by name, whenever all were up and ready, from FULL_S on.
    killed_s: when a replica was.
    """

    rss: list[dict[str, int]] = field(default_factory=list)
    anonymous: list[dict[str, int]] = field(default_factory=list)
    killed_s: list[float] = field(default_factory=list)

    def pids(self) -> dict[str, int]:
        """Of those that answer."""
        import ray

        found = {}
        for name in MEMBERS:
            with suppress(ValueError, ray.exceptions.RayError):
                actor: Any = ray.get_actor(member_name(JOB, name), namespace=NAMESPACE)
                requested = actor.__ray_call__.remote(lambda _: os.getpid())
                found[name] = ray.get(requested, timeout=_CALL_TIMEOUT_S)
        return found

    def watch(self, addresses: Sequence[str], stop: threading.Event) -> None:
        """Add their memory up, and kill a replica every RESTART_S, until stop is set."""
        clock = SystemClock()
        began_s = clock.monotonic_s()
        victims = cycle(("replica-0", "replica-1"))
        while not stop.wait(_POLL_S):
            pids = self.pids()
            if len(pids) < len(MEMBERS) or not all(map(_is_ready, addresses)):
                continue
            if clock.monotonic_s() - began_s >= (len(self.killed_s) + 1) * RESTART_S:
                os.kill(pids[next(victims)], signal.SIGKILL)
                self.killed_s.append(clock.monotonic_s())
                continue
            if clock.monotonic_s() - began_s < FULL_S:
                continue
            with suppress(psutil.NoSuchProcess):
                found = {name: psutil.Process(pid).memory_info() for name, pid in pids.items()}
                self.rss.append({name: usage.rss for name, usage in found.items()})
                self.anonymous.append(
                    {name: usage.rss - usage.shared for name, usage in found.items()}
                )


def _growth(samples: Sequence[dict[str, int]], *names: str) -> tuple[float, float]:
    """The memory of some processes together in the first and in the last fifth of the time, by medians."""
    values = [float(sum(sample[name] for name in names)) for sample in samples]
    part = max(1, len(values) // 5)
    return median(values[:part]), median(values[-part:])


def _is_ready(address: str) -> bool:
    try:
        with PredictClient(address, timeout_s=DEADLINE_S) as client:
            return client.get_model().ready
    except PredictError:
        return False


def soak(duration_s: float, rate_per_s: float | None) -> Figures:
    """All of it. rate_per_s: None: LOAD of what one replica answers."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="soak-")))
        serve, events = free_port(), free_port()
        job = JobText.read(write_job(folder, serve, events), spread=ProcessCounts(), serve=True)
        address = stack.enter_context(one_node())
        run = stack.enter_context(
            launch_job(job, address, wanted=ResumeSpec(), notify=notify, step=notify)
        )
        stack.enter_context(feeding(f"127.0.0.1:{events}"))
        has_begun = threading.Event()
        run.monitor(has_begun, lambda _: has_begun.set(), hold=True)
        addresses = [f"127.0.0.1:{port}" for port in (serve, serve + 1)]
        pause = threading.Event()
        while not all(map(_is_ready, addresses)):
            pause.wait(_POLL_S)
        requests = _requests(addresses)
        # As many ids expire as come.
        pause.wait(2 * TTL_S)
        rate_per_s = rate_per_s or LOAD * _capacity(addresses[0], requests)
        load = LoadSettings(rate_per_s, FULL_S + duration_s, DEADLINE_S)
        return _measure_under_load(addresses, requests, load)


def _requests(addresses: Sequence[str]) -> list[pb.PredictRequest]:
    with PredictClient(addresses) as client:
        features = client.get_model().features
    made = SyntheticRequests(CANDIDATES, ids=IDS).generate(features, np.random.default_rng(2))
    return list(islice(made, _REQUESTS))


def _capacity(address: str, requests: Sequence[pb.PredictRequest]) -> float:
    """The highest rate at which one replica answers 99 % within 0.1 s."""
    clock, settings = SystemClock(), LoadSettings(100.0, 3.0, 0.1)
    with PredictClient(address) as client:
        steps = find_max_rate(
            lambda rate: run_load_test(
                client, requests, replace(settings, rate_per_s=rate), clock=clock
            ),
            settings.rate_per_s,
            0.99,
            threading.Event(),
        )
    highest = best_passing_step(steps)
    if highest is None:
        raise RuntimeError(
            "the replica missed its deadline at every rate because the machine is busy; pass --rate"
        )
    notify(f"one replica serves {highest.rate_per_s:,.0f}/s")
    return highest.rate_per_s


def _measure_under_load(
    addresses: Sequence[str], requests: Sequence[pb.PredictRequest], settings: LoadSettings
) -> Figures:
    processes, stop = Processes(), threading.Event()
    watching = threading.Thread(target=processes.watch, args=(addresses, stop))
    clock = SystemClock()
    with PredictClient(addresses) as client:
        watching.start()
        began_s = clock.monotonic_s()
        try:
            recording = run_load_test(client, requests, settings, clock=clock)
        finally:
            stop.set()
            watching.join()
    _report_failures(recording, [at_s - began_s for at_s in processes.killed_s])
    load = summarize(recording)
    for status, fault in load.faults.items():
        notify(f"{status}: {fault}")
    for name in MEMBERS:
        first, last = _growth(processes.rss, name)
        own_first, own_last = _growth(processes.anonymous, name)
        notify(
            f"{name:12} {first / 2**20:7.1f} MB, then {last / 2**20:7.1f}; "
            f"anonymous {own_first / 2**20:7.1f}, then {own_last / 2**20:7.1f}"
        )
    first, last = _growth(processes.rss, *MEMBERS)
    own_first, own_last = _growth(processes.anonymous, *MEMBERS)
    return {
        "asked_per_s": load.asked_per_s,
        "requests": load.requests,
        "failed_requests": sum(load.failed.values()),
        "p50_ms": load.latency_ms["p50"],
        "p99_ms": load.latency_ms["p99"],
        "staleness_p99_s": load.staleness_s["p99"],
        "kills": len(processes.killed_s),
        "rss_bytes": last,
        "rss_drift": last / first - 1.0,
        "anonymous_drift": own_last / own_first - 1.0,
    }


def _report_failures(recording: Recording, killed_s: Sequence[float]) -> None:
    """When each failed request was due, and how long after a replica was killed."""
    failed = [at for at, status in enumerate(recording.statuses) if status not in ("", OK)]
    for at in failed[:_FAILURES_SAID]:
        due_s = float(recording.due_s[at])
        since = [due_s - kill_s for kill_s in killed_s if kill_s <= due_s]
        after = f", {since[-1]:.2f} s after a kill" if since else ""
        took_s = recording.ended_s[at] - due_s
        notify(f"{due_s:.2f} s: {recording.statuses[at]} after {took_s:.2f} s{after}")


def main() -> None:
    """Run it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--duration",
        type=parse_duration,
        default=600.0,
        help="how long to measure after the three-minute warm-up (default: 10m)",
    )
    parser.add_argument(
        "--rate",
        type=float,
        help="requests per second (default: 0.7 times the capacity of one replica)",
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run for 90 seconds as a smoke test; the results are unreliable",
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    given = parser.parse_args()
    duration_s = 1.5 * RESTART_S if given.quick else given.duration
    finish(Options(quick=given.quick, json=given.json), soak(duration_s, given.rate))


if __name__ == "__main__":
    main()
