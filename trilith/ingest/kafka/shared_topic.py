"""A Kafka topic whose records are divided among several joiners by the hash of their key.

Joiner K of N owns the records whose key hashes to K modulo N. If N divides the number of partitions and
producers set this key, those records are in partitions K, K + N, and so on, and the joiner reads only these
partitions.

A joiner that finds a record in the wrong partition starts to read all partitions, and signals the
other joiners to do the same by committing an offset in a consumer group. Each record keeps its owner, so no
record is lost or joined twice (docs/design/joiner.md#throughput).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import import_kafka, make_client
from trilith.ingest.kafka.partitioners import NO_KEY, key_hashes
from trilith.ingest.kafka.source import KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import I64
    from trilith.ingest.kafka.connection import KafkaTopic
    from trilith.ingest.kafka.partitioners import Partitioner
    from trilith.ingest.kafka.source import KafkaSettings
    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)

# The timeout is long, because the first call may make the broker create its offsets topic.
_CALL_TIMEOUT_S = 30.0
_POLL_S = 1.0


@dataclass(frozen=True, slots=True)
class JoinerShare:
    """The share of a topic's records that belongs to joiner `part` of `parts`, counting from 0.

    column: The column that holds a record's key.
    group: The consumer group in which the joiners report misplaced records.
    """

    part: int
    parts: int
    column: str
    partitioner: Partitioner
    group: str


class SharedTopic(KafkaTopicSource):
    """A source that reads one joiner's share of a Kafka topic. Only read() and wait() are thread-safe."""

    def __init__(self, topic: KafkaTopic, view: KafkaSettings, share: JoinerShare) -> None:
        """Open the joiner's partitions. Raises SourceError, SourceSpecError."""
        self._share = share
        # The base class calls _select_partitions() while it initializes, so these must be set first.
        # The numbers of all the topic's partitions, including those of other joiners.
        self._partition_numbers: Sequence[int] = ()
        self._reads_all = False
        # Whether the other joiners need no further report of a misrouted record from this one.
        self._has_reported = False
        self._has_new_partitions = False
        super().__init__(topic, view)
        self._group = make_client(
            "Consumer", {**topic.consumer_settings(), "group.id": share.group}
        )

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Decide which partitions to read, given the partitions (`known`) that were read before a restart."""
        prefix = f"{self._topic.topic}/"
        read_before = [
            self._parse_partition_name(name)[0] for name in known if name.startswith(prefix)
        ]
        if not all(map(self._is_own_partition, read_before)):
            self._switch_to_all_partitions("it read all partitions before its restart")
        if error := self._poll_misrouting_reports(_CALL_TIMEOUT_S):
            reason = f"consumer group {self._share.group} does not respond: {error}"
            raise SourceError(self._topic.topic, 0, f"{reason}; check the broker", is_outage=True)
        if not read_before and not self._reads_all:
            self._check_other_partitions()
        return super().match_partitions(known)

    def partitions(self) -> Sequence[str]:
        """List the Kafka partitions to read: this joiner's share, or all if a record was misrouted."""
        if error := self._poll_misrouting_reports(_POLL_S):
            logger.warning("consumer group %s does not respond: %s", self._share.group, error)
        self._has_new_partitions = False
        return super().partitions()

    def has_new_partitions(self) -> bool:
        return self._has_new_partitions

    def filter_owned_records(self, chunk: EventChunk) -> EventChunk:
        """Return a chunk reduced to the records that this joiner process owns. Raises SourceError."""
        number, _ = self._parse_partition_name(chunk.span.partition)
        if not self._is_own_partition(number):
            # Unreadable and lost records have no key, so the joiner that owns their partition counts them.
            chunk = replace(chunk, rejected=(), is_lost=False)
        is_own = self._owning_joiners(chunk) == self._share.part
        return chunk if is_own.all() else replace(chunk, columns=filter_rows(chunk.columns, is_own))

    def _select_partitions(self, numbers: Sequence[int]) -> Sequence[int]:
        """Return the partitions to read, out of all that the broker lists."""
        self._partition_numbers = numbers or self._partition_numbers
        if len(numbers) % self._share.parts:
            self._record_fallback(
                f"its {len(numbers)} partitions are not a multiple of the {self._share.parts} joiners"
            )
        return numbers if self._reads_all else [n for n in numbers if self._is_own_partition(n)]

    def _is_own_partition(self, number: int) -> bool:
        return number % self._share.parts == self._share.part

    def _owning_joiners(self, chunk: EventChunk) -> I64:
        """Return the joiner that owns each record. If one is misrouted, start reading all partitions."""
        share = self._share
        number = self._parse_partition_name(chunk.span.partition)[0]
        hashes = key_hashes(chunk.columns, share.column, share.partitioner)
        # A record without a key goes to the joiner that owns the partition. That joiner counts the record as unusable.
        owners = np.where(hashes == NO_KEY, number, hashes) % share.parts
        is_misplaced = owners != number % share.parts

        # Tell the other joiners about a misrouted record. That is unnecessary if the number of partitions is not a
        # multiple of the number of joiners, because every joiner then already reads all partitions.
        divides_evenly = len(self._partition_numbers) % share.parts == 0
        if is_misplaced.any() and not self._has_reported and divides_evenly:
            key = chunk.columns[share.column][int(is_misplaced.argmax())]
            self._report_misrouted(number)
            self._switch_to_all_partitions(
                f"{share.column} {str(key)[:100]} is in partition {number}, where {share.partitioner} does not put "
                f"it. Other joiners may have missed such records so far. Use {share.column} as the message key, "
                "with the partitioner in join.kafka.partitioner"
            )
        return owners

    def _check_other_partitions(self) -> None:
        """Check the oldest records of other joiners' partitions for records that are misrouted."""
        whole_topic = KafkaTopicSource(self._topic, replace(self._view, follow=False, vouch=False))
        for name in whole_topic.partitions():
            if self._reads_all:
                return
            number, _ = self._parse_partition_name(name)
            if not self._is_own_partition(number) and whole_topic.count_records(name):
                for chunk in whole_topic.preview(name):
                    self._owning_joiners(chunk)

    def _poll_misrouting_reports(self, timeout_s: float) -> str | None:
        """Switch to all partitions if another joiner reported a misrouted record. Return Kafka's error text, or None."""
        if self._reads_all:
            return None
        kafka = import_kafka()
        partitions = [kafka.TopicPartition(self._topic.topic, n) for n in self._partition_numbers]
        try:
            reports = self._group.committed(partitions, timeout=timeout_s)
        except kafka.KafkaException as failure:
            error = failure.args[0]
            if error.code() != kafka.KafkaError.GROUP_AUTHORIZATION_FAILED:
                return str(error.str())
            self._has_reported = True  # no report is needed: the other joiners get this error too
            self._switch_to_all_partitions(
                f"the broker denies access to consumer group {self._share.group}"
            )
            return None

        for report in reports:
            # Any committed offset is a report. Kafka returns a negative offset if none was committed.
            if report.offset >= 0:
                self._switch_to_all_partitions(
                    f"a joiner found a misplaced record in partition {report.partition}"
                )
        return next(
            (str(report.error.str()) for report in reports if report.error is not None), None
        )

    def _report_misrouted(self, number: int) -> None:
        """Tell the other joiners to read all partitions, as a record was misrouted. Raises SourceError."""
        kafka = import_kafka()
        report = kafka.TopicPartition(self._topic.topic, number, 1)  # any offset would do
        try:
            [result] = self._group.commit(offsets=[report], asynchronous=False)
            error = result.error
        except kafka.KafkaException as failure:
            error = failure.args[0]
        if error is not None:
            raise SourceError(
                f"{self._topic.topic}/{number}",
                0,
                "this Kafka partition holds records of another joiner process, which cannot be "
                f"notified: {error.str()}. Allow the joiners to commit offsets in consumer group "
                f"{self._share.group}",
                is_outage=error.code() != kafka.KafkaError.GROUP_AUTHORIZATION_FAILED,
            )
        self._has_reported = True

    def _switch_to_all_partitions(self, reason: str) -> None:
        """Start reading all Kafka partitions, the added ones from their beginning. Raises SourceError."""
        if not self._reads_all:
            self._record_fallback(reason)
            self._discover_partitions("beginning", _CALL_TIMEOUT_S)

    def _record_fallback(self, reason: str) -> None:
        if not self._reads_all:
            self._reads_all = True
            self._has_new_partitions = True
            logger.warning("this joiner reads all partitions of %s: %s", self._topic.topic, reason)
