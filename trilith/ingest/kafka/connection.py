"""Kafka client settings, and the classification and logging of client errors."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from trilith.base.clock import SystemClock
from trilith.ingest.errors import SourceSpecError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from confluent_kafka import KafkaError


logger = logging.getLogger(__name__)

# A broker without records responds after this time, which bounds the delay for a new reader.
_FETCH_WAIT_MS = 20
# How soon the client rechecks a full fetch queue. Its default of one second would slow down a job that is
# catching up.
_FETCH_AGAIN_MS = 10
_QUEUE_FULL_WAIT_S = 0.1
_REPORTED_EVERY_S = 60.0
# librdkafka's default transaction timeout, and the longest that a broker accepts by default.
_TRANSACTION_MS = 60_000
_LONGEST_TRANSACTION_MS = 900_000


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A Kafka topic with its connection settings, which may hold passwords and are never printed.

    group: The consumer group of the topic's consumers. If None, it is named after the topic.
    """

    servers: str
    topic: str
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)
    group: str | None = None

    def client_settings(self, errors: ErrorLogger | None = None, **defaults: Any) -> dict[str, Any]:
        """Return the settings for a confluent_kafka client. `errors` receives its background errors.

        defaults: Default settings, with underscores in place of dots. The user's settings override them.
        """
        return {
            "bootstrap.servers": self.servers,
            "client.id": "trilith",
            "error_cb": errors or ErrorLogger(),
            "log_level": 2,  # the syslog level "critical"
            **{name.replace("_", "."): value for name, value in defaults.items()},
            **self.settings,
        }

    def transaction_timeouts(self) -> dict[str, int]:
        """Return a producer's timeouts, capped at the transaction timeout as librdkafka requires."""
        transaction_key = "transaction.timeout.ms"
        names = transaction_key, "delivery.timeout.ms", "message.timeout.ms", "socket.timeout.ms"
        texts = {name: str(self.settings.get(name)).strip() for name in names}
        timeouts_ms = {name: int(text) for name, text in texts.items() if text.isdecimal()}

        longest_ms = min(max([_TRANSACTION_MS, *timeouts_ms.values()]), _LONGEST_TRANSACTION_MS)
        # Unless the user sets the transaction timeout, it is raised to cover the user's other timeouts.
        limit_ms = timeouts_ms.setdefault(transaction_key, longest_ms)
        # A value of 0 means no timeout.
        return {name: min(ms or limit_ms, limit_ms) for name, ms in timeouts_ms.items()}

    def consumer_settings(self, errors: ErrorLogger | None = None) -> dict[str, Any]:
        """Return the settings for a consumer with manual assignment that commits no offsets."""
        return {
            "fetch.wait.max.ms": _FETCH_WAIT_MS,
            "fetch.queue.backoff.ms": _FETCH_AGAIN_MS,
            **self.client_settings(
                errors,
                group_id=self.group or readers_group(self.topic),
                enable_auto_commit=False,
                enable_partition_eof=True,
                auto_offset_reset="error",
            ),
        }


def readers_group(topic: str) -> str:
    """Return the name of a group in which no offsets are committed. The client needs one even so."""
    return f"trilith-{topic}-readers"


def import_kafka() -> Any:
    """Import and return confluent_kafka. Raises SourceSpecError if it is not installed."""
    try:
        import confluent_kafka
    except ImportError as error:
        raise SourceSpecError(
            "Kafka support needs the confluent-kafka package; install Trilith with the 'kafka' extra"
        ) from error
    return confluent_kafka


def make_client(kind: Literal["Consumer", "Producer"], settings: Mapping[str, Any]) -> Any:
    """Create a confluent_kafka client. Raises SourceSpecError for invalid settings."""
    kafka = import_kafka()
    try:
        return getattr(kafka, kind)(settings)
    except kafka.KafkaException as error:
        raise SourceSpecError(
            f"the Kafka client rejects its settings: {error.args[0].str()}; check tls, sasl and settings"
        ) from error


def produce(producer: Any, topic: str, value: bytes, **message: Any) -> None:
    """Queue a message on a confluent_kafka.Producer, waiting while its queue is full."""
    while True:
        try:
            producer.produce(topic, value, **message)
        except BufferError:
            producer.poll(_QUEUE_FULL_WAIT_S)
        else:
            return


def is_too_large(error: KafkaError) -> bool:
    codes = import_kafka().KafkaError
    return error.code() in {codes.MSG_SIZE_TOO_LARGE, codes.RECORD_LIST_TOO_LARGE}


def is_bad_record(error: KafkaError) -> bool:
    """Return whether one record of a batch can cause an error. An invalid timestamp comes from the clock instead."""
    return is_too_large(error) or error.name() in {"INVALID_RECORD", "_INVALID_DIFFERENT_RECORD"}


def is_transient(error: KafkaError) -> bool:
    """Return whether an error is transient, such as an unreachable broker or a leader election."""
    codes = import_kafka().KafkaError
    transient_codes = {
        codes._ALL_BROKERS_DOWN,  # noqa: SLF001  confluent_kafka names its codes so
        codes._TRANSPORT,  # noqa: SLF001
        codes._RESOLVE,  # noqa: SLF001
        codes._TIMED_OUT,  # noqa: SLF001
        codes._MSG_TIMED_OUT,  # noqa: SLF001
        codes.LEADER_NOT_AVAILABLE,
        codes.NOT_LEADER_FOR_PARTITION,
        codes.UNKNOWN_TOPIC_OR_PART,
    }
    if error.fatal():
        return False
    return error.retriable() or error.code() in transient_codes


class ErrorLogger:
    """A callback for a Kafka client's background errors, which logs each kind once a minute.

    newest: The last error other than "all brokers down".
    down_s: The monotonic time at which "all brokers down" was last reported.
    """

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._reported_s: dict[int, float] = {}
        self.newest: str | None = None
        self.down_s: float | None = None

    def __call__(self, error: KafkaError) -> None:
        code = error.code()
        now_s = self._clock.monotonic_s()
        is_down = code == import_kafka().KafkaError._ALL_BROKERS_DOWN  # noqa: SLF001
        if is_down:
            self.down_s = now_s
        else:
            self.newest = error.str()

        if now_s < self._reported_s.get(code, -math.inf) + _REPORTED_EVERY_S:
            return
        if is_down:
            logger.warning("no Kafka broker is reachable; waiting for a broker")
        elif not is_transient(error):
            logger.error("Kafka: %s", error.str())
        else:
            return
        self._reported_s[code] = now_s
