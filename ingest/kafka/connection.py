"""How a broker is reached, and what its errors mean to an operator."""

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

    from trilith.base.clock import Clock

logger = logging.getLogger(__name__)

# A broker that has records answers at once; without any it answers after so long. Staleness is at least that
# where somebody begins to listen just then.
_FETCH_WAIT_MS = 20
# Where enough has been fetched, the client looks after so long whether there is room again. Its own default is a
# second, which a job that catches up would wait each time.
_FETCH_AGAIN_MS = 10
_ROOM_S = 0.1
_TOLD_EVERY_S = 60.0


@dataclass(frozen=True, slots=True)
class KafkaTopic:
    """A topic of a cluster. settings: of librdkafka, passwords among them, so they are never shown."""

    servers: str
    topic: str
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)

    def client_settings(self, errors: ClientErrors | None = None, **own: Any) -> dict[str, Any]:
        """For a client of confluent_kafka. own: with underscores instead of dots; settings of the user win.

        errors: who hears of what no call fails of.
        """
        return {
            "bootstrap.servers": self.servers,
            "client.id": "trilith",
            "error_cb": errors or ClientErrors(),
            "log_level": 2,
            **{name.replace("_", "."): value for name, value in own.items()},
            **self.settings,
        }

    def consumer_settings(self, errors: ClientErrors | None = None) -> dict[str, Any]:
        """For a consumer that is told where to read, and keeps no positions at the broker. errors: as above."""
        return {
            "fetch.wait.max.ms": _FETCH_WAIT_MS,
            "fetch.queue.backoff.ms": _FETCH_AGAIN_MS,
            **self.client_settings(
                errors,
                group_id="trilith",
                enable_auto_commit=False,
                enable_partition_eof=True,
                auto_offset_reset="error",
            ),
        }


def library() -> Any:
    """The module confluent_kafka. Raises SourceSpecError where it is not installed."""
    try:
        import confluent_kafka
    except ImportError as error:
        raise SourceSpecError(
            "Kafka needs a package that is not installed: pip install 'trilith[kafka]'"
        ) from error
    return confluent_kafka


def client(kind: Literal["Consumer", "Producer"], settings: Mapping[str, Any]) -> Any:
    """A client of confluent_kafka. Raises SourceSpecError for settings that cannot be."""
    kafka = library()
    try:
        return getattr(kafka, kind)(settings)
    except kafka.KafkaException as error:
        raise SourceSpecError(
            f"Kafka's client refuses its settings: {error.args[0].str()}; check tls, sasl and settings"
        ) from error


def produce(producer: Any, topic: str, value: bytes, **message: Any) -> None:
    """Hand a message to a confluent_kafka.Producer, as soon as its queue has room."""
    while True:
        try:
            producer.produce(topic, value, **message)
        except BufferError:
            producer.poll(_ROOM_S)
        else:
            return


def is_passing(error: KafkaError) -> bool:
    """Whether a client recovers from this by itself: a broker is away, or elects a leader."""
    codes = library().KafkaError
    return not error.fatal() and (
        error.retriable()
        or error.code()
        in {
            codes._ALL_BROKERS_DOWN,  # noqa: SLF001  confluent_kafka names its codes so
            codes._TRANSPORT,  # noqa: SLF001
            codes._RESOLVE,  # noqa: SLF001
            codes._TIMED_OUT,  # noqa: SLF001
            codes._MSG_TIMED_OUT,  # noqa: SLF001
            codes.LEADER_NOT_AVAILABLE,
            codes.NOT_LEADER_FOR_PARTITION,
            codes.UNKNOWN_TOPIC_OR_PART,
        }
    )


class ClientErrors:
    """Hears what no call failed of, from a client's own thread, and tells each kind once a minute.

    newest: the last error that says more than that no broker answers. down_s: when it was last said that none does.
    """

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = SystemClock() if clock is None else clock
        self._told_s: dict[int, float] = {}
        self.newest: str | None = None
        self.down_s: float | None = None

    def __call__(self, error: KafkaError) -> None:
        code, now_s = error.code(), self._clock.monotonic_s()
        is_down = code == library().KafkaError._ALL_BROKERS_DOWN  # noqa: SLF001
        if is_down:
            self.down_s = now_s
        else:
            self.newest = error.str()
        if now_s < self._told_s.get(code, -math.inf) + _TOLD_EVERY_S:
            return
        if is_down:
            logger.warning("no Kafka broker answers; waiting for one")
        elif not is_passing(error):
            logger.error("Kafka: %s", error.str())
        else:
            return
        self._told_s[code] = now_s
