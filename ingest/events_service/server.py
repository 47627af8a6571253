"""The server of the Events service, over a folder of streams that this process writes."""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from trilith.base.clock import SystemClock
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
    from trilith.ingest.events_service.stream_rules import StreamRules
    from trilith.ingest.log.writer import LogSettings

logger = logging.getLogger(__name__)

SERVICE = pb.DESCRIPTOR.services_by_name["Events"].full_name

_GRACE_S = 5.0
# How often old records are looked for; full segments are looked at at once.
_RETENTION_S = 60.0
# How often readers in other processes are told that this one lives.
_SIGN_EVERY_S = 0.25


@dataclass(frozen=True, slots=True)
class EventsLimits:
    """What the service takes at once; what is beyond it is refused, to be sent again.

    threads: appends that wait for the disk together. readers: streams that are read at once, each in a thread
    beside those. max_calls: that run or wait. max_pending_bytes: of all requests under way.
    """

    threads: int = 64
    readers: int = 256
    max_calls: int = 512
    max_message_bytes: int = 16 << 20
    max_pending_bytes: int = 128 << 20


class EventsServer:
    """The Events service in this process. Starting and stopping it is one thread's business.

    streams: its logs, for what this process appends itself.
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
    ) -> None:
        """folder: of the streams. listen: host:port; port 0: any that is free. tokens: every call must
        carry one; needed where other machines reach the service. tls: None: plain text. log: how streams are
        written, and what is kept. rules: what the job reads from the streams; None: the service belongs to no job.

        Raises SpecError for settings that cannot work.
        """
        _check(listen, tokens)
        clock, limits = clock or SystemClock(), limits or EventsLimits()
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self.streams = LogStreams(folder, clock, log)
        self._service = EventsService(
            self.streams,
            clock,
            most_bytes=limits.max_pending_bytes,
            most_readers=limits.readers,
            rules=rules,
        )
        host, _, port = listen.rpartition(":")
        self._server = GrpcServer(
            SERVICE,
            GrpcSettings(
                host,
                int(port),
                limits.threads,
                limits.max_calls,
                limits.max_message_bytes,
                tls,
                tuple(tokens),
            ),
            lambda server: pb_grpc.add_EventsServicer_to_server(self._service, server),
        )

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def address(self) -> str:
        """host:port for clients, after start()."""
        return self._server.address

    def start(self) -> None:
        """Listen. A new stream is opened with its first append: others may be written by another process.

        Raises EventsStartError.
        """
        try:
            self._server.start()
        except PortUnavailableError as error:
            self.streams.close()
            raise EventsStartError(f"the events service's address {error}") from error
        for name, run in (("retention", self._retain), ("signs of life", self._live)):
            self._threads.append(threading.Thread(target=run, name=name, daemon=True))
            self._threads[-1].start()
        self._server.health.announce(serving=True)

    def stop(self, grace_s: float = _GRACE_S) -> None:
        """Refuse new calls, finish those under way, close the streams. Idempotent."""
        self._stopping.set()
        self._service.end_reads()
        self._server.stop(grace_s)
        for thread in self._threads:
            thread.join()
        self.streams.close()

    def _live(self) -> None:
        self.streams.take_up()
        while not self._stopping.wait(_SIGN_EVERY_S):
            try:
                self.streams.give_signs()
            except SinkError as error:
                logger.warning("a stream's watermark cannot be written: %s", error)

    def _retain(self) -> None:
        while not self._stopping.wait(_RETENTION_S):
            try:
                self.streams.remove_old()
            except SinkError as error:
                logger.warning("old records stay for now: %s", error)


def _check(listen: str, tokens: Sequence[TokenSource]) -> None:
    if not is_host_port(listen):
        raise SpecError(f"the events service cannot listen on {listen!r}; give HOST:PORT")
    if not tokens and not is_loopback(host_of(listen)):
        raise SpecError(
            f"other machines reach the events service on {listen}, and could teach the model anything: "
            "set a token, or listen on 127.0.0.1"
        )
