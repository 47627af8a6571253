"""A topic is read from where a job stands, whatever the broker, the messages and the topic do meanwhile."""

from __future__ import annotations

import itertools
import json
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.kafka.broker import broker, make_topic, produce
from tests.ports import free_port
from tests.worker.streams import UNTIMED
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.ingest.stream.events import EventChunk

pytestmark = pytest.mark.system

pytest.importorskip("confluent_kafka")
names = map("topic-{}".format, itertools.count())


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with broker() as address:
        yield address


def topic(servers: str, partitions: int = 1) -> str:
    name = next(names)
    make_topic(servers, name, partitions)
    return name


def numbered(first: int, last: int) -> list[bytes]:
    return [json.dumps({"id": number}).encode() for number in range(first, last)]


def source(servers: str, name: str, **view: object) -> KafkaTopicSource:
    wanted: Mapping[str, object] = {"columns": ("id",), "follow": False, **view}
    return KafkaTopicSource(KafkaTopic(servers, name), KafkaSettings(**wanted))  # type: ignore[arg-type]


def ids(chunks: Iterator[EventChunk]) -> list[object]:
    return [value for chunk in chunks for value in chunk.columns.column("id").to_pylist()]


def test_a_finished_topic_is_read_to_its_end_from_any_position(servers: str) -> None:
    name = topic(servers)
    produce(servers, name, numbered(0, 20_000))
    read = source(servers, name)
    assert read.partitions() == [f"{name}/0"]
    assert ids(read.read(f"{name}/0", 0)) == list(range(20_000))
    assert ids(read.read(f"{name}/0", 19_990)) == list(range(19_990, 20_000))


def test_followed_topic_stays_open_and_reports_that_it_is_idle(servers: str) -> None:
    name = topic(servers)
    produce(servers, name, numbered(0, 3))
    read = source(servers, name, follow=True)
    chunks = read.read(f"{name}/0", 0)
    assert next(chunks).columns.column("id").to_pylist() == [0, 1, 2]
    assert next(chunks).is_idle_marker
    produce(servers, name, numbered(3, 5))
    more: list[object] = []
    while len(more) < 2:
        read.wait(0.1)
        found = next(chunks)
        more += [] if found.is_idle_marker else ids(iter([found]))
    assert more == [3, 4]


def test_two_readers_of_one_partition_each_get_every_message(servers: str) -> None:
    """A partition has two readers while it moves between the workers of one process."""
    name = topic(servers)
    produce(servers, name, numbered(0, 2))
    shared = source(servers, name, follow=True)
    old, new = (shared.read(f"{name}/0", 0) for _ in range(2))

    def take(reader: Iterator[EventChunk]) -> list[object]:
        return ids(itertools.islice((chunk for chunk in reader if not chunk.is_idle_marker), 1))

    assert take(old) == take(new) == [0, 1]
    produce(servers, name, numbered(2, 4))
    assert take(old) == [2, 3]
    produce(servers, name, numbered(4, 6))
    assert take(new)[:2] == [2, 3]


def test_partitions_merge_into_one_stream_and_an_empty_one_does_not_block(servers: str) -> None:
    name = topic(servers, 3)
    produce(servers, name, numbered(0, 500), partition=0)
    produce(servers, name, numbered(500, 1_000), partition=2)
    read = source(servers, name, follow=True)
    polls = itertools.count()
    reader = StreamReader(
        read, UNTIMED, columns=("id",), batch_size=64, is_over=lambda: next(polls) > 50
    )
    found = [
        value
        for batch in reader.read(read.partitions(), ())
        for value in batch.columns.column("id").to_pylist()
    ]
    assert set(found) == set(range(1_000))
    assert len(found) == 1_000


@pytest.mark.parametrize("payload", ["json", "msgpack", "arrow"])
def test_payloads_of_all_kinds_give_the_same_records(servers: str, payload: str) -> None:
    name = topic(servers)
    records = [{"id": number, "user": {"name": f"u{number}"}} for number in range(10)]
    values: Sequence[bytes]
    if payload == "json":
        values = [json.dumps(record).encode() for record in records]
    elif payload == "msgpack":
        values = [msgspec.msgpack.encode(record) for record in records]
    else:
        values = [arrow(records[:3]), arrow(records[3:9]), arrow(records[9:])]
    values = [*values[:1], b"\xc1broken", *values[1:]]
    produce(servers, name, values, key=b"k", headers=[("trace", b"t1")])
    columns = ("id", "user.name", "kafka.key", "kafka.headers.trace")
    read = source(servers, name, payload=payload, columns=columns)
    chunks = list(read.read(f"{name}/0", 0))
    rows = [row for chunk in chunks for row in chunk.columns.to_pylist()]
    assert rows == [
        {
            "id": number,
            "user.name": f"u{number}",
            "kafka.key": "k",
            "kafka.headers.trace": "t1",
        }
        for number in range(10)
    ]
    assert sum(len(chunk.rejected) for chunk in chunks) == 1
    # From any record on, the rest comes.
    offsets = np.concatenate([chunk.offsets for chunk in chunks])
    for place in range(10):
        assert ids(read.read(f"{name}/0", int(offsets[place]))) == list(range(place, 10))


def arrow(records: Sequence[Mapping[str, object]]) -> bytes:
    batch = pa.RecordBatch.from_pylist(list(records))
    out = pa.BufferOutputStream()
    with pa.ipc.new_stream(out, batch.schema) as stream:
        stream.write_batch(batch)
    return bytes(out.getvalue())


def test_unresponsive_broker_is_an_error_at_startup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("trilith.ingest.kafka.source._CALL_TIMEOUT_S", 0.5)
    with pytest.raises(SourceError, match="no broker responds"):
        source(f"127.0.0.1:{free_port()}", "clicks")


def test_columns_are_inferred_from_the_oldest_messages(servers: str) -> None:
    name = topic(servers, 2)
    produce(servers, name, [b'{"a": 1, "b": {"c": 2}}'], partition=1)
    assert source(servers, name).known_columns() == ["a", "b.c"]
