"""A consumer reports that all brokers are down until it receives a later message."""

from unittest.mock import MagicMock

import pytest

from trilith.ingest.kafka import consumer
from trilith.ingest.kafka.connection import KafkaTopic

KafkaError = pytest.importorskip("confluent_kafka").KafkaError


def message(offset):
    mock = MagicMock()
    mock.partition.return_value = 0
    mock.offset.return_value = offset
    mock.error.return_value = None
    return mock


def test_only_a_later_message_ends_an_outage(monkeypatch):
    make_client = MagicMock()
    monkeypatch.setattr(consumer, "make_client", make_client)
    reader = consumer.TopicConsumer(KafkaTopic("127.0.0.1:9092", "clicks", {}))
    reader.open(0, 0)
    report_error = make_client.call_args.args[1]["error_cb"]
    client = make_client.return_value
    client.poll.return_value = None

    def fetch_and_lose_brokers(*_):
        report_error(KafkaError(KafkaError._ALL_BROKERS_DOWN))
        return [message(0)]

    client.consume = fetch_and_lose_brokers
    assert reader.take(0)
    assert reader.is_down(responded_s=0.0)

    client.consume = lambda *_: [message(1)]
    assert reader.take(0)
    assert not reader.is_down(responded_s=0.0)

    report_error(KafkaError(KafkaError._ALL_BROKERS_DOWN))
    assert reader.is_down(responded_s=0.0)
