"""Jobs train on Avro and Protobuf topics as on JSON, also if the schema registry requires authentication."""

from __future__ import annotations

import base64
import json
import ssl
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import count
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest
from typer.testing import CliRunner

from tests.certificates import Authority
from tests.cluster.fleet.local.operated import result
from tests.e2e.jobs import job_text, write_job
from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import MockCluster, mock_cluster
from tests.ingest.kafka.registry import (
    FakeRegistry,
    avro_logical_type,
    avro_record,
    compile_protos,
    fake_registry,
)
from tests.more import extra_cases
from trilith.base.clock import ManualClock
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.kafka import open_producer
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

pytestmark = pytest.mark.system

pytest.importorskip("confluent_kafka")
BEGIN = datetime(2024, 1, 3, 10, tzinfo=UTC)
LABEL = {"column": "click"}
SECRET = "open-sesame-4711"  # noqa: S105
PLAIN = avro_record("Plain", user_id="long", item_id="string", click="boolean")
_TOPICS = count()


@pytest.fixture(scope="module")
def brokers() -> Iterator[MockCluster]:
    with mock_cluster() as made:
        yield made


@pytest.fixture
def registry() -> Iterator[FakeRegistry]:
    with fake_registry() as made:
        yield made


def topic_of(brokers: MockCluster, values: Sequence[bytes], **keys: Any) -> dict[str, Any]:
    """The source section of a new topic."""
    name = f"topic-{next(_TOPICS)}"
    brokers.make_topic(name)
    produce(brokers.servers, name, values)
    return {"format": "kafka", "servers": brokers.servers, "topic": name, **keys}


def test_the_same_records_as_json_avro_and_protobuf_give_the_same_model(
    tmp_path: Path, brokers: MockCluster, registry: FakeRegistry
) -> None:
    clicks: list[dict[str, Any]] = [
        {
            "at": BEGIN + timedelta(milliseconds=1_500 * n),
            "user": {"id": (1 << 60) + n % 7, "age": None if n % 3 else n % 50},
            "kind": ("VIEW", "BUY")[n % 2],
            "tags": ["a", "b", "c"][: n % 4],
            "params": {"page": f"p{n % 5}"} if n % 4 else {},
            "score": n % 10 / 10,
            "price": Decimal(n % 9 * 25) / 100,
            "click": n % 3 == 0,
        }
        for n in range(600)
    ]
    avro = registry.avro(
        avro_record(
            "Click",
            at=avro_logical_type("long", "timestamp-millis"),
            user=avro_record("User", id="long", age=["null", "int"]),
            kind={"type": "enum", "name": "Kind", "symbols": ["VIEW", "BUY"]},
            tags={"type": "array", "items": "string"},
            params={"type": "map", "values": "string"},
            score="float",
            price=avro_logical_type("bytes", "decimal", precision=9, scale=2),
            click="boolean",
        )
    )
    kinds = compile_protos(
        click="""syntax = "proto3";
        import "google/protobuf/timestamp.proto"; import "confluent/type/decimal.proto";
        message User { int64 id = 1; optional int32 age = 2; }
        message Click {
          enum Kind { VIEW = 0; BUY = 1; }
          google.protobuf.Timestamp at = 1; User user = 2; Kind kind = 3; repeated string tags = 4;
          map<string, string> params = 5; float score = 6; confluent.type.Decimal price = 7; bool click = 8;
        }"""
    )
    protobuf = registry.protobuf(kinds("Click"))
    written = {
        "json": [
            json.dumps(
                {**click, "at": click["at"].isoformat(), "price": float(click["price"])}
            ).encode()
            for click in clicks
        ],
        "avro": list(map(avro, clicks)),
        "protobuf": [
            protobuf(
                {**click, "price": {"value": int(click["price"] * 100).to_bytes(2), "scale": 2}}
            )
            for click in clicks
        ],
    }
    ids = ("user.id", "user.age", "kind", "params.page", "score", "price")
    features = [
        *(
            {"name": f"id{n}", "kind": "categorical", "column": column}
            for n, column in enumerate(ids)
        ),
        {"name": "tags", "kind": "multi_valued"},
        {"name": "price", "kind": "numeric"},
        {"name": "score", "kind": "numeric"},
    ]
    found = []
    for payload, values in written.items():
        keys = {} if payload == "json" else {"registry": {"url": registry.url}}
        job = write_job(
            tmp_path,
            source=topic_of(brokers, values, payload=payload, **keys),
            features=features,
            # A timestamp is the same moment in any zone.
            event_time={"column": "at", "zone": "Asia/Tokyo"},
            label=LABEL,
        )
        with LocalRun(resolve_plan(load_job(job)), clock=ManualClock(), serve=False) as run:
            found.append(result(run, run.run()))
    assert found[0]["examples"] == len(clicks)
    assert found[0] == found[1] == found[2]


