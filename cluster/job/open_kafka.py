"""The Kafka topics of a job, opened: that of its source, and that of what is shown."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.local_path import local_path
from trilith.worker.kafka.connection import KafkaTopic
from trilith.worker.kafka.producer import TopicProducer
from trilith.worker.kafka.source import KafkaSource, KafkaView

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.cluster.job.join import JoinKafkaSection
    from trilith.cluster.job.live_sources import KafkaSource as KafkaSection
    from trilith.cluster.job_document import ErrorLocations


def open_kafka(
    section: KafkaSection,
    folder: Path,
    columns: Sequence[str],
    errors: ErrorLocations,
    *,
    follow: bool,
) -> KafkaSource:
    """The topic as a source. folder: of the job file. columns: to read. follow: where the job leaves it open.

    Raises JobFileError, and SourceError where no broker answers or there is no such topic.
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
        ),
    )


def open_producer(
    section: JoinKafkaSection, topic: str, folder: Path, errors: ErrorLocations
) -> Callable[[pa.RecordBatch], None]:
    """What appends records to a topic of the broker whose topics are joined. Raises JobFileError.

    It raises worker.errors.SinkError where the broker does not take them.
    """
    settings = client_settings(section, folder, errors, "join", "kafka")
    return TopicProducer(KafkaTopic(section.servers, topic, settings), section.payload).append


def client_settings(
    section: KafkaSection | JoinKafkaSection, folder: Path, errors: ErrorLocations, *place: str
) -> dict[str, str]:
    """Of librdkafka, for the way to the broker. place: of the section in the job file. Raises JobFileError."""
    found = {}
    if section.tls is not None:
        files = {
            "ssl.ca.location": section.tls.ca,
            "ssl.certificate.location": section.tls.cert,
            "ssl.key.location": section.tls.key,
        }
        for name, file in files.items():
            if file is None:
                continue
            path = local_path(file, folder)
            found[name] = str(path)
            if not path.is_file():
                errors.refuse((*place, "tls"), f"there is no file {path}")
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
