"""Whatever brokers answer, and however often partitions are opened again, each message is read once."""

from __future__ import annotations

import json
import random
import threading
from concurrent.futures import Future
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import FETCH, MockCluster, mock_cluster
from tests.seeds import seed_of
from trilith.base.clock import ManualClock
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.kafka import consumer
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.identity import TopicIdentity
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ingest.stream.events import EventChunk

pytestmark = pytest.mark.system

confluent_kafka = pytest.importorskip("confluent_kafka")
# Clients wait for so long after an error.
SOON = {
    "fetch.error.backoff.ms": "1",
    "reconnect.backoff.ms": "1",
    "reconnect.backoff.max.ms": "50",
}
OUT_OF_RANGE, NOT_AUTHORIZED = 1, 29


@pytest.fixture
def cluster() -> Iterator[MockCluster]:
    with mock_cluster(brokers=2) as made:
        yield made


def numbered(first: int, last: int) -> list[bytes]:
    return [json.dumps({"id": number}).encode() for number in range(first, last)]


def source(cluster: MockCluster, name: str, *, follow: bool = True) -> KafkaTopicSource:
    return KafkaTopicSource(
        KafkaTopic(cluster.servers, name, SOON), KafkaSettings(("json"), ("id",), follow)
    )


class Reader:
    """Reads a partition whose messages say their offsets, and checks that none is missing or comes twice."""

    def __init__(self, read: KafkaTopicSource, partition: str, begin: int = 0) -> None:
        self.read, self.partition, self.at = read, partition, begin
        self.chunks = read.read(partition, begin)

    def take(self) -> EventChunk:
        chunk = next(self.chunks)
        found = chunk.columns.column("id").to_pylist() if len(chunk.offsets) else []
        assert found == list(range(self.at, self.at + len(found)))
        assert chunk.span.end == self.at + len(found)
        self.at = chunk.span.end
        return chunk

    def take_to(self, end: int) -> None:
        while self.at < end:
            if self.take().is_idle_marker:
                self.read.wait(0.05)

    def restart_at(self, at: int) -> None:
        self.chunks.close()  # type: ignore[attr-defined]
        self.__init__(self.read, self.partition, at)  # type: ignore[misc]


def test_fetch_is_retried_after_any_error(cluster: MockCluster) -> None:
    cluster.make_topic("clicks")
    known = vars(confluent_kafka.KafkaError).items()
    codes = {code for name, code in known if isinstance(code, int) and name[0] != "_" and code}
    assert {OUT_OF_RANGE, NOT_AUTHORIZED} < codes
    reader = Reader(source(cluster, "clicks"), "clicks/0")
    assert reader.take().is_idle_marker
    cluster.respond(FETCH, sorted(codes))
    produce(cluster.servers, "clicks", numbered(0, 100))
    reader.take_to(100)


def test_topic_is_read_to_its_end_despite_broker_errors(cluster: MockCluster) -> None:
    cluster.make_topic("clicks")
    produce(cluster.servers, "clicks", numbered(0, 1_000))
    cluster.respond(FETCH, [-1, OUT_OF_RANGE, 7, OUT_OF_RANGE, -1])
    reader = Reader(source(cluster, "clicks", follow=False), "clicks/0")
    with pytest.raises(StopIteration):
        reader.take_to(1_001)
    assert reader.at == 1_000


def test_broker_outages_lose_no_messages(cluster: MockCluster) -> None:
    cluster.make_topic("clicks", 2)
    for partition, broker in enumerate(cluster.brokers):
        cluster.lead("clicks", partition, broker)
        produce(cluster.servers, "clicks", numbered(0, 100), partition=partition)
    read = source(cluster, "clicks")
    readers = [Reader(read, f"clicks/{partition}") for partition in range(2)]
    for reader in readers:
        reader.take_to(100)
    for broker in cluster.brokers:
        cluster.stop(broker)
    for reader in readers:
        assert reader.take().is_idle_marker
    for broker in cluster.brokers:
        cluster.start(broker)
    for partition, reader in enumerate(readers):
        produce(cluster.servers, "clicks", numbered(100, 200), partition=partition)
        reader.take_to(200)


