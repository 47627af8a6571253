"""Topics of Avro and Protobuf, and records with every kind of value."""

from __future__ import annotations

import json
import struct
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import count
from typing import TYPE_CHECKING, Any
from uuid import UUID

from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.registry import LONG_AGO_MS, FakeRegistry, avro_logical_type
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.registry import Registry
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.ingest.kafka.mock_cluster import MockCluster
    from trilith.ingest.stream.events import EventChunk

AT = datetime(2024, 1, 3, 10, 11, 12, 500_000, UTC)
ID = UUID("12345678-1234-5678-1234-567812345678")
NUMBERS = count()


class Topics:
    """Makes topics of messages, and reads them."""

    def __init__(self, cluster: MockCluster, registry: FakeRegistry) -> None:
        self.cluster, self.registry = cluster, registry

    def source(
        self,
        payload: Any,
        values: Sequence[bytes | None],
        columns: Sequence[str] | None = None,
        **message: Any,
    ) -> KafkaTopicSource:
        name = f"topic-{next(NUMBERS)}"
        self.cluster.make_topic(name)
        produce(self.cluster.servers, name, values, timestamp=LONG_AGO_MS, **message)
        wanted = None if columns is None else tuple(columns)
        view = KafkaSettings(payload, wanted, follow=False, registry=Registry(self.registry.url))
        return KafkaTopicSource(KafkaTopic(self.cluster.servers, name), view)

    def read(self, *arguments: Any, **message: Any) -> list[EventChunk]:
        source = self.source(*arguments, **message)
        return list(source.read(source.partitions()[0], 0))


def rows(chunks: Sequence[EventChunk]) -> list[dict[str, Any]]:
    return [row for chunk in chunks for row in chunk.columns.to_pylist()]


def reasons(chunks: Sequence[EventChunk]) -> dict[int, str]:
    return {record.offset: record.reason for chunk in chunks for record in chunk.rejected}


def avro_header(registry: FakeRegistry, schema: Any) -> bytes:
    """What messages of an Avro schema begin with."""
    return struct.pack(">bI", 0, registry.register("own", {"schema": json.dumps(schema)})["id"])


def zigzag(number: int) -> bytes:
    left, found = (number << 1) ^ (number >> 63), bytearray()
    while left > 0x7F:
        found.append(left & 0x7F | 0x80)
        left >>= 7
    return bytes([*found, left])


# By field: its type, what is written, and what is read.
AVRO: dict[str, tuple[Any, Any, Any]] = {
    "whole": ("long", -(1 << 62), -(1 << 62)),
    "short": ("float", 0.1, 0.1),
    "vector": ({"type": "array", "items": "float"}, [0.1, 1e-7] * 9, [0.1, 1e-7] * 9),
    "raw": ("bytes", b"ab", "ab"),
    "absent": (["null", "float"], None, None),
    "present": (["null", "float"], 0.7, 0.7),
    "either": (
        ["null", "string", "double", avro_logical_type("int", "date")],
        AT.date(),
        "2024-01-03",
    ),
    "wide": (["float", "double"], ("double", 0.10000000149), 0.10000000149),
    "kind": ({"type": "enum", "name": "Kind", "symbols": ["VIEW", "BUY"]}, "BUY", "BUY"),
    "again": ("Kind", "VIEW", "VIEW"),
    "millis": (avro_logical_type("long", "timestamp-millis"), AT, AT),
    "micros": (avro_logical_type("long", "timestamp-micros"), AT, AT),
    "nanos": (avro_logical_type("long", "timestamp-nanos"), 1_704_276_672_500_000_999, AT),
    "local": (
        avro_logical_type("long", "local-timestamp-micros"),
        1_500_000,
        "1970-01-01 00:00:01.5",
    ),
    "never": (
        avro_logical_type("long", "timestamp-micros"),
        1 << 62,
        f"{1 << 62} microseconds after 1970",
    ),
    "day": (avro_logical_type("int", "date"), date(2024, 1, 3), "2024-01-03"),
    "clock": (avro_logical_type("int", "time-millis"), time(10, 11, 12, 500_000), "10:11:12.5"),
    "price": (
        avro_logical_type("bytes", "decimal", precision=9, scale=2),
        Decimal("-12.50"),
        -12.5,
    ),
    "round": (
        avro_logical_type("fixed", "decimal", precision=20, scale=2, size=9) | {"name": "Money"},
        Decimal("9007199254740993.00"),
        9007199254740993,
    ),
    "uuid": (avro_logical_type("string", "uuid"), ID, str(ID)),
    "packed": (avro_logical_type("fixed", "uuid", size=16) | {"name": "Id"}, ID.bytes, str(ID)),
    "unheard": (avro_logical_type("long", "no-such-type"), 5, 5),
}


