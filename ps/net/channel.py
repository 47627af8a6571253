"""An authenticated TCP connection that carries the frames of ps.exchange without blocking (docs/design/rpc.md#frames)."""

from __future__ import annotations

import hmac
import select
import socket
import ssl
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import CorruptMessageError
from trilith.base.rpc.tls import ssl_context
from trilith.ps.exchange.frames import PRELUDE, declared_size
from trilith.ps.net.connection import CONNECT_MS
from trilith.ps.recycling import RecycledMemory

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.rpc.tls import Tls
    from trilith.ps.exchange.frames import Pieces

# Cloud firewalls and NAT gateways silently drop connections that are idle for as little as four minutes.
_KEEPALIVE_S = 60
# The C allocator reuses the memory of smaller frames by itself.
_RECYCLED_BYTES = 8 << 20
# A frame's first read has room for twice the previous frame, within these bounds. It usually gets the whole frame.
_LEAST_FIRST_BYTES = 4 << 10
_MOST_FIRST_BYTES = 1 << 20
_WOULD_BLOCK = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError
_CLOSED = "the other end closed the connection"


def _clear_tls_errors() -> None:
    """Empty this thread's queue of OpenSSL errors, which creating a TLS object does as a side effect."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True)


def _ignoring_stale_errors(call: Callable[[Any], int]) -> Callable[[Any], int]:
    """Wrap a TLS socket's method, so that it raises only the errors of its own connection, and leaves none behind.

    Python leaves a failed system call in the thread's queue of OpenSSL errors. The thread's next call that would block, on
    any TLS connection, then raises that error. A broken connection fails again after the queue is emptied.
    """

    def call_again_after_error(buffer: Any) -> int:
        is_retry = False
        while True:
            try:
                return call(buffer)
            except _WOULD_BLOCK:
                raise
            except OSError:
                _clear_tls_errors()
                if is_retry:
                    raise
                is_retry = True

    return call_again_after_error


class Channel:
    """One end of a connection, which one thread uses at a time. Any thread may call interrupt().

    The ends alternate, so at most one frame is in flight. Calls raise OSError if the connection is lost or interrupted.
    """

    def __init__(
        self, connected: socket.socket, token: bytes, tls: Tls | None, host: str | None = None
    ) -> None:
        """Take over a socket, negotiate TLS, and have the client prove that it knows `token`.

        host: The server's host name at the client's end, and None at the server's end.
        """
        self._socket = connected
        self._close_lock = threading.Lock()
        self._memory = RecycledMemory()
        self._unsent: Pieces = []
        # The buffer of the frame that has begun to arrive, and the bytes of it that have arrived.
        self._partial: memoryview | None = None
        self._received = 0
        self._first_bytes = _LEAST_FIRST_BYTES

        is_server = host is None
        try:
            connected.settimeout(CONNECT_MS / 1_000)
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if hasattr(socket, "TCP_KEEPIDLE"):  # macOS lacks it
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)

            if tls is not None:
                context = ssl_context(tls, is_server=is_server)
                server_name = (tls.server_name or host) if host else host
                self._socket = context.wrap_socket(
                    connected, server_side=is_server, server_hostname=server_name
                )
            self._authenticate(token, is_server=is_server)
            self._socket.settimeout(0)
        except BaseException:
            self.close()
            raise

        self._send: Callable[[Any], int] = self._socket.send
        self._receive_into: Callable[[Any], int] = self._socket.recv_into
        if tls is not None:
            self._send = _ignoring_stale_errors(self._send)
            self._receive_into = _ignoring_stale_errors(self._receive_into)

    def _authenticate(self, token: bytes, *, is_server: bool) -> None:
        if not is_server:
            self._socket.sendall(token)
            return

        received = b""
        while len(received) < len(token):
            part = self._socket.recv(len(token) - len(received))
            if not part:
                raise ConnectionError(_CLOSED)
            received += part
        if not hmac.compare_digest(received, token):
            raise PermissionError("the token is wrong")

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, frame: Pieces) -> bool:
        """Start to send a frame, and return whether all of it was sent. Otherwise call send_rest()."""
        self._unsent = frame[::-1]
        return self.send_rest()

    def send_rest(self) -> bool:
        """Send as much of the current frame as the socket takes, and return whether the frame is complete."""
        unsent = self._unsent
        try:
            while unsent:
                piece = unsent[-1]
                sent = self._send(piece)
                if sent == len(piece):
                    unsent.pop()
                else:
                    unsent[-1] = memoryview(piece)[sent:]
        except _WOULD_BLOCK:
            return False
        return True

    @property
    def is_receiving(self) -> bool:
        """Whether receive() has read a part of a frame."""
        return self._partial is not None

    def receive(self) -> memoryview | None:
        """Return the next frame in new memory, or None if it has not fully arrived. Raises CorruptMessageError."""
        buffer = self._partial or np.empty(self._first_bytes, np.uint8).data
        received = self._received
        try:
            while True:
                count = self._receive_into(buffer[received:])
                if not count:
                    raise ConnectionError(_CLOSED)
                received += count
                if received < PRELUDE.size:
                    continue
                size = declared_size(buffer)
                if received >= size:
                    break
                if size > len(buffer):
                    buffer = self._enlarge(buffer[:received], size)
        except _WOULD_BLOCK:
            self._partial = buffer if received else None
            self._received = received
            return None

        if received > size:
            raise CorruptMessageError(f"a frame of {size:,} bytes is followed by further bytes")
        self._partial = None
        self._received = 0
        self._first_bytes = min(_LEAST_FIRST_BYTES + 2 * size, _MOST_FIRST_BYTES)
        return buffer[:size]

    def _enlarge(self, start: memoryview, size: int) -> memoryview:
        array = np.empty(size, np.uint8) if size < _RECYCLED_BYTES else self._memory.allocate(size)
        array.data[: len(start)] = start
        return array.data

    def wait(self, timeout_s: float, *, to_send: bool) -> bool:
        """Wait until more can be sent or received, or the connection has ended. Return False on timeout."""
        poller = select.poll()
        poller.register(self._socket, select.POLLOUT if to_send else select.POLLIN)
        return bool(poller.poll(max(timeout_s, 0.0) * 1_000))

    def interrupt(self) -> None:
        """Fail the current call and all later calls."""
        with self._close_lock, suppress(OSError):  # it is already closed
            # SSLSocket.shutdown() would let a concurrent call continue without encryption.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        with self._close_lock:
            self._socket.close()
