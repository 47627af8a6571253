"""Measure the delay from appending an event to serving its update, while training runs near full speed.

    python -m benchmarks.staleness [--main | --kafka] [--quick] [--json FILE]

A subprocess trains a factorization machine on records with 30 IDs and serves one replica, which gets a request every 4 ms.
Each round first measures the maximum training rate, and then appends records at 90% of that rate. Some records are probes
with a new ID. A probe has arrived once a response finds a row for its ID.

These metrics are medians of five rounds. With --main, only they are measured, which takes about five minutes.

log_p50_s, log_p99_s: the delay through the events service and embedded log at the default sync interval.
kafka_p50_s, kafka_p99_s: the delay through a Kafka broker, at half of the maximum rate through that broker. The test
broker shares the machine and is slow per message, so a higher load would measure its queue. --kafka measures only these.
*_records_per_s, *_load_per_s: the maximum rate, and the rate at which records were appended during the probes.
sync_cost: the fraction of training speed lost at the default interval compared with 5 s, with no requests other than
progress checks. sync_cpu_cost: the same in records per CPU second of the job, which other programs disturb less.

These metrics come from one round. log_half_*: at half speed. log_50ms_*: with serve.sync_interval: 50ms.

A round sustains its load if the records are appended on schedule and the delay does not grow. *_sustained is the share of
such rounds. The benchmark fails unless all of Kafka's rounds sustain their load.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import psutil
import pyarrow as pa

from benchmarks.harness import finish, median, medians, notify, parse_options
from tests.ingest.kafka.broker import broker, make_topic
from tests.ports import free_port
from trilith.ingest.events_service.client import EventsClient
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from benchmarks.harness import Figures

_FIELDS = 30
_IDS = 100_000
# How often ids come falls with their rank, as in logs of clicks (Zipf's law).
_SKEW = 1.05
_STREAM = "clicks"
# The event clock counts records: what was learned can be read from any answer.
_BEGIN_US = 1_700_000_000_000_000
_TICK_S = 0.01
_LOAD = 0.9
# Tansu needs up to 9 ms of CPU time for each message, so it cannot accept one every 10 ms.
_KAFKA_TICK_S, _KAFKA_LOAD = 0.05, 0.5
# A sustained round appends this share of its planned records, and its delay grows by less than one sync interval.
_MIN_APPENDED_SHARE, _MAX_GROWTH_S = 0.95, 0.25
# While the speed is measured, so many records may wait: more than are learned between two epochs.
_LEAD = 200_000
# Enough records to create most rows, which costs more than updating them.
_WARM_UP = 600_000
_PART = 2_000
_CALL_TIMEOUT_S, _SELDOM_S = 0.004, 0.05
_PROBE_S = 0.05
# After which a job that does not get on ends the benchmark; a first start compiles kernels.
_START_S, _STILL_S = 180.0, 30.0
_NEW_ID = 1 << 40


class Feeder(Protocol):
    """Appends records to the job's source. Under a steady load, it is called every `tick_s` seconds."""

    tick_s: float

    def append(self, records: pa.RecordBatch) -> None: ...


@dataclass
class LogFeeder:
    client: EventsClient
    tick_s: float = _TICK_S

    def append(self, records: pa.RecordBatch) -> None:
        self.client.append(_STREAM, records)


class KafkaFeeder:
    """Sends records as Arrow messages, each below Kafka's default limit of 1 MB."""

    tick_s = _KAFKA_TICK_S

    def __init__(self, servers: str) -> None:
        from confluent_kafka import Producer

        self._producer = Producer({"bootstrap.servers": servers, "linger.ms": 0, "log_level": 0})

    def append(self, records: pa.RecordBatch) -> None:
        for at in range(0, records.num_rows, _PART):
            part, out = records.slice(at, _PART), pa.BufferOutputStream()
            with pa.ipc.new_stream(out, part.schema) as stream:
                stream.write_batch(part)
            while True:
                try:
                    self._producer.produce(_STREAM, bytes(out.getvalue()), partition=0)
                    break
                except BufferError:
                    self._producer.poll(0.01)
        self._producer.poll(0)


