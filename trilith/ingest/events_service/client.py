"""The client of the events service."""

from __future__ import annotations

import logging
import threading
import uuid
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import grpc
import msgspec
import pyarrow as pa
from grpc_health.v1 import health_pb2, health_pb2_grpc

from trilith.base.clock import SystemClock
from trilith.base.contexts import CloseOnExit
from trilith.base.rpc.statuses import NO_RESPONSE
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.errors import RecordsError, SinkError, StreamNameError
from trilith.ingest.events_service.arrival import EVENT_TIME, fill_missing_times
from trilith.ingest.events_service.connection import (
    FINAL,
    EventsAddress,
    failure_reason,
    retry_delay_s,
)
from trilith.ingest.events_service.python_records import to_plain_record
from trilith.ingest.events_service.sender import Sender, SenderSettings
from trilith.ingest.log.records import to_storage_format
from trilith.ingest.log.streams import is_stream_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import Token

    Record = Mapping[str, object]

logger = logging.getLogger(__name__)

# The approximate size of one request of an item call.
_REQUEST_BYTES = 1 << 20
_RETRY_S = 0.2


class EventsClient(CloseOnExit):
    """A client that appends records to the streams of an events service exactly once. Thread-safe.

    append() queues records, which are sent in batches, and flush() waits until they are durable. Records are
    lost only if an error reports it, or if the process exits before flush() or close().
    """

    def __init__(
        self,
        target: str | EventsAddress,
        *,
        token: Token | None = None,
        tls: Tls | None = None,
        settings: SenderSettings | None = None,
        clock: Clock | None = None,
        new_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        """Create a client for an events service. Raises SpecError for an unusable token or TLS file.

        Args:
            target: The service's host:port, or an EventsAddress, which has its own token and TLS settings.
            token: A token or token file.
            tls: TLS settings.
            new_id: A function that returns a unique producer name.
        """
        self._settings = settings or SenderSettings()
        self._clock = clock or SystemClock()
        self._new_id = new_id

        self._address = EventsAddress(target, token, tls) if isinstance(target, str) else target
        self._channel = self._address.open_channel()
        self._stub = pb_grpc.EventsStub(self._channel)
        self._call: Any = self._stub.Append
        self._health: Any = health_pb2_grpc.HealthStub(self._channel)
        self._lock = threading.Lock()
        self._senders: dict[str, Sender] = {}
        self._is_closed = False

    def append(self, stream: str, records: Record | Iterable[Record] | pa.RecordBatch) -> None:
        """Queue one or more records for appending to a stream.

        Values may be strings, numbers, booleans, None, dates, lists or mappings. Records without event_ts_us
        get the current time. Raises RecordsError for other values and StreamNameError for an invalid name.
        Raises AppendError if earlier records were lost, or if the queue stays full for settings.timeout_s.
        Records that the job can never train on count as lost.
        """
        now_us = self._clock.now_us()
        if isinstance(records, pa.RecordBatch):
            whole = fill_missing_times(to_storage_format(records), now_us)
            step = self._settings.max_batch
            for begin in range(0, whole.num_rows, step):
                self._get_sender(stream).put([whole.slice(begin, step)])
            return

        several = [records] if isinstance(records, Mapping) else records
        self._get_sender(stream).put(
            [_with_event_time(to_plain_record(record), now_us) for record in several]
        )

    def update_items(self, records: Iterable[Record]) -> None:
        """Add or change items, and wait until that is durable. See Client.update_items."""
        for lines in _split_by_size(msgspec.json.encode(to_plain_record(item)) for item in records):
            self._change_items("UpdateItems", pb.UpdateItemsRequest(json_lines=b"\n".join(lines)))

    def withdraw_items(self, items: Iterable[str], *, until_updated: bool = False) -> None:
        """Withdraw the items with these IDs. With `until_updated`, update_items() also restores them."""
        for part in _split_by_size(items):
            request = pb.WithdrawItemsRequest(items=part, until_updated=until_updated)
            self._change_items("WithdrawItems", request)

    def restore_items(self, items: Iterable[str]) -> None:
        """End the withdrawal of the items with these IDs."""
        for part in _split_by_size(items):
            self._change_items("RestoreItems", pb.RestoreItemsRequest(items=part))

    def _change_items(self, method: str, request: Any) -> None:
        """Make an item call whose retries all have one time, which comes from the service's clock."""
        # An empty update changes nothing, and returns the service's time.
        request.event_ts_us = self.call("UpdateItems", pb.UpdateItemsRequest()).event_ts_us
        if warning := self.call(method, request).warning:
            logger.warning("%s", warning)

    def call(self, method: str, request: object) -> Any:
        """Call a method that is safe to retry, for up to settings.timeout_s. Raises RecordsError or SinkError."""
        if self._is_closed:
            raise SinkError("the client is closed")

        end_s = self._clock.monotonic_s() + self._settings.timeout_s
        while True:
            try:
                left_s = end_s - self._clock.monotonic_s()
                return getattr(self._stub, method)(request, left_s, self._address.metadata)
            except grpc.RpcError as error:
                failed: Any = error
                if failed.code() == grpc.StatusCode.INVALID_ARGUMENT:
                    raise RecordsError(failed.details()) from error
                wait_s = max(retry_delay_s(failed), _RETRY_S)
                is_final = failed.code() in (*FINAL, grpc.StatusCode.INTERNAL)
                # Retry only if, after the wait, at least as much time again remains for the attempt.
                if is_final or self._clock.monotonic_s() + 2 * wait_s >= end_s:
                    why = f"did not confirm the call: {failure_reason(failed)}"
                    raise SinkError(f"the service at {self._address.target} {why}") from error
            threading.Event().wait(wait_s)

    def answers(self, within_s: float) -> bool:
        """Return whether the service is reachable within `within_s` seconds. append() queues either way."""
        # grpc.channel_ready_future() would start a thread that prints a traceback if close() overtakes it.
        try:
            self._health.Check(health_pb2.HealthCheckRequest(), within_s, wait_for_ready=True)
        except grpc.RpcError as error:
            failed: Any = error
            # Any other status comes from the service, which shows that it is reachable.
            return failed.code() not in NO_RESPONSE
        return True

    def flush(self, timeout_s: float | None = None) -> None:
        """Wait until all queued records are durable. `timeout_s` defaults to settings.timeout_s.

        Raises AppendError with the number of records that were lost or are still in flight.
        """
        timeout_s = self._settings.timeout_s if timeout_s is None else timeout_s
        end_s = self._clock.monotonic_s() + timeout_s
        for sender in list(self._senders.values()):
            sender.flush(end_s)

    def close(self) -> None:
        """Flush and close the connection. Idempotent. Raises the same errors as flush()."""
        with self._lock:
            was_closed = self._is_closed
            self._is_closed = True
        try:
            if not was_closed:
                self.flush()
        finally:
            for sender in self._senders.values():
                sender.close()
            self._channel.close()

    def _get_sender(self, stream: str) -> Sender:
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


def _split_by_size[Text: (bytes, str)](values: Iterable[Text]) -> Iterator[list[Text]]:
    """Group values into lists that each end once they reach _REQUEST_BYTES, counting one separator per value."""
    part: list[Text] = []
    size = 0
    for value in values:
        part.append(value)
        size += len(value) + 1
        if size >= _REQUEST_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part


def _with_event_time(record: dict[str, Any], now_us: int) -> dict[str, Any]:
    """Set a missing event time to the current time now, since the record may reach the service much later."""
    if record.get(EVENT_TIME) in (None, ""):
        record[EVENT_TIME] = now_us
    return record
