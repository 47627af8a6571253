"""Messages of Avro and Protobuf: what their values mean."""

from __future__ import annotations

import base64
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from tests.ingest.kafka.mock_cluster import mock_cluster
from tests.ingest.kafka.registry import (
    avro_logical_type,
    avro_record,
    compile_protos,
    fake_registry,
)
from tests.ingest.kafka.schema_topics import (
    AT,
    AVRO,
    EVERYTHING,
    PROTOBUF,
    SHOP,
    USER,
    Topics,
    reasons,
    rows,
    zigzag,
)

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


def test_avro_values_match_their_json_equivalents(topics: Topics) -> None:
    write = topics.registry.avro(
        avro_record("All", **{name: case[0] for name, case in AVRO.items()})
    )
    message = write({name: case[1] for name, case in AVRO.items()})
    assert rows(topics.read("avro", [message])) == [{name: case[2] for name, case in AVRO.items()}]


def test_nested_avro_fields_have_dotted_names_also_through_references(topics: Topics) -> None:
    user = avro_record(
        "shop.User", id="long", home=avro_record("Place", city="string"), work=["null", "Place"]
    )
    schema = avro_record(
        "shop.Click",
        user="User",
        items={"type": "array", "items": avro_record("Item", id="string", price="float")},
        params={"type": "map", "values": ["float", "string"]},
    )
    click = {
        "user": {"id": 7, "home": {"city": "Ulm"}, "work": None},
        "items": [{"id": "a", "price": 0.1}, {"id": "b", "price": 2.0}],
        "params": {"page": "cart", "depth": 0.3},
    }
    message = topics.registry.avro(schema, {"shop.User": user})(click)
    expected = {
        "user.id": 7,
        "user.home.city": "Ulm",
        "user.work.city": None,
        "items.price": [0.1, 2.0],
        "params.depth": 0.3,
        "params.other": None,
        "kafka.key": "k",
    }
    source = topics.source("avro", [message], [*expected, "user.age"], key=b"k")
    assert rows(list(source.read(source.partitions()[0], 0))) == [{**expected, "user.age": None}]
    # By the schema, though no record has them.
    known = source.known_columns()
    assert {"user.work.city", "params.other"} <= {*known}
    assert "user.age" not in known


def test_protobuf_values_match_their_json_equivalents(topics: Topics, shop: Any) -> None:
    write = topics.registry.protobuf(shop("shop.Click"))
    found = rows(topics.read("protobuf", [write(EVERYTHING), write({})], PROTOBUF))
    assert found == [{name: case[at] for name, case in PROTOBUF.items()} for at in (0, 1)]
    known = topics.source("protobuf", [write({})], [*PROTOBUF, "user.age"]).known_columns()
    assert {*PROTOBUF, "user.age"} - {*known} == {"user.age"}


def test_unset_proto2_field_is_missing_unless_it_declares_a_default(topics: Topics) -> None:
    old = "message Old { optional int32 a = 1; optional int32 b = 2 [default = 5]; }"
    write = topics.registry.protobuf(compile_protos(old=f'syntax = "proto2"; {old}')("Old"))
    assert rows(topics.read("protobuf", [write({})])) == [{"a": None, "b": 5}]


def test_message_index_selects_the_protobuf_type(topics: Topics, shop: Any) -> None:
    first, second = (topics.registry.protobuf(shop(f"shop.Outer.{n}")) for n in ("First", "Second"))
    message = first({"a": 1})
    beyond = [
        message[:5] + index for index in (b"\x02\x08", b"\x02\x01", zigzag(1 << 40), b"\x04\x02")
    ]
    chunks = topics.read("protobuf", [message, second({"b": "x"}), *beyond], ["a", "b"])
    assert rows(chunks) == [{"a": 1, "b": None}, {"a": None, "b": "x"}]
    assert Counter(reasons(chunks).values()) == {
        "of a type of message that its schema does not have": 4
    }


