"""Predict and train on one record at a time.

A record first tries the *fast path* (plain_records), which returns None if it cannot handle the record. The fast path
trains at once, but its stream offsets and metrics wait for flush(). Any other record becomes a batch of one, and
takes a worker's usual steps.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.api.inline.plain_records import PlainRecords
from trilith.api.inline.predictions import predict_chunks
from trilith.base.interrupts import deferred_interrupts
from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.python_records import values_to_column
from trilith.ingest.sources.nested.json_values import get_member
from trilith.ingest.stream.events import EventChunk
from trilith.job.model_spec import source_columns
from trilith.model.assembly.catalog_updates import CLEARED
from trilith.model.assembly.event_time import EventTimeSpec, OffsetClock
from trilith.model.columns.packed import packed_statistic_names
from trilith.model.columns.times import scalar_time_us
from trilith.model.features.rows import InputRows
from trilith.ps.stream import Span
from trilith.tools.scoring.records import ExampleReader
from trilith.worker.learning.step import BatchResult
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import PreparedBatch, prepare_batches

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.engine.engine import Engine

    Record = Mapping[str, Any]

# The stream partition of all single records.
_PARTITION = "records"
# The fast path flushes by itself once this many records are pending.
_SCORED_TOGETHER = 4_096
# Each record takes this many entries in the flat list SingleRecords._unscored: the record, its time, its raw
# prediction, and that prediction after it was shrunk toward the base rate.
_ENTRIES = 4


class SingleRecords:
    """The one-record interface of an engine. Call flush() before using the engine in any other way."""

    def __init__(self, engine: Engine) -> None:
        spec = engine.spec
        examples = engine.spec.examples
        self._engine = engine
        self._shard = engine.shards[0]
        self._learner = engine.learners.make_learner(engine.client)
        self._columns = source_columns(examples, spec.train)
        if examples.impressions is not None:
            self._columns = tuple(dict.fromkeys([*self._columns, *examples.optional_columns]))

        time = examples.event_time
        self._time = time if isinstance(time, EventTimeSpec) else None
        self._clock = time if isinstance(time, OffsetClock) else OffsetClock()
        self._max_jump_us = (spec.train.max_jump_s or math.inf) * 1e6
        # The previous record's time, if it jumped so far ahead that a second record must confirm it.
        self._doubted_us: int | None = None

        # The stream offset up to which the shard has committed. Pending records of the fast path follow it.
        self._offset = engine.client.positions().get(_PARTITION, 0)
        self._plain = PlainRecords.from_engine(engine, self._learner.learner)
        # The records of the fast path that are not in the metrics yet, with their times and predictions.
        # The list is flat, because thousands of tuples would trigger full garbage collections.
        self._unscored: list[Any] = []

    def predict(self, record: Record) -> list[float]:
        """Return a record's prediction for each label. Raises RecordsError if it is invalid."""
        prediction = None if self._plain is None else self._plain.predict(record)
        if prediction is not None:
            return [prediction]

        engine = self._engine
        available = [name for name in self._columns if record_value(record, name) is not None]
        reader = ExampleReader(
            replace(engine.spec.examples, explode=None),
            available,
            engine.clock.now_us(),
            engine.event_ts_us,
            has=lambda _: False,
        )
        columns = _records_to_columns([record], reader.columns)
        chunk = EventChunk.from_rows(_PARTITION, 0, columns)

        values, rejected = predict_chunks(engine, reader, [chunk])
        if rejected:
            raise RecordsError(f"the record cannot be predicted: {rejected[0]}")
        first: list[float] = values[0].tolist()
        return first

    def train_one(self, record: Record) -> None:
        """Train on a record, which the caller must not modify afterward. If RecordsError is raised, nothing has changed."""
        if self._engine.deletions.ids and self._has_deleted_id(record):
            self._engine.ledger.counters.passed_over += 1
            return

        event_ts_us = self._event_time(record)
        try:
            prediction = None if self._plain is None else self._plain.train_one(record, event_ts_us)
            if prediction is not None:
                self._unscored += record, event_ts_us, prediction[0], prediction[1]
        except KeyboardInterrupt as error:  # deferred_interrupts() would be as slow as the training
            error.add_note("The model may have trained on this record without counting it.")
            raise

        # A batch must start at the committed offset, so pending records are flushed before it.
        if prediction is None or len(self._unscored) >= _ENTRIES * _SCORED_TOGETHER:
            self.flush()
        if prediction is None:
            self._train_batch(self._micro_batch([record], [event_ts_us]))

    def apply_updates(self, records: Sequence[Record]) -> None:
        """Apply catalog updates at the model's current event time. If RecordsError is raised, nothing has changed."""
        self.flush()
        batch = self._micro_batch(records, [self._event_time({})] * len(records))
        columns = _records_to_columns(records, dict.fromkeys([*self._columns, CLEARED]))
        self._train_batch(replace(batch, columns=columns))
        self._engine.ids.add(columns)

    def flush(self) -> None:
        """Commit the offsets of the fast path's pending records, and add these records to the metrics."""
        if self._plain is None:
            return

        with deferred_interrupts():
            unscored = self._unscored
            self._unscored = []
            records, times, *predictions = (unscored[entry::_ENTRIES] for entry in range(_ENTRIES))
            begin = self._offset
            self._offset += len(records)
            self._plain.finish(Span(_PARTITION, begin, self._offset))

            # The batch is built only for the metrics, because the shard has already trained on these records.
            if records:
                prepared = self._prepare_batch(self._micro_batch(records, times, back=len(records)))
                unshrunk, final = np.array(predictions, np.float32)
                self._engine.ledger.record_outcome(prepared, BatchResult(final, unshrunk=unshrunk))
                self._engine.clear_removal_log()

    def _has_deleted_id(self, record: Record) -> bool:
        from trilith.worker.stream.deleted_records import drop_deleted_records

        engine = self._engine
        batch = self._micro_batch([record], times=[0])
        return drop_deleted_records(batch, engine.spec.examples, engine.deletions.ids).skipped > 0

    def _train_batch(self, records: MicroBatch) -> None:
        """Train with a worker's usual steps. If any record is invalid, raise RecordsError before anything changes."""
        prepared = self._prepare_batch(records)
        if prepared.records.rejected:
            rejected = prepared.records.rejected[0]
            found = "" if rejected.value is None else f" (found {rejected.value})"
            raise RecordsError(f"the record cannot be trained on: {rejected.reason}{found}")

        ready = next(self._engine.learners.prepare_batches([prepared], self._learner))
        with deferred_interrupts():
            self._learner.enqueue(ready)
            self._learner.train_next()
            self._offset += records.end - records.begin
            self._engine.ledger.record_outcome(*self._learner.collect()[0])
            self._engine.clear_removal_log()

    def _prepare_batch(self, records: MicroBatch) -> PreparedBatch:
        spec = self._engine.spec
        [prepared] = prepare_batches([records], spec.examples, None, spec.train.unique)
        return prepared

    def _micro_batch(
        self, records: Sequence[Record], times: Sequence[int], back: int = 0
    ) -> MicroBatch:
        """Return the records as a batch with these event times.

        back: How many of the records the current offset and the shard's count of records already include.
        """
        columns = _records_to_columns(records, self._columns)
        chunk = EventChunk.from_rows(_PARTITION, self._offset - back, columns)
        place = self._shard.trained.records - back
        return MicroBatch.from_chunk(chunk, np.array(times, np.int64), place)

    def _event_time(self, record: Record) -> int:
        """Return a record's event time, or the latest time trained on if the record's is missing or too far ahead.

        If the model has no time column, the time is derived from the number of records.
        """
        trained = self._shard.trained
        time = self._time
        if time is None:
            return self._clock.start_us + trained.records * self._clock.step_us
        if record_value(record, time.column) is None:
            return trained.event_ts_us

        time_us = record_time_us(record, time, "trained on")
        doubted_us = self._doubted_us
        self._doubted_us = None
        is_first_time = not trained.event_ts_us
        if is_first_time or time_us - trained.event_ts_us <= self._max_jump_us:
            return time_us
        if doubted_us is not None and abs(time_us - doubted_us) <= self._max_jump_us:
            return time_us  # the previous record had a similar time, so the jump is real
        self._doubted_us = time_us
        self._engine.ledger.counters.retimed += 1
        return trained.event_ts_us


