"""A broker that is away vouches for nothing: its partitions hold windows open, however long that takes."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING

import pytest

from tests.ingest.kafka.broker import CALL_TIMEOUT_S, produce
from tests.ingest.kafka.mock_cluster import mock_cluster
from trilith.base.clock import ManualClock
from trilith.ingest.joiner.inputs import JoinInputs
from trilith.ingest.kafka import consumer
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Callable

pytest.importorskip("confluent_kafka")
S = 1_000_000
SOON = {"reconnect.backoff.ms": "1", "reconnect.backoff.max.ms": "50"}


def messages_at(*times_s: int) -> list[bytes]:
    return [json.dumps({"event_ts_us": time_s * S}).encode() for time_s in times_s]


def until(done: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + CALL_TIMEOUT_S
    while not done():
        assert time.monotonic() < deadline_s


@pytest.mark.slow
def test_broker_outage_closes_no_window() -> None:
    with mock_cluster(brokers=2) as cluster:
        sources = {}
        for name, broker in zip(("views", "clicks"), cluster.brokers, strict=True):
            cluster.make_topic(name)
            cluster.lead(name, 0, broker)
            produce(cluster.servers, name, messages_at(100))
            topic = KafkaTopic(cluster.servers, name, SOON)
            sources[name] = KafkaTopicSource(
                topic, KafkaSettings(columns=("event_ts_us",), vouch=True)
            )
        clock = ManualClock(1_000 * S)
        both = JoinInputs(
            sources, {}, clock, newest_us=0, lateness_us=0, idle_s=2.0, max_ahead_us=10_000 * S
        )
        views, clicks = (both._partitions[name, f"{name}/0"] for name in sources)

        def has_responded() -> bool:
            both.take(0.01)
            return views.quiet_from_s is not None and views.responded_s == clock.monotonic_s()

        try:
            until(lambda: has_responded() and clicks.quiet_from_s is not None)
            cluster.stop(cluster.brokers[1])
            for _ in range(8):
                clock.advance_s(0.5)
                until(has_responded)
            produce(cluster.servers, "views", messages_at(200))
            until(lambda: has_responded() and views.newest_us == 200 * S)
            # Not even what it had said when it went lets time go on.
            assert both.watermark_us() <= 102 * S
            cluster.start(cluster.brokers[1])
            produce(cluster.servers, "clicks", messages_at(150, 201))
            until(lambda: has_responded() and clicks.newest_us == 201 * S)
            assert both.watermark_us() <= 200 * S
        finally:
            both.close()


def test_paused_process_gives_the_broker_time_to_respond(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Else partitions would be passed over that have records, and finished ones be called unreachable."""
    clock = ManualClock(1_000 * S)
    fetch, fetches = consumer.TopicConsumer._fetch, 0

    def slow(self: consumer.TopicConsumer, timeout_s: float) -> None:
        nonlocal fetches
        fetches += 1
        clock.advance_s(100.0 if fetches == 1 else 0.05)
        if fetches > 5:
            fetch(self, CALL_TIMEOUT_S)

    with mock_cluster() as cluster:
        cluster.make_topic("clicks")
        produce(cluster.servers, "clicks", messages_at(1))
        read = consumer.TopicConsumer(KafkaTopic(cluster.servers, "clicks", SOON), clock)
        monkeypatch.setattr(consumer.TopicConsumer, "_fetch", slow)
        read.open(0, 0)
        assert len(read.take(0)) == 1