class Stream:
    """Makes records, numbered by their event time."""

    def __init__(self) -> None:
        self.made = 0
        self._rng = np.random.default_rng(1)
        # Drawn once: choosing by weight costs more than learning does.
        weights = 1.0 / np.arange(1, _IDS + 1) ** _SKEW
        self._drawn = self._rng.choice(_IDS, 1 << 20, p=weights / weights.sum())

    def records(self, count: int) -> pa.RecordBatch:
        ids = self._rng.choice(self._drawn, (_FIELDS, count))
        columns: dict[str, Any] = {f"c{field}": ids[field] for field in range(_FIELDS)}
        columns["click"] = (ids[0] % 7 == 0).astype(np.int64)
        return self._timed(columns, count)

    def probe(self, number: int) -> pa.RecordBatch:
        columns: dict[str, Any] = {f"c{field}": [_NEW_ID + number] for field in range(_FIELDS)}
        columns["click"] = [1]
        return self._timed(columns, 1)

    def _timed(self, columns: dict[str, Any], count: int) -> pa.RecordBatch:
        first = _BEGIN_US + self.made
        self.made += count
        return pa.record_batch({**columns, "event_ts_us": np.arange(first, first + count)})


def wait_ready(client: PredictClient, process: psutil.Process | None = None) -> None:
    """Wait until a job serves. Raises RuntimeError if its process has exited, or TimeoutError."""
    end_s = time.perf_counter() + _START_S
    while time.perf_counter() < end_s:
        with contextlib.suppress(PredictError):
            if client.get_model().ready:
                return
        if process is not None and process.status() == psutil.STATUS_ZOMBIE:
            raise RuntimeError("the job has exited; see its message above")
        time.sleep(0.1)
    raise TimeoutError(f"the job is not ready after {_START_S:g} s")


@dataclass(frozen=True, slots=True)
class Speed:
    """A job's training speed, in records per second and per CPU second of its process."""

    per_s: float
    per_cpu_s: float


