"""Whether a topic is still the one that it was: one that is deleted and made again has another id."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

from trilith.ingest.kafka.connection import library

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.ingest.kafka.connection import KafkaTopic

# How often the broker is asked, and how long it has to answer.
_EVERY_S, _ANSWER_S = 1.0, 10.0


class TopicIdentity:
    """The id of a topic, which brokers have since Kafka 2.8. For any thread; it never waits.

    is_another: whether it has changed. answered_s: when the broker last answered.
    """

    def __init__(self, topic: KafkaTopic, clock: Clock) -> None:
        self._topic = topic
        self._clock = clock
        self._lock = threading.Lock()
        self._admin: Any = None
        self._asked: Any = None
        self._again_s = clock.monotonic_s()
        self._id: str | None = None
        self.is_another = False
        self.answered_s = clock.monotonic_s()

    @property
    def is_known(self) -> bool:
        """Whether the broker has told the id."""
        return self._id is not None

    def look(self) -> None:
        """Take the broker's last answer, and ask again now and then."""
        with self._lock:
            if self._asked is not None and self._asked.done():
                # No answer, or none about an id: the consumer tells what is wrong with the topic.
                if self._asked.exception() is None:
                    self.answered_s = self._clock.monotonic_s()
                    if found := self._asked.result().topic_id:
                        self._id = self._id or str(found)
                        self.is_another |= str(found) != self._id
                self._asked = None
            now_s = self._clock.monotonic_s()
            if self._asked is None and now_s >= self._again_s:
                self._again_s = now_s + _EVERY_S
                self._asked = self._question()

    def _question(self) -> Any:
        from confluent_kafka.admin import AdminClient

        if self._admin is None:
            # The consumer hears of the same errors.
            settings: Any = {**self._topic.client_settings(), "error_cb": lambda _: None}
            self._admin = AdminClient(settings)
        name = self._topic.topic
        topics = library().TopicCollection([name])
        return self._admin.describe_topics(topics, request_timeout=_ANSWER_S)[name]
