"""The port on which a shard accepts connections for frames (docs/design/rpc.md#frames)."""

from __future__ import annotations

import secrets
import selectors
import socket
import threading
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING, cast

from trilith.base.rpc.listening import max_connections, open_listeners
from trilith.ps.net.connection import CONNECT_MS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.clock import Clock

_TICKET_BYTES = 16
_POLL_S = 0.5


class StreamPort:
    """A listener that hands each connection to the gRPC call whose single-use ticket it presents first.

    A connection without a ticket gets no thread or buffer. It is closed after CONNECT_MS, or earlier if
    newer connections need its place.

    Only the port's own thread uses the selector and `_ticket_deadlines`. It claims a ticket and delivers the connection
    under `_lock`, so no connection arrives in a queue after expect_connection() has withdrawn its ticket.
    """

    def __init__(self, host: str, clock: Clock) -> None:
        """Listen on a free port. Raises PortUnavailableError."""
        self._listeners = open_listeners(host, 0, backlog=socket.SOMAXCONN)
        self.port: int = self._listeners[0].getsockname()[1]
        self._clock = clock
        self._selector = selectors.DefaultSelector()
        self._lock = threading.Lock()
        self._expected_tickets: dict[bytes, SimpleQueue[socket.socket | None]] = {}
        # The deadline of each connection without a ticket, oldest first.
        self._ticket_deadlines: dict[socket.socket, float] = {}
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._accept_loop, name="stream-port", daemon=True)
        self._thread.start()

    @contextmanager
    def expect_connection(self) -> Iterator[tuple[bytes, SimpleQueue[socket.socket | None]]]:
        """Yield a new ticket, and the queue in which its connection will arrive.

        The caller may put None into the queue to end its own wait. A connection left in the queue is closed on exit.
        """
        ticket = secrets.token_bytes(_TICKET_BYTES)
        arrivals = SimpleQueue[socket.socket | None]()
        self._expected_tickets[ticket] = arrivals
        try:
            yield ticket, arrivals
        finally:
            with self._lock:
                self._expected_tickets.pop(ticket, None)
            while not arrivals.empty():
                if late := arrivals.get():
                    late.close()

    def close(self) -> None:
        """Stop listening. Connections that were handed over stay open. Safe to call twice."""
        self._stopped.set()
        with suppress(OSError):  # if this fails, the thread stops at its next poll
            self._listeners[0].shutdown(socket.SHUT_RDWR)
        self._thread.join()

    def _accept_loop(self) -> None:
        for listener in self._listeners:
            listener.settimeout(0)
            self._selector.register(listener, selectors.EVENT_READ)

        while not self._stopped.is_set():
            now_s = self._clock.monotonic_s()
            for key, _ in self._selector.select(_POLL_S):
                ready = cast("socket.socket", key.fileobj)
                is_listener = key.data is None  # a connection has a buffer for its ticket
                if is_listener:
                    self._accept(ready)
                else:
                    self._read_ticket(ready)
            self._close_ticketless_connections(now_s)

        self._selector.close()
        for open_socket in (*self._listeners, *self._ticket_deadlines):
            open_socket.close()

    def _close_ticketless_connections(self, now_s: float) -> None:
        """Close those that are overdue, and the oldest ones beyond a quarter of the connection limit."""
        for oldest, deadline_s in list(self._ticket_deadlines.items()):
            is_overdue = now_s >= deadline_s
            if not is_overdue and len(self._ticket_deadlines) <= max_connections() // 4:
                break
            self._unregister_socket(oldest).close()

    def _accept(self, listener: socket.socket) -> None:
        try:
            connected, _ = listener.accept()
        except OSError as error:
            # If the process has run out of files, the listener stays readable, so a pause prevents a busy loop.
            has_client_left = isinstance(error, BlockingIOError | ConnectionError)
            self._stopped.wait(0 if has_client_left else _POLL_S)
            return
        connected.settimeout(0)
        self._ticket_deadlines[connected] = self._clock.monotonic_s() + CONNECT_MS / 1_000
        self._selector.register(connected, selectors.EVENT_READ, bytearray())

    def _read_ticket(self, connected: socket.socket) -> None:
        """Read more of a ticket. Once it is whole or the connection ends, hand the connection over or close it."""
        ticket = self._selector.get_key(connected).data
        received = b""
        with suppress(OSError):  # like the end of the connection
            received = connected.recv(_TICKET_BYTES - len(ticket))
        # This extends the selector's bytearray in place, so a partial ticket is kept for the next call.
        ticket += received
        if received and len(ticket) < _TICKET_BYTES:
            return

        self._unregister_socket(connected)
        with self._lock:
            if arrivals := self._expected_tickets.pop(bytes(ticket), None):
                arrivals.put(connected)
            else:
                connected.close()

    def _unregister_socket(self, connected: socket.socket) -> socket.socket:
        del self._ticket_deadlines[connected]
        self._selector.unregister(connected)
        return connected
