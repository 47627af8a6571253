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

from trilith.base.rpc.metadata import truncate_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    Send = Callable[[health_pb2.HealthCheckResponse | None], None]

_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
_UNKNOWN = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


class _HealthWatch:
    """One client's stream of health status updates. Updates are sent one at a time until close() is called."""

    def __init__(self, service: str, send: Send) -> None:
        self.service = service
        self._send = send
        self._send_lock = threading.Lock()
        self._last_status: int | None = None
        self._has_ended = False

    def send_if_changed(self, status_of: Callable[[str], int]) -> None:
        """Wait for earlier sends, then send the current status if it has changed."""
        with self._send_lock:
            status = status_of(self.service)
            if not self._has_ended and status != self._last_status:
                self._last_status = status
                self._send(health_pb2.HealthCheckResponse(status=status))

    def close(self) -> None:
        with self._send_lock:
            if not self._has_ended:
                self._has_ended = True
                self._send(None)  # tells gRPC to end the stream


class Health(health_pb2_grpc.HealthServicer):
    """A thread-safe gRPC health servicer. All services start as NOT_SERVING.

    Watch does not block, so watching clients do not occupy the server's request threads.
    """

    def __init__(self, services: Iterable[str]) -> None:
        self._services = frozenset(services)
        self._lock = threading.Lock()
        self._watches: set[_HealthWatch] = set()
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
                truncate_error(f"unknown service {request.service!r}"),
            )
        return health_pb2.HealthCheckResponse(status=status)

    def Watch(  # type: ignore[override]  # noqa: N802  # gRPC passes the callback, see below
        self,
        request: health_pb2.HealthCheckRequest,
        context: grpc.ServicerContext,
        send_response_callback: Send,
    ) -> None:
        """Stream a service's status and its changes, until the client disconnects or close() is called."""
        watch = _HealthWatch(request.service, send_response_callback)
        with self._lock:
            self._watches.add(watch)
            has_ended = self._has_ended
        if not context.add_callback(lambda: self._remove_watch(watch)):
            self._remove_watch(watch)  # the client has already disconnected
            return
        watch.send_if_changed(self._watched_status_of)
        if has_ended:
            watch.close()

    # This makes gRPC pass send_response_callback, and keep the call open after Watch returns.
    Watch.experimental_non_blocking = True  # type: ignore[attr-defined]

    @property
    def is_watched(self) -> bool:
        """Whether any client has a Watch stream open."""
        with self._lock:
            return bool(self._watches)

    def set_serving(self, *, serving: bool) -> None:
        """Set the status of all services and notify the watchers. Has no effect after close()."""
        with self._lock:
            if self._has_ended:
                return
            self._is_serving = serving
            watches = tuple(self._watches)
        for watch in watches:
            watch.send_if_changed(self._watched_status_of)

    def close(self) -> None:
        """Send NOT_SERVING on all Watch streams, and close them so that they do not delay shutdown.

        A Check in flight keeps its result, because another server may still be ready on the same port.
        """
        with self._lock:
            self._has_ended = True
            watches = tuple(self._watches)
        for watch in watches:
            watch.send_if_changed(self._watched_status_of)
            watch.close()

    def _status_of(self, service: str) -> int:
        if service not in self._services:
            return _UNKNOWN
        return _SERVING if self._is_serving else _NOT_SERVING

    def _watched_status_of(self, service: str) -> int:
        status = self._status_of(service)
        return _NOT_SERVING if status == _SERVING and self._has_ended else status

    def _remove_watch(self, watch: _HealthWatch) -> None:
        with self._lock:
            self._watches.discard(watch)
