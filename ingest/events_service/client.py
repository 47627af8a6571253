"""The client of the events service."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Self

import grpc
import pyarrow as pa

from trilith.base.clock import SystemClock
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.errors import SinkError, StreamNameError
from trilith.ingest.events_service.arrival import EVENT_TIME, with_times
from trilith.ingest.events_service.connection import EventsAddress
from trilith.ingest.events_service.python_records import plain_record
from trilith.ingest.events_service.sender import Sender, SenderSettings
from trilith.ingest.log.records import storable
from trilith.ingest.log.streams import is_stream_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.ingest import events_pb2 as pb

    Record = Mapping[str, object]


class EventsClient:
    """Appends records to the streams of an events service, each exactly once. For any thread.

    append() returns at once, flush() when all before it are durable. Records are collected while others are
    on their way. They are lost only where an error says so, or the process ends before flush() or close().
    """

    def __init__(
        self,
        target: str | EventsAddress,
        *,
        token: str | Path | None = None,
        tls: Tls | None = None,
        settings: SenderSettings | None = None,
        clock: Clock | None = None,
        new_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        """target: host:port; an EventsAddress has token and tls itself. token: itself, or a file with it. tls:
        None: plain text. new_id: makes names that no
        other producer has. Raises SpecError for a file that cannot be used.
        """
        self._settings = settings or SenderSettings()
        self._clock = clock or SystemClock()
        self._new_id = new_id
        self._address = EventsAddress(target, token, tls) if isinstance(target, str) else target
        self._channel = self._address.open()
        self._call: Any = pb_grpc.EventsStub(self._channel).Append
        self._lock = threading.Lock()
        self._senders: dict[str, Sender] = {}
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def append(self, stream: str, records: Record | Iterable[Record] | pa.RecordBatch) -> None:
        """Have one or more records appended.

        Their values are text, numbers, booleans, None, dates, lists of these, and mappings. Without event_ts_us they
        get the time as of now. Raises RecordsError, which names the field, for other
        values; StreamNameError; AppendError where earlier records were lost, or too many wait and none was
        acknowledged within settings.timeout_s. Records that the job can never train on count as lost.
        """
        now_us = self._clock.now_us()
        if isinstance(records, pa.RecordBatch):
            whole, step = with_times(storable(records), now_us), self._settings.max_batch
            for at in range(0, whole.num_rows, step):
                self._sender(stream).put([whole.slice(at, step)])
            return
        several = [records] if isinstance(records, Mapping) else records
        self._sender(stream).put([_timed(plain_record(record), now_us) for record in several])

    def answers(self, within_s: float) -> bool:
        """Whether the service can be reached within so many seconds. Records are taken in any case."""
        ready = grpc.channel_ready_future(self._channel)
        try:
            ready.result(within_s)
        except grpc.FutureTimeoutError:
            ready.cancel()
            return False
        return True

    def flush(self, timeout_s: float | None = None) -> None:
        """Return once all records are durable. timeout_s: None: that of the settings.

        Raises AppendError, which says how many were lost, or are still on their way.
        """
        timeout_s = self._settings.timeout_s if timeout_s is None else timeout_s
        end_s = self._clock.monotonic_s() + timeout_s
        for sender in list(self._senders.values()):
            sender.flush(end_s)

    def close(self) -> None:
        """Flush, and close the connection. Idempotent. Raises what flush() raises."""
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
        try:
            if not was_closed:
                self.flush()
        finally:
            for sender in self._senders.values():
                sender.end()
            self._channel.close()

    def _sender(self, stream: str) -> Sender:
        with self._lock:
            if self._is_closed:
                raise SinkError("the client is closed")
            if stream not in self._senders:
                if not is_stream_name(stream):
                    raise StreamNameError(stream)
                self._senders[stream] = Sender(
                    stream, self._send, self._settings, self._clock, self._new_id
                )
            return self._senders[stream]

    def _send(self, request: pb.AppendRequest, timeout_s: float) -> pb.AppendResponse:
        response: pb.AppendResponse = self._call(
            request, timeout=timeout_s, metadata=self._address.metadata
        )
        return response


def _timed(record: dict[str, Any], now_us: int) -> dict[str, Any]:
    """The record, which may take long to arrive, with the time at which it was given."""
    if record.get(EVENT_TIME) in (None, ""):
        record[EVENT_TIME] = now_us
    return record
