"""What a sink appends is in the topic exactly once, however often it is sent and wherever the last one stopped."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pyarrow as pa
import pytest

from tests.ingest.kafka.broker import broker, make_topic
from trilith.ingest.errors import SinkError
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.sink import KafkaSink
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.system

pytest.importorskip("confluent_kafka")


@pytest.fixture(scope="module")
def topic() -> Iterator[KafkaTopic]:
    with broker() as servers:
        make_topic(servers, "examples", 1)
        yield KafkaTopic(servers, "examples")


def records(first: int, last: int) -> pa.RecordBatch:
    return pa.record_batch({"id": list(range(first, last))})


def test_restart_completes_an_interrupted_write_without_duplicates(topic: KafkaTopic) -> None:
    sink = KafkaSink(topic, "joiner")
    assert sink.last_sequence == 0
    sink.append(records(0, 5), 1)
    # Half of an append, as a crash leaves it.
    for place in range(2):
        value = json.dumps({"id": 5 + place}).encode()
        sink._produce(value, (2).to_bytes(8, "little") + bytes([place, 0, 0, 0, 4, 0, 0, 0]))
    assert sink._producer.flush(60) == 0

    KafkaSink(topic, "another").append(records(100, 101), 7)
    after = KafkaSink(topic, "joiner")
    assert after.last_sequence == 1
    after.append(records(0, 5), 1)
    after.append(records(5, 9), 2)
    after.append(records(5, 9), 2)
    assert KafkaSink(topic, "joiner").last_sequence == 2

    read = KafkaTopicSource(topic, KafkaSettings(columns=("id",), follow=False)).read(
        "examples/0", 0
    )
    found = [value for chunk in read for value in chunk.columns.column("id").to_pylist()]
    assert [value for value in found if value != 100] == list(range(9))


def test_missing_topic_is_rejected(topic: KafkaTopic) -> None:
    with pytest.raises(SinkError, match="no partition"):
        KafkaSink(KafkaTopic(topic.servers, "examples"), "joiner", partition=3)
