"""A source that reads the partitions of a Kafka topic.

Offsets are stored with the model in the shards, not at the broker, because a consumer group would not know
which records a restored model has seen.

`begin` and the spans of chunks count records from the partition's first offset, and each message reserves `stride`
record numbers (see payload.py). `first`, `offset` and `oldest` are Kafka offsets. An idle marker is a chunk without
records. It is silent if the source cannot confirm that it has reached the partition's end, or if an open transaction hides
later messages.
"""

from __future__ import annotations

import logging
import re
import threading
from bisect import bisect_left
from dataclasses import dataclass, replace
from operator import methodcaller
from typing import TYPE_CHECKING, Literal

from trilith.base.clock import SystemClock
from trilith.base.stopwatch import Stopwatch
from trilith.ingest.errors import OffsetsReusedError, SourceError, SourceSpecError
from trilith.ingest.kafka.connection import import_kafka
from trilith.ingest.kafka.consumer import TopicConsumer
from trilith.ingest.kafka.first_messages import FirstMessages
from trilith.ingest.kafka.identity import TopicIdentity
from trilith.ingest.kafka.open_transactions import OpenTransactions
from trilith.ingest.kafka.payload import make_payload_decoder
from trilith.ingest.kafka.registry import RegistryError
from trilith.ingest.kafka.schema_payload import SchemaPayload
from trilith.ingest.kafka.schemas import SchemaCache
from trilith.ingest.sources.nested.stored_columns import nested_column_names
from trilith.ingest.stream.events import chunks_for_lost_range, idle_marker_chunk
from trilith.ingest.stream.source import PREVIEWED_RECORDS, Source

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from confluent_kafka import Message

    from trilith.base.clock import Clock
    from trilith.ingest.kafka.connection import KafkaTopic
    from trilith.ingest.kafka.payload import PayloadDecoder, PayloadFormat
    from trilith.ingest.kafka.registry import Registry, SchemaFormat
    from trilith.ingest.sources.formats.change_records import DeleteFilter
    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)

# TOPIC/NUMBER+FIRST, where FIRST is the Kafka offset at which the job began to read. It is the job's offset 0.
_PARTITION = re.compile(r"(?P<topic>.*)/(?P<number>[0-9]+)(?:\+(?P<first>[0-9]+))?", re.DOTALL)
_CALL_TIMEOUT_S = 10.0
# A short timeout for checks that must not block the caller.
_POLL_S = 1.0
# A read that does not follow the topic fails if the broker sends nothing for this long.
_MOST_SILENT_S = 60.0
# A broker that has just become a partition's leader may report a stale end offset for this long.
_SETTLED_S = 1.0
# The interval between attempts to read a message that is not available yet.
_AGAIN_S = 0.1
# How often to confirm with the broker that a partition is still idle.
_VOUCH_EVERY_S = 0.25
_OFFSET = methodcaller("offset")
# The remedy for a recreated topic, by the job file section that names the topic.
_NEW_TOPIC_REMEDIES = {
    "source": "Give the new topic another name, or start a job with a new store and init_from",
    "join": "Give the new topic another name, or join into a new examples topic",
}


@dataclass(frozen=True, slots=True)
class KafkaSettings:
    """The settings for reading a Kafka topic.

    columns: The columns to read, or None for all.
    follow: Wait for new messages.
    begin: Where to start in the partitions that exist when the source is opened.
    skip_lost: Skip deleted messages instead of raising an error.
    vouch: Keep confirming that a partition is idle. Otherwise a broker outage can look like idleness.
    counted_us: An Avro or Protobuf timestamp field to return as microseconds since the Unix epoch.
    section: The job file section that configures this topic, "source" or "join". Error messages name it.
    deletes: The job's rule for the deletes of a change stream, as in ObjectParser.
    """

    payload: PayloadFormat | SchemaFormat = "json"
    columns: tuple[str, ...] | None = None
    follow: bool = True
    begin: Literal["beginning", "end"] = "beginning"
    skip_lost: bool = False
    vouch: bool = False
    registry: Registry | None = None
    counted_us: str | None = None
    section: str = "source"
    deletes: DeleteFilter | None = None


