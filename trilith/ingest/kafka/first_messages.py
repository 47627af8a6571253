"""Detection of a recreated topic on a broker without topic IDs, by one message of each partition."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from xxhash import xxh3_64_hexdigest

from trilith.base.stopwatch import Stopwatch
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import import_kafka
from trilith.ingest.kafka.consumer import TopicConsumer

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from confluent_kafka import Message

    from trilith.base.clock import Clock
    from trilith.ingest.kafka.connection import KafkaTopic

_CALL_TIMEOUT_S = 10.0
# Empty partitions are polled at this interval, because each poll delays the caller.
_POLL_EVERY_S = 10.0


class FirstMessages:
    """Describes the oldest message of a topic's partitions as OFFSET:HASH. Thread-safe.

    A recreated topic begins at offset 0, so if it is longer than the old one, it has another message at that offset.
    """

    def __init__(self, topic: KafkaTopic, clock: Clock) -> None:
        self._topic = topic
        self._clock = clock
        self._lock = threading.Lock()
        # A consumer has one position in each partition, so that of the source cannot be shared.
        self._consumer: TopicConsumer | None = None
        self._described: dict[int, str] = {}
        self._next_poll_s = clock.monotonic_s()

    def describe(self, numbers: Collection[int]) -> dict[int, str]:
        """Return a description for each of these partitions that has had a message. It never changes afterwards."""
        with self._lock:
            if self._clock.monotonic_s() >= self._next_poll_s:
                # The source's own consumer reports an outage, and the next poll tries again.
                with suppress(SourceError):
                    for number in set(numbers).difference(self._described):
                        if (message := self._fetch(number, 0)) is not None:
                            self._described[number] = _describe(message)
                self._next_poll_s = self._clock.monotonic_s() + _POLL_EVERY_S
            return dict(self._described)

    def has_changed(self, described: Mapping[int, str]) -> bool:
        """Return whether another message has the offset of a described one. Raises SourceError."""
        with self._lock:
            for number, description in described.items():
                offset = int(description.partition(":")[0])
                message = self._fetch(number, offset)
                # Retention or compaction may have deleted the message, which proves nothing.
                if message is None or message.offset() != offset:
                    continue
                if _describe(message) != description:
                    return True
            return False

    def _fetch(self, number: int, offset: int) -> Message | None:
        """Return a partition's first message from an offset on, or None if it has none. Raises SourceError."""
        if self._consumer is None:
            self._consumer = TopicConsumer(self._topic)
        consumer = self._consumer
        try:
            oldest, end = consumer.offset_range(number, _CALL_TIMEOUT_S)
        except import_kafka().KafkaException as error:
            raise self._outage_error(number) from error
        if max(oldest, offset) >= end:
            return None

        opened = consumer.open(number, max(oldest, offset))
        stopwatch = Stopwatch(self._clock)
        try:
            while stopwatch.elapsed_s() < _CALL_TIMEOUT_S:
                if messages := consumer.take(number, opened):
                    return messages[0]
                if opened.is_drained or opened.is_out_of_range:
                    return None
        finally:
            consumer.close(number, opened)
        raise self._outage_error(number)

    def _outage_error(self, number: int) -> SourceError:
        reason = "the broker does not send the message that shows whether the topic was recreated; check the broker"
        return SourceError(f"{self._topic.topic}/{number}", 0, reason, is_outage=True)


def _describe(message: Message) -> str:
    _, timestamp_ms = message.timestamp()
    content = repr((timestamp_ms, message.key(), message.value())).encode()
    return f"{message.offset()}:{xxh3_64_hexdigest(content)}"