def record_time_us(record: Record, time: EventTimeSpec, use: str) -> int:
    """Return a record's event time in microseconds. Raises RecordsError if the time is invalid.

    use: The words that complete the error message "the record cannot be ...", such as "predicted".
    """
    value = record_value(record, time.column)
    time_us = scalar_time_us(value, time.format) if time.zone is None else None
    if time_us is None:  # the general parser handles all other values, and words the errors
        rows = InputRows(_records_to_columns([record], [time.column]), np.zeros(1, np.int64))
        time_us = int(time.extract(rows)[0])
        if rows.rejections:
            rejection = next(iter(rows.rejections.values()))
            raise RecordsError(f"the record cannot be {use}: {rejection.reason} (found {value})")
    return time_us


def record_value(record: Record, column: str) -> Any:
    """Return a record's value in a column, or None if it has none. A name such as "user.id" can select a nested field."""
    if column in record or "." not in column:
        return record.get(column)
    return get_member(record, column)


def _records_to_columns(records: Sequence[Record], names: Iterable[str]) -> pa.RecordBatch:
    """Return these fields of the records as columns. Raises RecordsError for a value of an unsupported type."""
    columns = {}
    for name in names:
        values = [
            record_value(record, name) if "." in name else record.get(name) for record in records
        ]
        # A packed column holds several statistics of a record in one binary value.
        columns[name] = (
            pa.array(values, pa.binary())
            if packed_statistic_names(name)
            else values_to_column(name, values)
        )
    # A batch without columns would have no rows.
    return pa.RecordBatch.from_pydict(columns or {"nothing": pa.nulls(len(records))})
