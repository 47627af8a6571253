"""The source section of a job file where records are still added: the embedded log, and Kafka."""

from typing import Any, Literal

from trilith.base.section import Text, key
from trilith.job.event_source import EventSource
from trilith.job.section import Section

_Begin = Literal["beginning", "end"]
OnLost = Literal["stop", "skip"]
KafkaPayload = Literal["json", "msgpack", "arrow", "avro", "protobuf"]


def _begin_key() -> Any:
    return key(
        "Where to begin a stream that nothing was learned from yet: with the oldest record that "
        "is left, or with those to come.",
        "end",
        name="from",
        default="beginning",
    )


def _follow_key() -> Any:
    return key(
        "Whether to go on as records are appended. null: `trilith serve` does, and `trilith "
        "train` ends with the newest record there is.",
        True,
        default=None,
    )


def on_lost_key() -> Any:
    """Of type OnLost."""
    return key(
        "What to do where records that come next were deleted or damaged: stop and say so, or "
        "pass over them and say how many.",
        "skip",
        default="stop",
    )


class EmbeddedLogSource(EventSource):
    """A stream of the embedded log, to which the events service and the joiner append."""

    format: Literal["log"]
    path: str = key(
        "The folder of the stream; relative to the job file. Its sub-folders 0, 1, … are "
        "partitions, if it has them.",
        "events/examples",
        min_length=1,
    )
    begin: _Begin = _begin_key()
    follow: bool | None = _follow_key()
    on_lost: OnLost = on_lost_key()


class KafkaTlsSection(Section):
    """TLS to a broker or a schema registry; files are relative to the job file."""

    ca: Text | None = key(
        "PEM file with the authorities to trust. null: those of the machine.",
        "tls/ca.crt",
        default=None,
    )
    cert: Text | None = key(
        "PEM file with this client's certificate. null: it shows none.",
        "tls/client.crt",
        default=None,
    )
    key: Text | None = key(
        "PEM file with the certificate's private key. null: there is no certificate.",
        "tls/client.key",
        default=None,
    )


class KafkaSaslSection(Section):
    """How to log in to a broker."""

    mechanism: Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] = key(
        "By which the broker checks a password.", "PLAIN", default="SCRAM-SHA-512"
    )
    username: Text = key("Who logs in.", "trilith")
    password: Text = key(
        "The password, best kept in the environment.", "${KAFKA_PASSWORD}", repr=False
    )


class RegistrySection(Section):
    """A schema registry with Confluent's API (needs trilith[registry])."""

    url: Text = key(
        "Where it is; several servers of one registry are separated by commas.",
        "https://registry:8081",
        repr=False,
    )
    username: Text | None = key(
        "Who logs in with a password, or an API key. null: nobody.", "trilith", default=None
    )
    password: Text | None = key(
        "The password or the key's secret, best kept in the environment. null: there is no username.",
        "${REGISTRY_PASSWORD}",
        default=None,
        repr=False,
    )
    token: Text | None = key(
        "A bearer token instead, best kept in the environment. null: none.",
        "${REGISTRY_TOKEN}",
        default=None,
        repr=False,
    )
    tls: KafkaTlsSection | None = key(
        "Certificates for a URL with https. null: the authorities of the machine, and none of its own.",
        {"ca": "tls/ca.crt"},
        default=None,
    )
    settings: dict[str, str] | None = key(
        "Further settings of Confluent's client that are text, by its names, such as those for OAuth; they win "
        "over Trilith's. null: none.",
        {"bearer.auth.logical.cluster": "lsrc-123456"},
        default=None,
        repr=False,
    )
    max_record_bytes: int = key(
        "Bytes of a message. A longer one is quarantined.",
        4_194_304,
        ge=1,
        le=1 << 30,
        default=1 << 20,
    )


def registry_key() -> Any:
    """Of type RegistrySection | None."""
    return key(
        "Who has the schemas of payload avro or protobuf. null: there is another payload.",
        {"url": "https://registry:8081"},
        default=None,
    )


def servers_key() -> Any:
    """Of type Text."""
    return key(
        "HOST:PORT of one or more brokers, separated by commas.", "broker-1:9092,broker-2:9092"
    )


def kafka_tls_key() -> Any:
    """Of type KafkaTlsSection | None."""
    return key("Connect over TLS. null: in plain text.", {"ca": "tls/ca.crt"}, default=None)


def sasl_key() -> Any:
    """Of type KafkaSaslSection | None."""
    return key(
        "Log in. null: without a name.",
        {"username": "trilith", "password": "${KAFKA_PASSWORD}"},
        default=None,
    )


class KafkaSource(EventSource):
    """A topic of a Kafka broker (needs trilith[kafka]). Headers, the key and the time of a message are columns:
    kafka.headers.NAME, kafka.key, kafka.timestamp_ms.
    """

    format: Literal["kafka"]
    servers: Text = servers_key()
    topic: Text = key("The topic's name.", "clicks")
    payload: KafkaPayload = key(
        "What a message holds: one object, a stream of Arrow IPC with up to 4,096 rows, or a record of Avro "
        "or Protobuf whose schema is in `registry`.",
        "msgpack",
        default="json",
    )
    registry: RegistrySection | None = registry_key()
    begin: _Begin = _begin_key()
    follow: bool | None = _follow_key()
    on_lost: OnLost = on_lost_key()
    tls: KafkaTlsSection | None = kafka_tls_key()
    sasl: KafkaSaslSection | None = sasl_key()
    settings: dict[str, str] | None = key(
        "Further settings of librdkafka, by its names; they win over Trilith's. null: none.",
        {"fetch.message.max.bytes": "10485760"},
        default=None,
        repr=False,
    )
