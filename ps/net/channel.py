"""A TCP connection that carries checksummed frames of pushes, pulls and their responses (docs/design/rpc.md#frames)."""

from __future__ import annotations

import hmac
import select
import socket
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.rpc.tls import ssl_context
from trilith.ps.net import wire
from trilith.ps.net.connection import CONNECT_MS
from trilith.ps.recycling import RecycledMemory

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.base.rpc.tls import Tls

# Cloud firewalls and NAT gateways silently drop connections that are idle for as little as four minutes.
_KEEPALIVE_S = 60
# The C allocator reuses the memory of smaller frames by itself.
_RECYCLED_BYTES = 8 << 20


class Channel:
    """One end of a connection, which one thread uses at a time. Any thread may call interrupt().

    Calls block without a timeout, so that one system call moves a whole frame. They raise OSError if the
    connection is lost or interrupted.
    """

    def __init__(
        self, connected: socket.socket, token: bytes, tls: Tls | None, host: str | None = None
    ) -> None:
        """Take over a socket, negotiate TLS, and have the client prove that it knows `token`.

        host: The server's host name at the client's end, and None at the server's end.
        """
        self._socket = connected
        # MSG_WAITALL fills a whole buffer in one call, but a TLS socket accepts no flags.
        self._flags = int(socket.MSG_WAITALL) if tls is None else 0
        self._close_lock = threading.Lock()
        self._prelude = memoryview(bytearray(wire.FRAME.size))
        self._memory = RecycledMemory()
        # A message's layout (its kind and the names of its arrays) is sent once, and then referred to by number.
        self._sent: dict[wire.Description, int] = {}
        self._received: dict[int, wire.MessageLayout] = {}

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
            self._socket.settimeout(None)
        except BaseException:
            self.close()
            raise

    def _authenticate(self, token: bytes, *, is_server: bool) -> None:
        if not is_server:
            self.write(token)
            return

        received_token = self.read(memoryview(bytearray(len(token))))
        if not hmac.compare_digest(received_token, token):
            raise PermissionError("the token is wrong")

    def send(self, messages: Iterable[wire.Packed]) -> None:
        """Send messages as one frame. Raises ShapeError, and sends nothing, if the frame is too large."""
        for piece in wire.frame_messages(messages, self._sent):
            self.write(piece)

    def receive(self) -> list[wire.ArrayMessage]:
        """Return the messages of the next frame. Their arrays are writable. Raises CorruptMessageError."""
        size, checksum = wire.read_size_and_checksum(self.read(self._prelude))
        body = np.empty(size, np.uint8) if size < _RECYCLED_BYTES else self._memory.allocate(size)
        return wire.split_messages(self.read(body.data), checksum, self._received)

    def is_readable(self) -> bool:
        """Return whether a frame has begun to arrive, or the connection has ended."""
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        return bool(poller.poll(0))

    def write(self, data: bytes | bytearray) -> None:
        self._socket.sendall(data)

    def read(self, buffer: memoryview) -> memoryview:
        """Fill a buffer, and return it."""
        rest = buffer
        while True:
            count = self._socket.recv_into(rest, len(rest), self._flags)
            if count == len(rest):
                return buffer
            if not count:
                raise ConnectionError("the other end closed the connection")
            rest = rest[count:]

    def interrupt(self) -> None:
        """Fail the current call and all later calls."""
        with self._close_lock, suppress(OSError):  # it is already closed
            # SSLSocket.shutdown() would let a concurrent call continue without encryption.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        with self._close_lock:
            self._socket.close()
