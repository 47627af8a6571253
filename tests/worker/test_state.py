"""A worker's state: what is saved goes on as if nothing had happened; what is no state is refused."""

from __future__ import annotations

import contextlib
import zlib
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.learning import (
    EXAMPLES,
    SECOND_US,
    LonelyWorker,
    make_shard,
    records,
    with_overflowing_inputs,
)
from tests.worker.streams import ListSource
from trilith.cluster.coordinator.stream_state import describe_metric_resets
from trilith.ingest.stream.events import EventChunk
from trilith.ps.stream import Span
from trilith.worker.accounting.quarantine import Quarantine, QuarantineState
from trilith.worker.accounting.state import _HEADER, WorkerState
from trilith.worker.counters import TrainingCounters
from trilith.worker.errors import WorkerStateError
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.stream.preparation import prepare_batches
from trilith.worker.stream.reader import StreamReader
from trilith.worker.stream.transformations import drop_skipped_records

if TYPE_CHECKING:
    from trilith.ps.shard.shard import Shard
    from trilith.ps.store.manifest import Skips

SPEC = MetricsSpec(window_s=7, group_by=("item",), frozen_s=None)
SKIPS: Skips = {"p": ((12, 15), (40, 52))}
END = 90


class Mishaps(ListSource):
    """Some times jump or are late, some labels are bad."""

    def chunk(self, partition: str, begin: int, end: int) -> EventChunk:
        raw = records(begin, end, partition=partition).columns
        columns = raw.to_pydict()
        for row, offset in enumerate(range(begin, end)):
            if offset % 11 == 3:
                columns["click"][row] = 7
            if offset % 23 == 5:
                columns["ts"][row] += 1_000 * SECOND_US
            if offset > 30 and offset % 13 == 4:
                columns["ts"][row] -= 20 * SECOND_US
        changed = pa.RecordBatch.from_pydict(columns, schema=raw.schema)
        return EventChunk(Span(partition, begin, end), np.arange(begin, end), changed)


def worker_on(
    shard: Shard,
    state: WorkerState | None = None,
    *,
    by_example: bool = False,
    quarantine: Quarantine | None = None,
) -> LonelyWorker:
    return LonelyWorker(
        [shard],
        by_example=by_example,
        metrics=SPEC,
        quarantine=quarantine,
        state=state,
        lateness_us=10 * SECOND_US,
    )


def run(worker: LonelyWorker, begin: int, batch: int, batches: int) -> None:
    """Learn so many batches, with all others prepared ahead; some of them overflow."""
    reader = StreamReader(
        Mishaps({"p": END}, [8, 5]),
        EXAMPLES.event_time,
        columns=EXAMPLES.columns,
        batch_size=batch,
        max_jump_us=100 * SECOND_US,
    )
    stream = drop_skipped_records(reader.read(["p"], [{"p": begin}], place=begin), SKIPS)
    ahead = [
        with_overflowing_inputs(batch) if (batch.records.places % 29 == 0).any() else batch
        for batch in prepare_batches(stream, EXAMPLES)
    ]
    worker.learn(*ahead[:batches])


@cache
def uninterrupted_state(batch: int, *, by_example: bool) -> WorkerState:
    worker = worker_on(make_shard(), by_example=by_example)
    run(worker, 0, batch, 10**6)
    return worker.state


@pytest.mark.slow
@pytest.mark.parametrize("by_example", [False, True])
@given(batch=st.integers(1, 30), stops=st.lists(st.integers(0, 12), max_size=3))
@settings(max_examples=20)
def test_resumed_worker_ends_in_the_same_state_as_an_uninterrupted_one(
    by_example: bool, batch: int, stops: list[int]
) -> None:
    shard = make_shard()
    state: WorkerState | None = None
    for batches in [*stops, 10**6]:
        worker = worker_on(shard, state, by_example=by_example)
        run(worker, shard.positions().get("p", 0), batch, batches)
        state = WorkerState.decode(worker.state.encode())
    assert state is not None
    assert state == uninterrupted_state(batch, by_example=by_example)
    assert state.positions == {"p": END}
    assert state.counters.passed_over == 15
    assert state.counters.batches_dropped > 0
    assert state.counters.late > 0


@pytest.mark.system
def test_rollback_discards_later_state() -> None:
    quarantine = Quarantine()
    worker = worker_on(make_shard(), quarantine=quarantine)
    run(worker, 0, 10, 3)
    early = WorkerState.decode(worker.state.encode())
    run(worker, 30, 10, 4)
    assert worker.state != early
    # The quarantine is the process's own, whatever the assignment.
    assert worker_on(make_shard(), early, quarantine=quarantine).state == early


@pytest.mark.system
def test_records_resent_to_a_lagging_shard_are_not_counted() -> None:
    worker = worker_on(make_shard())
    run(worker, 0, 10, 6)
    before = worker.state
    younger = worker_on(make_shard(), before)
    run(younger, 0, 10, 6)
    assert younger.state == before
    run(younger, 60, 10, 1)
    assert younger.state.examples > before.examples


