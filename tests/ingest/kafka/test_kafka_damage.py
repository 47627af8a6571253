"""Messages of Avro and Protobuf that are damaged or hostile: each costs itself, and little."""

from __future__ import annotations

import random
import struct
from typing import TYPE_CHECKING, Any

import pytest

from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import mock_cluster
from tests.ingest.kafka.registry import (
    avro_logical_type,
    avro_record,
    compile_protos,
    fake_registry,
)
from tests.ingest.kafka.schema_topics import (
    AVRO,
    EVERYTHING,
    NUMBERS,
    SHOP,
    USER,
    Topics,
    avro_header,
    reasons,
    rows,
    zigzag,
)
from tests.more import extra_cases
from tests.seeds import seed_of
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.registry import Registry
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def topics() -> Iterator[Topics]:
    with mock_cluster() as cluster, fake_registry() as registry:
        yield Topics(cluster, registry)


@pytest.fixture(scope="module")
def shop(topics: Topics) -> Any:
    return compile_protos(shop=SHOP, user=USER)


def test_invalid_message_is_rejected_alone_with_a_reason(topics: Topics, shop: Any) -> None:
    registry = topics.registry
    good = registry.avro(avro_record("Good", id="string"))({"id": "abc"})
    reported = {
        good[:-1]: "not Avro of the schema that it names",
        good + b"\0": "not Avro of the schema that it names",
        good[:-1] + b"\xff": "not Avro of the schema that it names",
        struct.pack(">bI", 0, 99_999): "the id of a schema that the registry does not know",
        good[5:]: "without the id of a schema, as Confluent's serializers write it",
        b"": "without the id of a schema, as Confluent's serializers write it",
        b"{broken": "not JSON",
        avro_header(registry, "long") + b"\2": "not a record of Avro",
        avro_header(registry, avro_record("Bad", id="Nowhere")): "of a schema that cannot be read",
        registry.protobuf(shop("shop.Click"))(
            {}
        ): "Protobuf, not Avro; that takes payload: protobuf",
    }
    chunks = topics.read("avro", [*reported, good], ["id"])
    assert list(reasons(chunks).values()) == list(reported.values())
    assert rows(chunks) == [{"id": "abc"}]


def test_declared_avro_lengths_and_depths_are_not_trusted(topics: Topics) -> None:
    def message(kind: Any, body: bytes) -> bytes:
        return avro_header(topics.registry, avro_record("Hostile", id=kind)) + body

    huge, doubling = zigzag(1 << 60), avro_record("D0", a="null", b="null")
    for level in range(1, 30):
        doubling = avro_record(f"D{level}", a=doubling, b=f"D{level - 1}")
    hostile = [
        *(message(kind, huge) for kind in ("string", "bytes", {"type": "map", "values": "null"})),
        *(
            message({"type": "array", "items": items}, huge)
            for items in ("null", "boolean", avro_record("Empty"))
        ),
        message("string", zigzag(-1) + b"abc"),
        message("long", b"\xff" * 100_000),
        message(["null", "Hostile"], b"\2" * 500_000 + b"\0"),
        message(
            avro_logical_type("bytes", "decimal", precision=9), zigzag(500_000) + b"\1" * 500_000
        ),
        message(doubling, b""),
    ]
    harmless = [
        message({"type": "array", "items": "null"}, b"\0"),
        message(["null", "Hostile"], b"\2" * 20 + b"\0"),
    ]
    chunks = topics.read("avro", hostile + harmless, ["id"])
    assert list(reasons(chunks)) == list(range(len(hostile)))
    assert len(rows(chunks)) == len(harmless)


def test_declared_protobuf_lengths_and_depths_are_not_trusted(topics: Topics, shop: Any) -> None:
    empty = topics.registry.protobuf(shop("shop.Tree"))({})

    def nested(depth: int) -> bytes:
        body = b""
        for _ in range(depth):
            body = b"\n" + bytes([len(body) & 0x7F | 0x80, len(body) >> 7]) + body
        return empty + body

    values = [empty + b"\n" + zigzag(1 << 29), nested(5_000), nested(50)]
    chunks = topics.read("protobuf", [*values, nested(20)], ["children.a"])
    assert list(reasons(chunks).values()) == [
        "not Protobuf of the schema that it names",
        "not Protobuf of the schema that it names",
        "Protobuf that is nested too deeply",
    ]
    assert len(rows(chunks)) == 1


@pytest.mark.more
def test_default_values_cannot_inflate_a_megabyte_to_gigabytes(topics: Topics, shop: Any) -> None:
    message = topics.registry.protobuf(shop("shop.Tree"))({}) + b"\n\0" * 400_000
    assert reasons(topics.read("protobuf", [message])) == {
        0: "a message of more than 1,000,000 values"
    }


def test_large_messages_get_small_chunks_and_oversized_ones_are_rejected(topics: Topics) -> None:
    write = topics.registry.avro(avro_record("Long", id="string"))
    name = f"topic-{next(NUMBERS)}"
    topics.cluster.make_topic(name)
    values = [write({"id": "x" * length}) for length in [300_000] * 8 + [400_001]]
    produce(topics.cluster.servers, name, values)
    registry = Registry(topics.registry.url, max_record_bytes=400_000)
    source = KafkaTopicSource(
        KafkaTopic(topics.cluster.servers, name),
        KafkaSettings("avro", follow=False, registry=registry),
    )
    chunks = list(source.read(f"{name}/0", 0))
    assert max(len(chunk.offsets) for chunk in chunks) <= 4
    assert (len(rows(chunks)), reasons(chunks)) == (8, {8: "longer than 400000 bytes"})


@pytest.mark.parametrize("messages", [300, *extra_cases([8_000])])
@pytest.mark.parametrize("payload", ["avro", "protobuf"])
def test_every_corrupted_or_truncated_message_is_parsed_or_rejected(
    topics: Topics, shop: Any, payload: str, messages: int
) -> None:
    if payload == "avro":
        write = topics.registry.avro(
            avro_record("All", **{name: case[0] for name, case in AVRO.items()})
        )
        good = write({name: case[1] for name, case in AVRO.items()})
    else:
        good = topics.registry.protobuf(shop("shop.Click"))(EVERYTHING)
    seed = seed_of()
    print("seed", seed)
    draw, values = random.Random(seed), []  # noqa: S311
    for _ in range(messages):
        damaged = bytearray(good)
        for _ in range(draw.randint(1, 3)):
            damaged[draw.randrange(5, len(good))] = draw.randrange(256)
        values.append(bytes(damaged[: draw.choice([len(good), draw.randrange(len(good))])]))
    chunks = topics.read(payload, values)
    kept = [at for chunk in chunks for at in chunk.offsets.tolist()]
    assert sorted([*kept, *reasons(chunks)]) == list(range(messages))
    assert 0 < len(kept) < messages
