"""The Kafka topics of a job, opened: that of its source, and that of what is shown."""

from __future__ import annotations

import re
import ssl
from typing import TYPE_CHECKING

from trilith.base.local_path import local_path
from trilith.ingest.joiner.spec import REQUEST
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.producer import TopicProducer
from trilith.ingest.kafka.registry import Registry
from trilith.ingest.kafka.source import KafkaSource, KafkaView

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.ingest.kafka.payload import PayloadFormat
    from trilith.job.document import ErrorLocations
    from trilith.job.join import JoinKafkaSection
    from trilith.job.live_sources import KafkaSource as KafkaSection
    from trilith.job.live_sources import KafkaTlsSection

# Without a user and a query: errors of libraries repeat a URL.
_URL = re.compile(r"https?://(\[[0-9A-Fa-f:.]+\]|[\w.-]+)(:[0-9]{1,5})?(/[^\s?#@]*)?")
# What a header of HTTP can hold.
_TOKEN = re.compile(r"[!-~]+")


def open_kafka(
    section: KafkaSection,
    folder: Path,
    columns: Sequence[str],
    errors: ErrorLocations,
    *,
    follow: bool,
) -> KafkaSource:
    """The topic as a source. folder: of the job file. columns: to read. follow: where the job leaves it open.

    Raises JobFileError, and SourceError where no broker or no registry answers, or there is no such topic.
    """
    return KafkaSource(
        KafkaTopic(
            section.servers, section.topic, client_settings(section, folder, errors, "source")
        ),
        KafkaView(
            payload=section.payload,
            columns=tuple(columns),
            follow=follow if section.follow is None else section.follow,
            begin=section.begin,
            skip_lost=section.on_lost == "skip",
            registry=registry_of(section, folder, errors, "source"),
        ),
    )


def open_producer(
    section: JoinKafkaSection, topic: str, folder: Path, errors: ErrorLocations
) -> Callable[[pa.RecordBatch], None]:
    """What appends records to a topic of the broker whose topics are joined. Raises JobFileError.

    It raises ingest.errors.SinkError where the broker does not take them.
    """
    settings = client_settings(section, folder, errors, "join", "kafka")
    # Nothing here registers schemas, and who reads Avro or Protobuf takes JSON as well.
    payload: PayloadFormat = "json"
    if section.payload == "msgpack" or section.payload == "arrow":
        payload = section.payload
    return TopicProducer(
        KafkaTopic(section.servers, topic, settings), payload, REQUEST, section.partitioner
    ).append


def registry_of(
    section: KafkaSection | JoinKafkaSection, folder: Path, errors: ErrorLocations, *place: str
) -> Registry | None:
    """Who has the schemas of the messages; None: they have none. place: of the section in the job file. Raises JobFileError."""
    check_registry(section, errors, *place)
    own, place = section.registry, (*place, "registry")
    if own is None:
        return None
    # By itself the client trusts a list of its own.
    machine = ssl.get_default_verify_paths()
    authorities = machine.cafile or machine.capath
    settings = {"ssl.ca.location": authorities} if authorities else {}
    settings |= _tls_files(own.tls, folder, errors, place)
    if own.username is not None:
        settings["basic.auth.user.info"] = f"{own.username}:{own.password}"
    if own.token is not None:
        settings |= {
            "bearer.auth.credentials.source": "STATIC_TOKEN",
            "bearer.auth.token": own.token.strip(),
            # The client wants both; only Confluent Cloud reads them.
            "bearer.auth.logical.cluster": "",
            "bearer.auth.identity.pool.id": "",
        }
    return Registry(own.url, settings | (own.settings or {}), ".".join(place), own.max_record_bytes)


def check_registry(
    section: KafkaSection | JoinKafkaSection, errors: ErrorLocations, *place: str
) -> None:
    """Raise JobFileError where payload and registry cannot work. place: of the section in the job file."""
    own, at = section.registry, (*place, "registry")
    has_schemas = section.payload in ("avro", "protobuf")
    if own is None:
        if has_schemas:
            errors.refuse(
                (*place, "payload"),
                f"found {section.payload}, whose schemas are in a registry; add registry: {{url: …}}",
            )
        return
    if not has_schemas:
        errors.refuse(
            at,
            f"is for payload: avro and payload: protobuf, not {section.payload}; set one of these, or leave it out",
        )
    urls = [one.strip() for one in own.url.split(",")]
    if not all(map(_URL.fullmatch, urls)):
        errors.refuse(
            (*at, "url"),
            "should be like https://HOST:PORT, with a path or not; who logs in is said by username and password, or token",
        )
    if own.tls is not None and not all(one.startswith("https:") for one in urls):
        errors.refuse((*at, "tls"), "is for a url with https; change the url, or leave tls out")
    if (own.username is None) != (own.password is None):
        errors.refuse(at, "has only one of username and password; give both, or neither")
    if own.username is not None and own.token is not None:
        errors.refuse(at, "has both a username and a token; leave one of them out")
    # A file of secrets ends with a newline.
    if own.token is not None and not _TOKEN.fullmatch(own.token.strip()):
        errors.refuse(
            (*at, "token"), "has blanks or signs beyond ASCII; give it alone, without `Bearer`"
        )


def client_settings(
    section: KafkaSection | JoinKafkaSection, folder: Path, errors: ErrorLocations, *place: str
) -> dict[str, str]:
    """Of librdkafka, for the way to the broker. place: of the section in the job file. Raises JobFileError."""
    found = _tls_files(section.tls, folder, errors, place)
    if section.sasl is not None:
        found["sasl.mechanism"] = section.sasl.mechanism
        found["sasl.username"] = section.sasl.username
        found["sasl.password"] = section.sasl.password
    if found or section.tls is not None:
        layers = ["sasl"] * (section.sasl is not None) + [
            "ssl" if section.tls is not None else "plaintext"
        ]
        found["security.protocol"] = "_".join(layers)
    return {**found, **(section.settings or {})}


def _tls_files(
    tls: KafkaTlsSection | None, folder: Path, errors: ErrorLocations, place: Sequence[str]
) -> dict[str, str]:
    """As librdkafka and the client of a registry call them. Raises JobFileError."""
    if tls is None:
        return {}
    files = {
        "ssl.ca.location": tls.ca,
        "ssl.certificate.location": tls.cert,
        "ssl.key.location": tls.key,
    }
    found = {}
    for name, file in files.items():
        if file is None:
            continue
        path = local_path(file, folder)
        found[name] = str(path)
        if not path.is_file():
            errors.refuse((*place, "tls"), f"there is no file {path}")
    return found
