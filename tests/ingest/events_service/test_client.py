"""The client of the events service: everything exactly once, whatever becomes of the service meanwhile."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import asdict
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.ingest.log.logs import numbered, read
from tests.ports import free_port, refusing_address
from tests.stopping_server import stopping_server
from trilith.ingest.errors import AppendError, RecordsError, SinkError, StreamNameError
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.sender import SenderSettings
from trilith.ingest.events_service.server import EventsLimits, EventsServer
from trilith.ingest.events_service.service import EventsService

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system


def test_records_of_many_threads_arrive_once_and_in_order(tmp_path: Path) -> None:
    with EventsServer(tmp_path) as server, EventsClient(server.address) as client:

        def produce(name: int) -> None:
            for i in range(500):
                client.append("clicks", {"n": name * 1_000 + i})
            client.flush()

        threads = [threading.Thread(target=produce, args=(name,)) for name in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        found = read(tmp_path / "clicks")
    for name in range(4):
        assert [n for n in found if n // 1_000 == name] == [name * 1_000 + i for i in range(500)]
    assert len(found) == 2_000


def test_one_record_many_records_and_columns_can_be_appended(tmp_path: Path) -> None:
    small = SenderSettings(max_batch=10)
    with EventsServer(tmp_path) as server, EventsClient(server.address, settings=small) as client:
        client.append("clicks", {"n": 0, "price": np.float32(0.5), "ids": np.arange(2)})
        client.append("clicks", ({"n": n} for n in range(1, 30)))
        client.append("clicks", numbered(30, 70))
        client.append("clicks", [])
        client.flush()
        assert read(tmp_path / "clicks") == list(range(100))


def test_restarted_service_receives_all_records(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    server = EventsServer(tmp_path, address)
    server.start()
    with EventsClient(address) as client:
        client.append("clicks", {"n": 0})
        client.flush()
        server.stop()
        client.append("clicks", {"n": 1})
        with pytest.raises(AppendError, match=r"1 records .* still being sent"):
            client.flush(0.1)
        with EventsServer(tmp_path, address):
            client.flush()
    assert read(tmp_path / "clicks") == [0, 1]


def test_lost_response_causes_no_duplicates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, calls = EventsService._append, [0]

    def forgetful(self: EventsService, request: Any, **access: bool) -> Any:
        response = real(self, request, **access)
        calls[0] += 1
        if calls[0] % 3:
            raise SinkError("the answer is lost")
        return response

    monkeypatch.setattr(EventsService, "_append", forgetful)
    with EventsServer(tmp_path) as server, EventsClient(server.address) as client:
        for n in range(5):
            client.append("clicks", {"n": n})
            client.flush()
    assert calls == [15]
    assert read(tmp_path / "clicks") == list(range(5))


def test_dropped_records_are_reported_once_and_later_ones_are_sent(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    # Quick to give up where nobody is, and patient with a service on a machine that is busy.
    settings: Any = SimpleNamespace(**{**asdict(SenderSettings()), "timeout_s": 2.0})
    client = EventsClient(address, settings=settings)
    client.append("clicks", [{"n": 0}, {"n": 1}])
    with pytest.raises(
        AppendError, match=r"2 records for stream clicks .*service is unreachable"
    ) as reported:
        client.flush(60.0)
    assert reported.value.records == 2
    settings.timeout_s = 60.0
    with EventsServer(tmp_path, address), client:
        client.append("clicks", {"n": 2})
        client.flush()
    assert read(tmp_path / "clicks") == [2]


def test_oversized_request_is_not_retried_forever(tmp_path: Path) -> None:
    limits = EventsLimits(max_message_bytes=10_000)
    with EventsServer(tmp_path, limits=limits) as server, EventsClient(server.address) as client:
        client.append("clicks", {"text": "x" * 20_000})
        with pytest.raises(AppendError, match="larger than max"):
            client.flush()


def test_append_blocks_if_too_many_records_are_pending(tmp_path: Path) -> None:
    settings = SenderSettings(max_waiting=10, timeout_s=0.2)
    client = EventsClient(refusing_address(), settings=settings)
    for n in range(10):
        client.append("clicks", {"n": n})
    with pytest.raises(AppendError, match=r"queue stayed full|service is unreachable"):
        client.append("clicks", {"n": 10})
    with suppress(AppendError):
        client.close()


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"when": object()}, "field 'when' holds object"),
        ({"a": {"b": [b"\xff"]}}, "field 'a' holds dict"),
        ({"a": "\ud800"}, "field 'a' holds str"),
        ({1: 2}, "field 1 holds int: field names must be strings"),
        ({}, "a record has no fields"),
    ],
)
def test_unsupported_value_is_rejected_immediately(record: Any, message: str) -> None:
    with EventsClient(refusing_address()) as client, pytest.raises(RecordsError, match=message):
        client.append("clicks", record)


def test_client_can_check_service_availability(tmp_path: Path) -> None:
    with EventsServer(tmp_path) as server, EventsClient(server.address) as client:
        assert client.answers(60.0)
    with EventsClient(refusing_address()) as client:
        assert not client.answers(0.01)


def test_service_that_stops_during_the_check_is_unavailable() -> None:
    with stopping_server() as address, EventsClient(address) as client:
        assert not client.answers(60.0)


def test_availability_check_starts_no_thread_that_could_outlive_the_client(monkeypatch) -> None:
    """A thread that polls the channel would end with a traceback if the client closed first."""
    starters = []
    start = threading.Thread.start

    def record_start(thread: threading.Thread) -> None:
        starters.append(threading.current_thread())
        start(thread)

    with EventsClient(refusing_address()) as client:
        monkeypatch.setattr(threading.Thread, "start", record_start)
        assert not client.answers(0.01)
    assert threading.current_thread() not in starters


def test_invalid_stream_name_and_closed_client_are_errors() -> None:
    client = EventsClient(refusing_address())
    with pytest.raises(StreamNameError):
        client.append("../x", {"n": 1})
    client.close()
    client.close()
    with pytest.raises(SinkError, match="closed"):
        client.append("clicks", {"n": 1})
