"""A sink writes in transactions: what a killed one had on the way never counts beside what the next one sends."""

from __future__ import annotations

import json
from functools import cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from tests.ingest.kafka.aborts import hide_aborted_messages
from tests.ingest.kafka.broker import CALL_TIMEOUT_S, broker, make_topic, open_transaction, produce
from tests.ingest.kafka.mock_cluster import FETCH, MockCluster, mock_cluster
from trilith.ingest.errors import SinkError
from trilith.ingest.kafka import sink as kafka_sink
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.sink import KafkaSink
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.system

confluent_kafka = pytest.importorskip("confluent_kafka")
PRODUCE, FIND_COORDINATOR, INIT_PRODUCER_ID = 0, 10, 22
TOO_LARGE, NOT_COORDINATOR, NOT_AUTHORIZED = 10, 15, 53


@pytest.fixture
def cluster() -> Iterator[MockCluster]:
    with mock_cluster() as made:
        made.make_topic("examples")
        yield made


def records(first: int, last: int, text: str = "") -> pa.RecordBatch:
    return pa.record_batch({"id": list(range(first, last)), "text": [text] * (last - first)})


def ids(servers: str) -> list[int]:
    read = KafkaTopicSource(
        KafkaTopic(servers, "examples"), KafkaSettings(columns=("id",), follow=False)
    )
    chunks = list(read.read("examples/0", 0))
    return [row["id"] for chunk in chunks for row in chunk.columns.to_pylist()]


class Forgetful:
    """A producer whose errors get lost on their way out of the library, as a fatal one does now and then."""

    def __init__(self, producer) -> None:
        self._producer = producer

    def __getattr__(self, name: str):
        found = getattr(self._producer, name)

        def call(*arguments):
            try:
                return found(*arguments)
            except confluent_kafka.KafkaException, SystemError:
                raise SystemError("returned NULL without setting an exception") from None

        return call if name in ("flush", "commit_transaction") else found


@pytest.mark.parametrize("loses_errors", [False, True])
def test_replaced_sink_can_no_longer_write(loses_errors: bool) -> None:
    with broker() as servers:
        make_topic(servers, "examples", 1)
        topic = KafkaTopic(servers, "examples")
        old = KafkaSink(topic, "joiner")
        old.append(records(0, 3), 1)
        new = KafkaSink(topic, "joiner")
        if loses_errors:
            old._producer = Forgetful(old._producer)
        with pytest.raises(SinkError, match="fenced by a newer instance"):
            old.append(records(3, 6), 2)
        new.append(records(3, 6), 2)
        assert ids(servers) == list(range(6))
        # Whoever was refused sees what is there, and goes on from that.
        old.append(records(3, 6), 2)
        old.append(records(6, 7), 3)
        assert ids(servers) == list(range(7))


@pytest.mark.parametrize(
    ("request_", "codes"),
    [(INIT_PRODUCER_ID, [NOT_AUTHORIZED]), (FIND_COORDINATOR, [NOT_COORDINATOR] * 100)],
)
@pytest.mark.parametrize("settings", [{}, {"enable.idempotence": "false"}])
def test_broker_without_transactions_is_rejected(
    cluster: MockCluster,
    monkeypatch: pytest.MonkeyPatch,
    request_: int,
    codes: list[int],
    settings: dict[str, str],
) -> None:
    monkeypatch.setattr(kafka_sink, "_CALL_TIMEOUT_S", 1.5)
    cluster.respond(request_, codes)
    with pytest.raises(SinkError, match=r"transactions are unavailable.*leave join\.kafka out"):
        KafkaSink(KafkaTopic(cluster.servers, "examples", settings), "joiner")


