"""Kafka clients that hide aborted messages from read_committed consumers, as Apache Kafka does (KIP-98)."""

from __future__ import annotations

import uuid

from tests.ingest.kafka.broker import EXTERNAL

_HEADER = "test.transaction"


def hide_aborted_messages(monkeypatch) -> None:
    """Patch the clients of this process, unless the broker is external. Aborted messages keep their offsets."""
    if EXTERNAL:
        return
    import confluent_kafka

    ongoing: dict[str, bytes] = {}
    aborted: set[bytes] = set()

    class Producer(confluent_kafka.Producer):
        def __init__(self, settings):
            super().__init__(settings)
            self.name, self.headers = settings.get("transactional.id"), []

        def init_transactions(self, *arguments):
            if self.name in ongoing:
                aborted.add(ongoing.pop(self.name))
            super().init_transactions(*arguments)

        def begin_transaction(self):
            super().begin_transaction()
            ongoing[self.name] = uuid.uuid4().bytes
            self.headers = [(_HEADER, ongoing[self.name])]

        def produce(self, *arguments, headers=(), **message):
            super().produce(*arguments, headers=[*headers, *self.headers], **message)

        def commit_transaction(self, *arguments):
            super().commit_transaction(*arguments)
            del ongoing[self.name]

        def abort_transaction(self, *arguments):
            aborted.add(ongoing.pop(self.name))
            super().abort_transaction(*arguments)

    class Consumer(confluent_kafka.Consumer):
        def __init__(self, settings):
            super().__init__(settings)
            self.hidden = () if settings.get("isolation.level") == "read_uncommitted" else aborted

        def is_visible(self, message):
            return message.error() or dict(message.headers() or ()).get(_HEADER) not in self.hidden

        def poll(self, *arguments):
            message = super().poll(*arguments)
            return message if message is not None and self.is_visible(message) else None

        def consume(self, *arguments):
            return [*filter(self.is_visible, super().consume(*arguments))]

    monkeypatch.setattr(confluent_kafka, "Producer", Producer)
    monkeypatch.setattr(confluent_kafka, "Consumer", Consumer)