def test_validate_counts_undecodable_messages(
    tmp_path: Path, brokers: MockCluster, registry: FakeRegistry
) -> None:
    write = registry.avro(PLAIN)
    values = [write({"user_id": n, "item_id": "a", "click": n % 2 == 0}) for n in range(100)]
    source = topic_of(brokers, [*values, values[0][:-1]], payload="avro")
    job = write_job(tmp_path, source={**source, "registry": {"url": registry.url}}, label=LABEL)
    reported = CliRunner().invoke(app, ["job", "validate", str(job)])
    assert reported.exit_code == 0, reported.output
    assert "not Avro of the schema that it names" in " ".join(reported.output.split())
    job = write_job(tmp_path, source={**source, "payload": "json"}, label=LABEL)
    reported = CliRunner().invoke(app, ["job", "validate", str(job)])
    assert "set payload: avro or payload: protobuf, and registry" in " ".join(
        reported.output.split()
    )


@pytest.mark.parametrize("by", ["password", "token", *extra_cases(["oauth"])])
def test_registry_login_succeeds_without_leaking_secrets(
    tmp_path: Path,
    brokers: MockCluster,
    registry: FakeRegistry,
    monkeypatch: pytest.MonkeyPatch,
    by: str,
) -> None:
    basic = base64.b64encode(f"me:{SECRET}".encode()).decode()
    oauth = {
        "bearer.auth.credentials.source": "OAUTHBEARER",
        "bearer.auth.issuer.endpoint.url": f"{registry.url}/token",
        "bearer.auth.client.id": "me",
        "bearer.auth.client.secret": "${SECRET}",
        "bearer.auth.scope": "schemas",
        "bearer.auth.logical.cluster": "lsrc-1",
    }
    login, header = {
        "password": ({"username": "me", "password": "${SECRET}"}, f"Basic {basic}"),
        "token": ({"token": "${SECRET}"}, f"Bearer {SECRET}"),
        "oauth": ({"settings": oauth}, "Bearer of-oauth"),
    }[by]
    monkeypatch.setenv("SECRET", f"{SECRET}\n" if by == "token" else SECRET)
    message = registry.avro(PLAIN)({"user_id": 1, "item_id": "a", "click": True})
    source = topic_of(brokers, [message], payload="avro", registry={"url": registry.url, **login})
    job = write_job(tmp_path, source=source, label=LABEL)
    registry.authorization = header
    welcome = CliRunner().invoke(app, ["job", "validate", str(job)])
    assert welcome.exit_code == 0, welcome.output
    assert "/schemas/ids/1" in registry.requested
    registry.authorization = "another"
    reported = CliRunner().invoke(app, ["job", "validate", str(job)])
    assert reported.exit_code == 3
    assert "denies access (HTTP 401)" in " ".join(reported.output.split())
    shown = "".join((welcome.output + reported.output).split()) + repr(load_job(job))
    assert SECRET not in shown
    assert basic not in shown