@dataclass(frozen=True, slots=True)
class Probes:
    """The delays of a round's probes in the order of sending, and the round's planned and actual records per second."""

    delays_s: list[float]
    planned_per_s: float
    appended_per_s: float

    @property
    def growth_s(self) -> float:
        """The median delay of the last third of the probes, minus that of the first third."""
        third = max(1, len(self.delays_s) // 3)
        return median(self.delays_s[-third:]) - median(self.delays_s[:third])

    @property
    def is_sustained(self) -> bool:
        """Whether the sender kept its schedule, and no queue built up on the way to the served model."""
        is_on_schedule = self.appended_per_s >= _MIN_APPENDED_SHARE * self.planned_per_s
        return is_on_schedule and self.growth_s < _MAX_GROWTH_S


class Site:
    """Appends to one job, and asks it."""

    def __init__(self, client: PredictClient, feeder: Feeder, process: psutil.Process) -> None:
        self._client, self._feeder, self._stream = client, feeder, Stream()
        self._process = process
        self._probes = 0
        # How many records the served weights have learned, and when that last changed.
        self._learned, self._changed_s = 0, time.perf_counter()

    def warm_up(self) -> None:
        """Append the first records, and wait until the job has trained on them."""
        while self._stream.made < _WARM_UP:
            self._feeder.append(self._stream.records(_PART))
        self._catch_up()

    def speed(self, turn_s: float, lead: float = _LEAD, ask_s: float = _CALL_TIMEOUT_S) -> Speed:
        """Measure the training speed between two model versions, and then wait until no records are left.

        lead: The most records that may be appended and not yet served.
        """
        self._catch_up()

        def feed(over: threading.Event) -> None:
            while not over.is_set():
                if self._stream.made < self._learned + lead:
                    self._feeder.append(self._stream.records(_PART))
                else:
                    over.wait(_TICK_S)

        with _in_background(feed):
            self._next_epoch(ask_s)  # of which only a part was at full speed
            first, made, began_s = self._learned, self._stream.made, self._changed_s
            began_cpu_s = self._cpu_s()
            while self._changed_s - began_s < turn_s:
                self._next_epoch(ask_s)
            # What it takes from those that waited, it could not keep up.
            count = min(self._learned - first, self._stream.made - made)
            per_cpu_s = count / (self._cpu_s() - began_cpu_s)
        per_s = count / (self._changed_s - began_s)
        self._catch_up()
        return Speed(per_s, per_cpu_s)

    def probe(self, per_s: float, turn_s: float) -> Probes:
        """Append records at this rate, and measure the delay of each probe. No records may be waiting at the start."""
        waiting: deque[tuple[int, float]] = deque()
        rng = np.random.default_rng(self._probes)
        tick_s = self._feeder.tick_s
        made_before = self._stream.made
        began_s = time.perf_counter()
        end_s = began_s + 1.0 + turn_s

        def feed(over: threading.Event) -> None:
            due_s = time.perf_counter()
            probe_s = due_s + 1.0
            while not over.wait(max(0.0, due_s - time.perf_counter())):
                due_s += tick_s
                self._feeder.append(self._stream.records(max(1, round(per_s * tick_s))))
                if probe_s <= (now_s := time.perf_counter()) < end_s:
                    self._feeder.append(self._stream.probe(self._probes))
                    waiting.append((self._probes, now_s))
                    self._probes, probe_s = self._probes + 1, now_s + rng.exponential(_PROBE_S)

        delays_s = []
        with _in_background(feed):
            while waiting or time.perf_counter() < end_s:
                # They arrive in order, so the oldest is asked for.
                if waiting and self._has_arrived(waiting[0][0]):
                    delays_s.append(time.perf_counter() - waiting.popleft()[1])
                else:
                    self._sleep_and_probe(_CALL_TIMEOUT_S, at_all=not waiting)
        appended_per_s = (self._stream.made - made_before) / (time.perf_counter() - began_s)
        return Probes(delays_s, per_s, appended_per_s)

    def _cpu_s(self) -> float:
        times = self._process.cpu_times()
        return times.user + times.system

    def _has_arrived(self, probe: int) -> bool:
        requested = {f"c{field}": _NEW_ID + probe for field in range(_FIELDS)}
        response = self._client.predict({}, [requested])
        learned, now_s = response.version.newest_event_ts_us + 1 - _BEGIN_US, time.perf_counter()
        if learned > self._learned:
            self._learned, self._changed_s = learned, now_s
        elif now_s - self._changed_s > _STILL_S:
            raise TimeoutError(f"the job has not trained for {_STILL_S:g} s")
        return not response.unknown_fids.get("default", 0)

    def _sleep_and_probe(self, after_s: float, *, at_all: bool = True) -> None:
        time.sleep(after_s)
        if at_all:
            self._has_arrived(self._probes)

    def _next_epoch(self, ask_s: float) -> None:
        before = self._learned
        while self._learned == before:
            self._sleep_and_probe(ask_s)

    def _catch_up(self) -> None:
        self._changed_s = time.perf_counter()
        while self._learned < self._stream.made:
            self._sleep_and_probe(_SELDOM_S)


@contextlib.contextmanager
def _in_background(work: Callable[[threading.Event], None]) -> Iterator[None]:
    """Work in a thread, until it is told that the context is left."""
    over = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(work, over)
        try:
            yield
        finally:
            over.set()
    done.result()


@contextlib.contextmanager
def job(
    folder: Path, source: dict[str, Any], sync_interval: str | None
) -> Iterator[tuple[str, str, psutil.Process]]:
    """Start a job, and yield its serving address, its events address and its process."""
    serve, events = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    settings = {
        "job": "staleness",
        "source": source,
        "event_time": {"column": "event_ts_us", "unit": "us"},
        "label": {"column": "click"},
        "events": {"path": "events", "listen": events},
        "features": [{"name": f"c{field}", "kind": "categorical"} for field in range(_FIELDS)],
        "model": {"kind": "fm", "dim": 8},
        "serve": {
            "listen": serve,
            **({} if sync_interval is None else {"sync_interval": sync_interval}),
        },
    }
    (folder / "job.yaml").write_text(json.dumps(settings))
    with subprocess.Popen(
        [sys.executable, "-m", "trilith", "serve", str(folder / "job.yaml"), "--quiet"],
        env={**os.environ, "PYTHONPATH": str(Path.cwd())},
    ) as process:
        try:
            yield serve, events, psutil.Process(process.pid)
        finally:
            process.send_signal(signal.SIGTERM)


@contextlib.contextmanager
def site(kind: str, sync_interval: str | None) -> Iterator[Site]:
    """A job over a log or over Kafka, which has learned for a while."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        source: dict[str, Any] = {"format": "log", "path": f"events/{_STREAM}"}
        if kind == "kafka":
            servers = stack.enter_context(broker())
            make_topic(servers, _STREAM, 1)
            source = {"format": "kafka", "servers": servers, "topic": _STREAM, "payload": "arrow"}
        serve, events, process = stack.enter_context(job(folder, source, sync_interval))
        client = stack.enter_context(PredictClient(serve, timeout_s=_STILL_S))
        wait_ready(client, process)
        feeder: Feeder = (
            KafkaFeeder(source["servers"])
            if kind == "kafka"
            else LogFeeder(stack.enter_context(EventsClient(events)))
        )
        found = Site(client, feeder, process)
        found.warm_up()
        yield found


def freshness(name: str, of: Site, load: float, rounds: int, turn_s: float) -> Figures:
    """Return the median delays and rates of the rounds, and the share of rounds that sustained their load."""
    results = []
    sustained = 0
    for _ in range(rounds):
        per_s = of.speed(turn_s / 2).per_s
        probes = of.probe(load * per_s, turn_s)
        p50, p99 = np.quantile(probes.delays_s, [0.5, 0.99]).tolist()
        sustained += probes.is_sustained
        notify(
            f"{name:12} {probes.appended_per_s:7,.0f} of {per_s:7,.0f} records/s   "
            f"p50 {p50:.3f} s   p99 {p99:.3f} s   growth {probes.growth_s:+.3f} s"
            f"{'' if probes.is_sustained else '   NOT SUSTAINED'}"
        )
        results.append(
            {
                f"{name}_p50_s": p50,
                f"{name}_p99_s": p99,
                f"{name}_records_per_s": per_s,
                f"{name}_load_per_s": probes.appended_per_s,
            }
        )
    return medians(results) | {f"{name}_sustained": sustained / rounds}


def sync_cost(rounds: int) -> Figures:
    """Compare the speeds of two jobs that take turns, and return the medians over the rounds."""
    found = []
    with site("log", None) as often, site("log", "5s") as seldom:
        for _ in range(rounds):
            # Progress shows only in model versions, so a limit on the lead would throttle the second job.
            usual, rare = (running.speed(4.0, math.inf, _SELDOM_S) for running in (often, seldom))
            cost, cpu_cost = 1.0 - usual.per_s / rare.per_s, 1.0 - usual.per_cpu_s / rare.per_cpu_s
            notify(
                f"sync cost    {usual.per_s:10,.0f} records/s, {rare.per_s:,.0f} with a sync every 5 s: "
                f"{cost:.3f}, in CPU time {cpu_cost:.3f}"
            )
            found.append({"sync_cost": cost, "sync_cpu_cost": cpu_cost})
    return medians(found)


def main() -> None:
    """Run the benchmark and print its metrics."""
    options = parse_options(
        __doc__ or "",
        main="measure only log_*, kafka_* and the sync cost, in about five minutes",
        kafka="measure only kafka_*, in about two minutes",
    )
    rounds, turn_s = (1, 2.0) if options.quick else (5, 6.0)
    with site("kafka", None) as running:
        metrics = freshness("kafka", running, _KAFKA_LOAD, rounds, turn_s)
    is_full = not options.flags
    if "kafka" not in options.flags:
        with site("log", None) as running:
            metrics |= freshness("log", running, _LOAD, rounds, turn_s)
            if is_full:
                metrics |= freshness("log_half", running, 0.5, 1, turn_s)
        metrics |= sync_cost(rounds)
    if is_full:
        with site("log", "50ms") as running:
            metrics |= freshness("log_50ms", running, _LOAD, 1, turn_s)
    finish(options, metrics)
    if metrics["kafka_sustained"] < 1:
        sys.exit("Kafka's load was not sustained, so its delay is invalid; use an idle machine")


if __name__ == "__main__":
    main()
