"""A relay that forwards appends to whichever process currently runs the events service.

A log stores no append whose sequence number is not above the last one of its producer. That makes retries safe, but
allows a producer only one append in flight. Each append therefore borrows an idle producer or creates one. The list
of producers needs no lock, because list.pop() and list.append() are atomic.
"""

from __future__ import annotations

import logging
import socket
import threading
import uuid
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.rpc.addresses import host_of, join_host_port
from trilith.base.rpc.certificates import internal_client_tls
from trilith.base.rpc.metadata import bearer_metadata
from trilith.base.rpc.statuses import NO_RESPONSE
from trilith.base.rpc.tokens import pick_internal_token
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.arrow import serialize, split_batch
from trilith.ingest.errors import SinkError
from trilith.ingest.events_service.connection import (
    FINAL,
    EventsAddress,
    failure_reason,
    retry_delay_s,
)

if TYPE_CHECKING:
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.ingest.events_service.settings import EventsServiceSection

logger = logging.getLogger(__name__)

# A file in the streams folder with the service's host:port. No stream can have this name.
ADDRESS_FILE = ".service"
# The shortest wait between two attempts.
_AGAIN_S = 0.05
# The timeout of one attempt. A slower service is hung and may have been replaced.
_TRY_S = 5.0
# How long impressions wait for a service, which covers the lease of a lost machine.
_IMPRESSIONS_S = 90.0
# The approximate size of one request of append_records().
_MOST_BYTES = 4 << 20
# All attempts of these requests get one time from the service's clock, so that they take effect once.
_ITEM_CALLS = (pb.UpdateItemsRequest, pb.WithdrawItemsRequest, pb.RestoreItemsRequest)


class RelayError(SinkError):
    """A relayed append failed. `code` is the gRPC status name, and `retry_after_s` the retry delay."""

    def __init__(self, code: str, message: str, retry_after_s: float | None = None) -> None:
        self.code = code
        self.retry_after_s = retry_after_s
        super().__init__(message)


def publish_address(section: EventsServiceSection, address: str) -> None:
    """Write the service's address to the streams folder, so that other processes can find it."""
    host, _, port = address.rpartition(":")
    listen_host = section.listen.rpartition(":")[0]
    if host != listen_host:
        # The service listens on all addresses, so `address` has this host's name. Publish the IP address instead,
        # because other containers cannot resolve that name.
        with suppress(OSError, UnicodeError):
            address = join_host_port(socket.gethostbyname(host_of(address)), int(port))

    new = section.folder / f"{ADDRESS_FILE}.new"
    try:
        section.folder.mkdir(parents=True, exist_ok=True)
        new.write_text(address)
        new.replace(section.folder / ADDRESS_FILE)
    except OSError as error:
        logger.warning("cannot publish the events address; events.listen will be used: %s", error)


def published_address(folder: Path) -> str | None:
    try:
        return (folder / ADDRESS_FILE).read_text().strip() or None
    except OSError, UnicodeError:
        return None


@dataclass(frozen=True, slots=True)
class _Connection:
    address: EventsAddress
    channel: grpc.Channel
    stub: Any


