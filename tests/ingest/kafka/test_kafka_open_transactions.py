"""A partition behind another application's open transaction is neither idle nor at its end."""

import json
import logging

import pytest

from tests.conditions import until
from tests.ingest.kafka.broker import CALL_TIMEOUT_S, broker, make_topic, open_transaction, produce
from tests.ingest.kafka.mock_cluster import mock_cluster
from trilith.base.clock import ManualClock
from trilith.cluster.status_page.learning_health import _joiner_problems
from trilith.ingest.errors import SourceError
from trilith.ingest.joiner.inputs import JoinInputs
from trilith.ingest.joiner.status import JoinStatus
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

confluent_kafka = pytest.importorskip("confluent_kafka")
pytestmark = pytest.mark.system
S = 1_000_000
FIND_COORDINATOR = 10


def at(time_s):
    return json.dumps({"event_ts_us": time_s * S}).encode()


def open_source(servers, topic, clock=None, **view):
    settings = KafkaSettings(columns=("event_ts_us",), **view)
    return KafkaTopicSource(KafkaTopic(servers, topic), settings, clock)


def times_s(chunks):
    return [row["event_ts_us"] // S for chunk in chunks for row in chunk.columns.to_pylist()]


@pytest.fixture
def servers():
    with broker() as address:
        for name in ("views", "clicks"):
            make_topic(address, name, 1)
            produce(address, name, [at(100)])
        yield address


def test_open_transaction_closes_no_window_and_is_reported(servers):
    other = open_transaction(servers, "clicks", at(101))
    produce(servers, "clicks", [at(150), at(200)])
    produce(servers, "views", [at(200)])
    clock = ManualClock(1_000 * S)
    sources = {name: open_source(servers, name, clock, vouch=True) for name in ("views", "clicks")}
    inputs = JoinInputs(
        sources, {}, clock, newest_us=0, lateness_us=0, idle_s=2.0, max_ahead_us=10_000 * S
    )
    partitions = inputs._partitions.values()

    def have_responded():
        inputs.take(0.01)
        return all(partition.responded_s == clock.monotonic_s() for partition in partitions)

    try:
        until(lambda: have_responded() and all(part.newest_us >= 100 * S for part in partitions))
        for _ in range(14):
            clock.advance_s(1.0)
            until(have_responded)
        assert (inputs.newest_us, inputs.watermark_us()) == (200 * S, 100 * S)

        [problem] = _joiner_problems(JoinStatus(waits_for=sources["clicks"].unreadable_reason()))
        assert "clicks/0 at offset 1 waits for a producer's open transaction" in problem.text

        other.commit_transaction(CALL_TIMEOUT_S)
        until(lambda: have_responded() and inputs.watermark_us() == 200 * S)
        assert sources["clicks"].unreadable_reason() is None
    finally:
        inputs.close()


def test_finite_read_waits_for_an_open_transaction_but_a_preview_does_not(servers, monkeypatch):
    make_topic(servers, "blocked", 1)
    other = open_transaction(servers, "blocked", at(1))
    produce(servers, "blocked", [at(2)])
    source = open_source(servers, "blocked", follow=False)
    assert source.known_columns() == []

    def commit(*_):
        monkeypatch.undo()
        other.commit_transaction(CALL_TIMEOUT_S)

    monkeypatch.setattr(source._transactions, "record", commit)
    assert times_s(source.read("blocked/0", 0)) == [1, 2]


def test_finite_read_fails_if_a_transaction_hangs(servers, monkeypatch):
    other = open_transaction(servers, "clicks", at(101))
    clock = ManualClock(1_000 * S)
    source = open_source(servers, "clicks", clock, follow=False)
    monkeypatch.setattr(source._consumer, "wait", lambda _: clock.advance_s(100.0))
    with pytest.raises(
        SourceError, match="a transaction has blocked clicks/0 at offset 1 for 16 min"
    ):
        list(source.read("clicks/0", 0))
    other.abort_transaction(CALL_TIMEOUT_S)


def test_reader_needs_no_access_to_its_consumer_group(caplog):
    assert (
        KafkaTopic("", "examples").consumer_settings()["group.id"].startswith("trilith-examples-")
    )
    with mock_cluster() as cluster:
        cluster.make_topic("clicks")
        produce(cluster.servers, "clicks", [at(1)])
        denied = confluent_kafka.KafkaError.GROUP_AUTHORIZATION_FAILED
        cluster.respond(FIND_COORDINATOR, [denied] * 100)
        source = open_source(cluster.servers, "clicks")
        handle_error = source._consumer._handle_error
        codes = []

        def record_code(error, *rest):
            codes.append(error.code())
            handle_error(error, *rest)

        source._consumer._handle_error = record_code
        chunks = source.read("clicks/0", 0)
        with caplog.at_level(logging.WARNING):
            until(lambda: next(chunks) and denied in codes)
        assert "uthoriz" not in caplog.text