@pytest.mark.slow
def test_partitions_reopened_under_load_deliver_each_message_once(
    cluster: MockCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # So that partitions are paused often, as those are whose turn by event time has not come.
    monkeypatch.setattr(consumer, "_MOST_WAITING", 300)
    cluster.make_topic("clicks", 3)
    count, draw = 10_000, random.Random(seed_of())  # noqa: S311

    def load(partition: int) -> None:
        for at in range(0, count, 1_000):
            produce(cluster.servers, "clicks", numbered(at, at + 1_000), partition=partition)

    writers = [threading.Thread(target=load, args=(partition,)) for partition in range(3)]
    for writer in writers:
        writer.start()
    read = source(cluster, "clicks")
    readers = [Reader(read, f"clicks/{partition}") for partition in range(3)]
    again = 0
    while any(reader.at < count for reader in readers) or again < 100:
        reader = draw.choice(readers)
        for _ in range(draw.randrange(4)):
            reader.take()
        if draw.random() < 0.1:
            cluster.respond(FETCH, [draw.choice([-1, OUT_OF_RANGE, 7])])
        if draw.random() < 0.3 and again < 150:
            again += 1
            reader.restart_at(max(0, reader.at - draw.randrange(500)))
    for writer in writers:
        writer.join()
    for reader in readers:
        reader.take_to(count)


def test_redelivered_messages_are_read_once(cluster: MockCluster) -> None:
    cluster.make_topic("clicks")
    produce(cluster.servers, "clicks", numbered(0, 100))
    read = source(cluster, "clicks")
    reader = Reader(read, "clicks/0")
    reader.take_to(100)
    client, back = read._consumer._consumer, confluent_kafka.TopicPartition("clicks", 0, 43)
    client.incremental_unassign([back])
    client.incremental_assign([back])
    produce(cluster.servers, "clicks", numbered(100, 200))
    reader.take_to(200)


def test_a_partition_that_was_closed_while_it_was_paused_is_read_again(
    cluster: MockCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "_MOST_WAITING", 100)
    cluster.make_topic("clicks", 2)
    for partition in range(2):
        produce(cluster.servers, "clicks", numbered(0, 2_000), partition=partition)
    read = source(cluster, "clicks")
    held, other = Reader(read, "clicks/1"), Reader(read, "clicks/0")
    held.take_to(2_000)
    produce(cluster.servers, "clicks", numbered(2_000, 4_000), partition=1)
    while not read._consumer._partition_reads[1].is_paused:
        other.take()
    held.restart_at(1_000)
    held.take_to(4_000)


def test_messages_deleted_while_reading_are_reported(cluster: MockCluster) -> None:
    cluster.make_topic("clicks")
    produce(cluster.servers, "clicks", numbered(0, 10))
    reader = Reader(source(cluster, "clicks"), "clicks/0")
    reader.take_to(10)
    reader.chunks.close()  # type: ignore[attr-defined]
    produce(cluster.servers, "clicks", numbered(10, 40))
    cluster.delete_before("clicks", 0, 30)
    with pytest.raises(SourceError, match="the next 20 messages were deleted"):
        Reader(reader.read, "clicks/0", 10).take_to(40)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"security.protocol": "sasl_plaintext", "sasl.mechanism": "PLAIN"}, "SASL"),
        ({"security.protocol": "ssl"}, "SSL"),
    ],
)
def test_failed_login_is_reported_with_its_reason(
    cluster: MockCluster, monkeypatch: pytest.MonkeyPatch, settings: dict[str, str], reason: str
) -> None:
    monkeypatch.setattr("trilith.ingest.kafka.source._CALL_TIMEOUT_S", 1.0)
    login = {"sasl.username": "u", "sasl.password": "p"} if "sasl.mechanism" in settings else {}
    with pytest.raises(
        SourceError, match=f"no broker responds at .*{reason}.*check source.servers"
    ):
        KafkaTopicSource(
            KafkaTopic(cluster.servers, "clicks", {**settings, **login}), KafkaSettings()
        )


def test_denied_topic_is_not_reported_as_missing(cluster: MockCluster) -> None:
    cluster.make_topic("clicks")
    cluster.reject_topic("clicks", NOT_AUTHORIZED)
    with pytest.raises(
        SourceError, match=r"the broker denies access to the topic: .*authorization failed"
    ):
        source(cluster, "clicks")


def test_invalid_certificate_file_gives_a_one_line_error(cluster: MockCluster) -> None:
    settings = {"security.protocol": "ssl", "ssl.ca.location": __file__}
    with pytest.raises(SourceSpecError, match="check tls, sasl and settings"):
        KafkaTopicSource(KafkaTopic(cluster.servers, "clicks", settings), KafkaSettings())


def test_unreadable_topic_is_not_reported_as_idle(cluster: MockCluster) -> None:
    """Nor is a quiet one called unreadable, though nothing comes after its brokers are back."""
    cluster.make_topic("clicks")
    read = source(cluster, "clicks")
    reader = Reader(read, "clicks/0")

    def look() -> str | None:
        assert reader.take().is_idle_marker
        read.wait(0.05)
        return read.unreadable_reason()

    assert look() is None
    for broker in cluster.brokers:
        cluster.stop(broker)
    until(lambda: look() == f"no Kafka broker responds at {cluster.servers}")
    for broker in cluster.brokers:
        cluster.start(broker)
    until(lambda: look() is None)


def test_a_response_that_is_read_late_does_not_hide_a_later_outage(monkeypatch) -> None:
    clock, response = ManualClock(), Future()
    identity = TopicIdentity(KafkaTopic("127.0.0.1:1", "clicks"), clock)
    monkeypatch.setattr(identity, "_request_topic_description", lambda: response)
    clock.advance_s(5.0)
    identity.check_topic_id()
    response.set_result(SimpleNamespace(topic_id="a"))
    responded_s = clock.monotonic_s()
    clock.advance_s(0.5)
    identity.check_topic_id()
    assert identity.responded_s == responded_s
