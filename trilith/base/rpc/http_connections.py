"""Accept HTTP connections, limit their number, and time out slow or idle clients.

aiohttp handles the protocol, but it lacks these limits and cannot reload its TLS certificate.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import threading
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.slow_clients import BODY_S
from trilith.base.rpc.tls import ssl_context
from trilith.base.rpc.tls_files import ServerTlsFiles

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls

logger = logging.getLogger(__name__)

# How often connections are checked for their deadlines, and how often during shutdown.
_POLL_S = 0.5
_POLL_CLOSELY_S = 0.005
# The pause after accept() fails, for example because the process has run out of file descriptors.
_PAUSE_S = 0.1
# The maximum number of connections accepted per event loop iteration.
_AT_ONCE = 64
# How long shutdown waits for the first request of a new connection.
_FIRST_REQUEST_S = 0.25


class ReloadingTlsContext:
    """The TLS context of an HTTP server, reloaded at the next connection after its files change."""

    def __init__(self, tls: Tls) -> None:
        self._files = ServerTlsFiles(tls)
        self._reload_lock = threading.Lock()
        try:
            self._context = ssl_context(self._files.current, is_server=True)
        except OSError as error:
            raise SpecError(f"the certificate {tls.cert!s} cannot be used: {error}") from error

    def current_context(self) -> ssl.SSLContext:
        """Return the TLS context for a new connection, reloading the certificates if their files changed."""
        with self._reload_lock:
            if self._files.reload():
                self._context = ssl_context(self._files.current, is_server=True)
            return self._context


class _State(Enum):
    NEW = auto()  # nothing has arrived yet; times out after BODY_S
    ARRIVING = auto()  # a request has begun; times out after BODY_S
    SERVING = auto()  # the request is complete and awaits its response; never times out
    IDLE = auto()  # the last request has its response; times out after `idle_s`


class Connection(asyncio.Protocol):
    """An HTTP connection that tracks the state of its request, and is aborted at the deadline `due_s`.

    It passes all events on to `inner`, which is aiohttp's protocol for the connection.
    """

    def __init__(
        self, owner: HttpConnections, sock: socket.socket, inner: asyncio.Protocol
    ) -> None:
        self.inner = inner
        self.state = _State.NEW
        self.opened_s = owner.clock.monotonic_s()
        self.due_s = self.opened_s + BODY_S
        self._owner = owner
        self._socket = sock
        # This is None until the connection is set up, which includes the TLS handshake.
        self._transport: asyncio.Transport | None = None

    def mark_request_started(self) -> None:
        """Record that a request has begun. It must arrive completely within BODY_S."""
        if self.state is not _State.ARRIVING:
            self.state = _State.ARRIVING
            self.due_s = self._owner.clock.monotonic_s() + BODY_S

    def mark_request_received(self) -> None:
        """Record that the request has fully arrived."""
        self.state = _State.SERVING
        self.due_s = math.inf

    def record_response(self) -> None:
        self.state = _State.IDLE
        self.due_s = self._owner.clock.monotonic_s() + self._owner.idle_s
        self._owner.mark_recently_used(self)

    def close(self) -> None:
        """Close the connection after buffered data has been sent."""
        if self._transport is None:
            self.abort()
        elif not self._transport.is_closing():
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._owner.remove(self)
        if self._transport is not None:
            self._transport.abort()
            return
        with suppress(OSError):  # the TLS handshake has just failed
            self._socket.shutdown(socket.SHUT_RDWR)

    @property
    def is_sending(self) -> bool:
        return self._transport is not None and self._transport.get_write_buffer_size() > 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # that of a stream
        self.inner.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if self.state is not _State.SERVING:
            self.mark_request_started()
        self.inner.data_received(data)

    def eof_received(self) -> bool | None:
        return self.inner.eof_received()

    def pause_writing(self) -> None:
        self.inner.pause_writing()

    def resume_writing(self) -> None:
        self.inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._owner.remove(self)
        self.inner.connection_lost(exc)


class HttpConnections:
    """The open connections of an HTTP server. Use this class only in the thread of a running event loop.

    At the connection limit, a new connection evicts the least recently used one that is not being served. If all are
    being served, the new one is closed.
    """

    def __init__(
        self,
        listeners: list[socket.socket],
        protocol: Callable[[], asyncio.Protocol],
        certificates: ReloadingTlsContext | None,
        clock: Clock,
        idle_s: float,
        limit: int,
    ) -> None:
        """Start accepting on `listeners`, which close() closes. Without `certificates`, TLS is off."""
        self.clock = clock
        self.idle_s = idle_s
        self._listeners = listeners
        self._protocol = protocol
        self._certificates = certificates
        self._loop = asyncio.get_running_loop()
        self._max_connections = limit
        # The connections by their aiohttp protocol, with the least recently used first.
        self._connections: dict[asyncio.BaseProtocol, Connection] = {}
        # The event loop keeps only weak references to its tasks.
        self._opening_tasks: set[asyncio.Task[None]] = set()
        # This starts the periodic check, which schedules itself again.
        self._abort_expired()
        for listener in listeners:
            listener.setblocking(False)
            self._start_accepting(listener)

    def connection_for(self, protocol: asyncio.BaseProtocol) -> Connection | None:
        """Return a protocol's connection, or None if it has closed."""
        return self._connections.get(protocol)

    def mark_recently_used(self, connection: Connection) -> None:
        if self._connections.pop(connection.inner, None) is not None:
            self._connections[connection.inner] = connection

    def remove(self, connection: Connection) -> None:
        self._connections.pop(connection.inner, None)

    async def close(self, grace_s: float) -> bool:
        """Stop accepting, and close each connection once idle. Return whether all finished within grace_s."""
        listeners = self._listeners
        self._listeners = []
        for listener in listeners:
            self._loop.remove_reader(listener)
            # Accept the pending connections, which closing the listener would reset.
            self._accept(listener, most=self._max_connections)
            listener.close()

        until_s = self._loop.time() + grace_s
        while self._close_idle() and self._loop.time() < until_s:
            await asyncio.sleep(_POLL_CLOSELY_S)

        left = list(self._connections.values())
        finished = all(connection.state is not _State.SERVING for connection in left)
        for connection in left:
            connection.abort()
        await asyncio.sleep(_POLL_CLOSELY_S)  # let the loop close the sockets
        return finished

    def _close_idle(self) -> bool:
        """Close idle connections, and return whether any remaining connection is worth waiting for."""
        new_since_s = self.clock.monotonic_s() - _FIRST_REQUEST_S
        is_any_left = False
        for connection in list(self._connections.values()):
            is_unused = connection.state is _State.NEW and connection.opened_s < new_since_s
            if connection.state is _State.IDLE or is_unused:
                is_any_left |= connection.is_sending
                connection.close()
            else:
                is_any_left = True
        return is_any_left

    def _start_accepting(self, listener: socket.socket) -> None:
        if listener in self._listeners:  # close() may have run during a pause
            self._loop.add_reader(listener, self._accept, listener, _AT_ONCE)

    def _accept(self, listener: socket.socket, most: int) -> None:
        for _ in range(most):
            try:
                sock, _ = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                logger.debug("failed to accept a connection: %s", error)
                self._loop.remove_reader(listener)
                self._loop.call_later(_PAUSE_S, self._start_accepting, listener)
                return

            is_full = len(self._connections) >= self._max_connections
            if is_full and not self._evict_waiting_connection():
                sock.close()
                continue

            connection = Connection(self, sock, self._protocol())
            self._connections[connection.inner] = connection
            task = self._loop.create_task(self._start_connection(connection, sock))
            self._opening_tasks.add(task)
            task.add_done_callback(self._opening_tasks.discard)

    def _evict_waiting_connection(self) -> bool:
        """Abort the least recently used connection that is not being served. Return False if there is none."""
        waiting = (
            connection
            for connection in self._connections.values()
            if connection.state is not _State.SERVING
        )
        oldest = next(waiting, None)
        if oldest is not None:
            oldest.abort()
        return oldest is not None

    async def _start_connection(self, connection: Connection, sock: socket.socket) -> None:
        context = None if self._certificates is None else self._certificates.current_context()
        try:
            await self._loop.connect_accepted_socket(lambda: connection, sock, ssl=context)
        except OSError as error:
            logger.debug("TLS handshake with a client failed: %s", error)
            self.remove(connection)
            sock.close()

    def _abort_expired(self) -> None:
        now_s = self.clock.monotonic_s()
        expired = [
            connection for connection in self._connections.values() if connection.due_s <= now_s
        ]
        for connection in expired:
            connection.abort()
        self._loop.call_later(_POLL_S, self._abort_expired)