class SlowCoordinator:
    """Times out init_transactions of all sinks while is_away. commits: the number of transactions committed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_away, self.commits = False, 0
        coordinator = self

        class Producer(confluent_kafka.Producer):
            def init_transactions(self, timeout_s: float) -> None:
                if coordinator.is_away:
                    code = confluent_kafka.KafkaError._TIMED_OUT
                    error = confluent_kafka.KafkaError(code, "timed out", retriable=True)
                    raise confluent_kafka.KafkaException(error)
                super().init_transactions(timeout_s)

            def commit_transaction(self, timeout_s: float) -> None:
                super().commit_transaction(timeout_s)
                coordinator.commits += 1

        monkeypatch.setattr(kafka_sink, "make_client", lambda _, settings: Producer(settings))


def test_a_timeout_does_not_turn_transactions_off(
    cluster: MockCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator = SlowCoordinator(monkeypatch)
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples"), "joiner")
    coordinator.is_away = True
    # The sink opens a new client after this error.
    cluster.respond(PRODUCE, [TOO_LARGE])
    with pytest.raises(SinkError, match="timed out"):
        sink.append(records(0, 1), 1)
    coordinator.is_away = False
    sink.append(records(0, 1), 1)
    assert (coordinator.commits, ids(cluster.servers)) == (1, [0])


def test_restarted_sink_finds_its_append_behind_another_producers_transaction(monkeypatch) -> None:
    with broker() as servers:
        make_topic(servers, "examples", 1)
        topic = KafkaTopic(servers, "examples")
        sink = KafkaSink(topic, "joiner")
        other = open_transaction(servers, "examples", b'{"id": -1}')
        sink.append(records(0, 3), 1)

        # The transaction ends only once the new sink waits for it.
        waiting = SimpleNamespace(wait=lambda _: commit_once())
        commit_once = cache(lambda: other.commit_transaction(CALL_TIMEOUT_S))
        monkeypatch.setattr(kafka_sink, "threading", SimpleNamespace(Event=lambda: waiting))
        KafkaSink(topic, "joiner").append(records(0, 3), 1)
        commit_once()
        assert ids(servers) == [-1, 0, 1, 2]


@pytest.mark.parametrize("situation", ["whole", "followed by others", "partly expired"])
def test_restarted_sink_finds_its_last_sequence_number_after_a_large_append(
    cluster: MockCluster, monkeypatch: pytest.MonkeyPatch, situation: str
) -> None:
    monkeypatch.setattr(kafka_sink, "_FIRST_STEP", 8)
    topic = KafkaTopic(cluster.servers, "examples")
    sink = KafkaSink(topic, "joiner")
    sink.append(records(0, 5), 1)
    sink.append(records(5, 60), 2)
    if situation == "followed by others":
        produce(cluster.servers, "examples", [b'{"id": -1}'] * 50)
    elif situation == "partly expired":
        cluster.delete_before("examples", 0, 30)
    assert KafkaSink(topic, "joiner").last_sequence == 2


def test_a_topic_that_rejects_every_record_loses_none(cluster, monkeypatch):
    hide_aborted_messages(monkeypatch)
    monkeypatch.setattr(kafka_sink, "_MOST_INVALID", 2)
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples", {"linger.ms": "50"}), "joiner")
    cluster.respond(PRODUCE, [confluent_kafka.KafkaError.INVALID_RECORD] * 3)
    with pytest.raises(SinkError, match="compaction"):
        sink.append(records(0, 5), 1)
    assert sink.append(records(0, 5), 1) == 0
    assert ids(cluster.servers) == list(range(5))


def test_records_of_a_batch_that_is_too_large_are_sent_one_by_one(cluster: MockCluster) -> None:
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples"), "joiner")
    cluster.respond(PRODUCE, [TOO_LARGE])
    sink.append(records(0, 5), 1)
    sink.append(records(5, 9), 2)
    # The broker of this test keeps what was in the transaction that came to nothing.
    assert sorted(set(ids(cluster.servers))) == list(range(9))
    assert sink.last_sequence == 2


def test_oversized_record_is_dropped_and_reported(
    cluster: MockCluster, caplog: pytest.LogCaptureFixture
) -> None:
    topic = KafkaTopic(cluster.servers, "examples")
    sink = KafkaSink(topic, "joiner")
    large = pa.record_batch({"id": [0, 1, 2], "text": ["", "x" * 2_000_000, ""]})
    sink.append(large, 1)
    assert "dropped 1 records that exceed the message size limit" in caplog.text
    sink.append(records(3, 5), 2)
    assert ids(cluster.servers) == [0, 2, 3, 4]


@pytest.mark.parametrize(
    ("code", "settings"),
    [
        (TOO_LARGE, {}),
        (87, {}),
        (18, {"batch.num.messages": "50", "queue.buffering.max.messages": "100"}),
    ],
)
def test_only_the_record_that_the_broker_rejects_is_dropped(cluster, monkeypatch, code, settings):
    hide_aborted_messages(monkeypatch)
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples", settings), "joiner")
    take_over, rejections = sink.take_over, [[], [], [code]]

    def reject_again() -> None:
        take_over()
        cluster.respond(PRODUCE, rejections.pop())

    monkeypatch.setattr(sink, "take_over", reject_again)
    cluster.respond(PRODUCE, [code])
    sink.append(records(0, 200), 1)
    assert (ids(cluster.servers), sink.too_large) == (list(range(1, 200)), 1)
    assert sink.last_sequence == 1


@pytest.fixture
def producer_settings(monkeypatch) -> list[dict[str, Any]]:
    """The settings of each producer that a sink has created."""
    created = []
    make_client = kafka_sink.make_client

    def record_settings(kind, settings):
        created.append({name: value for name, value in settings.items() if name != "error_cb"})
        return make_client(kind, settings)

    monkeypatch.setattr(kafka_sink, "make_client", record_settings)
    return created


def test_batching_resumes_after_an_oversized_record(cluster, monkeypatch, producer_settings):
    hide_aborted_messages(monkeypatch)
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples"), "joiner")
    cluster.respond(PRODUCE, [TOO_LARGE, TOO_LARGE])
    assert sink.append(records(0, 1), 1) == 1
    assert sink.append(records(1, 9), 2) == 0

    first, single, *_, last = producer_settings
    assert single["batch.num.messages"] == 1
    assert last == first
    assert ids(cluster.servers) == list(range(1, 9))


def test_batches_shrink_if_the_topic_accepts_each_of_their_records(cluster, producer_settings):
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples", {"batch.size": "12000"}), "joiner")
    for sequence, batch_bytes in enumerate([6_000, 4_096], 1):
        cluster.respond(PRODUCE, [TOO_LARGE])
        assert sink.append(records(sequence, sequence + 1), sequence) == 0
        assert producer_settings[-1] == producer_settings[0] | {"batch.size": batch_bytes}


def test_a_committed_append_succeeds_although_batching_cannot_resume(cluster, monkeypatch):
    hide_aborted_messages(monkeypatch)
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples"), "joiner")
    take_over = sink.take_over
    rejections = [[], [NOT_AUTHORIZED], []]

    def fail_the_second_time() -> None:
        cluster.respond(INIT_PRODUCER_ID, rejections.pop())
        take_over()

    monkeypatch.setattr(sink, "take_over", fail_the_second_time)
    cluster.respond(PRODUCE, [TOO_LARGE])
    sink.append(records(0, 1), 1)
    sink.append(records(1, 3), 2)
    assert (ids(cluster.servers), rejections) == ([0, 1, 2], [])


def test_an_error_of_the_whole_topic_is_reported_and_drops_nothing(cluster, monkeypatch):
    hide_aborted_messages(monkeypatch)
    topic = KafkaTopic(cluster.servers, "examples", {"batch.num.messages": "10"})
    sink = KafkaSink(topic, "joiner")
    cluster.respond(PRODUCE, [confluent_kafka.KafkaError.TOPIC_AUTHORIZATION_FAILED])
    with pytest.raises(SinkError, match="authorization failed"):
        sink.append(records(0, 200), 1)
    sink.append(records(0, 200), 1)
    assert ids(cluster.servers) == list(range(200))


def test_a_slow_append_may_use_the_time_of_its_transaction(cluster, monkeypatch):
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples"), "joiner")
    monkeypatch.setattr(kafka_sink, "_CALL_TIMEOUT_S", 0.01)
    cluster.delay(cluster.brokers[0], 150)
    sink.append(records(0, 3), 1)
    cluster.delay(cluster.brokers[0], 0)
    assert ids(cluster.servers) == [0, 1, 2]


@pytest.mark.parametrize(
    ("settings", "timeout_s"),
    [
        ({"delivery.timeout.ms": "120000"}, 120),
        ({"socket.timeout.ms": "90000", "message.timeout.ms": "0"}, 90),
        ({"message.timeout.ms": "2147483647"}, 900),
        ({"delivery.timeout.ms": "120000", "transaction.timeout.ms": "70000"}, 70),
        ({"enable.idempotence": "false", "acks": "1", "retries": "0", "max.in.flight": "9"}, 60),
    ],
)
def test_valid_settings_keep_transactions(cluster, monkeypatch, caplog, settings, timeout_s):
    coordinator = SlowCoordinator(monkeypatch)
    sink = KafkaSink(KafkaTopic(cluster.servers, "examples", settings), "joiner")
    sink.append(records(0, 1), 1)
    assert (coordinator.commits, sink._timeout_s) == (1, timeout_s)
    assert (f"override the settings {', '.join(settings)}" in caplog.text) == ("acks" in settings)


def test_sink_starts_while_messages_are_being_deleted(cluster: MockCluster) -> None:
    produce(cluster.servers, "examples", [json.dumps({"id": 0}).encode()] * 20)
    cluster.respond(FETCH, [1, 1])
    cluster.delete_before("examples", 0, 10)
    topic: Any = KafkaTopic(cluster.servers, "examples")
    assert KafkaSink(topic, "joiner").last_sequence == 0


class CrashError(Exception):
    """The process ends here."""


class MortalSink(KafkaSink):
    """Ends before a record of the next append is sent, once the broker has those before it, or after the last one."""

    dies_at = -1

    def _produce(self, value: bytes, number: bytes) -> None:
        if int.from_bytes(number[8:12], "little") == self.dies_at:
            self._producer.flush(CALL_TIMEOUT_S)
            raise CrashError
        super()._produce(value, number)

    def append(self, records: pa.RecordBatch, sequence: int) -> int:
        dropped = super().append(records, sequence)
        if records.num_rows == self.dies_at:
            raise CrashError
        return dropped


def test_crash_anywhere_in_an_append_loses_and_duplicates_nothing() -> None:
    with broker() as servers:
        make_topic(servers, "examples", 1)
        topic = KafkaTopic(servers, "examples")
        for sequence, dies_at in enumerate(range(5), 1):
            # As a joiner does: what its store has is sent, and sent again after a crash.
            part = records(4 * sequence, 4 * sequence + 4)
            mortal = MortalSink(topic, "joiner")
            assert mortal.last_sequence == sequence - 1
            mortal.dies_at = dies_at
            with pytest.raises(CrashError):
                mortal.append(part, sequence)
            KafkaSink(topic, "joiner").append(part, sequence)
        assert ids(servers) == list(range(4, 24))
