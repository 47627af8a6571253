"""Detection of a topic that was deleted and recreated, which changes its topic ID."""

from __future__ import annotations

import threading
from concurrent.futures import wait
from typing import TYPE_CHECKING, Any

from trilith.ingest.kafka.connection import import_kafka

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.ingest.kafka.connection import KafkaTopic

# The interval and the timeout of requests to the broker.
_EVERY_S = 1.0
_CALL_TIMEOUT_S = 10.0
# A broker without topic IDs reports zero, which is this in Base64.
_NO_ID = "A" * 22


class TopicIdentity:
    """A thread-safe monitor that detects a recreated Kafka topic by its ID (Kafka 2.8+).

    topic_id: The first ID that the broker reported. It is None before a response, and "" if the broker has no IDs.
    is_another: Whether the ID has changed since.
    responded_s: When the last answered request was sent, because a response may be read only after the broker has
        gone down.
    """

    def __init__(self, topic: KafkaTopic, clock: Clock) -> None:
        self._topic = topic
        self._clock = clock
        self._lock = threading.Lock()
        self._admin: Any = None
        self._pending_request: Any = None
        self._next_check_s = clock.monotonic_s()
        self._has_waited = False
        self.topic_id: str | None = None
        self.is_another = False
        self.responded_s = self._requested_s = clock.monotonic_s()

    @property
    def is_known(self) -> bool:
        """Whether the Kafka broker has reported the topic's unique ID yet."""
        return bool(self.topic_id)

    def wait_for_topic_id(self) -> str | None:
        """Call check_topic_id(), and return `topic_id`. Only the first call waits for a response."""
        self.check_topic_id()
        request = self._pending_request
        if self.topic_id is None and request is not None and not self._has_waited:
            wait([request], _CALL_TIMEOUT_S)
            self.check_topic_id()
        self._has_waited = True
        return self.topic_id

    def check_topic_id(self) -> None:
        """Check the broker's last reply for a changed topic ID, and request the ID again if it is time."""
        with self._lock:
            if self._pending_request is not None and self._pending_request.done():
                # Ignore errors here, because the consumer reports problems with the topic.
                if self._pending_request.exception() is None:
                    self.responded_s = self._requested_s
                    self._record_topic_id(self._pending_request.result().topic_id)
                self._pending_request = None

            now_s = self._clock.monotonic_s()
            if self._pending_request is None and now_s >= self._next_check_s:
                self._requested_s = now_s
                self._next_check_s = now_s + _EVERY_S
                self._pending_request = self._request_topic_description()

    def _record_topic_id(self, uuid: Any) -> None:
        is_real = bool(uuid) and str(uuid) != _NO_ID
        if not self.topic_id:
            self.topic_id = str(uuid) if is_real else ""
        elif is_real:
            self.is_another |= str(uuid) != self.topic_id

    def _request_topic_description(self) -> Any:
        from confluent_kafka.admin import AdminClient

        if self._admin is None:
            # The consumer receives the same errors.
            settings: Any = {**self._topic.client_settings(), "error_cb": lambda _: None}
            self._admin = AdminClient(settings)
        name = self._topic.topic
        topics = import_kafka().TopicCollection([name])
        return self._admin.describe_topics(topics, request_timeout=_CALL_TIMEOUT_S)[name]
