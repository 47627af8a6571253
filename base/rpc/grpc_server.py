"""The body of every gRPC server of ours: listening, TLS, health, reflection, limits and a graceful stop."""

from __future__ import annotations

import socket
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

import grpc
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import joined
from trilith.base.rpc.call_threads import CallThreads
from trilith.base.rpc.health import Health
from trilith.base.rpc.intake import Intake
from trilith.base.rpc.listening import (
    BAD_CERTIFICATE,
    PortUnavailableError,
    most_connections,
    take_over,
    why_unavailable,
)
from trilith.base.rpc.slow_clients import MOMENT_S
from trilith.base.rpc.tls import server_credentials
from trilith.base.rpc.tokens import Tokens
from trilith.base.rpc.tracing import server_tracing

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.rpc.intake import Refused
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import TokenSource

# How often calls are looked for whose requests do not become whole, if no call waits for a thread.
_LOOK_S = 0.5
# Threads for calls whose requests are not whole, and for streams: each takes some 45 kB while it is there.
_MORE_THREADS = 1_024
# Streams that a connection may have beside calls.
_MORE_STREAMS = 128
# The bodies of calls under way have at most the bytes of so many of the largest.
_LARGEST_AT_ONCE = 64

# Clients connect again when they have something to ask.
_IDLE_CONNECTION_MS = 120_000
_HANDSHAKE_MS = 10_000
# A client whose machine is gone says nothing: it is asked for a sign of life.
_KEEPALIVE_MS = 60_000


@dataclass(frozen=True, slots=True)
class GrpcSettings:
    """Where a server listens, and what it bears.

    port: 0: any that is free. threads: calls that run at once; max_calls: that run or wait for a thread, those
    beyond are refused at once; streams, and calls that wait for their clients, are not among them. tls: None: plain
    text. tokens: calls of the service must carry one of them; empty: none is needed. bounds_wait: calls that
    would wait too long for their turn are refused at once (see Backlog). shares_port: whether other processes
    that say so too get some of the connections.
    """

    host: str
    port: int
    threads: int
    max_calls: int
    max_message_bytes: int
    tls: Tls | None = None
    tokens: tuple[TokenSource, ...] = ()
    bounds_wait: bool = False
    shares_port: bool = False


class GrpcServer:
    """A gRPC server in this process. Starting and stopping it is one thread's business.

    health: says that nothing serves until it is told otherwise. tokens: None: it asks for none.
    """

    def __init__(
        self,
        service: str,
        settings: GrpcSettings,
        register: Callable[[grpc.Server], object],
        *,
        refused: Refused | None = None,
        never_waits: Callable[[str], bool] = lambda _method: False,
    ) -> None:
        """service: its full name. register: adds the servicer. refused, never_waits: see Intake.

        Raises SpecError for token files that cannot be used.
        """
        self._settings = settings
        clock = SystemClock()
        self._port: int | None = None
        name = service.rpartition(".")[2].lower()
        most = settings.threads + _MORE_THREADS
        max_streams = settings.max_calls + _MORE_STREAMS
        self.tokens = Tokens(settings.tokens, clock) if settings.tokens else None
        self._threads = CallThreads(settings.threads, most, name)
        self._intake = Intake(
            service,
            clock,
            self._threads,
            turns=settings.threads,
            max_streams=max_streams,
            max_bytes=_LARGEST_AT_ONCE * settings.max_message_bytes,
            bounds_wait=settings.bounds_wait,
            tokens=self.tokens,
            refused=refused,
            never_waits=never_waits,
        )
        self._stopping = threading.Event()
        self._server = grpc.server(
            self._intake.pool,
            options=[
                ("grpc.max_receive_message_length", settings.max_message_bytes),
                ("grpc.max_allowed_incoming_connections", most_connections()),
                # Otherwise a second server on the same port would share its calls, unnoticed.
                ("grpc.so_reuseport", int(settings.shares_port)),
                # Clients ask every few seconds whether this machine is still there.
                ("grpc.http2.min_ping_interval_without_data_ms", 500),
                ("grpc.http2.max_ping_strikes", 0),
                ("grpc.max_concurrent_streams", max_streams),
                ("grpc.max_connection_idle_ms", _IDLE_CONNECTION_MS),
                ("grpc.server_handshake_timeout_ms", _HANDSHAKE_MS),
                ("grpc.keepalive_time_ms", _KEEPALIVE_MS),
            ],
            interceptors=[*server_tracing(), self._intake],
            maximum_concurrent_rpcs=settings.max_calls,
        )
        register(self._server)
        self.health = Health(("", service))
        health_pb2_grpc.add_HealthServicer_to_server(self.health, self._server)
        names = (service, health.SERVICE_NAME, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, self._server)

    @property
    def port(self) -> int | None:
        """The port it listens on; None before start()."""
        return self._port

    @property
    def address(self) -> str:
        """host:port for clients; with this machine's name where it listens on all its addresses."""
        host = self._settings.host
        if host in ("0.0.0.0", "::"):  # noqa: S104  # compared, not bound
            host = socket.gethostname()
        return joined(host, self._port or self._settings.port)

    def start(self) -> None:
        """Listen. Raises PortUnavailableError, which says why, also where it is for the certificate."""
        settings = self._settings
        address = joined(settings.host, settings.port)
        take_over(settings.host, settings.port)
        try:
            if settings.tls is None:
                self._port = self._server.add_insecure_port(address)
            else:
                credentials = server_credentials(settings.tls)
                self._port = self._server.add_secure_port(address, credentials)
        except SpecError as error:
            raise PortUnavailableError(f"{address} cannot be listened on: {error}") from error
        except (RuntimeError, ValueError) as error:
            otherwise = error if settings.tls is None else BAD_CERTIFICATE
            why = why_unavailable(settings.host, settings.port, otherwise)
            raise PortUnavailableError(why) from error
        self._intake.start(self._server)
        threading.Thread(target=self._look_after, name="unfinished", daemon=True).start()

    def stop(self, grace_s: float) -> bool:
        """Refuse new calls, finish those under way; whether all were within grace_s.

        Health says NOT_SERVING at once. May be called again, and before start().
        """
        self.health.end()
        self._stopping.set()
        stopped = self._server.stop(grace_s)
        finished = stopped.wait(grace_s)
        if not finished:
            # gRPC cancels what is left at the end of the grace; that takes it a moment.
            stopped.wait(1.0)
        self._threads.shutdown()
        return finished

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the server has stopped; False where the time ran out first."""
        return not self._server.wait_for_termination(timeout_s)

    def _look_after(self) -> None:
        """Have calls that only wait for their clients stand in nobody's way."""
        while not self._stopping.is_set():
            self._threads.pressed.wait(_LOOK_S)
            if not self._stopping.wait(MOMENT_S):
                self._intake.look()
