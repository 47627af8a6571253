"""A single Kafka consumer for all open partitions of a topic, with one queue per partition."""

from __future__ import annotations

import logging
import re
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.stopwatch import Stopwatch
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import ErrorLogger, import_kafka, make_client

if TYPE_CHECKING:
    from collections.abc import Sequence

    from confluent_kafka import KafkaError, Message

    from trilith.base.clock import Clock
    from trilith.ingest.kafka.connection import KafkaTopic

logger = logging.getLogger(__name__)

# The number of messages to take from the client in one call.
_AT_ONCE = 10_000
# A partition is paused while its queue exceeds this many messages or bytes.
_MOST_WAITING = 50_000
_MOST_WAITING_BYTES = 64 << 20
# take() stops waiting for a partition that has been silent for this long.
_TIMEOUT_S = 1.0
_FETCH_S = 0.05
# The client reports log truncation only in the text of its offset-out-of-range error.
_CUT_OFF = re.compile(r"log truncation .* broker end offset is ([0-9]+)", re.DOTALL)


@dataclass(slots=True, eq=False)
class PartitionReadState:
    """The read state of one open Kafka partition.

    Any thread that fetches updates the state of every partition, under the lock of the TopicConsumer.

    next: The offset after the last queued message.
    heard_s: The stopwatch time at which the partition was opened, last gave messages, or reached its end.
    messages, n_bytes: The queue of fetched messages that were not taken yet, and its size.
    is_at_end: Whether all messages up to the offset `end` were fetched. An open transaction may begin there.
    written_end: The offset after the newest message, committed or not. It is kept current only at the end.
    is_gone: Whether the broker reported that the next message does not exist.
    is_paused: Whether the partition is unassigned, because its queue is full.
    fault: The broker's last response, if it was an error.
    cut_off_at: The offset at which the log was truncated, if that is below the read position.
    thread: The ID of the thread that last called take().
    is_replaced: Whether the partition was closed or reopened, so that this state gets no more messages.
    """

    next: int
    heard_s: float
    messages: list[Message] = field(default_factory=list)
    n_bytes: int = 0
    is_at_end: bool = False
    end: int = 0
    written_end: int = 0
    is_gone: bool = False
    is_paused: bool = False
    fault: str | None = None
    cut_off_at: int | None = None
    thread: int | None = None
    is_replaced: bool = False

    @property
    def is_drained(self) -> bool:
        """Whether all available messages have been fetched and taken."""
        return self.is_at_end and not self.messages

    @property
    def is_blocked(self) -> bool:
        """Whether all available messages have been taken, but the partition has more, as behind an open transaction."""
        return self.is_drained and self.written_end > self.end

    @property
    def is_out_of_range(self) -> bool:
        """Whether all queued messages have been taken, and the broker lacks the next one."""
        return self.is_gone and not self.messages


