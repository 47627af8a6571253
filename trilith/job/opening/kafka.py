"""Open a job's Kafka topics: its source, and the topic for impressions."""

from __future__ import annotations

import re
import ssl
from typing import TYPE_CHECKING

from trilith.ingest.joiner.spec import REQUEST
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.producer import TopicProducer
from trilith.ingest.kafka.registry import Registry
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
from trilith.ingest.sources.formats.change_records import DeleteFilter

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import pyarrow as pa

    from trilith.ingest.kafka.payload import PayloadFormat
    from trilith.job.schema.document import Document
    from trilith.job.schema.join import JoinKafkaSection
    from trilith.job.schema.live_sources import KafkaSourceSection as KafkaSection
    from trilith.job.schema.live_sources import KafkaTlsSection

# Credentials and queries are not allowed, because library errors quote the URL.
_URL = re.compile(r"https?://(\[[0-9A-Fa-f:.]+\]|[\w.-]+)(:[0-9]{1,5})?(/[^\s?#@]*)?")
# The characters allowed in an HTTP header.
_TOKEN = re.compile(r"[!-~]+")


def open_kafka(
    section: KafkaSection,
    document: Document,
    columns: Sequence[str],
    *,
    follow: bool,
    used: frozenset[str],
) -> KafkaTopicSource:
    """Open the topic as a source of the given columns. `follow` applies unless the job file sets it.

    used: All columns that the job uses.
    Raises JobFileError, or SourceError if the broker or registry is unreachable or the topic does not exist.
    """
    if section.envelope is not None and section.payload in ("arrow", "tf_example"):
        document.reject(
            ("source", "envelope"),
            f"{section.payload} messages have no envelope, and no deletes are skipped; remove the key",
        )
    return KafkaTopicSource(
        KafkaTopic(
            section.servers, section.topic, kafka_client_settings(section, document, "source")
        ),
        KafkaSettings(
            payload=section.payload,
            columns=tuple(dict.fromkeys(columns)),
            follow=follow if section.follow is None else section.follow,
            begin=section.begin,
            skip_lost=section.on_lost == "skip",
            registry=resolve_registry(section, document, "source"),
            deletes=DeleteFilter(section.envelope, used),
        ),
    )


def open_producer(
    section: JoinKafkaSection, topic: str, document: Document
) -> Callable[[pa.RecordBatch], None]:
    """Return a function that appends records to a topic of the joiner's broker. Raises JobFileError.

    The function raises SinkError if the broker rejects the records.
    """
    settings = kafka_client_settings(section, document, "join", "kafka")
    # Trilith registers no schemas, and its Avro and Protobuf readers also accept JSON.
    payload: PayloadFormat = "json"
    if section.payload == "msgpack" or section.payload == "arrow":
        payload = section.payload
    return TopicProducer(
        KafkaTopic(section.servers, topic, settings), payload, REQUEST, section.partitioner
    ).append


def resolve_registry(
    section: KafkaSection | JoinKafkaSection, document: Document, *place: str
) -> Registry | None:
    """Return the schema registry of the section at key path `place`, or None. Raises JobFileError."""
    check_registry(section, document, *place)
    registry = section.registry
    place = (*place, "registry")
    if registry is None:
        return None

    # By default the client would use its own CA bundle instead of the system's.
    system_paths = ssl.get_default_verify_paths()
    authorities = system_paths.cafile or system_paths.capath
    settings = {"ssl.ca.location": authorities} if authorities else {}
    settings |= _tls_files(registry.tls, document, place)
    if registry.username is not None:
        settings["basic.auth.user.info"] = f"{registry.username}:{registry.password}"
    if registry.token is not None:
        settings |= {
            "bearer.auth.credentials.source": "STATIC_TOKEN",
            "bearer.auth.token": registry.token.strip(),
            # The client requires both settings, although only Confluent Cloud uses them.
            "bearer.auth.logical.cluster": "",
            "bearer.auth.identity.pool.id": "",
        }
    return Registry(
        registry.url,
        settings | (registry.settings or {}),
        ".".join(place),
        registry.max_record_bytes,
    )


def check_registry(
    section: KafkaSection | JoinKafkaSection, document: Document, *place: str
) -> None:
    """Raise JobFileError if the payload and registry settings at key path `place` are inconsistent."""
    registry = section.registry
    path = (*place, "registry")
    has_schemas = section.payload in ("avro", "protobuf")
    if registry is None:
        if has_schemas:
            document.reject(
                (*place, "payload"),
                f"{section.payload} messages need a schema registry; add registry: {{url: …}}",
            )
        return

    if not has_schemas:
        document.reject(
            path,
            f"a schema registry is for payload: avro and payload: protobuf, not {section.payload}; "
            "change the payload, or remove the registry",
        )

    urls = [part.strip() for part in registry.url.split(",")]
    if not all(map(_URL.fullmatch, urls)):
        document.reject(
            (*path, "url"),
            "the registry URL should be like https://HOST:PORT, with an optional path; give "
            "credentials as username and password, or token",
        )

    if registry.tls is not None and not all(url.startswith("https:") for url in urls):
        document.reject((*path, "tls"), "TLS settings need an https URL; change url, or remove tls")
    if (registry.username is None) != (registry.password is None):
        document.reject(path, "the registry has only one of username and password; give both")
    if registry.username is not None and registry.token is not None:
        document.reject(path, "the registry has both a username and a token; leave one of them out")
    # Secret files usually end with a newline.
    if registry.token is not None and not _TOKEN.fullmatch(registry.token.strip()):
        document.reject(
            (*path, "token"),
            "the token contains spaces or non-ASCII characters; give only the token, without `Bearer`",
        )


def kafka_client_settings(
    section: KafkaSection | JoinKafkaSection, document: Document, *place: str
) -> dict[str, str]:
    """Return the librdkafka settings of the job file section at key path `place`. Raises JobFileError."""
    settings = _tls_files(section.tls, document, place)
    if section.sasl is not None:
        settings["sasl.mechanism"] = section.sasl.mechanism
        settings["sasl.username"] = section.sasl.username
        settings["sasl.password"] = section.sasl.password

    transport = "plaintext" if section.tls is None else "ssl"
    if section.sasl is not None:
        settings["security.protocol"] = f"sasl_{transport}"
    elif section.tls is not None:
        settings["security.protocol"] = transport
    return {**settings, **(section.settings or {})}


def _tls_files(
    tls: KafkaTlsSection | None, document: Document, place: Sequence[str]
) -> dict[str, str]:
    if tls is None:
        return {}
    files = {
        "ssl.ca.location": tls.ca,
        "ssl.certificate.location": tls.cert,
        "ssl.key.location": tls.key,
    }
    settings = {}
    for name, file in files.items():
        if file is None:
            continue
        path = document.resolve_path(file)
        settings[name] = str(path)
        if not path.is_file():
            document.reject((*place, "tls"), f"there is no file {path}")
    return settings
