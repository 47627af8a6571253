"""A registry that is away, slow or refuses: no message is lost by it, and nobody waits for ever."""

from __future__ import annotations

import sys
import time
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from tests.ingest.kafka.broker import CALL_TIMEOUT_S, produce
from tests.ingest.kafka.mock_cluster import MockCluster, mock_cluster
from tests.ingest.kafka.registry import (
    LONG_AGO_MS,
    FakeRegistry,
    avro_record,
    compile_protos,
    fake_registry,
)
from tests.ports import refusing_address
from trilith.base.clock import ManualClock
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.registry import Registry
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.ingest.stream.events import EventChunk

pytestmark = pytest.mark.system

_TOPICS = count()
AWAY = (503, {"error_code": 50301, "message": "away"})
FORBIDDEN = (403, {"error_code": 40301, "message": "denied"})


class HastyClock(ManualClock):
    """A second passes whenever somebody looks."""

    def monotonic_s(self) -> float:
        self.advance_s(1)
        return super().monotonic_s()


@pytest.fixture(scope="module")
def cluster() -> Iterator[MockCluster]:
    with mock_cluster() as made:
        yield made


@pytest.fixture
def registry() -> Iterator[FakeRegistry]:
    with fake_registry() as made:
        yield made


def open_source(
    cluster: MockCluster,
    url: str,
    values: Sequence[bytes],
    clock: ManualClock | None = None,
    payload: Any = "avro",
    *,
    follow: bool = False,
) -> tuple[KafkaTopicSource, Iterator[EventChunk]]:
    name = f"topic-{next(_TOPICS)}"
    cluster.make_topic(name)
    produce(cluster.servers, name, values, timestamp=LONG_AGO_MS)
    view = KafkaSettings(payload, ("id",), follow=follow, registry=Registry(url))
    source = KafkaTopicSource(KafkaTopic(cluster.servers, name), view, clock)
    return source, source.read(f"{name}/0", 0)


def until(
    source: KafkaTopicSource,
    chunks: Iterator[EventChunk],
    is_so: Callable[[list[EventChunk]], object],
) -> list[EventChunk]:
    """What a live source yields until something is so."""
    found: list[EventChunk] = []
    until_s = time.monotonic() + CALL_TIMEOUT_S
    while not is_so(found):
        assert time.monotonic() < until_s
        found.append(next(chunks))
        source.wait(0.01)
    return found


def ids(chunks: Sequence[EventChunk]) -> list[int]:
    assert not [rejected for chunk in chunks for rejected in chunk.rejected]
    return [row["id"] for chunk in chunks for row in chunk.columns.to_pylist()]


@pytest.mark.parametrize(
    ("response", "reported"),
    [(AWAY, "temporarily unavailable"), (FORBIDDEN, "denies access"), (None, "nothing for")],
)
def test_live_messages_wait_for_the_registry_and_none_is_lost(
    cluster: MockCluster,
    registry: FakeRegistry,
    caplog: pytest.LogCaptureFixture,
    response: Any,
    reported: str,
) -> None:
    write = registry.avro(avro_record("V", id="int"))
    values = [b'{"id": 0}', write({"id": 1}), b'{"id": 2}', write({"id": 3})]
    clock = ManualClock()
    source, chunks = open_source(cluster, registry.url, values, clock, follow=True)
    registry.response = response
    if response is None:
        registry.is_open.clear()
    before = until(source, chunks, lambda _: "/schemas/ids/1" in registry.requested)
    if response is None:
        clock.advance_s(31)
    before += until(source, chunks, lambda found: found and source.unreadable_reason())
    assert ids(before) == [0]
    assert before[-1].is_silent
    assert reported in str(source.unreadable_reason())
    assert "Reading is paused" in caplog.text
    registry.response = None
    registry.is_open.set()
    clock.advance_s(1)
    assert ids(until(source, chunks, lambda found: len(ids(found)) == 3)) == [1, 2, 3]
    assert source.unreadable_reason() is None