class TopicConsumer:
    """A thread-safe consumer of partitions that are opened at an offset. It needs no explicit cleanup.

    The client recovers from all non-fatal errors, so they never end a read, and fault() reports them. A
    partition is paused by unassigning it, which drops the client's prefetched messages, and is resumed by
    reassigning it at the next offset. Messages that the client redelivers after an error are dropped.
    """

    def __init__(self, topic: KafkaTopic, clock: Clock | None = None) -> None:
        self._topic = topic
        # Pauses of this process must not count as broker silence.
        self._stopwatch = Stopwatch(SystemClock() if clock is None else clock, _FETCH_S * 2)
        self._kafka = import_kafka()
        self._errors = ErrorLogger()
        self._consumer = make_client("Consumer", topic.consumer_settings(self._errors))
        self._lock = threading.Lock()
        # Recent clients run one call at a time, and back-to-back polls can keep another thread waiting indefinitely.
        # A query to the broker therefore holds this lock, and each fetch first waits until it is free.
        self._query_lock = threading.Lock()
        self._partition_reads: dict[int, PartitionReadState] = {}
        self._fatal_error: str | None = None
        # The time of the last "all brokers down" report that was followed by a message.
        self._outdated_down_s: float | None = None

    def open(self, partition: int, offset: int) -> PartitionReadState:
        """Start reading a partition at an offset, replacing any earlier reader of it."""
        with self._lock:
            self._drop_partition(partition)
            state = self._partition_reads[partition] = PartitionReadState(
                offset, self._stopwatch.elapsed_s()
            )
            self._consumer.incremental_assign([self._topic_partition(partition, offset)])
            return state

    def close(self, partition: int, opened: PartitionReadState | None = None) -> None:
        """Stop reading a partition, unless it was reopened after the open() call that returned `opened`."""
        with self._lock:
            if opened is None or self._partition_reads.get(partition) is opened:
                self._drop_partition(partition)

    def take(self, partition: int, opened: PartitionReadState | None = None) -> list[Message]:
        """Return a partition's next messages, or an empty list if none are available now.

        opened: The result of open(). If the partition was reopened since, the list is empty.
        Raises SourceError if the Kafka client has failed.
        """
        with self._lock:
            if opened is not None and opened.is_replaced:
                return []

            state = self._partition_reads[partition]
            state.thread = threading.get_ident()
            while not (state.messages or state.is_at_end or state.is_gone):
                self._fetch(_FETCH_S)
                if self._stopwatch.elapsed_s() > state.heard_s + _TIMEOUT_S:
                    break

            messages = state.messages
            state.messages = []
            state.n_bytes = 0
            if messages:
                state.heard_s = self._stopwatch.elapsed_s()
                if state.is_paused:
                    state.is_paused = False
                    # The leader epoch lets the broker detect whether the log was truncated below this offset.
                    epoch = messages[-1].leader_epoch()
                    self._consumer.incremental_assign(
                        [self._topic_partition(partition, state.next, epoch)]
                    )
            else:
                # Fetch now, so that the next call sees new messages.
                self._fetch(0.0)
                if state.is_at_end:
                    state.written_end = self._fetched_high_watermark(partition)

            if self._fatal_error is not None and not messages:
                raise SourceError(f"{self._topic.topic}/{partition}", state.next, self._fatal_error)
            return messages

    def is_offset_out_of_range(self, partition: int) -> bool:
        """Return whether the broker reported that the next offset does not exist."""
        state = self._partition_reads[partition]
        return state.is_out_of_range

    def is_at_end(self, partition: int) -> bool:
        """Return whether all available messages have been taken."""
        state = self._partition_reads[partition]
        return state.is_drained

    def is_still_at_end(self, partition: int, timeout_s: float) -> bool:
        """Return whether the broker confirms, within `timeout_s`, that all available messages have been taken.

        The client reports the end only once, so an idle partition looks the same as an unreachable broker.
        """
        state = self._partition_reads[partition]
        try:
            end = self.offset_range(partition, timeout_s)[1]
        except self._kafka.KafkaException:
            return False
        return state.is_drained and end <= state.end

    def fault(self, partition: int) -> str | None:
        """Return the partition's unresolved broker error, or else the client's latest error."""
        state = self._partition_reads.get(partition)
        return state.fault if state is not None and state.fault else self._errors.newest

    def is_down(self, responded_s: float) -> bool:
        """Return whether all brokers seem down. `responded_s` is when another client last got a response."""
        down_s = self._errors.down_s
        if down_s is None or down_s == self._outdated_down_s:
            return False
        return down_s > responded_s

    def wait(self, timeout_s: float) -> None:
        """Wait up to timeout_s for a message, unless one is queued for a partition that this thread reads.

        If the thread reads no partition, a queued message of any partition counts.
        """
        with self._lock:
            states = self._partition_reads.values()
            thread = threading.get_ident()
            of_thread = [state for state in states if state.thread == thread]
            awaited = of_thread or states
            if not any(state.messages for state in awaited):
                self._fetch(min(timeout_s, _FETCH_S))  # other threads need the lock

    def offset_range(self, partition: int, timeout_s: float) -> tuple[int, int]:
        """Return a partition's oldest offset, and its end or its first open transaction. Raises KafkaException."""
        with self._query_lock:
            low, high = self._consumer.get_watermark_offsets(
                self._topic_partition(partition), timeout=timeout_s
            )
        return int(low), int(high)

    def partitions(self, timeout_s: float) -> list[int]:
        """Return the topic's partition numbers, or an empty list if the topic does not exist.

        Raises KafkaException if no broker responds, and SourceError if access to the topic is denied.
        """
        try:
            with self._query_lock:
                metadata = self._consumer.list_topics(self._topic.topic, timeout=timeout_s)
        except self._kafka.KafkaException:
            # The client reports the cause through its callback only when it is polled.
            with self._lock:
                self._fetch(0.0)
            raise

        topic = metadata.topics[self._topic.topic]
        error = topic.error
        if error and error.code() == self._kafka.KafkaError.TOPIC_AUTHORIZATION_FAILED:
            reason = f"the broker denies access to the topic: {error.str()}; check source.topic, tls and sasl"
            raise SourceError(self._topic.topic, 0, reason)
        return sorted(topic.partitions)

    @property
    def newest_error(self) -> str | None:
        """The client's latest connection error, if any."""
        return self._errors.newest

    def _topic_partition(self, partition: int, offset: int = 0, epoch: int | None = -1) -> object:
        return self._kafka.TopicPartition(self._topic.topic, partition, offset, leader_epoch=epoch)

    def _fetched_high_watermark(self, partition: int) -> int:
        """Return the end of all written messages that the last fetch reported. This makes no request."""
        _, high = self._consumer.get_watermark_offsets(
            self._topic_partition(partition), cached=True
        )
        return int(high)

    def _drop_partition(self, partition: int) -> None:
        state = self._partition_reads.pop(partition, None)
        if state is not None:
            state.is_replaced = True
            if not state.is_paused:
                self._consumer.incremental_unassign([self._topic_partition(partition)])

    def _fetch(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a first message, and queue all that have arrived. The caller holds the lock."""
        # A report of "all brokers down" during this fetch may be newer than the fetched messages, so it stays valid.
        earlier_down_s = self._errors.down_s
        with self._query_lock:
            pass
        try:
            if timeout_s > 0:
                first = self._consumer.poll(timeout_s)
                if first is not None:
                    self._dispatch_messages([first], earlier_down_s)
            self._dispatch_messages(self._consumer.consume(_AT_ONCE, 0.0), earlier_down_s)
        except self._kafka.KafkaException as error:
            # The client raises only fatal errors.
            self._fatal_error = (
                f"the Kafka client failed fatally: {error.args[0].str()}; restart the job"
            )

    def _dispatch_messages(self, messages: Sequence[Message], earlier_down_s: float | None) -> None:
        """Queue messages by partition. A message ends the outage that was reported at `earlier_down_s`."""
        if any(message.error() is None for message in messages):
            self._outdated_down_s = earlier_down_s

        states = self._partition_reads
        for message in messages:
            state = states.get(message.partition())  # type: ignore[arg-type]
            error = message.error()
            offset = message.offset() or 0
            if error is not None:
                self._handle_error(error, state, offset)
                if state is not None and state.is_at_end:
                    state.written_end = self._fetched_high_watermark(message.partition() or 0)
            elif state is not None and offset >= state.next:
                state.next = offset + 1
                state.messages.append(message)
                state.n_bytes += len(message)
                state.is_at_end = False

        # Messages show that a partition works again. Pause it if its queue is full.
        for partition, state in states.items():
            if state.messages and not state.is_paused:
                state.fault = None
                if len(state.messages) > _MOST_WAITING or state.n_bytes > _MOST_WAITING_BYTES:
                    state.is_paused = True
                    state.is_at_end = False
                    self._consumer.incremental_unassign([self._topic_partition(partition)])

    def _handle_error(
        self, error: KafkaError, state: PartitionReadState | None, offset: int = 0
    ) -> None:
        codes = self._kafka.KafkaError
        code = error.code()
        if state is None:
            return  # the partition has been closed
        if code == codes.GROUP_AUTHORIZATION_FAILED:
            return  # the client looks for its group's coordinator, although this consumer does not need it

        if code == codes._PARTITION_EOF:  # noqa: SLF001
            state.is_at_end = True
            state.end = offset
            state.fault = None
            state.heard_s = self._stopwatch.elapsed_s()
        elif code in (codes._AUTO_OFFSET_RESET, codes.OFFSET_OUT_OF_RANGE):  # noqa: SLF001
            state.is_gone = True
            truncation = _CUT_OFF.search(error.str())
            state.cut_off_at = None if truncation is None else int(truncation[1])
        else:
            if state.fault is None:
                logger.warning(
                    "%s: the broker returned an error: %s; retrying", self._topic.topic, error.str()
                )
            state.fault = error.str()
