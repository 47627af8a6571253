"""Brokers within librdkafka: they lose messages, answer with errors and go away when a test says so.

They neither fence producers (see broker.py) nor hide aborted messages (see aborts.py).
"""

from __future__ import annotations

import ctypes
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.ingest.kafka.broker import CALL_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

FETCH, LIST_OFFSETS, METADATA = 1, 2, 3
# A Python object begins with its count of references and its type; the client's handle follows.
_HANDLE_AT = 16


class MockCluster:
    """Brokers on loopback, for as long as this object is there. servers: as clients want them."""

    def __init__(self, brokers: int = 1) -> None:
        import confluent_kafka

        settings: dict[str, Any] = {
            "test.mock.num.brokers": brokers,
            "bootstrap.servers": "mock",
            "log_level": 0,
        }
        self._owner = confluent_kafka.Producer(settings)
        found = self._owner.list_topics(timeout=CALL_TIMEOUT_S).brokers
        self.brokers = sorted(found)
        self.servers = ",".join(f"{broker.host}:{broker.port}" for broker in found.values())
        folder = Path(confluent_kafka.__file__).parent.with_name("confluent_kafka.libs")
        libraries = list(folder.glob("librdkafka*"))
        if not libraries:
            pytest.skip("the client library is not where its wheel has it")
        self._library = ctypes.CDLL(str(libraries[0]))
        self._library.rd_kafka_handle_mock_cluster.restype = ctypes.c_void_p
        self._library.rd_kafka_handle_mock_cluster.argtypes = [ctypes.c_void_p]
        handle = ctypes.c_void_p.from_address(id(self._owner) + _HANDLE_AT)
        self._cluster = ctypes.c_void_p(self._library.rd_kafka_handle_mock_cluster(handle))
        # Which answers questions about topics.
        self._library.rd_kafka_mock_set_controller_id(self._cluster, ctypes.c_int32(1))

    def _call(self, name: str, *arguments: Any) -> None:
        assert getattr(self._library, f"rd_kafka_mock_{name}")(self._cluster, *arguments) == 0

    def make_topic(self, name: str, partitions: int = 1) -> None:
        self._call("topic_create", name.encode(), partitions, 1)

    def delete_topic(self, name: str) -> None:
        self._call("topic_delete", name.encode())

    def reject_topic(self, name: str, code: int) -> None:
        """Answer questions about a topic with an error; 0: no more."""
        self._library.rd_kafka_mock_topic_set_error(self._cluster, name.encode(), code)

    def delete_before(self, topic: str, partition: int, offset: int) -> None:
        """As retention does."""
        place = (topic.encode(), ctypes.c_int32(partition), ctypes.c_int64(offset))
        self._call("partition_delete_records", *place)

    def respond(self, request: int, codes: Sequence[int]) -> None:
        """Answer the next requests of a kind with these errors."""
        array = (ctypes.c_int * len(codes))(*codes)
        self._library.rd_kafka_mock_push_request_errors_array(
            self._cluster, ctypes.c_int16(request), ctypes.c_size_t(len(codes)), array
        )

    def delay(self, broker: int, delay_ms: int) -> None:
        """Delay each of a broker's responses."""
        self._call("broker_set_rtt", ctypes.c_int32(broker), delay_ms)

    def stop(self, broker: int) -> None:
        self._call("broker_set_down", ctypes.c_int32(broker))

    def start(self, broker: int) -> None:
        self._call("broker_set_up", ctypes.c_int32(broker))

    def lead(self, topic: str, partition: int, broker: int) -> None:
        """Have a broker lead a partition."""
        self._call(
            "partition_set_leader",
            topic.encode(),
            ctypes.c_int32(partition),
            ctypes.c_int32(broker),
        )


@contextmanager
def mock_cluster(brokers: int = 1) -> Iterator[MockCluster]:
    """A new one, until it is left."""
    pytest.importorskip("confluent_kafka")
    yield MockCluster(brokers)
