"""What messages hold beside records: nothing, the ids of schemas, and no time."""

from __future__ import annotations

import random
import struct
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import MockCluster, mock_cluster
from tests.ingest.sources.tf_examples import encode
from trilith.base.errors import PartlyWrittenError
from trilith.ingest.arrow import serialize
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.producer import TopicProducer
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.kafka.payload import PayloadFormat
    from trilith.ingest.stream.events import EventChunk

pytestmark = pytest.mark.system

PRODUCE, TOO_LARGE = 0, 10
confluent = struct.pack(">bI", 0, 17)
apicurio = struct.pack(">bQ", 0, 17)
glue = b"\x03\x00" + bytes(range(16))
# An Avro record, and a message of Protobuf behind the number of its type.
avro, protobuf = confluent + b"\x04u1\x02", confluent + b"\x00\x0a\x02u1"


@pytest.fixture(scope="module")
def cluster() -> Iterator[MockCluster]:
    with mock_cluster() as made:
        yield made


def read(
    cluster: MockCluster, topic: str, values: Sequence[bytes | None], **view: Any
) -> list[EventChunk]:
    cluster.make_topic(topic)
    produce(cluster.servers, topic, values)
    wanted: dict[str, Any] = {"columns": ("id",), "follow": False, **view}
    source = KafkaTopicSource(KafkaTopic(cluster.servers, topic), KafkaSettings(**wanted))
    return list(source.read(f"{topic}/0", 0))


def ids(chunks: Sequence[EventChunk]) -> list[object]:
    return [row["id"] for chunk in chunks for row in chunk.columns.to_pylist()]


def test_tombstones_are_skipped_and_not_counted_as_corrupt(cluster: MockCluster) -> None:
    values = [None, b'{"id": 1}', None, b'{"id": 3}', b"", None]
    chunks = read(cluster, "compacted", values, columns=("id", "kafka.timestamp_ms"))
    assert ids(chunks) == [1, 3]
    assert [at for chunk in chunks for at in chunk.offsets.tolist()] == [1, 3]
    assert [record.offset for chunk in chunks for record in chunk.rejected] == [4]
    assert sum(chunk.skipped for chunk in chunks) == 3
    assert chunks[-1].span.end == 6


def test_topic_may_contain_only_tombstones(cluster: MockCluster) -> None:
    [chunk] = read(cluster, "deleted", [None] * 3)
    assert (chunk.span.end, chunk.skipped, len(chunk.offsets)) == (3, 3, 0)


@pytest.mark.parametrize("payload", ["msgpack", "arrow", "tf_example"])
def test_tombstone_is_valid_in_every_payload_format(cluster: MockCluster, payload: str) -> None:
    chunks = read(cluster, f"deleted-{payload}", [None] * 3, payload=payload)
    assert not [record for chunk in chunks for record in chunk.rejected]
    assert sum(chunk.skipped for chunk in chunks) == chunks[-1].span.end


def test_tf_examples_need_no_registry(cluster: MockCluster) -> None:
    values = [encode({"id": -1, "tags": ["a", "b"]}), None, b'{"id": 2}', encode({"id": 3})]
    columns = ("id", "kafka.timestamp_ms")
    chunks = read(cluster, "tf", values, payload="tf_example", columns=columns)
    assert ids(chunks) == [-1, 3]
    assert {tuple(chunk.columns.schema.names) for chunk in chunks} == {columns}
    assert [record.offset for chunk in chunks for record in chunk.rejected] == [2]
    source = KafkaTopicSource(KafkaTopic(cluster.servers, "tf"), KafkaSettings("tf_example"))
    assert source.known_columns() == ["id", "tags"]


