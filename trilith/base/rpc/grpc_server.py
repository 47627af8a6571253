"""The shared gRPC server, with TLS, health checks, reflection, limits and graceful shutdown."""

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
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.call_threads import CallThreadPool
from trilith.base.rpc.grpc_tls import server_credentials
from trilith.base.rpc.health import Health
from trilith.base.rpc.intake import AdmissionInterceptor
from trilith.base.rpc.listening import (
    BAD_CERTIFICATE,
    PortUnavailableError,
    explain_bind_failure,
    max_connections,
    stop_startup_server,
)
from trilith.base.rpc.slow_clients import MOMENT_S
from trilith.base.rpc.tokens import TokenChecker
from trilith.base.rpc.tracing import tracing_interceptors

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.rpc.intake import Rejected
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import TokenSource

# How often to check for stalled requests while no call is waiting for a thread.
_POLL_S = 0.5
# Extra threads for incomplete requests and streams. Each takes about 45 kB while it exists.
_MORE_THREADS = 1_024
# The streams allowed per connection in addition to max_calls.
_MORE_STREAMS = 128
# In-flight request bodies may total this many times the maximum message size.
_LARGEST_AT_ONCE = 64

# Clients reconnect when they have a new request.
_IDLE_CONNECTION_MS = 120_000
_HANDSHAKE_MS = 10_000
# Keepalive pings detect clients whose machine has died.
_KEEPALIVE_MS = 60_000


@dataclass(frozen=True, slots=True)
class GrpcSettings:
    """The address and limits of a gRPC server.

    port: 0 picks a free port. tls: None means unencrypted. tokens: The accepted tokens, if any are required.
    threads: Concurrent calls. max_calls: Running plus queued calls, excluding streams and stalled requests.
    bounds_wait: Whether to reject calls immediately that would queue for too long (see BacklogEstimator).
    shares_port: Whether other processes with this setting may accept connections on the same port.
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
    """A gRPC server in this process. Start and stop it from a single thread.

    health: The health service, initially NOT_SERVING. tokens: None if the server requires no token.
    """

    def __init__(
        self,
        service: str,
        settings: GrpcSettings,
        register: Callable[[grpc.Server], object],
        *,
        rejected: Rejected | None = None,
        tokens: TokenChecker | None = None,
    ) -> None:
        """Create a gRPC server for the fully qualified `service`. Raises SpecError for bad token files.

        register: Adds the servicer to the server. See AdmissionInterceptor for `rejected`.
        tokens: Another server's checker of the same tokens, so that both count toward the same limits.
        """
        self._settings = settings
        clock = SystemClock()
        self._port: int | None = None
        name = service.rpartition(".")[2].lower()
        max_threads = settings.threads + _MORE_THREADS
        max_streams = settings.max_calls + _MORE_STREAMS
        self.tokens = tokens or (TokenChecker(settings.tokens, clock) if settings.tokens else None)
        self._threads = CallThreadPool(settings.threads, max_threads, name)
        self._intake = AdmissionInterceptor(
            service,
            clock,
            self._threads,
            turns=settings.threads,
            max_streams=max_streams,
            max_bytes=_LARGEST_AT_ONCE * settings.max_message_bytes,
            bounds_wait=settings.bounds_wait,
            tokens=self.tokens,
            rejected=rejected,
        )
        self._stopping = threading.Event()
        self._server = grpc.server(
            self._intake.pool,
            options=[
                ("grpc.max_receive_message_length", settings.max_message_bytes),
                ("grpc.max_allowed_incoming_connections", max_connections()),
                # Otherwise a second server on the same port would silently receive some of the calls.
                ("grpc.so_reuseport", int(settings.shares_port)),
                # Clients send keepalive pings every few seconds.
                ("grpc.http2.min_ping_interval_without_data_ms", 500),
                ("grpc.http2.max_ping_strikes", 0),
                ("grpc.max_concurrent_streams", max_streams),
                ("grpc.max_connection_idle_ms", _IDLE_CONNECTION_MS),
                ("grpc.server_handshake_timeout_ms", _HANDSHAKE_MS),
                ("grpc.keepalive_time_ms", _KEEPALIVE_MS),
            ],
            interceptors=[*tracing_interceptors(), self._intake],
            maximum_concurrent_rpcs=settings.max_calls,
        )
        register(self._server)
        self.health = Health(("", service))  # the empty name stands for the whole server
        health_pb2_grpc.add_HealthServicer_to_server(self.health, self._server)
        names = (service, health.SERVICE_NAME, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, self._server)

    @property
    def port(self) -> int | None:
        """The listening port, or None before start()."""
        return self._port

    @property
    def address(self) -> str:
        """The host:port for clients. A wildcard address is replaced by this machine's host name."""
        host = self._settings.host
        if host in ("0.0.0.0", "::"):  # noqa: S104  # compared, not bound
            host = socket.gethostname()
        return join_host_port(host, self._port or self._settings.port)

    def start(self) -> None:
        """Start listening. Raises PortUnavailableError if the port or the certificate is unusable."""
        settings = self._settings
        address = join_host_port(settings.host, settings.port)
        stop_startup_server(settings.host, settings.port)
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
            why = explain_bind_failure(settings.host, settings.port, otherwise)
            raise PortUnavailableError(why) from error
        self._server.start()
        threading.Thread(target=self._monitor_clients, name="unfinished", daemon=True).start()

    def stop(self, grace_s: float) -> bool:
        """Reject new calls and finish in-flight calls. Return whether all finished within grace_s.

        Clients that watch its health get NOT_SERVING immediately. Safe to call twice or before start().
        """
        self.health.close()
        self._stopping.set()
        stopped = self._server.stop(grace_s)
        finished = stopped.wait(grace_s)
        if not finished:
            # gRPC needs a moment to cancel the remaining calls after the grace period.
            stopped.wait(1.0)
        self._threads.shutdown()
        return finished

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the server has stopped. Return False on timeout."""
        return not self._server.wait_for_termination(timeout_s)

    def _monitor_clients(self) -> None:
        """Check periodically for stalled clients, so that their calls do not block other calls."""
        while not self._stopping.is_set():
            # Check sooner if calls are waiting for a thread. A call counts as slow only after MOMENT_S.
            self._threads.pressed.wait(_POLL_S)
            if not self._stopping.wait(MOMENT_S):
                self._intake.check_timeouts()
