"""One consumer for all partitions of a topic that are being read; messages wait by partition."""

from __future__ import annotations

import logging
import re
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.stopwatch import Attention
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import ClientErrors, client, library

if TYPE_CHECKING:
    from collections.abc import Sequence

    from confluent_kafka import KafkaError, Message

    from trilith.base.clock import Clock
    from trilith.ingest.kafka.connection import KafkaTopic

logger = logging.getLogger(__name__)

# How many messages are taken from the client at a time.
_AT_ONCE = 10_000
# A partition is paused while more than so many of its messages, or of their bytes, wait for whoever reads it.
_MOST_WAITING, _MOST_WAITING_BYTES = 50_000, 64 << 20
# How long others wait for a partition of which nothing was heard, once that has been so for as long.
_PATIENCE_S, _FETCH_S = 1.0, 0.05
# The client says so in words alone, in one error with offsets that are gone.
_CUT_OFF = re.compile(r"log truncation .* broker end offset is ([0-9]+)", re.DOTALL)


@dataclass(slots=True, eq=False)
class Reading:
    """A partition that is read.

    next: the offset after what was taken, or waits to be. heard_s: when something came of it, in seconds listened. n_bytes: of the messages'
    values. is_at_end: all there is has been fetched, up to offset `end`. is_gone: the next message is not there. is_paused: enough of it waits, and
    no more is fetched. fault: the broker's last answer, if it was an error. cut_off_at: where the log ended before it grew
    again, if that is below what was read. thread: the one that last took its messages.
    is_replaced: the partition was closed or opened again.
    """

    next: int
    heard_s: float
    messages: list[Message] = field(default_factory=list)
    n_bytes: int = 0
    is_at_end: bool = False
    end: int = 0
    is_gone: bool = False
    is_paused: bool = False
    fault: str | None = None
    cut_off_at: int | None = None
    thread: int | None = None
    is_replaced: bool = False


