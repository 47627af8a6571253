"""From raw records to batches: a bad row is in neither the records nor the batch."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.worker.learning import EXAMPLES, records, reject_all
from tests.worker.streams import assert_batch_consistent
from trilith.ingest.stream.events import NO_TIME
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.errors import FeatureError
from trilith.worker.stream.preparation import TOO_FAR_AHEAD, prepare_batches

if TYPE_CHECKING:
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch


def with_values(good: MicroBatch, column: str, values: dict[int, object]) -> MicroBatch:
    """The records with other values in some rows of a column."""
    names = good.columns.schema.names
    listed = good.columns.column(column).to_pylist()
    for row, value in values.items():
        listed[row] = value
    arrays = [good.columns.column(name) for name in names]
    arrays[names.index(column)] = pa.array(listed, good.columns.schema.field(column).type)
    return replace(good, columns=pa.RecordBatch.from_arrays(arrays, names=names))


def check(batch: PreparedBatch, original: MicroBatch, bad: set[int]) -> None:
    """Row i of records and batch is the same example; all others are misfits with a reason."""
    assert_batch_consistent(batch.records)
    assert batch.records.spans == batch.batch.spans == original.spans
    assert batch.records.places.tolist() == [p for p in original.places.tolist() if p not in bad]
    assert batch.batch.size == len(batch.records.places)
    assert {invalid_record.place for invalid_record in batch.records.invalid_records} == bad
    assert all(r.reason for r in batch.records.rejected)
    identities = [fid & ((1 << 48) - 1) for fid in batch.batch.columns["user"].fids.tolist()]
    assert identities == batch.records.columns.column("user").to_pylist()
    assert batch.batch.event_ts_us.tolist() == batch.records.columns.column("ts").to_pylist()


@given(bad=st.sets(st.integers(0, 29), max_size=30))
def test_invalid_records_are_excluded_from_the_prepared_batch(bad: set[int]) -> None:
    raw = with_values(records(100, 130), "click", dict.fromkeys(bad, 7))
    [batch] = prepare_batches([raw], EXAMPLES)
    check(batch, raw, {100 + row for row in bad})


@given(
    bad=st.sets(st.integers(0, 29), max_size=30),
    timeless=st.just(set()) | st.sets(st.integers(0, 29), max_size=9),
    size=st.integers(1, 31),
)
def test_preparing_batches_together_equals_preparing_them_separately(
    bad: set[int], timeless: set[int], size: int
) -> None:
    raw = with_values(records(100, 130), "click", dict.fromkeys(bad, 7))
    times = np.where(np.isin(np.arange(30), [*timeless]), NO_TIME, raw.event_ts_us)
    raw = replace(raw, event_ts_us=times)
    alone = [part for _, part in raw.split_every(size)]
    together = list(prepare_batches([raw], EXAMPLES, lambda _: size))
    for batch, other in zip(together, prepare_batches(alone, EXAMPLES), strict=True):
        assert_batch_consistent(batch.records)
        assert batch.records.places.tolist() == other.records.places.tolist()
        assert list(batch.records.invalid_records) == list(other.records.invalid_records)
        assert batch.records.columns.equals(other.records.columns)
        assert batch_contents(batch.batch) == batch_contents(other.batch)


def batch_contents(batch: Batch) -> tuple[object, ...]:
    """All that is in a batch."""
    columns = {
        name: (column.fids.tolist(), None if column.offsets is None else column.offsets.tolist())
        for name, column in batch.columns.items()
    }
    assert batch.labels is not None
    arrays = (batch.dense.tolist(), batch.event_ts_us.tolist(), batch.labels.tolist())
    return batch.size, columns, arrays, batch.spans


def test_empty_batches_keep_their_offset_ranges() -> None:
    empty, nothing_good = (
        reject_all(records(0, 4)),
        with_values(records(4, 8), "click", dict.fromkeys(range(4), 5)),
    )
    first, second = prepare_batches([empty, nothing_good], EXAMPLES)
    assert (first.batch.size, first.batch.spans) == (0, empty.spans)
    check(second, nothing_good, {4, 5, 6, 7})


def test_stream_without_timestamps_derives_event_time_from_offsets() -> None:
    examples = replace(EXAMPLES, event_time=OffsetClock(start_us=7, step_us=10))
    [batch] = prepare_batches([records(3, 6)], examples)
    assert batch.batch.event_ts_us.tolist() == [37, 47, 57]


@given(absurd=st.sets(st.integers(0, 11), max_size=11))
def test_implausible_timestamp_is_replaced_by_the_previous_records(absurd: set[int]) -> None:
    raw = records(0, 12)
    times = raw.event_ts_us.copy()
    times[list(absurd)] = NO_TIME
    [batch] = prepare_batches([replace(raw, event_ts_us=times)], EXAMPLES)
    believed = [row for row in range(12) if row not in absurd]
    expected = [max((b for b in believed if b <= row), default=believed[0]) for row in range(12)]
    assert batch.batch.event_ts_us.tolist() == raw.event_ts_us[expected].tolist()
    assert (batch.retimed, batch.records.invalid_records) == (len(absurd), ())


def test_batch_without_any_plausible_timestamp_is_rejected() -> None:
    raw = records(0, 3)
    [batch] = prepare_batches([replace(raw, event_ts_us=np.full(3, NO_TIME))], EXAMPLES)
    assert (batch.batch.size, batch.retimed) == (0, 0)
    assert {r.reason for r in batch.records.rejected} == {TOO_FAR_AHEAD}


def test_a_missing_column_is_a_feature_error() -> None:
    raw = records(0, 4)
    lacking = replace(raw, columns=raw.columns.drop_columns(["age"]))
    with pytest.raises(FeatureError, match="age"):
        list(prepare_batches([lacking], EXAMPLES))