@pytest.mark.parametrize(
    ("response", "reported"),
    [
        (AWAY, r"(temporarily unavailable|does not respond)"),
        (FORBIDDEN, r"denies access .* source\.registry\.username"),
        ((404, b"<h1>Not found</h1>"), r"returned HTTP 404; check source\.registry\.url"),
        ((200, b"<h1>Log in</h1>"), r"returned a response that is not from a schema registry"),
        ((200, {}), r"returned no schema text"),
    ],
)
def test_finite_stream_fails_at_the_first_message_with_no_available_schema(
    cluster: MockCluster, registry: FakeRegistry, response: Any, reported: str
) -> None:
    values = [b'{"id": 0}', registry.avro(avro_record("V", id="int"))({"id": 1})]
    _, chunks = open_source(
        cluster, registry.url, values, HastyClock() if response is AWAY else ManualClock()
    )
    registry.response = response
    found: list[EventChunk] = []
    with pytest.raises(SourceError, match=f"at record 1: the schema registry at .* {reported}"):
        found.extend(chunks)
    assert ids(found) == [0]


def test_unreachable_registry_is_an_error_at_startup(cluster: MockCluster) -> None:
    pytest.importorskip("fastavro")
    with pytest.raises(SourceError, match=r"does not respond \(.*\); check source\.registry"):
        open_source(cluster, f"http://{refusing_address()}", [])


@pytest.mark.parametrize("is_registered", [True, False])
def test_unknown_schema_lookup_is_retried_for_a_recent_message(
    cluster: MockCluster, registry: FakeRegistry, *, is_registered: bool
) -> None:
    message = registry.avro(avro_record("V", id="int"))({"id": 1})
    schemas, registry.schemas = registry.schemas, {}
    clock = ManualClock(LONG_AGO_MS * 1_000)
    source, chunks = open_source(cluster, registry.url, [message] * 3, clock, follow=True)
    waited = until(source, chunks, lambda _: registry.requested.count("/schemas/ids/1") >= 2)
    assert all(chunk.is_idle_marker for chunk in waited)
    if is_registered:
        registry.schemas = schemas
    clock.advance_s(2)
    found = until(source, chunks, lambda found: found and found[-1].span.end == 3)
    assert sum(len(chunk.offsets) for chunk in found) == (3 if is_registered else 0)
    assert sum(len(chunk.rejected) for chunk in found) == (0 if is_registered else 3)


def test_uncompiled_protobuf_or_missing_reference_is_a_registry_error(
    cluster: MockCluster, registry: FakeRegistry
) -> None:
    kinds = compile_protos(
        a='syntax = "proto3"; import "b.proto"; message A { B id = 1; }',
        b='syntax = "proto3"; message B {}',
    )
    message = registry.protobuf(kinds("A"))({})
    registry.compiles = False
    with pytest.raises(SourceError, match=r"as the text of a \.proto file"):
        list(open_source(cluster, registry.url, [message], payload="protobuf")[1])
    del registry.subjects["b.proto"]
    with pytest.raises(SourceError, match=r"refers to, such as version 1 of b\.proto"):
        list(open_source(cluster, registry.url, [message], payload="protobuf")[1])


@pytest.mark.parametrize(
    ("payload", "library"),
    [
        ("avro", "fastavro"),
        ("avro", "confluent_kafka.schema_registry"),
        ("protobuf", "google.type"),
    ],
)
def test_missing_library_error_names_the_extra_to_install(
    cluster: MockCluster, monkeypatch: pytest.MonkeyPatch, payload: str, library: str
) -> None:
    monkeypatch.setitem(sys.modules, library, None)
    monkeypatch.delitem(sys.modules, "trilith.ingest.kafka.avro", raising=False)
    with pytest.raises(SourceSpecError, match=r"install Trilith with the 'registry' extra"):
        open_source(cluster, f"http://{refusing_address()}", [], payload=payload)
