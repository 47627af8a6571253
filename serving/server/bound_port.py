"""A reservation of a port that takes no connections, and on which other processes may listen."""

from __future__ import annotations

import socket
from contextlib import ExitStack

from trilith.base.rpc.listening import (
    PortUnavailableError,
    explain_bind_failure,
    stop_startup_server,
)


class BoundPort:
    """Reserves a port for this process's children, by binding it without listening."""

    def __init__(self, host: str, port: int, *, only_if_free: bool = False) -> None:
        """Reserve the port (0 picks a free one). Raises PortUnavailableError.

        only_if_free: Reserve a port only if `port` is 0, which asks for any free one. A fixed port is left to the child.
        """
        self.port = port
        self._sockets: list[socket.socket] = []
        self._claims = ExitStack()
        if port and only_if_free:
            return

        stop_startup_server(host, port)  # it may hold the port while the job starts
        name = host.strip("[]")
        try:
            addresses = socket.getaddrinfo(
                name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )
            family, kind, protocol, _, address = addresses[0]
            listener = socket.socket(family, kind, protocol)
            self._sockets.append(listener)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            listener.bind(address)
            self.port = listener.getsockname()[1]
        except (OSError, UnicodeError) as error:
            self.release()
            raise PortUnavailableError(explain_bind_failure(host, port, error)) from error

    def release(self) -> None:
        """Release the port. Safe to call again."""
        self._claims.close()
        while self._sockets:
            self._sockets.pop().close()