class EventsRelay:
    """A thread-safe client of the events service that retries each append until it is stored exactly once."""

    def __init__(
        self, section: EventsServiceSection, clock: Clock, target: str | None = None
    ) -> None:
        """Create the client. `target` defaults to the events service's published address or events.listen."""
        self._section = section
        self._clock = clock
        self._target = target
        self._connect_lock = threading.Lock()
        self._connection: _Connection | None = None
        # The idle producers, each with its last sequence number.
        self._producers: list[tuple[str, int]] = []
        self._closed = threading.Event()

    def append(
        self, request: pb.AppendRequest, timeout_s: float, token: str | None = None
    ) -> pb.AppendResponse:
        """Send records to the events service, setting a producer ID if the request has none.

        `token` defaults to the job's own. Raises RelayError, or SpecError for unusable TLS or token files.
        """
        if request.producer:
            return self._send_append(request, timeout_s, token)

        try:
            producer, sequence = self._producers.pop()
        except IndexError:
            producer = uuid.uuid4().hex
            sequence = 0
        request.producer = producer
        request.sequence = sequence + 1
        try:
            response = self._send_append(request, timeout_s, token)
            response.is_repeated = False  # any retry was the relay's, not the caller's
            return response
        finally:
            self._producers.append((producer, sequence + 1))

    def _send_append(
        self, request: pb.AppendRequest, timeout_s: float, token: str | None
    ) -> pb.AppendResponse:
        response: pb.AppendResponse = self.call("Append", request, timeout_s, token)
        return response

    def append_records(self, stream: str, records: pa.RecordBatch) -> None:
        """Append records that the job itself produced, such as impressions, and wait until they are durable.

        The service does not validate these records; the joiner counts unusable ones. Raises RelayError.
        """
        for part in split_batch(records, _MOST_BYTES):
            request = pb.AppendRequest(
                stream=stream, arrow=serialize(part), on_unusable=pb.AppendRequest.APPEND
            )
            self.append(request, _IMPRESSIONS_S)

    def close(self) -> None:
        """Close the connection. Appends in flight fail."""
        self._closed.set()
        with self._connect_lock:
            if self._connection is not None:
                self._connection.channel.close()

    def call(self, method: str, request: object, timeout_s: float, token: str | None) -> Any:
        """Call a method that is safe to retry, and return its response. Raises like append().

        While the service is down, this looks up its address again and retries, for up to `timeout_s`. A `token` of
        None marks a call of the job itself, which uses the job's token and also retries while the service is busy.
        """
        until_s = self._clock.monotonic_s() + timeout_s
        # An empty update only returns the service's time. Its size is 0, which ends the recursion.
        if isinstance(request, _ITEM_CALLS) and request.ByteSize() and not request.event_ts_us:
            empty = pb.UpdateItemsRequest()
            request.event_ts_us = self.call("UpdateItems", empty, timeout_s, None).event_ts_us

        connection = self._connection or self._find_connection()
        why = ""
        while (left_s := until_s - self._clock.monotonic_s()) > 0 and not self._closed.is_set():
            metadata = connection.address.metadata if token is None else bearer_metadata(token)
            wait_s = _AGAIN_S
            try:
                response = getattr(connection.stub, method)(
                    request, timeout=min(left_s, _TRY_S), metadata=metadata
                )
            except ValueError:  # gRPC raises this if another thread has closed the channel
                why = "the service has moved"
            except grpc.RpcError as error:
                call: Any = error
                wait_s = max(wait_s, retry_delay_s(call))
                # The timeout of the last attempt must not hide the cause.
                if not why or call.code() != grpc.StatusCode.DEADLINE_EXCEEDED:
                    why = failure_reason(call)
                # Pass backpressure on to callers immediately. The job's own records wait.
                waits_out_backpressure = (
                    token is None and retry_delay_s(call) > 0 and call.code() not in FINAL
                )
                if call.code() not in NO_RESPONSE and not waits_out_backpressure:
                    raise RelayError(
                        call.code().name, call.details() or "", retry_delay_s(call) or None
                    ) from error
            else:
                return response

            self._closed.wait(wait_s)
            connection = self._find_connection()

        raise RelayError(
            "UNAVAILABLE",
            f"the events service at {connection.address.target} did not confirm the request within "
            f"{timeout_s:.3g} s, but may have applied it: {why or 'the server is stopping'}",
        )

    def _find_connection(self) -> _Connection:
        """Return a connection to the service's current address. If that has changed, close the old connection."""
        section = self._section
        target = self._target or published_address(section.folder) or section.listen
        with self._connect_lock:
            connection = self._connection
            has_moved = connection is not None and connection.address.target != target
            if connection is None or (has_moved and not self._closed.is_set()):
                address = EventsAddress(
                    target, pick_internal_token(section.tokens), internal_client_tls(section.tls)
                )
                channel = address.open_channel()
                if connection is not None:
                    connection.channel.close()
                connection = self._connection = _Connection(
                    address, channel, pb_grpc.EventsStub(channel)
                )
            return connection
