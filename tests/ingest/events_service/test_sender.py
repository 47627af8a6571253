"""Records on their way to the events service: tried for a time, in which the sender's own pauses do not count."""

from __future__ import annotations

import queue
import random
import threading
from typing import TYPE_CHECKING

import grpc
import pyarrow as pa
import pytest

from trilith.base.clock import ManualClock
from trilith.ingest.errors import AppendError
from trilith.ingest.events_pb2 import AppendResponse
from trilith.ingest.events_service import sender as sending
from trilith.ingest.events_service.sender import Sender, SenderSettings

if TYPE_CHECKING:
    from trilith.ingest.events_pb2 import AppendRequest

pytestmark = pytest.mark.system


class NoAnswer(grpc.RpcError):
    """As gRPC raises it where a deadline has passed."""

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.DEADLINE_EXCEEDED

    def details(self) -> str:
        return "Deadline Exceeded"

    def trailing_metadata(self) -> tuple[()]:
        return ()


def test_sender_pause_does_not_drop_records() -> None:
    clock, attempts = ManualClock(), 0

    def send(_: object, within_s: float) -> AppendResponse:
        nonlocal attempts
        attempts += 1
        assert within_s > 0
        if attempts == 1:
            clock.advance_s(3_600)
            raise NoAnswer
        return AppendResponse()

    sender = Sender("clicks", send, SenderSettings(timeout_s=60.0), clock, lambda: "one")
    sender.put([{"n": 1}])
    sender.flush(1e9)
    sender.close()
    assert attempts == 2


def test_two_minute_service_hang_loses_no_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(random.SystemRandom, "uniform", lambda *_: 0.0)
    clock = ManualClock()

    def send(_: object, within_s: float) -> AppendResponse:
        if clock.monotonic_s() < 120:
            clock.advance_s(within_s)
            raise NoAnswer
        return AppendResponse()

    sender = Sender("clicks", send, SenderSettings(), clock, lambda: "one")
    sender.put([{"n": 1}])
    sender.flush(1e9)
    sender.close()


@pytest.mark.parametrize("limit", [None, "max_batch", "max_waiting"])
def test_records_after_the_first_are_buffered_until_a_flush_or_limit(monkeypatch, limit):
    monkeypatch.setattr(sending, "_GATHER_PER_RECORD_S", 3_600.0)
    monkeypatch.setattr(sending, "_LONGEST_GATHER_S", 3_600.0)
    sent = queue.SimpleQueue()

    def send(request, _):
        sent.put(pa.ipc.open_stream(request.arrow).read_all().column(0).to_pylist())
        return AppendResponse()

    settings = SenderSettings(**({limit: 3} if limit else {}))
    sender = Sender("clicks", send, settings, ManualClock(), lambda: "one")
    sender.put([{"n": 0}])
    assert sent.get(timeout=30) == [0]
    sender.put([{"n": 1}])
    sender.put([{"n": 2}, {"n": 3}])
    if limit is None:
        sender.flush(30.0)
    assert sent.get(timeout=30) == [1, 2, 3]
    sender.close()


class Rejection(NoAnswer):
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.INVALID_ARGUMENT


class Service:
    """Takes requests once it is open, but none with the number 13. taken: the numbers of each."""

    def __init__(self, max_batch: int = 100) -> None:
        self.taken: list[list[int]] = []
        self._requested, self._open = threading.Event(), threading.Event()
        settings = SenderSettings(max_batch=max_batch)
        self._sender = Sender("clicks", self._send, settings, ManualClock(), lambda: "one")

    def _send(self, request: AppendRequest, _within_s: float) -> AppendResponse:
        self._requested.set()
        self._open.wait()
        numbers = pa.ipc.open_stream(request.arrow).read_all().column(0).to_pylist()
        if 13 in numbers:
            raise Rejection
        self.taken.append(numbers)
        return AppendResponse()

    def append(self, *batches: dict[str, list[int]]) -> None:
        """These, while a first request is under way."""
        self._sender.put([pa.record_batch({"n": [0]})])
        assert self._requested.wait(30)
        self._sender.put([pa.record_batch(columns) for columns in batches])
        self._open.set()
        try:
            self._sender.flush(30.0)
        finally:
            self._sender.close()


def test_pending_batches_with_the_same_columns_share_one_request() -> None:
    service = Service(max_batch=3)
    service.append({"n": [1, 2]}, {"n": [3]}, {"n": [4]}, {"m": [5]}, {"m": [6]})
    assert service.taken == [[0], [1, 2, 3], [4], [5, 6]]


def test_rejected_batch_does_not_drop_others_in_the_same_request() -> None:
    service = Service()
    with pytest.raises(AppendError, match=r"\b2 records"):
        service.append({"n": [1]}, {"n": [12, 13]}, {"n": [3]})
    assert service.taken == [[0], [1], [3]]