def test_tls_verifies_both_client_and_server(tmp_path: Path, brokers: MockCluster) -> None:
    authority = Authority(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.cert)
    context.load_cert_chain(*authority.sign("registry"))
    context.verify_mode = ssl.CERT_REQUIRED
    authority.sign("client")
    Authority(tmp_path, "stranger")
    source = topic_of(brokers, [], payload="avro")
    with fake_registry(context) as registry:

        def open_with(**tls: str) -> None:
            own = {**source, "registry": {"url": registry.url, "tls": tls}}
            resolve_plan(load_job(write_job(tmp_path, source=own, label=LABEL)))

        with pytest.raises(
            SourceError, match=r"TLS with .* failed .*CERTIFICATE_VERIFY.*registry\.url and tls"
        ):
            open_with(ca="stranger.pem", cert="client.pem", key="client.key")
        with pytest.raises(SourceError, match=r"check source\.registry"):
            open_with(ca="authority.pem")
        assert not registry.requested
        open_with(ca="authority.pem", cert="client.pem", key="client.key")
        assert registry.requested


URL = "http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("keys", "reported"),
    [
        ({"payload": "avro"}, r"payload: avro messages need .* add registry"),
        (
            {"payload": "json", "registry": {"url": URL}},
            r"registry: a schema registry is for payload: avro",
        ),
        ({"registry": {"url": "127.0.0.1:1"}}, r"registry\.url: the registry URL should be like"),
        (
            {"registry": {"url": f"http://me:{SECRET}@127.0.0.1:1"}},
            r"url: .* username and password",
        ),
        ({"registry": {"url": URL, "tls": {}}}, r"registry\.tls: TLS settings need an https URL"),
        ({"registry": {"url": URL, "password": SECRET}}, r"only one of username and password"),
        (
            {"registry": {"url": URL, "token": f"Bearer {SECRET}"}},
            r"registry\.token: the token contains spaces",
        ),
        (
            {"registry": {"url": URL, "username": "me", "password": SECRET, "token": SECRET}},
            r"both a username and a token",
        ),
    ],
)
@pytest.mark.parametrize("place", ["source", "join"])
def test_invalid_registry_settings_are_rejected_before_any_request(
    keys: dict[str, Any], reported: str, place: str
) -> None:
    own = {"servers": "127.0.0.1:1", "payload": "protobuf", **keys}
    section = {
        "source": {"format": "kafka", "topic": "a", **own},
        "join": {"kafka": own, "labels": {"click": {"window": "1m"}}},
    }[place]
    with pytest.raises(JobFileError, match=f"{place}.*{reported}") as rejected:
        resolve_plan(parse_job(job_text(label=LABEL, **{place: section})))
    assert SECRET not in str(rejected.value)


def test_avro_actions_are_joined_with_served_impressions(
    tmp_path: Path, brokers: MockCluster, registry: FakeRegistry
) -> None:
    for topic in ("impressions", "actions", "examples"):
        brokers.make_topic(topic)
    kafka = {"servers": brokers.servers, "payload": "avro", "registry": {"url": registry.url}}
    file = write_job(tmp_path, join={"kafka": kafka, "labels": {"click": {"window": "10s"}}})
    job, begin_us = load_job(file), int(BEGIN.timestamp()) * 1_000_000
    assert job.settings.join is not None
    assert job.settings.join.kafka is not None
    append = open_producer(job.settings.join.kafka, "impressions", job.document)
    append(
        pa.record_batch({"request_id": ["r"] * 3, "item": [1, 2, 3], "event_ts_us": [begin_us] * 3})
    )
    at = avro_logical_type("long", "timestamp-micros")
    write = registry.avro(
        avro_record("Action", request_id="string", item="long", action="string", event_ts_us=at)
    )
    actions = [
        {"request_id": "r", "item": item, "action": "click", "event_ts_us": begin_us + after_us}
        for item, after_us in ((2, 1_000_000), (3, 11_000_000))
    ]
    produce(brokers.servers, "actions", list(map(write, actions)))
    reported = CliRunner().invoke(app, ["join", str(file), "--to-end"])
    assert reported.exit_code == 0, reported.output
    view = KafkaSettings(columns=("item", "click"), follow=False)
    chunks = KafkaTopicSource(KafkaTopic(brokers.servers, "examples"), view).read("examples/0", 0)
    found = {row["item"]: row["click"] for chunk in chunks for row in chunk.columns.to_pylist()}
    assert found == {1: 0, 2: 1, 3: 0}