class KafkaTopicSource(Source):
    """A source that reads a Kafka topic, live or up to its current end. Thread-safe.

    Partitions that are added later are read from their beginning.
    """

    may_grow = needs_saved_names = True

    def __init__(self, topic: KafkaTopic, view: KafkaSettings, clock: Clock | None = None) -> None:
        """Connect to the topic. Raises SourceError if the broker, schema registry or topic is unavailable."""
        self._clock = SystemClock() if clock is None else clock
        self._topic = topic
        self._view = view
        self.is_live = view.follow
        self._schemas: SchemaCache | None = None
        self._payload = self._open_payload_decoder()
        self.offsets_per_record = self._payload.stride
        # Partitions whose next message waits for its schema.
        self._held_partitions: set[str] = set()
        self._consumer = TopicConsumer(topic)
        # The name of each Kafka partition (see _PARTITION), by number.
        self._names: dict[int, str] = {}
        self._names_lock = threading.Lock()
        self._identity = TopicIdentity(topic, self._clock)
        self._first_messages = FirstMessages(topic, self._clock)
        self._transactions = OpenTransactions(topic.topic, self._clock)
        # The truncated partitions, each with the offset up to which it had been read.
        self._truncated: set[tuple[str, int]] = set()
        # The record number up to which the model has trained, by partition name.
        self._trained: dict[str, int] = {}
        self._discover_partitions(view.begin, _CALL_TIMEOUT_S)

    def partitions(self) -> Sequence[str]:
        if self._view.follow:
            try:
                self._discover_partitions("beginning", _POLL_S)
            except SourceError as error:
                logger.warning("%s", error)
        return [name for _, name in sorted(self._names.items())]

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Adopt the saved names of this topic's partitions, because their first offsets define the record numbers."""
        for partition in known:
            match = _PARTITION.fullmatch(partition)
            if (
                match
                and match["topic"] == self._topic.topic
                and int(match["number"]) in self._names
            ):
                self._names[int(match["number"])] = partition
        return []

    def keep_starts(self, names: Collection[str]) -> None:
        """Adopt the first offsets in saved partition names of this topic. Its other partitions then start at 0."""
        topic = self._topic.topic
        if any(name.rpartition("/")[0] == topic for name in names):
            self._names = {number: f"{topic}/{number}" for number in self._names}
            self.match_partitions(names)

    def stream_ids(self) -> dict[str, str]:
        """Return the topic's ID by its name. Raises OffsetsReusedError if the ID has changed.

        If the broker has no topic IDs, return a description of each partition's oldest message by TOPIC/NUMBER.
        """
        topic = self._topic.topic
        topic_id = self._identity.wait_for_topic_id()
        self._require_same_topic(topic, 0)
        if topic_id is None:
            return {}
        if topic_id:
            return {topic: topic_id}
        messages = self._first_messages.describe(list(self._names))
        return {f"{topic}/{number}": message for number, message in messages.items()}

    def check_stream_ids(self, saved: Mapping[str, str], positions: Mapping[str, int]) -> None:
        if not self._is_recreated(saved):
            return

        # Only Kafka offset 0 means the same in the new topic.
        for partition, offset in positions.items():
            if partition.rpartition("/")[0] == self._topic.topic:
                _, first = self._parse_partition_name(partition)
                if first or offset:
                    raise self._recreation_error(partition, offset)

    def _is_recreated(self, saved: Mapping[str, str]) -> bool:
        """Return whether an earlier result of stream_ids() describes another topic. Raises SourceError."""
        topic = self._topic.topic
        if topic not in saved:
            keys = {number: f"{topic}/{number}" for number in self._names}
            return self._first_messages.has_changed(
                {number: saved[key] for number, key in keys.items() if key in saved}
            )

        topic_id = self._identity.wait_for_topic_id()
        if topic_id is None:
            reason = (
                "the broker does not report the topic's ID, which shows whether it was recreated"
            )
            raise SourceError(topic, 0, f"{reason}; check the broker", is_outage=True)
        return topic_id != saved[topic]

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        """Record which messages were trained on, so that their deletion is not reported as a loss."""
        del event_ts_us
        self._trained.update(learned)

    def count_records(self, partition: str) -> int:
        """Return the number of records ever written to a partition, including those that were deleted.

        Records behind an open transaction do not count yet, because no model can have trained on them.
        """
        number, first = self._parse_partition_name(partition)
        _, end = self._offset_bounds(number)
        return max(0, end - first) * self._payload.stride

    def wait(self, timeout_s: float) -> None:
        if self._held_partitions:
            # The consumer has queued messages, so its wait() would return immediately.
            _sleep(min(timeout_s, _AGAIN_S))
        else:
            self._consumer.wait(timeout_s)

    def unreadable_reason(self) -> str | None:
        if self._held_partitions and self._schemas is not None and self._schemas.fault is not None:
            return self._schemas.fault
        if self._consumer.is_down(self._identity.responded_s):
            return f"no Kafka broker responds at {self._topic.servers}"
        return self._transactions.describe_longest()

    def preview(self, partition: str) -> Iterator[EventChunk]:
        """Yield the first chunks of a partition's oldest remaining messages."""
        number, first = self._parse_partition_name(partition)
        oldest, _ = self._offset_bounds(number)
        begin = max(0, oldest - first) * self._payload.stride
        for chunk in self._read_chunks(partition, begin, awaits_transactions=False):
            if chunk.is_idle_marker:
                return
            yield chunk
            # Stop at the first chunk with a record. Earlier ones may cover only deleted messages or tombstones.
            if len(chunk.offsets) or chunk.rejected:
                return

    def known_columns(self) -> list[str]:
        """Return the columns of each partition's oldest records, if there are any.

        With a schema registry, also return each requested column that the oldest or newest messages' schemas declare.
        """
        view = replace(self._view, columns=None, follow=False, begin="beginning", skip_lost=False)
        return KafkaTopicSource(self._topic, view)._discover_columns(self._view.columns or ())  # noqa: SLF001

    def _open_payload_decoder(self) -> PayloadDecoder:
        view = self._view
        if view.payload != "avro" and view.payload != "protobuf":  # spelled out for mypy
            return make_payload_decoder(view.payload, view.columns, view.deletes)
        if view.registry is None:
            raise SourceSpecError(f"{view.payload} messages need a schema registry")
        self._schemas = SchemaCache(view.registry, view.payload, self._topic.topic, self._clock)
        try:
            self._schemas.check_connection()
        except RegistryError as error:
            raise SourceError(self._topic.topic, 0, error.reason) from None
        return SchemaPayload(
            self._schemas,
            view.columns,
            view.registry.max_record_bytes,
            view.counted_us,
            view.deletes,
        )

    def _discover_columns(self, wanted: Sequence[str]) -> list[str]:
        columns: dict[str, None] = {}
        for partition in self.partitions():
            for chunk in self.preview(partition):
                columns |= dict.fromkeys(nested_column_names(chunk.columns, wanted))

        payload = self._payload
        if not columns or not isinstance(payload, SchemaPayload):
            return list(columns)
        for partition in self.partitions():
            if any(name not in columns and not payload.has_column(name) for name in wanted):
                columns |= dict.fromkeys(self._newest_columns(partition, wanted))
        return list(columns | dict.fromkeys(filter(payload.has_column, wanted)))

    def _newest_columns(self, partition: str, wanted: Sequence[str]) -> Iterator[str]:
        number, first = self._parse_partition_name(partition)
        oldest, end = self._offset_bounds(number)
        begin = max(oldest, end - PREVIEWED_RECORDS) - first
        for chunk in self._read_chunks(partition, begin, awaits_transactions=False):
            yield from nested_column_names(chunk.columns, wanted)
            if chunk.span.end >= end - first:
                return

    def _decode_chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        """Decode messages into chunks of records, waiting for any schema that is still being fetched."""
        if self._schemas is None:
            yield from self._payload.chunks(partition, first, begin, messages)
            return

        stopwatch = Stopwatch(self._clock)
        last_message_s = 0.0
        try:
            while True:
                try:
                    for chunk in self._payload.chunks(partition, first, begin, messages):
                        self._held_partitions.discard(partition)
                        begin = chunk.span.end
                        yield chunk
                        last_message_s = stopwatch.elapsed_s()
                except RegistryError as error:
                    is_hopeless = (
                        not error.is_transient
                        or stopwatch.elapsed_s() > last_message_s + _MOST_SILENT_S
                    )
                    if is_hopeless and not self._view.follow:
                        raise SourceError(partition, begin, error.reason) from None
                    self._schemas.log_registry_wait()

                # Keep the messages that still wait for a schema. With a registry, the stride is 1.
                messages = messages[bisect_left(messages, first + begin, key=_OFFSET) :]
                if not messages:
                    return
                # Read the stopwatch in every round, because it treats a long gap between readings as a pause.
                stopwatch.elapsed_s()
                self._held_partitions.add(partition)
                if self._view.follow:
                    yield idle_marker_chunk(partition, begin, is_silent=True)
                else:
                    _sleep(_AGAIN_S)
        finally:
            self._held_partitions.discard(partition)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Yield a partition's chunks. Record `begin` is in the message at Kafka offset first + begin // stride."""
        return self._read_chunks(partition, begin, awaits_transactions=True)

    def _read_chunks(
        self, partition: str, begin: int, *, awaits_transactions: bool
    ) -> Iterator[EventChunk]:
        """Read like read(). Without `awaits_transactions`, a finite read ends at the first open transaction."""
        number, first = self._parse_partition_name(partition)
        stride = self._payload.stride
        opened = self._consumer.open(number, first + begin // stride)
        stopwatch = Stopwatch(self._clock)
        # These are stopwatch times: of the last message, of the next attempt to read a missing offset, and of the
        # next request that confirms that the partition is idle.
        last_message_s = retry_at_s = confirm_at_s = 0.0
        # A finite read must reach this Kafka offset. It is fixed once, because a producer may always have a transaction open.
        written_end = None if awaits_transactions else 0

        try:
            while True:
                messages = self._consumer.take(number, opened)
                now_s = stopwatch.elapsed_s()
                self._require_same_topic(partition, begin)
                if messages:
                    self._transactions.clear(number)
                    for chunk in self._decode_chunks(partition, first, begin, messages):
                        begin = chunk.span.end
                        yield chunk
                    last_message_s = stopwatch.elapsed_s()
                elif opened.is_replaced:
                    # Another worker of this process opened the partition, as happens during a handover. Reopen it.
                    _sleep(_AGAIN_S)
                    opened = self._consumer.open(number, first + begin // stride)
                elif opened.is_out_of_range:
                    # The broker no longer has the next offset.
                    if now_s >= retry_at_s:
                        retry_at_s = now_s + _AGAIN_S
                        offset = first + begin // stride
                        next_offset = self._resume_offset(
                            partition, offset, now_s - last_message_s, opened.cut_off_at
                        )
                        end = (next_offset - first) * stride
                        yield from chunks_for_lost_range(
                            partition, begin, end, self._payload.columns
                        )
                        begin = max(begin, end)
                        opened = self._consumer.open(number, next_offset)
                elif (end := (opened.end - first) * stride) > begin and not opened.messages:
                    # Advance past transaction markers and aborted messages now. After retention deletes them, the gap
                    # in the offsets would look like lost messages.
                    yield from chunks_for_lost_range(partition, begin, end, self._payload.columns)
                    begin = end
                elif not self._view.follow and opened.is_drained:
                    if written_end is None:
                        written_end = opened.written_end
                    if opened.end >= written_end:
                        return

                if self._view.follow or self._identity.is_known:
                    self._identity.check_topic_id()
                if messages:
                    continue

                is_blocked = opened.is_blocked
                if is_blocked:
                    self._transactions.record(number, opened.end)
                else:
                    self._transactions.clear(number)

                # No message arrived. A live read yields an idle marker, and a finite one waits or times out.
                if self._view.follow:
                    is_at_end = opened.is_drained
                    if self._view.vouch and is_at_end:
                        # Only a marker that the broker has just confirmed counts as the end. The others are silent.
                        is_due = now_s >= confirm_at_s
                        is_at_end = is_due and self._consumer.is_still_at_end(number, _POLL_S)
                        if is_at_end:
                            confirm_at_s = now_s + _VOUCH_EVERY_S
                    marker = idle_marker_chunk(
                        partition, begin, is_silent=is_blocked or not is_at_end
                    )
                    yield replace(marker, is_blocked=True) if is_blocked and is_at_end else marker
                elif self._transactions.is_hanging(number):
                    raise SourceError(partition, begin, str(self._transactions.describe_longest()))
                elif is_blocked:
                    last_message_s = now_s
                    self._consumer.wait(_AGAIN_S)
                elif now_s > last_message_s + _MOST_SILENT_S:
                    raise self._outage_error(partition, number, begin)
                else:
                    self._consumer.wait(_AGAIN_S)
        finally:
            self._transactions.clear(number)
            self._consumer.close(number, opened)

    def _require_same_topic(self, partition: str, begin: int) -> None:
        if self._identity.is_another:
            raise self._recreation_error(partition, begin)

    def _recreation_error(self, partition: str, begin: int) -> OffsetsReusedError:
        return OffsetsReusedError(
            partition,
            begin,
            "the topic was deleted and recreated with the same name, so its offsets now identify other "
            f"messages. {_NEW_TOPIC_REMEDIES[self._view.section]}",
        )

    def _outage_error(self, partition: str, number: int, begin: int) -> SourceError:
        fault = self._consumer.fault(number)
        reason = f": {fault}; check source.topic, tls and sasl" if fault else ""
        return SourceError(
            partition, begin, f"the broker stopped responding{reason}", is_outage=True
        )

    def _resume_offset(
        self, partition: str, offset: int, silent_s: float, cut_off_at: int | None
    ) -> int:
        """Return the Kafka offset to read next, after the broker reported `offset` as missing. Raises SourceError.

        If retention has deleted `offset`, the result is the oldest remaining offset. Otherwise it is `offset`, to be
        tried again. Deleted messages and a truncated partition raise an error, unless skip_lost is set.

        silent_s: Seconds since the last message.
        cut_off_at: The offset at which Kafka truncated the partition, if any.
        """
        number, first = self._parse_partition_name(partition)
        oldest, end = self._offset_bounds(number)
        if cut_off_at is not None and oldest <= offset:
            self._handle_truncation(partition, offset, min(end, cut_off_at), is_same=True)
        elif offset > end and silent_s > _SETTLED_S:
            is_same = self._view.follow and self._identity.is_known
            self._handle_truncation(partition, offset, end, is_same=is_same)

        lost = oldest - offset
        if lost <= 0:
            return offset
        if not self._view.skip_lost:
            raise SourceError(
                partition,
                offset,
                f"the next {lost:,} messages were deleted before they were read; increase the topic's "
                f"retention, or set {self._view.section}.on_lost: skip to resume at the oldest remaining message",
                is_deleted=True,
            )
        # Do not warn about deleted messages that the model has already trained on.
        trained_offset = first + self._trained.get(partition, 0) // self._payload.stride
        lost = min(lost, oldest - trained_offset)
        if lost > 0:
            logger.warning("%s: skipping %d messages that were deleted unread", partition, lost)
        return oldest

    def _handle_truncation(self, partition: str, offset: int, end: int, *, is_same: bool) -> None:
        """Raise, or warn if skip_lost is set, because a Kafka partition now ends before the read offset.

        is_same: Whether the topic is known to be the same one, and not a recreated topic with the same name.
        """
        if not is_same:
            raise OffsetsReusedError(
                partition,
                offset,
                f"the topic ends before this offset, at {end}: it was recreated with the same name, or "
                f"has lost its newest messages. {_NEW_TOPIC_REMEDIES[self._view.section]}",
            )

        lost = (
            f"the newest {offset - end:,} messages that were read are gone from the topic, which can "
            "happen if a lagging broker becomes the leader; the same number of new messages reuse "
            "their offsets"
        )
        if not self._view.skip_lost:
            raise OffsetsReusedError(
                partition,
                offset,
                f"{lost}. Set {self._view.section}.on_lost: skip to skip those new messages, or rename the job",
            )
        if (partition, offset) not in self._truncated:
            self._truncated.add((partition, offset))
            logger.warning("%s: %s and are skipped", partition, lost)

    def _discover_partitions(self, begin: Literal["beginning", "end"], timeout_s: float) -> None:
        """Name the partitions that have no name yet, so that they start at their current beginning or end."""
        with self._names_lock:
            try:
                numbers = self._consumer.partitions(timeout_s)
            except import_kafka().KafkaException as error:
                reason = self._consumer.newest_error or error.args[0].str()
                keys = "join.kafka" if self._view.section == "join" else "source"
                raise SourceError(
                    self._topic.topic,
                    0,
                    f"no broker responds at {self._topic.servers} ({reason}); check {keys}.servers, tls "
                    "and sasl",
                    is_outage=True,
                ) from error
            if not numbers and not self._names:
                raise SourceError(
                    self._topic.topic, 0, f"there is no such topic at {self._topic.servers}"
                )

            for number in self._select_partitions(numbers):
                if number not in self._names:
                    oldest, end = self._offset_bounds(number)
                    first = oldest if begin == "beginning" else end
                    suffix = f"+{first}" if first else ""
                    self._names[number] = f"{self._topic.topic}/{number}{suffix}"

    def _select_partitions(self, numbers: Sequence[int]) -> Sequence[int]:
        return numbers

    def _offset_bounds(self, number: int) -> tuple[int, int]:
        """Return the Kafka offset of a partition's oldest message, and the offset after its newest."""
        try:
            return self._consumer.offset_range(number, _CALL_TIMEOUT_S)
        except import_kafka().KafkaException as error:
            raise SourceError(
                f"{self._topic.topic}/{number}",
                0,
                f"the broker does not respond: {error.args[0].str()}",
                is_outage=True,
            ) from error

    def _parse_partition_name(self, partition: str) -> tuple[int, int]:
        """Return a partition's Kafka number, and the Kafka offset at which its record numbers start."""
        match = _PARTITION.fullmatch(partition)
        if match is None:
            raise SourceError(
                partition, 0, "this is not a valid Kafka partition name; expected TOPIC/NUMBER"
            )
        return int(match["number"]), int(match["first"] or 0)


def _sleep(seconds: float) -> None:
    threading.Event().wait(seconds)
