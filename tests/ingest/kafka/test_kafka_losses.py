"""Brokers that fall silent, and messages that are gone before they were read."""

from __future__ import annotations

import logging
import signal
from typing import TYPE_CHECKING, Any

import pytest

from tests.ingest.kafka.broker import CALL_TIMEOUT_S, broker_process, make_topic, produce
from tests.processes import suspend
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator

pytest.importorskip("confluent_kafka")
# A partition of librdkafka's mock broker keeps about 5 MB.
MESSAGE = b'{"id": 1, "text": "%s"}' % (b"x" * 50_000)


@pytest.fixture(scope="module")
def forgetful() -> Iterator[KafkaTopic]:
    """A topic whose oldest messages were deleted."""
    from confluent_kafka import Producer

    settings: dict[str, Any] = {
        "test.mock.num.brokers": 1,
        "bootstrap.servers": "mock",
        "log_level": 0,
    }
    owner = Producer(settings)
    [mock] = owner.list_topics(timeout=CALL_TIMEOUT_S).brokers.values()
    topic = KafkaTopic(f"{mock.host}:{mock.port}", "clicks")
    produce(topic.servers, topic.topic, [MESSAGE] * 400, compression="none")
    yield topic
    del owner


def source(topic: KafkaTopic, **view: Any) -> KafkaTopicSource:
    return KafkaTopicSource(topic, KafkaSettings(columns=("id",), follow=False, **view))


def test_lost_messages_stop_the_job_or_are_counted(
    forgetful: KafkaTopic, caplog: pytest.LogCaptureFixture
) -> None:
    name = f"{forgetful.topic}/0"
    lost, _ = source(forgetful)._offset_bounds(0)
    assert 0 < lost < 400
    with pytest.raises(SourceError, match=f"the next {lost:,} messages were deleted"):
        list(source(forgetful).read(name, 0))
    with caplog.at_level(logging.WARNING):
        chunks = list(source(forgetful, skip_lost=True).read(name, 0))
    assert f"{lost} messages that were deleted unread" in caplog.text
    assert sum(chunk.skipped for chunk in chunks) == lost
    assert sum(len(chunk.offsets) for chunk in chunks) == 400 - lost
    assert [chunk.span.begin for chunk in chunks[1:]] == [chunk.span.end for chunk in chunks[:-1]]


@pytest.mark.system
def test_recreated_topic_is_not_mistaken_for_the_old_one(forgetful: KafkaTopic) -> None:
    with pytest.raises(SourceError, match="recreated with the same name"):
        list(source(forgetful, skip_lost=True).read(f"{forgetful.topic}/0", 500))


def test_new_job_starts_at_the_earliest_retained_offset(forgetful: KafkaTopic) -> None:
    read = source(forgetful)
    name = read.partitions()[0]
    assert name == f"{forgetful.topic}/0+{read._offset_bounds(0)[0]}"
    first = next(iter(read.read(name, 0)))
    assert first.offsets[0] == 0


@pytest.mark.system
def test_unresponsive_broker_does_not_block_and_reading_resumes_later() -> None:
    with broker_process() as (process, servers):
        make_topic(servers, "clicks", 1)
        produce(servers, "clicks", [b'{"id": 1}'])
        read = KafkaTopicSource(KafkaTopic(servers, "clicks"), KafkaSettings(columns=("id",)))
        chunks = read.read("clicks/0", 0)
        assert next(chunks).columns.to_pylist() == [{"id": 1}]
        suspend(process.pid)
        for _ in range(3):
            assert next(chunks).is_idle_marker
        assert read.partitions() == ["clicks/0"]
        process.send_signal(signal.SIGCONT)
        produce(servers, "clicks", [b'{"id": 2}'])
        while (chunk := next(chunks)).is_idle_marker:
            read.wait(0.1)
        assert chunk.columns.to_pylist() == [{"id": 2}]
