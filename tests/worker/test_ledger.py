"""The ledger of a stream: every record is accounted for once, whatever becomes of it."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.worker.learning import (
    LonelyWorker,
    make_shard,
    prepared,
    records,
    with_overflowing_inputs,
)
from trilith.base.errors import TableFullError
from trilith.ingest.sources.ordering.passes import partition_name_in_pass
from trilith.worker.accounting.ledger import Ledger
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import _drop_already_counted
from trilith.worker.errors import MetricsError
from trilith.worker.learning.step import BatchResult
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch

pytestmark = pytest.mark.system


def with_rejected(good: MicroBatch, *offsets: int) -> MicroBatch:
    return good.reject(dict.fromkeys([offset - good.begin for offset in offsets], "torn"))


@pytest.mark.parametrize("by_example", [False, True])
def test_every_example_is_evaluated_before_training(by_example: bool) -> None:
    worker = LonelyWorker([make_shard()], by_example=by_example)
    whole = prepared(records(0, 50), records(50, 90))
    assert [worker.learn(batch) for batch in whole] == [50, 40]
    assert worker.ledger.examples == 90
    total = worker.ledger.metrics.totals()
    assert total.examples == 90
    assert total.log_loss is not None
    labels = np.concatenate(
        [batch.batch.labels for batch in whole if batch.batch.labels is not None]
    )
    assert total.positives == labels.sum()


@pytest.mark.parametrize("by_example", [False, True])
def test_duplicate_batch_is_not_counted_again(by_example: bool) -> None:
    worker = LonelyWorker([make_shard()], by_example=by_example)
    torn = prepared(with_rejected(records(0, 50), 7, 9))[0]
    assert worker.learn(torn) == 48
    before = worker.ledger.metrics.to_dict()
    assert worker.learn(torn) == 0
    assert worker.ledger.metrics.to_dict() == before
    assert worker.ledger.examples == 48
    assert worker.ledger.quarantine.records == 2


@pytest.mark.parametrize("by_example", [False, True])
def test_records_rebatched_for_a_restored_shard_are_counted_once(by_example) -> None:
    shards, seen = [make_shard()], []
    worker = LonelyWorker(
        shards, by_example=by_example, on_batch=lambda batch, *_: seen.extend(batch.places.tolist())
    )
    assert worker.learn(*prepared(records(0, 50))) == 50
    shards[0] = make_shard()
    assert worker.learn(*prepared(records(0, 30), with_rejected(records(30, 80), 60))) == 29
    assert worker.ledger.metrics.totals().examples == 79
    assert seen == [place for place in range(80) if place != 60]
    assert shards[0].positions() == {"p": 80}


def test_partly_counted_batch_keeps_its_predictions_from_before_shrinkage() -> None:
    [batch] = prepared(records(30, 80))
    values = np.linspace(0.1, 0.9, 50, dtype=np.float32)
    batch, result = _drop_already_counted(
        batch, BatchResult(values / 2, unshrunk=values), {"p": 50}
    )
    np.testing.assert_array_equal(result.unshrunk, values[20:])
    np.testing.assert_array_equal(result.probabilities, values[20:] / 2)
    assert LonelyWorker([make_shard()], by_example=False).ledger.record_outcome(batch, result) == 30


@pytest.mark.parametrize("by_example", [False, True])
def test_a_batch_that_is_not_finite_is_counted_and_reported(
    by_example: bool, tmp_path: Path
) -> None:
    shard = make_shard()
    dead = tmp_path / "dead.jsonl"
    worker = LonelyWorker([shard], by_example=by_example, quarantine=Quarantine(dead))
    good, bad, later = prepared(records(0, 50), records(50, 60), records(60, 99))
    bad = with_overflowing_inputs(bad)
    assert worker.learn(good) == 50
    weights = shard.table("embedding").export().weights
    for _ in range(2):
        assert worker.learn(bad) == 0
    np.testing.assert_array_equal(shard.table("embedding").export().weights, weights)
    assert worker.learn(later) == 39
    assert worker.ledger.counters.batches_dropped == 1
    assert worker.ledger.examples == worker.ledger.metrics.totals().examples == 89
    assert shard.positions() == {"p": 99}
    line = json.loads(dead.read_text())
    assert (line["partition"], line["begin"], line["end"]) == ("p", 50, 60)
    assert "finite" in line["reason"]
    assert worker.ledger.quarantine.dropped_positions == 10


def test_examples_with_corrected_timestamps_are_counted_once() -> None:
    worker = LonelyWorker([make_shard()])
    [batch] = prepared(records(0, 50))
    for _ in range(2):
        worker.learn(replace(batch, retimed=3))
    assert worker.ledger.counters.retimed == worker.state.counters.retimed == 3


def test_number_that_would_corrupt_a_batch_rejects_only_its_record() -> None:
    worker = LonelyWorker(
        [make_shard()], metrics=MetricsSpec(group_by=("user",), window_s=60.0, frozen_s=None)
    )
    [batch] = prepared(records(0, 50))
    dense = batch.batch.dense.copy()
    dense[[3, 30]] = 1e20
    for learned in (48, 0):
        assert worker.learn(replace(batch, batch=replace(batch.batch, dense=dense))) == learned
    ledger = worker.ledger
    assert ledger.examples == ledger.metrics.totals().examples == 48
    assert (ledger.quarantine.records, ledger.counters.batches_dropped) == (2, 0)
    [reason] = ledger.quarantine.state.reasons
    assert "gradient" in reason


@pytest.mark.parametrize("by_example", [False, True])
def test_fully_rejected_batch_advances_the_position_and_is_not_counted_as_lost(
    by_example: bool,
) -> None:
    shard = make_shard()
    worker = LonelyWorker([shard], by_example=by_example)
    assert worker.learn(prepared(with_rejected(records(0, 5), 0, 1, 2, 3, 4))[0]) == 0
    assert shard.positions() == {"p": 5}
    assert worker.ledger.quarantine.records == 5
    assert worker.ledger.metrics.totals().examples == 0
    assert worker.ledger.counters.batches_dropped == 0


def test_batches_rejected_by_shards_are_not_counted() -> None:
    worker = LonelyWorker([make_shard(capacity_rows=2)])
    with pytest.raises(TableFullError):
        worker.learn(prepared(with_rejected(records(0, 50), 7))[0])
    ledger = worker.ledger
    assert ledger.examples == ledger.metrics.totals().examples == ledger.quarantine.records == 0


def test_examples_are_grouped_by_a_column_of_the_stream() -> None:
    worker = LonelyWorker(
        [make_shard()], metrics=MetricsSpec(group_by=("user",), window_s=60.0, frozen_s=None)
    )
    torn = prepared(with_rejected(records(0, 80), 3, 4))[0]
    worker.learn(torn)
    groups = worker.ledger.metrics.groups("user")
    users = torn.records.columns.column("user").to_pylist()
    assert {name: m.examples for name, m in groups.items()} == {
        str(user): users.count(user) for user in set(users)
    }


def test_missing_group_by_column_is_detected_before_training() -> None:
    shard = make_shard()
    worker = LonelyWorker(
        [shard], metrics=MetricsSpec(group_by=("nowhere",), window_s=60.0, frozen_s=None)
    )
    with pytest.raises(MetricsError, match="nowhere"):
        worker.learn(prepared(records(0, 8))[0])
    assert shard.positions() == {}
    assert worker.ledger.examples == 0


def test_observer_gets_trained_batches_and_their_pre_update_predictions() -> None:
    seen: list[tuple[MicroBatch, Batch, F32]] = []
    worker = LonelyWorker(
        [make_shard()], by_example=True, on_batch=lambda *batch: seen.append(batch)
    )
    good, bad = prepared(records(0, 9), records(9, 12))
    for batch in (good, good, with_overflowing_inputs(bad)):
        worker.learn(batch)
    assert len(seen) == 1
    assert seen[0][0] is good.records
    assert seen[0][1] is good.batch
    assert seen[0][2].shape == (9,)


@given(
    times=st.lists(st.integers(0, 50), min_size=1, max_size=40),
    lateness=st.integers(0, 50),
    batch=st.integers(1, 15),
)
def test_example_is_late_if_it_arrives_long_after_a_newer_event(
    times: list[int], lateness: int, batch: int
) -> None:
    """Whatever the batches."""
    ledger = Ledger(
        ProgressiveMetrics(MetricsSpec(window_s=60.0, frozen_s=None)),
        Quarantine(),
        lateness_us=lateness,
    )
    whole = replace(records(0, len(times)), event_ts_us=np.array(times))
    for begin in range(0, len(times), batch):
        rest = whole.split_at(begin)[1]
        [item] = prepared(rest.split_at(min(begin + batch, len(times)))[0])
        half = np.full(item.batch.size, 0.5, np.float32)
        for _ in range(2):  # a repeat counts for nothing
            ledger.record_outcome(item, BatchResult(half))
    clocks = [max(times[: i + 1]) for i in range(len(times))]
    assert ledger.counters.late == sum(
        clock - time > lateness for clock, time in zip(clocks, times, strict=True)
    )
    assert ledger.event_ts_us == clocks[-1]


def test_second_pass_is_trained_on_but_does_not_inflate_metrics() -> None:
    shard = make_shard()
    worker = LonelyWorker([shard], passes=2)
    first = prepared(records(0, 50))
    again = prepared(records(0, 50, partition=partition_name_in_pass("p", 1)))
    assert worker.read(lambda *_: iter([(0, iter(first)), (1, iter(again))]))
    assert worker.ledger.examples == 100
    assert worker.ledger.metrics.totals().examples == 50
    assert shard.positions() == {"p": 50, partition_name_in_pass("p", 1): 50}


def test_metrics_do_not_depend_on_how_often_they_are_read() -> None:
    seldom, often = (
        Ledger(ProgressiveMetrics(MetricsSpec(window_s=7.0, frozen_s=None)), Quarantine())
        for _ in range(2)
    )
    for number, batch in enumerate(prepared(*(records(at, at + 8) for at in range(0, 80, 8)))):
        learned = BatchResult(np.full(8, 0.05 * (1 + number), np.float32))
        for ledger in (seldom, often):
            ledger.record_outcome(batch, learned)
        assert often.metrics.totals().examples == 8 * (number + 1)
    assert seldom.metrics.to_dict() == often.metrics.to_dict()


@pytest.mark.parametrize("values", [3, 40])
def test_groups_do_not_depend_on_how_often_they_are_read(values: int) -> None:
    spec = MetricsSpec(group_by=("country",), group_capacity=2, frozen_s=None)
    seldom, often = (Ledger(ProgressiveMetrics(spec), Quarantine()) for _ in range(2))
    random = np.random.default_rng(0)
    for batch in prepared(*(records(at, at + 4) for at in range(0, 400, 4))):
        countries = pa.array(random.zipf(1.8, 4) % values)
        columns = batch.records.columns.append_column("country", countries)
        sliced = replace(batch, records=replace(batch.records, columns=columns))
        learned = BatchResult(random.random(4, np.float32))
        for ledger in (seldom, often):
            ledger.record_outcome(sliced, learned)
        assert often.metrics.totals().examples == batch.records.end

    for part in "groups", "recent":
        assert seldom.metrics.to_dict()[part] == often.metrics.to_dict()[part]
