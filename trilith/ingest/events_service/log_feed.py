"""A background thread that receives the records of one log from an events service."""

from __future__ import annotations

import logging
import random
import threading
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import grpc
import pyarrow as pa

from trilith.ingest import events_pb2 as pb
from trilith.ingest.events_service.connection import FINAL, failure_reason, retry_delay_s

if TYPE_CHECKING:
    from collections.abc import Iterator

logger = logging.getLogger(__name__)

# The duration of one Read call. The next call resumes where it ended.
_CALL_S = 60.0
_FIRST_PAUSE_S = 0.02
_LONGEST_PAUSE_S = 1.0
# The queue limit. While the queue is full, the service sends no more.
_MOST_WAITING = 16


class ReceivedRecords(NamedTuple):
    """A batch of records received from a log, starting at `offset`, or a gap of `lost` deleted records."""

    offset: int
    records: pa.RecordBatch | None
    lost: int

    @property
    def end_offset(self) -> int:
        """The offset of the next record."""
        return self.offset + (self.lost if self.records is None else self.records.num_rows)


class ReadCall(Protocol):
    """The type of a function that calls the gRPC method Events.Read with credentials."""

    def __call__(self, request: pb.ReadRequest, timeout: float) -> Any:
        """Start the call and return a cancelable iterator of responses."""
        ...


class LogFeed:
    """A receiver of one log's records, which reconnects as needed until close().

    The receiver thread queues records, and another thread calls take(). Both change the shared state only while they
    hold the condition `changed`. Only the receiver uses `_next_offset`, at which it resumes after a reconnection.

    failure: The permanent error that ended the feed, if any.
    """

    def __init__(self, read: ReadCall, begin: pb.ReadRequest, changed: threading.Condition) -> None:
        """Start the receiver thread. `changed` is notified when its state changes, and may be shared by
        feeds.
        """
        self._read = read
        self._begin = begin
        self._changed = changed

        self._next_offset = begin.offset
        self._received: list[ReceivedRecords] = []
        self._is_at_end = False
        # Whether the service was unreachable at the last attempt.
        self.is_away = False

        self._closed = threading.Event()
        self._call: Any = None
        self.failure: str | None = None
        self._thread = threading.Thread(target=self._run, name=f"read {begin.stream}", daemon=True)
        self._thread.start()

    @property
    def is_readable(self) -> bool:
        """Whether take() has records to return, or the feed has failed."""
        return bool(self._received) or self.failure is not None

    @property
    def is_at_end(self) -> bool:
        """Whether take() has returned every record that the service currently has."""
        return self._is_at_end and not self._received

    @property
    def has_responded(self) -> bool:
        """Whether the service has confirmed that the reader is at the end of the log, and is still reachable."""
        return self._is_at_end and not self.is_away

    def take(self, timeout_s: float, *, awaits_service: bool = False) -> list[ReceivedRecords]:
        """Return the next records, or an empty list if there are none or the service is down or slow.

        awaits_service: Keep waiting while the service is unreachable.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: (
                    self.is_readable or self._is_at_end or (self.is_away and not awaits_service)
                ),
                timeout_s,
            )
            received = self._received
            self._received = []
            self._changed.notify_all()
            return received

    def close(self) -> None:
        with self._changed:
            self._closed.set()
            self._changed.notify_all()
            if self._call is not None:
                self._call.cancel()

    def _run(self) -> None:
        backoff_s = _FIRST_PAUSE_S
        while not self._closed.is_set():
            try:
                for response in self._stream_responses():
                    self._enqueue_response(response)
                    backoff_s = _FIRST_PAUSE_S
            except grpc.RpcError as error:
                call: Any = error
                # Every call has a deadline, so reaching it is no failure, and the next call starts at once.
                if self._closed.is_set() or call.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                    continue
                if call.code() in FINAL:
                    self._fail(call.details())
                    return

                self._mark_unreachable(failure_reason(call))
                pause_s = random.SystemRandom().uniform(0, backoff_s)  # jitter
                self._closed.wait(max(retry_delay_s(call), pause_s))
                backoff_s = min(2 * backoff_s, _LONGEST_PAUSE_S)
            except Exception as error:
                logger.exception("reading stream %s failed", self._begin.stream)
                self._fail(f"{type(error).__name__}: {error}")
                return

    def _stream_responses(self) -> Iterator[pb.ReadResponse]:
        request = pb.ReadRequest()
        request.CopyFrom(self._begin)
        request.offset = self._next_offset
        with self._changed:
            if self._closed.is_set():
                return
            self._call = self._read(request, timeout=_CALL_S)
        yield from self._call

    def _enqueue_response(self, response: pb.ReadResponse) -> None:
        records = None
        if response.arrow:
            with pa.ipc.open_stream(response.arrow) as stream:
                records = stream.read_next_batch()
        with self._changed:
            if self.is_away:
                self.is_away = False
                logger.warning("reading of stream %s has resumed", self._begin.stream)

            # The service sends an empty response when the reader reaches the end of the log.
            self._is_at_end = records is None and not response.lost
            if not self._is_at_end:
                self._changed.wait_for(
                    lambda: len(self._received) < _MOST_WAITING or self._closed.is_set()
                )
                self._received.append(ReceivedRecords(response.offset, records, response.lost))
                self._next_offset = self._received[-1].end_offset
            self._changed.notify_all()

    def _mark_unreachable(self, reason: str) -> None:
        with self._changed:
            if not self.is_away:
                self.is_away = True
                logger.warning(
                    "cannot read stream %s: %s; retrying",
                    self._begin.stream,
                    reason,
                )
            self._changed.notify_all()

    def _fail(self, reason: str) -> None:
        with self._changed:
            self.failure = reason
            self._changed.notify_all()