@pytest.mark.parametrize("payload", ["avro", "protobuf"])
def test_each_message_uses_its_own_schema_version_which_is_fetched_once(
    topics: Topics, payload: str
) -> None:
    registry = topics.registry
    if payload == "avro":
        old = registry.avro(avro_record("V", id="int"))
        new = registry.avro(avro_record("V", shop="string", id="string"))
    else:
        old, new = (
            registry.protobuf(compile_protos(v=f'syntax = "proto3"; message V {{ {fields} }}')("V"))
            for fields in ("int32 id = 1;", "string shop = 2; string id = 3;")
        )
    values = [old({"id": 1}), None, new({"id": "x", "shop": "s"}), b'{"id": 3}', old({"id": 4})]
    source = topics.source(payload, values, ["id", "shop"])
    registry.requested.clear()
    chunks = list(source.read(source.partitions()[0], 0))
    assert [(str(row["id"]), row["shop"]) for row in rows(chunks)] == [
        ("1", None),
        ("x", "s"),
        ("3", None),
        ("4", None),
    ]
    assert (sum(chunk.skipped for chunk in chunks), reasons(chunks)) == (1, {})
    assert len(registry.requested) == 2


@pytest.mark.parametrize("imports", [["user"], ["inner"], ["user", "other"]])
def test_schema_with_a_single_public_import_resolves_to_that_file(
    topics: Topics, imports: list[str]
) -> None:
    def register(name: str, file: Any, *public: str) -> dict[str, Any]:
        file.dependency.extend(public)
        file.public_dependency.extend(range(len(public)))
        schema = {
            "schemaType": "PROTOBUF",
            "schema": base64.b64encode(file.SerializeToString()).decode(),
            "references": [{"name": name, "subject": name, "version": 1} for name in public],
        }
        return topics.registry.register(name, schema)

    user = compile_protos(user=USER)("people.User")
    register("user", FileDescriptorProto.FromString(user.DESCRIPTOR.file.serialized_pb))
    register("inner", FileDescriptorProto(), "user")
    register("other", FileDescriptorProto(message_type=[{"name": "Other"}]))
    schema_id = register("wrapper", FileDescriptorProto(), *imports)["id"]
    message = b"\0" + schema_id.to_bytes(4, "big") + b"\0" + user(id=7).SerializeToString()
    chunks = topics.read("protobuf", [message])
    if len(imports) == 1:
        assert rows(chunks) == [{"id": 7, "home_city": ""}]
    else:
        assert reasons(chunks) == {0: "of a type of message that its schema does not have"}


def test_known_columns_include_one_added_in_the_newest_schema_version(topics: Topics) -> None:
    old = topics.registry.avro(avro_record("V", id="int"))({"id": 1})
    new = topics.registry.avro(avro_record("V", id="int", shop="int"))({"id": 1, "shop": 2})
    known = topics.source("avro", [old] * 8_200 + [new], ["id", "shop", "town"]).known_columns()
    assert known == ["id", "shop"]


def test_a_number_among_timestamps_is_not_taken_for_microseconds(topics: Topics) -> None:
    timed = topics.registry.avro(
        avro_record("V", at=avro_logical_type("long", "timestamp-millis"))
    )({"at": AT})
    plain = topics.registry.avro(avro_record("V", at="long"))({"at": 1_704_276_672_500})
    found = [row["at"] for row in rows(topics.read("avro", [timed, plain]))]
    assert found == ["2024-01-03 10:11:12.5", "1704276672500"]


@pytest.mark.parametrize("payload", ["avro", "protobuf"])
def test_schema_can_be_identified_by_a_message_header(
    topics: Topics, shop: Any, payload: str
) -> None:
    from confluent_kafka.schema_registry import header_schema_id_serializer

    settings = {"schema.id.serializer": header_schema_id_serializer}
    write = (
        topics.registry.avro(avro_record("Headed", b="string"), **settings)
        if payload == "avro"
        else topics.registry.protobuf(shop("shop.Outer.Second"), **settings)
    )
    headers: list[tuple[str, bytes]] = []
    message = write({"b": "x"}, headers)
    assert len(message) < 5
    assert rows(topics.read(payload, [message], headers=headers)) == [{"b": "x"}]


def test_debezium_delete_events_are_skipped(topics: Topics) -> None:
    row = ["null", avro_record("Row", id="long")]
    source = avro_record("Source", table="string")
    write = topics.registry.avro(avro_record("Envelope", after=row, source=source, op="string"))
    values = [
        write({"after": after, "source": {"table": "t"}, "op": op})
        for op, after in (("c", {"id": 1}), ("d", None))
    ]
    chunks = topics.read("avro", values, ["after.id"])
    assert (rows(chunks), sum(chunk.skipped for chunk in chunks)) == ([{"after.id": 1}], 1)