@pytest.mark.system
def test_changed_settings_reset_only_the_affected_metrics() -> None:
    worker = worker_on(make_shard())
    run(worker, 0, 10, 6)
    state, spec = worker.state, MetricsSpec(window_s=9, frozen_s=None)
    assert describe_metric_resets(state, spec) == ["metrics by window (window_s was 7, is 9)"]
    other = LonelyWorker([make_shard()], metrics=spec, state=state).ledger
    assert other.metrics.totals() == worker.ledger.metrics.totals()
    assert other.examples == state.examples


@pytest.mark.system
def test_unreadable_metrics_are_reset_without_affecting_other_state() -> None:
    worker = worker_on(make_shard())
    run(worker, 0, 10, 6)
    state = replace(worker.state, metrics={"version": 99})
    assert describe_metric_resets(state, SPEC) == [
        "all metrics (the metrics state has version 99, expected 2)"
    ]
    other = worker_on(make_shard(), state).ledger
    assert other.metrics.totals().examples == 0
    assert other.examples == state.examples


def full_state() -> WorkerState:
    return WorkerState(
        metrics=ProgressiveMetrics(SPEC).to_dict(),
        quarantine=QuarantineState(3, 1, 20, {"bad": 3}, {"p": 9}, {"p": 30}),
        positions={"p": 30, "q#1": 7},
        examples=10,
        counters=TrainingCounters(batches_dropped=1, passed_over=4, late=2, retimed=4),
        event_ts_us=5,
        first_event_ts_us=3,
    )


def test_state_round_trips_through_bytes() -> None:
    assert WorkerState.decode(full_state().encode()) == full_state()


def test_legacy_state_loads_with_zero_event_time_and_late_counts() -> None:
    old = {
        name: value
        for name, value in fields(guard=None).items()
        if name not in ("late", "event_ts_us", "first_event_ts_us", "retimed")
    }
    counters = replace(full_state().counters, late=0, retimed=0)
    assert WorkerState.decode(packed(old)) == replace(
        full_state(), event_ts_us=0, first_event_ts_us=0, counters=counters
    )


def test_counters_are_stored_under_their_released_names() -> None:
    stored = {name: value for name, value in fields().items() if isinstance(value, int)}
    assert stored == {
        "examples": 10,
        "batches_dropped": 1,
        "positions_skipped": 4,
        "event_ts_us": 5,
        "first_event_ts_us": 3,
        "late": 2,
        "retimed": 4,
    }


def packed(found: object, *, length: int | None = None, version: int = 1) -> bytes:
    plain = found if isinstance(found, bytes) else msgpack.packb(found)
    announced = len(plain) if length is None else length
    return _HEADER.pack(version, announced) + zlib.compress(plain)


def fields(**changes: Any) -> dict[str, Any]:
    whole: dict[str, Any] = msgpack.unpackb(zlib.decompress(full_state().encode()[_HEADER.size :]))
    return {**whole, **changes}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"x",
        full_state().encode()[:-1],
        full_state().encode() + b"x",
        packed(fields(), version=2),
        packed(fields(), length=10),
        packed(fields(), length=1 << 40),
        packed(bytes(1 << 20), length=1),
        packed([1, 2]),
        packed({}),
        packed(b"\xc1"),
        packed(fields(late=None)),
        packed(fields(event_ts_us=[1])),
        packed(fields(positions={"p": "far"})),
        packed(fields(positions=3)),
        packed(fields(quarantine={})),
        packed(fields(metrics=None)),
        packed(fields(examples=float("inf"))),
    ],
)
def test_invalid_state_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(WorkerStateError):
        WorkerState.decode(data)


@given(st.integers(0, 10**6), st.integers(1, 255))
def test_flipped_byte_is_detected_or_harmless(at: int, flip: int) -> None:
    """What zlib's checksum lets pass (the version) is told apart by itself; nothing else is raised."""
    data = bytearray(full_state().encode())
    data[at % len(data)] ^= flip
    with contextlib.suppress(WorkerStateError):
        assert WorkerState.decode(bytes(data)) == full_state()


def test_oversized_state_is_not_written() -> None:
    huge = replace(full_state(), metrics={"total": bytes(65 << 20)})
    with pytest.raises(WorkerStateError, match="lower group_capacity"):
        huge.encode()


def test_state_with_a_thousand_windows_stays_small() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(window_s=1, keep_windows=1_000, frozen_s=None))
    half = np.full(4, 0.25, np.float32)
    for second in range(1_200):
        metrics.update(half, half > 0.5, np.full(4, second * 1_000_000))  # type: ignore[arg-type]
    assert len(metrics.windows()) == 1_000
    assert len(WorkerState(metrics.to_dict()).encode()) < 100_000
