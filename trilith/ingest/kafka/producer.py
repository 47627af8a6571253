"""An at-least-once Kafka producer that partitions records by a key column.

The reader must detect duplicates, as the joiner does by request and item. For exactly-once delivery, use
ingest.kafka.sink.
"""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import numpy as np

from trilith.base.clock import SystemClock
from trilith.base.errors import PartlyWrittenError
from trilith.ingest.arrow import filter_rows, serialize
from trilith.ingest.errors import SinkError
from trilith.ingest.kafka.connection import import_kafka, is_bad_record, make_client, produce
from trilith.ingest.kafka.partitioners import LIBRDKAFKA_NAMES, key_hashes
from trilith.ingest.kafka.payload import ROWS_A_MESSAGE
from trilith.model.columns.packed import unpack_columns

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import pyarrow as pa

    from trilith.ingest.kafka.connection import KafkaTopic
    from trilith.ingest.kafka.partitioners import Partitioner
    from trilith.ingest.kafka.payload import PayloadFormat

_CALL_TIMEOUT_S = 30.0
# How long the number of partitions is cached.
_METADATA_S = 10.0
# librdkafka's value for a partition that it chooses itself.
_ANY_PARTITION = -1


class _Message(NamedTuple):
    records: pa.RecordBatch
    value: bytes
    key: bytes | None = None
    partition: int = _ANY_PARTITION


class TopicProducer:
    """A thread-safe producer of records to a topic, in the payload format that its reader expects."""

    def __init__(
        self,
        topic: KafkaTopic,
        payload: PayloadFormat,
        key: str | None = None,
        partitioner: Partitioner = "murmur2",
    ) -> None:
        """Create the Kafka client without waiting for a broker. Raises SourceSpecError if that fails.

        key: The string column whose hash selects a record's partition. If None, any partition may be used.
        """
        self._key = key
        self._partitioner = partitioner
        self._partitions = 1
        self._partitions_until_s = float("-inf")
        self._topic = topic
        self._payload = payload

        settings = topic.client_settings(
            linger_ms=1, compression_type="zstd", partitioner=LIBRDKAFKA_NAMES[partitioner]
        )
        self._append_lock = threading.Lock()
        self._kafka = import_kafka()
        self._producer = make_client("Producer", settings)
        self._rejections: list[str] = []

    def append(self, records: pa.RecordBatch) -> None:
        """Send records and wait for the broker. Raises SinkError, after which some may have been stored.

        Raises PartlyWrittenError if some records are oversized or invalid, after storing the others.
        """
        with self._append_lock:  # otherwise another thread could receive these delivery reports
            self._rejections.clear()
            self._send(list(self._encode_messages(records)))
            if count := len(self._rejections):
                raise PartlyWrittenError(
                    count,
                    f"topic {self._topic.topic} rejected {count} records ({self._rejections[0]}); check its "
                    "validation and max.message.bytes, and message.max.bytes in join.kafka.settings",
                )

    def _encode_messages(self, records: pa.RecordBatch) -> Iterator[_Message]:
        if self._payload == "arrow":
            for partition, rows in self._group_by_partition(records):
                for index in range(0, rows.num_rows, ROWS_A_MESSAGE):
                    part = rows.slice(index, ROWS_A_MESSAGE)
                    yield _Message(part, serialize(part), partition=partition)
            return

        encode = msgspec.json.encode if self._payload == "json" else msgspec.msgpack.encode
        for index, row in enumerate(unpack_columns(records).to_pylist()):
            key = None if self._key is None else row[self._key].encode()
            yield _Message(records.slice(index, 1), encode(row), key)

    def _group_by_partition(self, records: pa.RecordBatch) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Group records by their key's Kafka partition, so that each group can be sent as one Arrow message."""
        if self._key is None:
            yield _ANY_PARTITION, records
            return
        chosen = key_hashes(records, self._key, self._partitioner) % self._count_partitions()
        for partition in np.unique(chosen).tolist():
            yield partition, filter_rows(records, chosen == partition)

    def _count_partitions(self) -> int:
        """Return the topic's number of partitions, or 1 if it does not exist yet. Raises SinkError."""
        name = self._topic.topic
        now_s = SystemClock().monotonic_s()
        if now_s >= self._partitions_until_s:
            try:
                metadata = self._producer.list_topics(name, timeout=_CALL_TIMEOUT_S).topics[name]
            except self._kafka.KafkaException as error:
                reason = error.args[0].str()
                raise SinkError(f"cannot write records to topic {name}: {reason}") from error
            if metadata.partitions:
                self._partitions = len(metadata.partitions)
                self._partitions_until_s = now_s + _METADATA_S
        return self._partitions

    def _send(self, messages: Sequence[_Message]) -> None:
        """Send messages and wait for their delivery. Raises SinkError unless all failures are due to bad records.

        A rejected message is retried alone and then in halves, until the single bad records are found and added to
        `_rejections`. Only Arrow messages hold several records.
        """
        failures = list[tuple[_Message, Any]]()
        for message in messages:
            try:
                produce(
                    self._producer,
                    self._topic.topic,
                    message.value,
                    key=message.key,
                    partition=message.partition,
                    on_delivery=partial(_record_failure, failures, message),
                )
            except self._kafka.KafkaException as error:
                failures.append((message, error.args[0]))

        # Keep waiting while the broker is slow, but still accepts messages.
        queued_before = len(self._producer)
        queued = self._producer.flush(_CALL_TIMEOUT_S)
        while 0 < queued < queued_before:
            queued_before = queued
            queued = self._producer.flush(_CALL_TIMEOUT_S)

        other_errors = [error.str() for _, error in failures if not is_bad_record(error)]
        if queued or other_errors:
            reason = other_errors[0] if other_errors else f"no response for {_CALL_TIMEOUT_S:g} s"
            raise SinkError(f"cannot write records to topic {self._topic.topic}: {reason}")

        for message, failure in failures:
            count = message.records.num_rows
            if len(messages) > 1:
                # The broker rejects a whole batch of messages, although each may fit on its own.
                self._send([message])
            elif count > 1:
                halves = message.records.slice(0, count // 2), message.records.slice(count // 2)
                self._send(
                    [message._replace(records=half, value=serialize(half)) for half in halves]
                )
            else:
                self._rejections.append(failure.str())


def _record_failure(
    failures: list[tuple[_Message, Any]], message: _Message, error: Any, _: Any
) -> None:
    if error is not None:
        failures.append((message, error))
