"""An implementation of the standard gRPC health service.

The servicer in grpc_health can deadlock the whole server when clients connect and disconnect concurrently. It
sends while holding a lock that ending a watch also takes, on gRPC's only completion thread (seen in 1.81; see
https://github.com/grpc/grpc/pull/43403). This implementation never sends under such a lock.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from trilith.base.rpc.metadata import shortened

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    Send = Callable[[health_pb2.HealthCheckResponse | None], None]

_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
_UNKNOWN = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


class _Watch:
    """One client's stream of health status updates. Updates are sent one at a time until end() is called."""

    def __init__(self, service: str, send: Send) -> None:
        self.service = service
        self._send = send
        self._sending = threading.Lock()
        self._reported: int | None = None
        self._has_ended = False

    def tell(self, status_of: Callable[[str], int]) -> None:
        """Wait for earlier sends, then send the current status if it has changed."""
        with self._sending:
            status = status_of(self.service)
            if not self._has_ended and status != self._reported:
                self._reported = status
                self._send(health_pb2.HealthCheckResponse(status=status))

    def end(self) -> None:
        with self._sending:
            if not self._has_ended:
                self._has_ended = True
                self._send(None)


class Health(health_pb2_grpc.HealthServicer):
    """A thread-safe gRPC health servicer. All services start as NOT_SERVING.

    Watch does not block, so watching clients do not occupy the server's request threads.
    """

    def __init__(self, services: Iterable[str]) -> None:
        self._services = frozenset(services)
        self._changing = threading.Lock()
        self._watches: set[_Watch] = set()
        self._is_serving = False
        self._has_ended = False

    def Check(  # noqa: N802  # the name gRPC gives it
        self, request: health_pb2.HealthCheckRequest, context: grpc.ServicerContext
    ) -> health_pb2.HealthCheckResponse:
        """Return a service's current status, or abort with NOT_FOUND if the service is unknown."""
        status = self._status_of(request.service)
        if status == _UNKNOWN:
            context.abort(
                grpc.StatusCode.NOT_FOUND,
                shortened(f"unknown service {request.service!r}"),
            )
        return health_pb2.HealthCheckResponse(status=status)

    def Watch(  # type: ignore[override]  # noqa: N802  # gRPC passes the callback, see below
        self,
        request: health_pb2.HealthCheckRequest,
        context: grpc.ServicerContext,
        send_response_callback: Send,
    ) -> None:
        """Stream a service's status and its changes, until the client disconnects or end() is called."""
        watch = _Watch(request.service, send_response_callback)
        with self._changing:
            self._watches.add(watch)
            has_ended = self._has_ended
        if not context.add_callback(lambda: self._forget(watch)):
            self._forget(watch)  # the client has already disconnected
            return
        watch.tell(self._status_of)
        if has_ended:
            watch.end()

    # This makes gRPC pass send_response_callback, and keep the call open after Watch returns.
    Watch.experimental_non_blocking = True  # type: ignore[attr-defined]

    def announce(self, *, serving: bool) -> None:
        """Set the status of all services and notify the watchers. Has no effect after end()."""
        with self._changing:
            if self._has_ended:
                return
            self._is_serving = serving
            watches = tuple(self._watches)
        for watch in watches:
            watch.tell(self._status_of)

    def end(self) -> None:
        """Report NOT_SERVING permanently, and close all Watch streams so that they do not delay shutdown."""
        with self._changing:
            self._has_ended = True
            self._is_serving = False
            watches = tuple(self._watches)
        for watch in watches:
            watch.tell(self._status_of)
            watch.end()

    def _status_of(self, service: str) -> int:
        if service not in self._services:
            return _UNKNOWN
        return _SERVING if self._is_serving else _NOT_SERVING

    def _forget(self, watch: _Watch) -> None:
        with self._changing:
            self._watches.discard(watch)
