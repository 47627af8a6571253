"""An exactly-once event sink that produces to one partition of a Kafka topic.

Each append is one transaction with one message per record. The headers hold the producer's name, the sequence
number, the record's index and the record count. A new sink with the same name aborts the old sink's
transaction and fences it. The newest committed messages then identify the last append.

The sink never writes without transactions, because a message of a killed producer could then reach the topic after
its successor has sent it again. Earlier releases did, and some brokers deliver aborted messages, so the last append
may be partial. Only its missing records are sent again, so a sequence number must always hold the same records.
"""

from __future__ import annotations

import logging
import re
import struct
import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from trilith.base.clock import SystemClock
from trilith.ingest.errors import SinkError, WorkerError
from trilith.ingest.kafka.connection import (
    import_kafka,
    is_bad_record,
    is_too_large,
    make_client,
    produce,
)
from trilith.ingest.kafka.consumer import TopicConsumer
from trilith.model.columns.packed import unpack_columns

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    import pyarrow as pa

    from trilith.ingest.kafka.connection import KafkaTopic

logger = logging.getLogger(__name__)

_PRODUCER = "trilith.producer"
_NUMBER = "trilith.number"
_MARK = "trilith.mark"
# The sequence number, the record's index in its append, and the append's record count.
_Number = struct.Struct("<QII")
_CALL_TIMEOUT_S = 30.0
_POLL_S = 0.1
# The newest append is searched backwards from the end of the partition. Each step reads twice as many offsets.
_FIRST_STEP = 10_000
# After this many invalid records in a row, the topic is at fault. Skipping them would lose every example.
_MOST_INVALID = 10
# The client's default for batch.size, and the size below which the sink does not reduce it.
_DEFAULT_BATCH_BYTES = 1_000_000
_LEAST_BATCH_BYTES = 4_096
# Transactions determine these settings, so the user's values apply only to other producers.
_FIXED = re.compile(r".*(\.idempotence|\backs|\bretries|\.gapless\.guarantee)|max\.in\.flight.*")


@dataclass
class _Append:
    """One append of `count` records. `places` holds the indices of those that have reached the topic."""

    sequence: int = 0
    count: int = 0
    places: Collection[int] = ()
    mark: bytes | None = None


