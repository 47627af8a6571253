"""The gRPC server of the Events service, which writes a folder of streams."""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.contexts import StartStopContext
from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import host_of, is_host_port, is_loopback
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.listening import PortUnavailableError
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.errors import EventsStartError, SinkError
from trilith.ingest.events_service.service import EventsService
from trilith.ingest.log.streams import LogStreams

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import TokenSource
    from trilith.ingest.events_service.catalog import JobCatalog
    from trilith.ingest.events_service.stream_rules import StreamRules
    from trilith.ingest.log.writer import LogSettings

logger = logging.getLogger(__name__)

SERVICE = pb.DESCRIPTOR.services_by_name["Events"].full_name

_GRACE_S = 5.0
# How often retention runs. It also runs whenever a segment fills up.
_RETENTION_S = 60.0
# How often readers in other processes are told that this writer is alive.
_HEARTBEAT_EVERY_S = 0.25
# How often the catalog retries the changes that it could not save.
_RETRY_S = 0.5


@dataclass(frozen=True, slots=True)
class EventsLimits:
    """Concurrency and size limits of the events service. Excess requests are rejected for a retry.

    threads: The limit on concurrent appends. readers: The limit on concurrent reads. Each takes a thread.
    max_calls: The limit on running plus queued requests. max_pending_bytes: The limit on their total size.
    """

    threads: int = 64
    readers: int = 256
    max_calls: int = 512
    max_message_bytes: int = 16 << 20
    max_pending_bytes: int = 128 << 20


class EventsServer(StartStopContext):
    """An in-process server of the Events service. Start and stop it from one thread.

    streams: The server's logs, to which this process can also append directly.
    """

    def __init__(
        self,
        folder: Path,
        listen: str = "127.0.0.1:0",
        *,
        tokens: Sequence[TokenSource] = (),
        tls: Tls | None = None,
        log: LogSettings | None = None,
        limits: EventsLimits | None = None,
        clock: Clock | None = None,
        rules: StreamRules | None = None,
        catalog: JobCatalog | None = None,
    ) -> None:
        """Configure the server. Raises SpecError for invalid settings.

        listen: The host:port to listen on. Port 0 picks a free port.
        tokens: If given, every call needs one. They are required if other machines can reach the service.
        rules: What the job reads from the streams, or None if the service belongs to no job.
        catalog: Handles the item calls of that job.
        """
        _check_listen_address(listen, tokens)
        clock = clock or SystemClock()
        limits = limits or EventsLimits()
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self._catalog = catalog

        self.streams = LogStreams(folder, clock, log)
        self._service = EventsService(
            self.streams,
            clock,
            most_bytes=limits.max_pending_bytes,
            most_readers=limits.readers,
            rules=rules,
            catalog=catalog,
        )

        host, _, port = listen.rpartition(":")
        self._server = GrpcServer(
            SERVICE,
            GrpcSettings(
                host,
                port=int(port),
                threads=limits.threads,
                max_calls=limits.max_calls,
                max_message_bytes=limits.max_message_bytes,
                tls=tls,
                tokens=tuple(tokens),
            ),
            lambda server: pb_grpc.add_EventsServicer_to_server(self._service, server),
        )
        self._service.tokens = self._server.tokens

    @property
    def address(self) -> str:
        """The host:port for clients, available after start()."""
        return self._server.address

    def start(self) -> None:
        """Start listening. Raises EventsStartError.

        A stream is opened on its first append, because another process may write other streams.
        """
        try:
            self._server.start()
        except PortUnavailableError as error:
            self.streams.close()
            raise EventsStartError(f"the events service's address {error}") from error

        for name, run in (
            ("retention", self._run_retention_loop),
            ("withdrawals", self._run_retry_loop),
            ("signs of life", self._run_heartbeat_loop),
        ):
            self._threads.append(threading.Thread(target=run, name=name, daemon=True))
            self._threads[-1].start()
        self._server.health.set_serving(serving=True)

    def stop(self, grace_s: float = _GRACE_S) -> None:
        """Reject new calls, finish the calls in flight, and close the streams. Idempotent."""
        self._stopping.set()
        self._service.stop_reads()
        self._server.stop(grace_s)
        for thread in self._threads:
            thread.join()
        self.streams.close()

    def _run_heartbeat_loop(self) -> None:
        self.streams.reopen_streams()
        is_failing = False
        while not self._stopping.wait(_HEARTBEAT_EVERY_S):
            try:
                self.streams.write_heartbeats()
            except SinkError as error:
                if not is_failing:
                    logger.warning("cannot write a stream's watermark: %s", error)
                is_failing = True
            else:
                is_failing = False

    def _run_retry_loop(self) -> None:
        while self._catalog is not None and not self._stopping.wait(_RETRY_S):
            with suppress(SinkError):  # the callers have been warned
                self._catalog.retry_unsaved()

    def _run_retention_loop(self) -> None:
        while not self._stopping.wait(_RETENTION_S):
            try:
                self.streams.apply_retention()
            except SinkError as error:
                logger.warning("cannot delete old records: %s", error)


def _check_listen_address(listen: str, tokens: Sequence[TokenSource]) -> None:
    if not is_host_port(listen):
        raise SpecError(f"the events service cannot listen on {listen!r}; use the form HOST:PORT")
    if not tokens and not is_loopback(host_of(listen)):
        raise SpecError(
            f"other machines can reach the events service on {listen} and could poison the model; set a "
            "token, or listen on 127.0.0.1"
        )
