"""Measure the joiner's throughput in memory and on disk, and the memory of pending impressions.

Each request shows eight impressions with 30 features. One impression in ten gets an action. benchmarks.streams
reports these results. Long label windows have their own command, which needs 20 GB in the current directory:

    python -m benchmarks.joiner [--quick] [--statistics] [--json FILE]

It joins 100,000 impressions per second of event time, 50 per request, with default settings. Half of the
requests get a click, whose delay is log-uniform between 1 s and the window.
The window holds 2 million impressions (short_*) or 100 million (long_*).

*_event_us: CPU time per event, once the window is full. long_vs_short is their ratio.
*_peak_mb: Peak resident memory of the process, including a restart.
*_restart_us, *_disk_bytes: CPU time to open the joiner again, and disk space, per waiting impression.
The joiner reloads its impressions after it opens, which only --restart measures.

With --restart, it instead fills a window with 20 million impressions (2 GB), evicts its files from the page cache,
and opens the job in a new process, as `trilith join` does. Times run from the start of that process.

first_example_s: Wall time until a new click and its impression have been read from the event log and have
given an example. The impression is late, so that its window is closed.
reloaded_s, reloaded_cpu_s: Wall and CPU time until all impressions are reloaded. peak_mb: Peak resident memory.
It also checks that a click on the oldest impression, sent right after the restart, labels its example.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from benchmarks.harness import finish, median, notify, parse_options, rss_bytes, seconds
from trilith.base.clock import SystemClock
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.source import Source
from trilith.job import load_job
from trilith.job.opening.join import open_join
from trilith.model.columns.packed import pack_column
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from benchmarks.harness import Figures
    from trilith.ingest.sink import EventSink

_ROWS, _PER_REQUEST, _PER_ACTION = 8_192, 8, 10
_STEP_US = 100
_SLATE, _PER_CLICK, _SERVED_US = 50, 100, 10
# At this interval, 20 million impressions fill a window of almost a day.
_SPARSE_US = 4_000
# An impression this long before the oldest one has a closed window, but is still accepted.
_LATE_US = 600_000_000
_JOB = """
job: restart
events: {path: events}
join: {labels: {click: {window: WINDOW}}}
source: {format: log, path: events/examples}
label: {column: click}
features: [{name: user, kind: categorical}]
model: {kind: logistic}
"""
SPEC = JoinSpec(
    (
        LabelSpec("click", "click", 60_000_000),
        LabelSpec("dwell", "dwell", 60_000_000, "largest", delay=True),
    ),
    remember_us=60_000_000,
)


def impressions(number: int) -> pa.RecordBatch:
    """8,192 impressions: 26 ids and 4 numbers beside what joins them."""
    rng = np.random.default_rng(number)
    at = np.arange(number * _ROWS, (number + 1) * _ROWS)
    columns: dict[str, object] = {
        "request_id": [f"request-{i:016x}" for i in at // _PER_REQUEST],
        "item": at % _PER_REQUEST,
        "event_ts_us": at * _STEP_US,
    }
    columns |= {f"C{i}": rng.integers(0, 1_000_000, _ROWS) for i in range(26)}
    columns |= {f"I{i}": rng.random(_ROWS, np.float32) for i in range(4)}
    return pa.record_batch(columns)


def actions(number: int) -> pa.RecordBatch:
    """Those on the same impressions, 5 s later."""
    rng = np.random.default_rng(number)
    at = np.sort(rng.integers(number * _ROWS, (number + 1) * _ROWS, _ROWS // _PER_ACTION))
    return pa.record_batch(
        {
            "request_id": [f"request-{i:016x}" for i in at // _PER_REQUEST],
            "item": at % _PER_REQUEST,
            "event_ts_us": at * _STEP_US + 5_000_000,
            "action": np.where(at % 2, "click", "dwell").tolist(),
            "value": np.ones(len(at)),
        }
    )


@dataclass(frozen=True, slots=True)
class _Made(Source):
    """A source of one partition whose chunks are there already, or made as they are read."""

    chunks: Sequence[pa.RecordBatch] | None
    make: object
    count: int

    def partitions(self) -> Sequence[str]:
        return ["0"]

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        at = begin
        for number in range(self.count):
            columns = self.make(number) if self.chunks is None else self.chunks[number]  # type: ignore[operator]
            end = at + columns.num_rows
            yield EventChunk(Span(partition, at, end), np.arange(at, end), columns)
            at = end


class _Nowhere:
    """A sink that counts."""

    last_sequence = 0
    examples = 0

    def append(self, records: pa.RecordBatch, sequence: int) -> None:
        self.last_sequence = sequence
        self.examples += records.num_rows


def _in_memory(chunks: int) -> float:
    """Events a second through Joiner.step, in a steady state of 600,000 waiting impressions."""
    joiner = Joiner(SPEC)
    waiting = 60_000_000 // _STEP_US // _ROWS
    for number in range(waiting):
        joiner.step(impressions(number), actions(number), number * _ROWS * _STEP_US)
    events, spent_s = 0, 0.0
    for number in range(waiting, waiting + chunks):
        shown, acted = impressions(number), actions(number)
        spent_s += seconds(joiner.step, shown, acted, number * _ROWS * _STEP_US)
        events += shown.num_rows + acted.num_rows
    return events / spent_s


def spilled_events_per_s(chunks: int) -> float:
    """Return the events a second of the whole process, with all columns on disk and every commit durable."""
    shown = [impressions(number) for number in range(chunks)]
    acted = [actions(number) for number in range(chunks)]
    with tempfile.TemporaryDirectory() as folder:
        sink = _Nowhere()
        plan = JoinPlan(
            SPEC,
            _Made(shown, None, chunks),
            _Made(acted, None, chunks),
            sink,
            Path(folder),
            memory_bytes=0,
        )
        with JoinerProcess(plan) as process:
            began_s = time.perf_counter()
            process.run(threading.Event())
            spent_s = time.perf_counter() - began_s
        assert sink.examples == chunks * _ROWS  # noqa: S101
    return sum(batch.num_rows for batch in (*shown, *acted)) / spent_s


def _pending_bytes(count: int) -> float:
    """Resident memory that a million waiting impressions add to a process that reads and writes."""
    spec = JoinSpec((LabelSpec("click", "click", 1 << 50),))
    with tempfile.TemporaryDirectory() as folder:
        before = _resident_bytes()
        plan = JoinPlan(
            spec,
            _Made(None, impressions, count),
            _Made(None, actions, count),
            _Nowhere(),
            Path(folder),
            memory_bytes=64 << 20,
        )
        with JoinerProcess(plan, SystemClock()) as process:
            while process.waiting_count < count * _ROWS:
                process.process_next_chunk()
            process.commit()
            return (_resident_bytes() - before) * 1e6 / process.waiting_count


def _resident_bytes() -> int:
    pa.default_memory_pool().release_unused()
    return rss_bytes()


def measure_joiner(*, quick: bool, metrics: Figures) -> None:
    """What the joiner does a second, in memory and with all columns on disk; and what waiting takes."""
    rounds, chunks = (1, 20) if quick else (3, 150)
    _in_memory(1)
    spilled_events_per_s(10)
    notify("a million pending impressions")
    metrics["joiner_pending_million_mb"] = _pending_bytes(20 if quick else 123) / 1e6
    notify("joining in memory")
    metrics["joiner_events_per_s"] = median([_in_memory(chunks) for _ in range(rounds)])
    notify("joining with a store, all columns on disk")
    metrics["joiner_spilled_events_per_s"] = median(
        [spilled_events_per_s(chunks) for _ in range(rounds)]
    )


def _served_impressions(
    numbers: np.ndarray, times_us: np.ndarray, **more: object
) -> pa.RecordBatch:
    requests = pa.array(numbers // _SLATE).cast(pa.string())
    keys = {"request_id": requests, "item": numbers % 2_000, "event_ts_us": times_us}
    return pa.record_batch({**keys, **more})


def _disk_bytes(folder: str) -> int:
    """Return the size of the files that this process has open in a folder, including deleted ones."""
    sizes = {}
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            if link.readlink().is_relative_to(folder):
                sizes[link.readlink()] = link.stat().st_size
    return sum(sizes.values())


def full_window(waiting: int, measured: int, *, has_statistics: bool) -> Figures:
    """Fill a window with `waiting` impressions, join `measured` more, and restart. Needs its own process."""
    window_us, rng = waiting * _SERVED_US, np.random.default_rng(0)
    features: dict[str, object] = {
        name: rng.integers(0, 5_000, _ROWS) for name in ("user", "device", "brand")
    }
    tallied = frozenset({"item", *features}) if has_statistics else None
    if has_statistics:
        features["statistics"] = pack_column(rng.poisson(0.3, (_ROWS, 80)).astype(np.float32))

    def shown(number: int) -> pa.RecordBatch:
        at = np.arange(number * _ROWS, (number + 1) * _ROWS)
        return _served_impressions(at, at // _SLATE * _SLATE * _SERVED_US, **features)

    def clicked(number: int) -> pa.RecordBatch:
        now = np.arange(number * _ROWS, (number + 1) * _ROWS, _PER_CLICK)
        delays_us = 1e6 * (window_us / 1e6) ** rng.random(len(now))
        at = np.abs(now - (delays_us / _SERVED_US).astype(np.int64)) % (now + 1)
        return _served_impressions(at, now * _SERVED_US, action=["click"] * len(now))

    spec = JoinSpec((LabelSpec("click", "click", window_us),), tallied=tallied)
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as folder:
        sources = _Made(None, shown, 1 << 30), _Made(None, clicked, 1 << 30)
        plan = JoinPlan(spec, *sources, _Nowhere(), Path(folder), lateness_us=0)
        with JoinerProcess(plan) as process:
            counts, marks = process.counts, []
            for examples in (measured // 2, measured // 2 + measured):
                while counts.examples < examples:
                    process.process_next_chunk()
                marks.append((time.process_time(), counts.impressions + counts.actions))
            process.commit()
            disk_bytes = _disk_bytes(folder)
        del process
        began_s = time.process_time()
        with JoinerProcess(plan) as process:
            restart_s = time.process_time() - began_s
            assert process.waiting_count == counts.waiting_count >= waiting  # noqa: S101
    spent_s, events = np.diff(marks, axis=0)[0]
    return {
        "event_us": 1e6 * spent_s / events,
        "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6,
        "restart_us": 1e6 * restart_s / waiting,
        "disk_bytes": disk_bytes / waiting,
    }


@dataclass(slots=True)
class _Recorded:
    """A sink that appends to another, and keeps the label of each request and item."""

    sink: EventSink
    labels: dict[tuple[str, int], int] = field(default_factory=dict)

    @property
    def last_sequence(self) -> int:
        return self.sink.last_sequence

    def append(self, records: pa.RecordBatch, sequence: int) -> None:
        self.sink.append(records, sequence)
        self.labels |= {
            (row["request_id"], row["item"]): row["click"] for row in records.to_pylist()
        }


def _fill(job_file: Path, waiting: int) -> None:
    """Log and join `waiting` impressions. One in a hundred has a click, but the first has none."""
    rng = np.random.default_rng(0)
    features = {name: rng.integers(0, 5_000, _ROWS) for name in ("user", "device", "brand")}
    clicks = 0
    with LogStreams(job_file.parent / "events", SystemClock()) as streams:
        for begin in range(0, waiting, _ROWS):
            at = np.arange(begin, begin + _ROWS)
            shown = _served_impressions(at, at // _SLATE * _SLATE * _SPARSE_US, **features)
            streams.stream("impressions").append(shown)
            now = at[1::_PER_CLICK]
            clicked = now + 1 - (now ** rng.random(len(now))).astype(np.int64)
            acted = _served_impressions(clicked, now * _SPARSE_US, action=["click"] * len(now))
            streams.stream("actions").append(acted)
            clicks += len(now)
    with open_join(load_job(job_file)) as plan, JoinerProcess(plan) as process:
        while process.counts.impressions + process.counts.actions < waiting + clicks:
            process.process_next_chunk()
        process.commit()


def _resume(job_file: Path, waiting: int, began_s: float) -> Figures:
    """Restart the joiner that _fill() saved. `began_s` is the monotonic time before this process started."""

    def send(stream: str, number: int, at_us: int, **more: object) -> None:
        streams.stream(stream).append(
            _served_impressions(np.array([number]), np.array([at_us]), **more)
        )

    def join_until(is_done: Callable[[], object]) -> float:
        while not is_done():
            process.process_next_chunk()
        return time.monotonic() - began_s

    new, streams = 2 * waiting, LogStreams(job_file.parent / "events", SystemClock())
    with streams, open_join(load_job(job_file)) as plan:
        sink = _Recorded(plan.sink)
        with JoinerProcess(replace(plan, sink=sink)) as process:
            assert process.waiting_count == waiting  # noqa: S101
            before = process.counts.actions
            send("actions", 0, waiting * _SPARSE_US, action=["click"])
            send("actions", new, -_LATE_US, action=["click"])
            join_until(lambda: process.counts.actions == before + 2)
            send("impressions", new, -_LATE_US, user=[1])
            figures = {"first_example_s": join_until(lambda: sink.labels)}
            assert sink.labels == {(str(new // _SLATE), new % 2_000): 1}  # noqa: S101
            figures["reloaded_s"] = join_until(lambda: not process.is_reloading)
            figures["reloaded_cpu_s"] = time.process_time()
            join_until(lambda: ("0", 0) in sink.labels)
            assert sink.labels["0", 0] == 1  # noqa: S101
    return figures | {"peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6}


def cold_restart(waiting: int) -> Figures:
    """Measure the restart of a joiner with at least `waiting` impressions, whose state is not in the page cache."""
    waiting += -waiting % _ROWS
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as folder:
        job_file = Path(folder, "job.yaml")
        job_file.write_text(_JOB.replace("WINDOW", f"{waiting * _SPARSE_US // 1_000}ms"))
        notify(f"saving {waiting:,} waiting impressions")
        with ProcessPoolExecutor(1, context) as pool:
            pool.submit(_fill, job_file, waiting).result()
        files = [path for path in Path(folder).rglob("*") if path.is_file()]
        notify(f"restarting from {sum(path.stat().st_size for path in files) / 1e6:,.0f} MB")
        for path in files:
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        began_s = time.monotonic()
        with ProcessPoolExecutor(1, context) as pool:
            return pool.submit(_resume, job_file, waiting, began_s).result()


def main() -> None:
    """Compare a long label window with a short one, or measure a restart."""
    options = parse_options(
        __doc__,
        statistics="add 80 statistics and count-only records; needs 40 GB",
        restart="measure only a restart with 20 million waiting impressions and a cold disk",
    )
    figures: Figures = {}
    million = 20_000 if options.quick else 1_000_000
    if "restart" in options.flags:
        finish(options, cold_restart(20 * million))
        return
    for name, waiting in (("short", 2 * million), ("long", 100 * million)):
        notify(f"{waiting:,} waiting impressions")
        with ProcessPoolExecutor(1) as pool:
            found = pool.submit(
                full_window, waiting, 8 * million, has_statistics="statistics" in options.flags
            ).result()
        notify(", ".join(f"{figure} {value:.2f}" for figure, value in found.items()))
        figures |= {f"{name}_{figure}": value for figure, value in found.items()}
    figures["long_vs_short"] = figures["long_event_us"] / figures["short_event_us"]
    finish(options, figures)


if __name__ == "__main__":
    main()
