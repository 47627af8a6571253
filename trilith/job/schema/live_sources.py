"""The job file's source section for live streams: the embedded event log and Kafka."""

from typing import Any, Literal

from trilith.base.section import Text, key
from trilith.ingest.sources.formats.change_records import Envelope
from trilith.job.schema.event_source import EventSource, envelope_field
from trilith.job.schema.section import PydanticSection

_Begin = Literal["beginning", "end"]
OnLost = Literal["stop", "skip"]
KafkaPayload = Literal["json", "msgpack", "arrow", "avro", "protobuf"]


def _begin_field() -> Any:
    return key(
        "Where a new model starts reading: at the oldest retained record (beginning), or with new "
        "records only (end).",
        "end",
        name="from",
        default="beginning",
    )


def _follow_field() -> Any:
    return key(
        "Whether to wait for new records at the end of the stream. If null, `trilith serve` waits and "
        "`trilith train` stops.",
        True,
        default=None,
    )


def on_lost_field() -> Any:
    return key(
        "What to do if unread records were deleted or damaged: stop with an error, or skip them and "
        "report their number.",
        "skip",
        default="stop",
    )


class EmbeddedLogSource(EventSource):
    """A stream in the embedded event log, which the events service and the joiner write."""

    format: Literal["log"]
    path: str = key(
        "Folder of the stream, relative to the job file. Subfolders named 0, 1, … are its partitions.",
        "events/examples",
        min_length=1,
    )
    begin: _Begin = _begin_field()
    follow: bool | None = _follow_field()
    on_lost: OnLost = on_lost_field()


class KafkaTlsSection(PydanticSection):
    """TLS settings for a Kafka broker or schema registry. Paths are relative to the job file."""

    ca: Text | None = key(
        "PEM file with the trusted certificate authorities. If null, the system's are used.",
        "tls/ca.crt",
        default=None,
    )
    cert: Text | None = key(
        "PEM file with the client certificate. If null, no certificate is presented.",
        "tls/client.crt",
        default=None,
    )
    key: Text | None = key(
        "PEM file with the client certificate's private key. Leave it null if there is no certificate.",
        "tls/client.key",
        default=None,
    )


class KafkaSaslSection(PydanticSection):
    """SASL authentication with a Kafka broker."""

    mechanism: Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] = key(
        "SASL mechanism for password authentication.", "PLAIN", default="SCRAM-SHA-512"
    )
    username: Text = key("SASL user name.", "trilith")
    password: Text = key(
        "SASL password, ideally from the environment.", "${KAFKA_PASSWORD}", repr=False
    )


class RegistrySection(PydanticSection):
    """A schema registry with Confluent's API (needs the 'registry' extra)."""

    url: Text = key(
        "URL of the schema registry. Separate several servers of one registry with commas.",
        "https://registry:8081",
        repr=False,
    )
    username: Text | None = key(
        "User name or API key for basic authentication.", "trilith", default=None
    )
    password: Text | None = key(
        "Password or API secret, preferably from an environment variable. Leave it null if there is no "
        "username.",
        "${REGISTRY_PASSWORD}",
        default=None,
        repr=False,
    )
    token: Text | None = key(
        "Bearer token to use instead of a password, preferably from an environment variable. If null, "
        "none is sent.",
        "${REGISTRY_TOKEN}",
        default=None,
        repr=False,
    )
    tls: KafkaTlsSection | None = key(
        "TLS settings for an https URL. If null, the system's certificate authorities are used, "
        "without a client certificate.",
        {"ca": "tls/ca.crt"},
        default=None,
    )
    settings: dict[str, str] | None = key(
        "Additional string settings for Confluent's registry client, such as those for OAuth. They "
        "override Trilith's own. If null, there are none.",
        {"bearer.auth.logical.cluster": "lsrc-123456"},
        default=None,
        repr=False,
    )
    max_record_bytes: int = key(
        "Maximum size of a message in bytes. Larger messages are quarantined.",
        4_194_304,
        ge=1,
        le=1 << 30,
        default=1 << 20,
    )


def registry_field() -> Any:
    return key(
        "Schema registry for avro and protobuf payloads. Leave it null for other payloads.",
        {"url": "https://registry:8081"},
        default=None,
    )


def servers_field() -> Any:
    return key(
        "HOST:PORT of one or more brokers, separated by commas.", "broker-1:9092,broker-2:9092"
    )


def kafka_tls_field() -> Any:
    return key("TLS settings; plaintext if null.", {"ca": "tls/ca.crt"}, default=None)


def sasl_field() -> Any:
    return key(
        "SASL credentials for the broker. If null, SASL is not used.",
        {"username": "trilith", "password": "${KAFKA_PASSWORD}"},
        default=None,
    )


class KafkaSourceSection(EventSource):
    """A Kafka topic (needs the 'kafka' extra). Each message's headers, key and timestamp are available as the
    columns kafka.headers.NAME, kafka.key and kafka.timestamp_ms.
    """

    format: Literal["kafka"]
    servers: Text = servers_field()
    topic: Text = key("Name of the Kafka topic.", "clicks")
    payload: Literal[KafkaPayload, "tf_example"] = key(
        "Message encoding: one JSON or MessagePack object, an Arrow IPC stream of up to 4,096 rows, "
        "a tf.train.Example, or an Avro or Protobuf record whose schema is in `registry`.",
        "msgpack",
        default="json",
    )
    registry: RegistrySection | None = registry_field()
    envelope: Envelope | None = envelope_field()
    begin: _Begin = _begin_field()
    follow: bool | None = _follow_field()
    on_lost: OnLost = on_lost_field()
    tls: KafkaTlsSection | None = kafka_tls_field()
    sasl: KafkaSaslSection | None = sasl_field()
    settings: dict[str, str] | None = key(
        "Additional librdkafka settings, which override Trilith's own. If null, there are none.",
        {"fetch.message.max.bytes": "10485760"},
        default=None,
        repr=False,
    )