class TopicConsumer:
    """Hands out the messages of partitions that are opened at an offset. For any thread; it closes itself.

    The client goes on by itself after all errors but one, so an error never ends a reading: fault() tells of it. What
    the client has fetched and not given out is dropped with the assignment of its partition. So a partition is paused
    by taking it back, and goes on with a new assignment at the offset that comes next. After an error the client may go
    back to an offset that it has given out; such messages are dropped.
    """

    def __init__(self, topic: KafkaTopic, clock: Clock | None = None) -> None:
        self._topic = topic
        # A process that stood still has given no broker the time to answer.
        self._attention = Attention(SystemClock() if clock is None else clock, _FETCH_S * 2)
        self._kafka = library()
        self._errors = ClientErrors()
        self._consumer = client("Consumer", topic.consumer_settings(self._errors))
        self._lock = threading.Lock()
        self._readings: dict[int, Reading] = {}
        self._fatal: str | None = None

    def open(self, partition: int, offset: int) -> Reading:
        """Read a partition from an offset on. Whoever had it open reads it no more."""
        with self._lock:
            self._drop(partition)
            own = self._readings[partition] = Reading(offset, self._attention.look())
            self._consumer.incremental_assign([self._at(partition, offset)])
            return own

    def close(self, partition: int, opened: Reading | None = None) -> None:
        """Stop reading a partition. opened: only if it has not been opened again since."""
        with self._lock:
            if opened is None or self._readings.get(partition) is opened:
                self._drop(partition)

    def take(self, partition: int, opened: Reading | None = None) -> list[Message]:
        """Return the next messages; none if there are no more now, or is_gone(), or no broker responds.

        opened: return none if this reading was replaced. Raises SourceError if the client cannot continue.
        """
        with self._lock:
            if opened is not None and opened.is_replaced:
                return []
            own = self._readings[partition]
            own.thread = threading.get_ident()
            while not (own.messages or own.is_at_end or own.is_gone):
                self._fetch(_FETCH_S)
                if self._attention.look() > own.heard_s + _PATIENCE_S:
                    break
            messages, own.messages, own.n_bytes = own.messages, [], 0
            if messages:
                own.heard_s = self._attention.look()
                if own.is_paused:
                    own.is_paused = False
                    # With the epoch the broker sees whether the log was cut off below this offset meanwhile.
                    epoch = messages[-1].leader_epoch()
                    self._consumer.incremental_assign([self._at(partition, own.next, epoch)])
            else:
                # Whoever asks again wants to know what has come since.
                self._fetch(0.0)
            if self._fatal is not None and not messages:
                raise SourceError(f"{self._topic.topic}/{partition}", own.next, self._fatal)
            return messages

    def is_gone(self, partition: int) -> bool:
        """Whether the offset to be read next is not there, as far as the broker that was asked knows."""
        own = self._readings[partition]
        return own.is_gone and not own.messages

    def is_at_end(self, partition: int) -> bool:
        """Whether all messages that there are have been taken."""
        own = self._readings[partition]
        return own.is_at_end and not own.messages

    def is_still_at_end(self, partition: int, timeout_s: float) -> bool:
        """Whether the broker says now, within timeout_s, that there are no messages but those that were taken.

        The client tells once that an end was reached; a broker that went away since looks no different.
        """
        own = self._readings[partition]
        try:
            end = self.bounds(partition, timeout_s)[1]
        except self._kafka.KafkaException:
            return False
        return own.is_at_end and not own.messages and end <= own.end

    def fault(self, partition: int) -> str | None:
        """What is wrong, in the broker's words, where nothing came since."""
        own = self._readings.get(partition)
        return (own and own.fault) or self._errors.newest

    def is_down(self, answered_s: float) -> bool:
        """Whether no broker answers, as far as is known. answered_s: when one last answered somebody else."""
        down_s = self._errors.down_s
        heard_s = max((own.heard_s for own in list(self._readings.values())), default=answered_s)
        return down_s is not None and down_s > max(heard_s, answered_s)

    def wait(self, timeout_s: float) -> None:
        """Wait up to timeout_s for a message. Unread messages of other threads' partitions do not end the wait."""
        with self._lock:
            readings, thread = self._readings.values(), threading.get_ident()
            mine = [own for own in readings if own.thread == thread]
            if not any(own.messages for own in mine or readings):
                self._fetch(timeout_s)

    def bounds(self, partition: int, timeout_s: float) -> tuple[int, int]:
        """The oldest offset there is, and the one after the newest. Raises KafkaException."""
        low, high = self._consumer.get_watermark_offsets(self._at(partition), timeout=timeout_s)
        return int(low), int(high)

    def partitions(self, timeout_s: float) -> list[int]:
        """The numbers of the topic's partitions; none: there is no such topic.

        Raises KafkaException where no broker answers, SourceError where it refuses the topic.
        """
        try:
            found = self._consumer.list_topics(self._topic.topic, timeout=timeout_s)
        except self._kafka.KafkaException:
            # Only then does the client call back with what it knows of the reason.
            with self._lock:
                self._fetch(0.0)
            raise
        topic = found.topics[self._topic.topic]
        error = topic.error
        if error and error.code() == self._kafka.KafkaError.TOPIC_AUTHORIZATION_FAILED:
            reason = f"the broker refuses it: {error.str()}; check source.topic, tls and sasl"
            raise SourceError(self._topic.topic, 0, reason)
        return sorted(topic.partitions)

    @property
    def newest_error(self) -> str | None:
        """Why no broker can be reached, as far as the client knows."""
        return self._errors.newest

    def _at(self, partition: int, offset: int = 0, epoch: int | None = -1) -> object:
        return self._kafka.TopicPartition(self._topic.topic, partition, offset, leader_epoch=epoch)

    def _drop(self, partition: int) -> None:
        own = self._readings.pop(partition, None)
        if own is not None:
            own.is_replaced = True
            if not own.is_paused:
                self._consumer.incremental_unassign([self._at(partition)])

    def _fetch(self, timeout_s: float) -> None:
        """Sort what the client has by partition."""
        try:
            if timeout_s > 0:
                first = self._consumer.poll(timeout_s)
                if first is not None:
                    self._sort([first])
            self._sort(self._consumer.consume(_AT_ONCE, 0.0))
        except self._kafka.KafkaException as error:
            # The client raises what is fatal, and nothing else.
            self._fatal = f"the client cannot go on: {error.args[0].str()}; start again"

    def _sort(self, messages: Sequence[Message]) -> None:
        readings = self._readings
        for message in messages:
            own = readings.get(message.partition())  # type: ignore[arg-type]
            error, offset = message.error(), message.offset() or 0
            if error is not None:
                self._note(error, own, offset)
            elif own is not None and offset >= own.next:
                own.next = offset + 1
                own.messages.append(message)
                own.n_bytes += len(message)
                own.is_at_end = False
        for partition, own in readings.items():
            if own.messages and not own.is_paused:
                own.fault = None
                if len(own.messages) > _MOST_WAITING or own.n_bytes > _MOST_WAITING_BYTES:
                    own.is_paused, own.is_at_end = True, False
                    self._consumer.incremental_unassign([self._at(partition)])

    def _note(self, error: KafkaError, own: Reading | None, offset: int = 0) -> None:
        """Take note of an error; own: of this partition alone, at an offset."""
        codes, code = self._kafka.KafkaError, error.code()
        if own is None:
            return  # of a partition that was closed meanwhile
        if code == codes._PARTITION_EOF:  # noqa: SLF001
            own.is_at_end, own.end = True, offset
            own.fault, own.heard_s = None, self._attention.look()
        elif code in (codes._AUTO_OFFSET_RESET, codes.OFFSET_OUT_OF_RANGE):  # noqa: SLF001
            own.is_gone = True
            found = _CUT_OFF.search(error.str())
            own.cut_off_at = None if found is None else int(found[1])
        else:
            if own.fault is None:
                logger.warning(
                    "%s: the broker answers: %s; it is asked again", self._topic.topic, error.str()
                )
            own.fault = error.str()