class KafkaSink:
    """An EventSink that writes records to a Kafka partition as JSON objects.

    Producers that share a partition need distinct names. `topic_partitions` is the topic's partition count.
    `mark` is sent with the first record of an append, to distinguish appends with the same sequence number.
    `too_large` counts the records that were dropped, whether they were oversized or invalid.
    """

    def __init__(
        self, topic: KafkaTopic, producer: str, partition: int = 0, *, takes_over: bool = True
    ) -> None:
        """Connect to the partition. `producer` is a unique name that must stay the same across restarts.

        takes_over: If false, only read the last append, and leave an earlier producer running until take_over().
        Raises SinkError if no broker responds, the partition does not exist, or transactions are unavailable.
        """
        self._kafka = import_kafka()
        self._topic = topic
        self._partition = partition
        self._name = producer
        self._partition_label = f"{topic.topic}/{partition}"
        self._transactional_id = f"trilith-{topic.topic}-{partition}-{producer}"

        self._timeout_s = topic.transaction_timeouts()["transaction.timeout.ms"] / 1000
        if overridden := ", ".join(filter(_FIXED.fullmatch, topic.settings)):
            logger.warning("transactions on %s override the settings %s", topic.topic, overridden)

        # The Kafka client. It is None before take_over(), and between an error and the next append.
        self._producer: Any = None
        self._in_transaction = False
        # Whether to send messages one by one until the current append ends, to find those that the topic rejects.
        self._sends_singly = False
        # The reduced batch.size, if the topic has rejected a batch although it accepts each of its records.
        self._batch_bytes: int | None = None
        # The broker's delivery errors, by record index.
        self._rejected: dict[int, Any] = {}
        self._invalid_in_a_row = 0
        self._newest = _Append()
        self.topic_partitions = self.too_large = 0
        self.mark: bytes | None = None

        if takes_over:
            self.take_over()
        else:
            self._newest = self._recover_last_append()

    @property
    def last_sequence(self) -> int:
        """The number of the last complete append. A partial append does not count, so it is sent again."""
        newest = self._newest
        is_complete = len(newest.places) == newest.count
        return newest.sequence if is_complete else newest.sequence - 1

    def is_ahead_of(self, sequence: int, mark: bytes | None) -> bool:
        """Return whether the partition has a later append, or one with this number and another mark."""
        newest = self._newest
        is_another = mark is not None and newest.mark not in (None, mark)
        return newest.sequence > sequence or (newest.sequence == sequence and is_another)

    def newest_producer(self, partition: int) -> str | None:
        """Return the name of the sink that last wrote to any partition of the topic, if one did so recently."""
        reader = self._make_consumer("read_committed")
        oldest, end = self._call_broker(reader.offset_range, partition)
        all_headers = [*self._scan_headers(reader, partition, max(oldest, end - _FIRST_STEP), end)]
        return all_headers[-1][_PRODUCER].decode() if all_headers else None

    def append(self, records: pa.RecordBatch, sequence: int) -> int:
        """Append records exactly once. Return how many were dropped as oversized or invalid."""
        if self._producer is None:
            self.take_over()
        if sequence <= self.last_sequence:
            return 0

        values = dict(enumerate(map(msgspec.json.encode, unpack_columns(records).to_pylist())))
        count = len(values)
        while bad := self._write_missing_records(values, sequence, count):
            # The broker rejects whole batches, so first retry with one record per batch. Drop the bad records only
            # once they are known exactly: they were sent alone, or the client itself rejected them.
            if self._rejected and not self._sends_singly:
                self._sends_singly = True
            else:
                values = {index: value for index, value in values.items() if index not in bad}
            self._producer.purge()
            # A new client aborts the open transaction, and finds out which records the topic has.
            self.take_over()

        dropped = count - len(values)
        if self._sends_singly:
            self._resume_batching(needs_smaller_batches=not dropped)
        # A new client may have found a later append. It takes this one for partial if records were dropped.
        if self._newest.sequence <= sequence:
            self._newest = _Append(sequence, count, range(count), self.mark)

        if dropped:
            self.too_large += dropped
            logger.error(
                "%s: dropped %d records that exceed the message size limit or are invalid (%d so far); check the "
                "topic's validation and max.message.bytes, and message.max.bytes in join.kafka.settings",
                self._partition_label,
                dropped,
                self.too_large,
            )
        return dropped

    def _resume_batching(self, *, needs_smaller_batches: bool) -> None:
        """Replace the client that sends messages one by one, because a client's settings cannot change."""
        if needs_smaller_batches:
            configured = int(self._topic.settings.get("batch.size", _DEFAULT_BATCH_BYTES))
            halved = (self._batch_bytes or configured) // 2
            self._batch_bytes = min(configured, max(halved, _LEAST_BATCH_BYTES))

        self._sends_singly = False
        # The append is already committed. After a failure, the next append connects again and reports the error.
        with suppress(SinkError):
            self.take_over()

    def _write_missing_records(
        self, values: Mapping[int, bytes], sequence: int, count: int
    ) -> set[int]:
        """Send an append's missing records. If any are rejected, return their indices and do not commit."""
        self._rejected = {}
        clock = SystemClock()
        until_s = clock.monotonic_s() + self._timeout_s

        try:
            bad, failure = self._enqueue_missing_records(values, sequence, count)
            # A delivery error ends the transaction. The client sends nothing more, and later errors only follow from it.
            while self._producer.flush(_POLL_S) and not (self._in_transaction and self._rejected):
                if clock.monotonic_s() >= until_s:
                    raise self._reset_after_failure(
                        f"timed out after {self._timeout_s:g} s; check the broker, or raise transaction.timeout.ms"
                    )

            # The first delivery error takes precedence over the error that stopped the enqueuing.
            failure = next(iter(self._rejected.values()), failure)
            if failure is not None and not is_bad_record(failure):
                raise self._reset_after_failure(failure.str())
            if self._rejected and self._invalid_in_a_row >= _MOST_INVALID:
                reason = "every record is invalid; turn off the topic's compaction or validation"
                raise self._reset_after_failure(reason)

            bad |= {index for index, error in self._rejected.items() if is_bad_record(error)}
            if self._in_transaction and not bad:
                self._producer.commit_transaction(-1)  # waits for the transaction's remaining time
                self._in_transaction = False
        except (self._kafka.KafkaException, SystemError) as error:
            # After a fatal error the client still calls _on_delivery, which Python turns into SystemError.
            cause: Any = error.__cause__ if isinstance(error, SystemError) else error
            reason = cause.args[0].str() if cause else self._fatal_reason() or str(error)
            raise self._reset_after_failure(reason) from error
        return bad

    def _enqueue_missing_records(
        self, values: Mapping[int, bytes], sequence: int, count: int
    ) -> tuple[set[int], Any]:
        """Hand the records that the topic lacks to the client.

        Returns the indices of the records that the client rejected, and the KafkaError that stopped it, or None.
        """
        written = self._newest.places if sequence == self._newest.sequence else ()
        bad: set[int] = set()
        for index, value in values.items():
            if index in written:
                continue
            try:
                self._produce(value, _Number.pack(sequence, index, count))
            except self._kafka.KafkaException as error:
                if not is_bad_record(error.args[0]):
                    return bad, error.args[0]
                bad.add(index)
        return bad, None

    def _fatal_reason(self) -> str | None:
        """Return the text of the Kafka client's fatal error, if any, by trying to begin a transaction."""
        try:
            self._producer.begin_transaction()
        except self._kafka.KafkaException as error:
            return str(error.args[0].str()) if error.args[0].fatal() else None
        return None

    def _reset_after_failure(self, reason: str) -> SinkError:
        """Discard the client and return an error. The next client recovers its state from the topic."""
        self._producer.purge()
        self._producer = None
        return SinkError(f"cannot write records to {self._partition_label}: {reason}")

    def _produce(self, value: bytes, number: bytes) -> None:
        if not self._in_transaction:
            self._producer.begin_transaction()
            self._in_transaction = True
        index = _Number.unpack(number)[1]
        marks = [(_MARK, self.mark)] if self.mark is not None and index == 0 else []
        produce(
            self._producer,
            self._topic.topic,
            value,
            partition=self._partition,
            headers=[(_PRODUCER, self._name.encode()), (_NUMBER, number), *marks],
            on_delivery=partial(self._on_delivery, index),
        )

    def _on_delivery(self, index: int, error: Any, message: Any) -> None:
        del message
        # A failed transaction may report its purged messages before their cause. It cannot commit in any case.
        purged = self._kafka.KafkaError._PURGE_QUEUE  # noqa: SLF001
        if error is None:
            self._invalid_in_a_row = 0
        elif not (self._in_transaction and error.code() == purged):
            self._rejected[index] = error
            if self._sends_singly and is_bad_record(error) and not is_too_large(error):
                self._invalid_in_a_row += 1

    def take_over(self) -> None:
        """Take over from the previous producer of this name. After a SinkError, the next append retries."""
        settings = self._topic.client_settings(linger_ms=1, compression_type="zstd")
        settings = {name: value for name, value in settings.items() if not _FIXED.fullmatch(name)}
        settings |= self._topic.transaction_timeouts()
        if self._sends_singly:
            settings["batch.num.messages"] = 1
        elif self._batch_bytes is not None:
            settings["batch.size"] = self._batch_bytes

        self._in_transaction = False
        try:
            self._init_transactions({"transactional.id": self._transactional_id, **settings})
            self._wait_for_own_messages()
            self._newest = self._recover_last_append()
        except WorkerError:
            self._producer = None
            raise

    def _init_transactions(self, settings: Mapping[str, Any]) -> None:
        """Initialize Kafka transactions, which aborts any that an earlier producer with this name left open."""
        self._producer = make_client("Producer", settings)
        try:
            self._producer.init_transactions(_CALL_TIMEOUT_S)
        except self._kafka.KafkaException as failure:
            error = failure.args[0]
            remedy = f"allow the transactional ID {self._transactional_id}"
            if error.code() == self._kafka.KafkaError._TIMED_OUT:  # noqa: SLF001
                # This raises SinkError if no broker responds at all.
                self._call_broker(self._producer.list_topics, self._topic.topic)
                remedy = (
                    "check the transaction coordinator, which by default needs three brokers "
                    "(transaction.state.log.replication.factor and transaction.state.log.min.isr)"
                )
            raise self._reset_after_failure(
                f"transactions are unavailable ({error.str()}), and without them a restart could duplicate "
                f"examples; {remedy}. If the broker has no transactions, leave join.kafka out to use the event log"
            ) from failure

    def _wait_for_own_messages(self) -> None:
        """Wait until no open transaction of another producer hides messages of this one, which would be sent again."""
        committed = self._make_consumer("read_committed")
        if self._partition not in self._call_broker(committed.partitions):
            return  # _recover_last_append() reports that
        uncommitted = self._make_consumer("read_uncommitted")
        _, readable_end = self._call_broker(committed.offset_range, self._partition)
        _, written_end = self._call_broker(uncommitted.offset_range, self._partition)
        hidden = self._scan_headers(uncommitted, self._partition, readable_end, written_end)
        if self._name.encode() not in {headers[_PRODUCER] for headers in hidden}:
            return

        clock = SystemClock()
        until_s = clock.monotonic_s() + self._timeout_s + _CALL_TIMEOUT_S
        while self._call_broker(committed.offset_range, self._partition)[1] < written_end:
            if clock.monotonic_s() >= until_s:
                raise self._reset_after_failure(
                    "another producer's open transaction hides the newest examples; stop that producer"
                )
            threading.Event().wait(_POLL_S)

    def _recover_last_append(self) -> _Append:
        """Find this producer's last append by scanning the partition backward from its end.

        The scan keeps the highest sequence number seen (0 before the first), with its record count and the indices
        found. It stops once that append is complete, or an earlier append appears, before which no more of its
        records can lie.
        """
        reader = self._make_consumer("read_committed")
        self.topic_partitions = len(self._call_broker(reader.partitions))
        if self._partition >= self.topic_partitions:
            raise SinkError(
                f"there is no partition {self._partition_label}; create the topic first"
            )
        oldest, end = self._call_broker(reader.offset_range, self._partition)

        sequence = 0
        count = 0
        places = set[int]()
        step = _FIRST_STEP
        has_earlier = False
        marks = dict[int, bytes]()
        while end > oldest:
            begin = max(oldest, end - step)
            for headers in self._scan_headers(reader, self._partition, begin, end):
                if headers[_PRODUCER] != self._name.encode():
                    continue
                message_sequence, index, record_count = _Number.unpack(headers[_NUMBER])
                if _MARK in headers:
                    marks[message_sequence] = headers[_MARK]
                # Of two different numbers, the lower one belongs to an earlier append.
                has_earlier |= sequence != 0 and message_sequence != sequence
                if message_sequence > sequence:
                    sequence = message_sequence
                    count = record_count
                    places = set()
                if message_sequence == sequence:
                    places.add(index)
            is_complete = sequence != 0 and len(places) == count
            if has_earlier or is_complete:
                return _Append(sequence, count, places, marks.get(sequence))
            end = begin
            step = step * 2

        if places and self._call_broker(reader.offset_range, self._partition)[0] > 0:
            # Retention has deleted the start of the append.
            places.update(range(min(places)))
        return _Append(sequence, count, places, marks.get(sequence))

    def _scan_headers(
        self, reader: TopicConsumer, partition: int, offset: int, end: int
    ) -> Iterator[Mapping[str, bytes]]:
        """Yield the headers of the messages that sinks wrote to a partition, from `offset` to `end`."""
        reader.open(partition, offset)
        clock = SystemClock()
        last_message_s = clock.monotonic_s()
        while offset < end and not reader.is_at_end(partition):
            for message in reader.take(partition):
                offset = (message.offset() or 0) + 1
                last_message_s = clock.monotonic_s()
                headers: Any = dict(message.headers() or ())
                if _PRODUCER in headers:
                    yield headers
            if reader.is_offset_out_of_range(partition):
                # Retention deletes messages while they are read.
                oldest, _ = self._call_broker(reader.offset_range, partition)
                offset = max(oldest, offset)
                reader.open(partition, offset)
            if clock.monotonic_s() > last_message_s + _CALL_TIMEOUT_S:
                raise SinkError(
                    f"{self._topic.topic}/{partition} cannot be read: no response for {_CALL_TIMEOUT_S:g} s"
                )
        reader.close(partition)

    def _make_consumer(self, isolation: str) -> TopicConsumer:
        settings = {**self._topic.settings, "isolation.level": isolation}
        return TopicConsumer(replace(self._topic, settings=settings))

    def _call_broker(self, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return method(*arguments, _CALL_TIMEOUT_S)
        except self._kafka.KafkaException as error:
            raise SinkError(
                f"no broker responds at {self._topic.servers}: {error.args[0].str()}"
            ) from error