def test_arrow_messages_of_changing_schemas_give_the_selected_columns(cluster: MockCluster) -> None:
    required = pa.schema([pa.field("id", pa.int64(), nullable=False)], metadata={"by": "pandas"})
    messages = [
        pa.record_batch({"other": [0.5], "user.name": ["a"], "id": [0]}),
        pa.record_batch({"other": [0.5], "user.name": ["b"], "id": [1]}),
        pa.record_batch({"id": [2], "user.name": ["c"], "other": [0.5]}),
        pa.record_batch({"id": [3], "user": [{"name": "d"}]}),
        pa.record_batch({"id": [4], "user.name": pa.array(["e"], pa.string_view())}),
        pa.record_batch([[5]], schema=required),
        pa.record_batch([[-1], [6]], names=["id", "id"]),
        pa.record_batch({"other": [0.5]}),
        pa.record_batch({"other": [0.5], "user.name": ["f"], "id": [8]}),
    ]
    columns = ("absent", "id", "missing", "user.name")
    chunks = read(cluster, "schemas", [*map(serialize, messages)], payload="arrow", columns=columns)
    assert {tuple(chunk.columns.schema.names) for chunk in chunks} == {columns}
    rows = [row for chunk in chunks for row in chunk.columns.to_pylist()]
    assert ids(chunks) == [0, 1, 2, 3, 4, 5, 6, None, 8]
    assert [row["user.name"] for row in rows] == [*"abcde", None, None, None, "f"]
    assert {row[name] for row in rows for name in ("absent", "missing")} == {None}


@pytest.mark.parametrize("head", [confluent, apicurio, glue], ids=["confluent", "apicurio", "glue"])
@pytest.mark.parametrize("is_mixed", [False, True])
def test_json_prefixed_with_a_schema_id_is_read(
    cluster: MockCluster, head: bytes, *, is_mixed: bool
) -> None:
    heads = [b"" if is_mixed and at % 2 == 0 else head for at in range(6)]
    values = [head + b'{"id": %d}' % at for at, head in enumerate(heads)]
    chunks = read(cluster, f"registry-{head.hex()}-{is_mixed}", values)
    assert ids(chunks) == list(range(6))
    assert not [record for chunk in chunks for record in chunk.rejected]


def test_rejection_reason_identifies_avro_and_protobuf_messages(cluster: MockCluster) -> None:
    chunks = read(
        cluster, "binary", [avro, b'{"id": 1}', protobuf, b"{broken", confluent + b"{bad"]
    )
    reasons = {record.offset: record.reason for chunk in chunks for record in chunk.rejected}
    assert ids(chunks) == [1]
    assert reasons.keys() == {0, 2, 3, 4}
    assert "Avro or Protobuf" in reasons[0]
    assert reasons[0] == reasons[2]
    assert reasons[3] == reasons[4] == "not JSON"


def test_message_without_a_timestamp_has_no_event_time(cluster: MockCluster) -> None:
    cluster.make_topic("timed")
    for timestamp in (-1, 5):
        produce(cluster.servers, "timed", [b'{"id": 1}'], timestamp=timestamp)
    view = KafkaSettings(columns=("kafka.timestamp_ms",), follow=False)
    source = KafkaTopicSource(KafkaTopic(cluster.servers, "timed"), view)
    rows = [row for chunk in source.read("timed/0", 0) for row in chunk.columns.to_pylist()]
    assert [row["kafka.timestamp_ms"] for row in rows] == [None, 5]


@pytest.mark.parametrize("payload", ["json", "msgpack", "arrow"])
def test_oversized_batch_is_split_and_an_oversized_record_is_dropped(
    cluster: MockCluster, payload: PayloadFormat
) -> None:
    name = f"large-{payload}"
    cluster.make_topic(name)
    producer = TopicProducer(KafkaTopic(cluster.servers, name), payload)
    # Random, so that nothing becomes small by compression.
    texts = [random.Random(at).randbytes(40_000).hex() for at in range(40)]  # noqa: S311
    texts[7] *= 20
    with pytest.raises(PartlyWrittenError, match=r"rejected 1 records .*too large"):
        producer.append(pa.record_batch({"id": list(range(40)), "text": texts}))
    # The broker may refuse what the client holds for small enough.
    cluster.respond(PRODUCE, [TOO_LARGE])
    producer.append(pa.record_batch({"id": [40, 41, 42], "text": ["", "", ""]}))
    view = KafkaSettings(payload=payload, columns=("id",), follow=False)
    source = KafkaTopicSource(KafkaTopic(cluster.servers, name), view)
    found = ids([chunk for part in source.partitions() for chunk in source.read(part, 0)])
    assert sorted(map(str, found)) == sorted(map(str, {*range(43)} - {7}))