SHOP = """
syntax = "proto3";
package shop;
import "user.proto";
import "google/protobuf/timestamp.proto";
import "google/protobuf/duration.proto";
import "google/protobuf/wrappers.proto";
import "google/protobuf/struct.proto";
import "google/type/date.proto";
import "google/type/timeofday.proto";
import "google/type/decimal.proto";
import "confluent/type/decimal.proto";
message Click {
  enum Kind { VIEW = 0; BUY = 1; }
  uint64 whole = 1; float short = 2; bool flag = 3; string text = 4; bytes raw = 5; Kind kind = 6;
  optional int32 maybe = 7;
  oneof from { string app = 8; int32 site = 9; }
  people.User user = 10;
  repeated people.User others = 11;
  repeated Kind kinds = 12;
  map<int32, float> scores = 13;
  google.protobuf.Timestamp at = 14;
  google.protobuf.Duration stay = 15;
  google.protobuf.FloatValue boxed = 16;
  google.protobuf.Struct free = 17;
  google.type.Date day = 18;
  google.type.TimeOfDay clock = 19;
  google.type.Decimal written = 20;
  confluent.type.Decimal price = 21;
}
message Outer { message First { int32 a = 1; } message Second { string b = 1; } }
message Tree { repeated Tree children = 1; int32 a = 2; int32 b = 3; int32 c = 4; }
"""
USER = 'syntax = "proto3"; package people; message User { int64 id = 1; string home_city = 2; }'
# By column: what is read of a message with everything, and of an empty one.
PROTOBUF: dict[str, tuple[Any, Any]] = {
    "whole": ((1 << 64) - 1, 0),
    "short": (0.1, 0.0),
    "flag": (True, False),
    "text": ("a", ""),
    "raw": ("ab", ""),
    "kind": ("BUY", "VIEW"),
    "maybe": (0, None),
    "app": (None, None),
    "site": (0, None),
    "user.id": (7, None),
    "user.home_city": ("", None),
    "others.id": ([1, 2], None),
    "kinds": (["BUY", "9"], []),
    "scores.3": (0.7, None),
    "at": (AT, None),
    "stay": (1.5, None),
    "boxed": (0.0, None),
    "free.a.b": (["c"], None),
    "day": ("2024-01-03", None),
    "clock": ("10:11:12.5", None),
    "written": ("12.5", None),
    "price": (-12.5, None),
}
EVERYTHING = {
    "whole": (1 << 64) - 1, "short": 0.1, "flag": True, "text": "a", "raw": b"ab", "kind": 1,
    "maybe": 0, "site": 0, "user": {"id": 7}, "others": [{"id": 1}, {"id": 2}],
    "kinds": [1, 9], "scores": {3: 0.7}, "at": AT, "stay": timedelta(seconds=1.5),
    "boxed": {"value": 0}, "free": {"a": {"b": ["c"]}}, "written": {"value": "12.50"},
    "day": {"year": 2024, "month": 1, "day": 3},
    "clock": {"hours": 10, "minutes": 11, "seconds": 12, "nanos": 500_000_000},
    "price": {"value": (-1250).to_bytes(2, "big", signed=True), "scale": 2},
}  # fmt: skip
