"""A topic that is made anew, or loses its end, is not taken for the one that was read."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import pytest

from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import FETCH, mock_cluster
from trilith.base.clock import SystemClock
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.first_messages import FirstMessages
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.stream.events import EventChunk

pytest.importorskip("confluent_kafka")
MESSAGE = b'{"id": 1}'
OUT_OF_RANGE = 1


def read_up_to(chunks: Iterator[EventChunk], end: int) -> None:
    """Read the first `end` messages, which may arrive in several fetches."""
    assert next(chunk.span.end for chunk in chunks if chunk.span.end >= end) == end


def wait_for_id(read: KafkaTopicSource, chunks: Iterator[EventChunk]) -> None:
    """Read on until the source knows which topic this is."""
    assert read._identity is not None
    while not read._identity.is_known:
        assert next(chunks).is_idle_marker


def test_recreated_topic_has_a_new_identity(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("trilith.ingest.kafka.identity._EVERY_S", 0.0)
    with mock_cluster() as cluster:
        cluster.make_topic("clicks")
        produce(cluster.servers, "clicks", [MESSAGE] * 3)
        read = KafkaTopicSource(
            KafkaTopic(cluster.servers, "clicks"), KafkaSettings(columns=("id",))
        )
        chunks = read.read("clicks/0", 0)
        read_up_to(chunks, 3)
        wait_for_id(read, chunks)
        cluster.delete_topic("clicks")
        cluster.make_topic("clicks")
        # It has more messages than were read of the old one.
        produce(cluster.servers, "clicks", [MESSAGE] * 9)

        def read_on() -> None:
            while True:
                next(chunks)

        with pytest.raises(SourceError, match="recreated with the same name"):
            read_on()


def test_only_another_message_at_the_same_offset_shows_a_recreated_topic() -> None:
    with mock_cluster() as cluster:
        cluster.make_topic("clicks")
        topic = KafkaTopic(cluster.servers, "clicks")
        assert not FirstMessages(topic, SystemClock()).describe([0])
        produce(cluster.servers, "clicks", [MESSAGE] * 3)
        messages = FirstMessages(topic, SystemClock())
        described = messages.describe([0])
        assert not messages.has_changed(described)
        assert messages.has_changed({0: "1:0123456789abcdef"})
        assert not messages.has_changed({0: "3:0123456789abcdef"})

        # The mock cluster keeps only the latest 5 MiB of a partition.
        for _ in range(12):
            produce(cluster.servers, "clicks", [b"x" * 500_000], compression="none")
        assert FirstMessages(topic, SystemClock()).describe([0]) != described
        assert not messages.has_changed(described)


@pytest.mark.slow
@pytest.mark.parametrize("skip_lost", [False, True])
def test_truncated_log_is_waited_for_or_stops_the_job(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, *, skip_lost: bool
) -> None:
    monkeypatch.setattr("trilith.ingest.kafka.identity._EVERY_S", 0.0)
    with mock_cluster() as cluster:
        cluster.make_topic("clicks")
        produce(cluster.servers, "clicks", [MESSAGE] * 10)
        view = KafkaSettings(columns=("id",), skip_lost=skip_lost)
        read = KafkaTopicSource(KafkaTopic(cluster.servers, "clicks"), view)
        chunks = read.read("clicks/0", 0)
        read_up_to(chunks, 10)
        wait_for_id(read, chunks)
        # As where a broker leads that lacks the last three.
        ends = [7, 8, 9, 10]
        looked: list[int] = []
        monkeypatch.setattr("trilith.ingest.kafka.source._SETTLED_S", 0.0)
        monkeypatch.setattr(read, "_offset_bounds", lambda _: (0, bounds(ends, looked)))
        cluster.respond(FETCH, [OUT_OF_RANGE] * 20)

        def read_on() -> None:
            while len(looked) < len(ends):
                assert next(chunks).is_idle_marker
                read.wait(0.05)

        with caplog.at_level(logging.WARNING):
            if not skip_lost:
                with pytest.raises(SourceError, match=r"the newest 3 messages .*on_lost: skip"):
                    read_on()
                return
            read_on()
        assert "new messages reuse their offsets and are skipped" in caplog.text
        produce(cluster.servers, "clicks", [MESSAGE] * 2)
        while (chunk := next(chunks)).is_idle_marker:
            read.wait(0.05)
        assert chunk.span.begin == 10


def bounds(ends: Sequence[int], looked: list[int]) -> int:
    """The end of the log as of this look."""
    looked.append(ends[min(len(looked), len(ends) - 1)])
    return looked[-1]


@pytest.mark.parametrize("skip_lost", [False, True])
def test_truncated_and_regrown_log_raises_or_warns(
    caplog: pytest.LogCaptureFixture, *, skip_lost: bool
) -> None:
    with mock_cluster() as cluster:
        cluster.make_topic("clicks")
        produce(cluster.servers, "clicks", [MESSAGE] * 10)
        view = KafkaSettings(columns=("id",), skip_lost=skip_lost)
        read = KafkaTopicSource(KafkaTopic(cluster.servers, "clicks"), view)
        chunks = read.read("clicks/0", 0)
        read_up_to(chunks, 10)
        assert next(chunks).is_idle_marker
        read._consumer._handle_error(CutOff(), read._consumer._partition_reads[0])  # type: ignore[arg-type]
        if not skip_lost:
            with pytest.raises(SourceError, match="the newest 3 messages"):
                next(chunks)
            return
        assert next(chunks).is_idle_marker
        assert "newest 3 messages that were read are gone" in caplog.text
        produce(cluster.servers, "clicks", [MESSAGE] * 2)
        while (chunk := next(chunks)).is_idle_marker:
            read.wait(0.05)
        assert chunk.span.begin == 10


class CutOff:
    """The client's words where the epochs of a partition's leaders show that its log was cut off."""

    def code(self) -> int:
        from confluent_kafka import KafkaError

        return int(KafkaError._AUTO_OFFSET_RESET)

    def str(self) -> str:
        return (
            "Partition log truncation detected at offset 10 (leader epoch 3): broker end offset is 7 (offset leader "
            "epoch 2). Reset to INVALID.: Local: Partition log truncation detected (broker 1)"
        )
