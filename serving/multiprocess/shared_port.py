"""A port shared by one replica's processes, and a way for orphaned processes to detect a new replica on it.

Linux spreads connections over all SO_REUSEPORT listeners on a port. The port must therefore be exclusive to
one replica, or another replica would receive its requests.
"""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress

from trilith.base.process_channel import socket_creator_pid
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.listening import (
    PortUnavailableError,
    explain_bind_failure,
    stop_startup_server,
)
from trilith.serving.server.port_claims import claim_unused_port

# The number of processes that can probe for a successor, since their connections are never accepted.
_BACKLOG = 1_024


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


class SharedPort(BoundPort):
    """Reserves a port for the processes of one replica for the lifetime of this process.

    The reservation is an abstract Unix socket named after the port. Listening on that socket signals that the
    replica is serving.
    """

    def __init__(self, host: str, port: int) -> None:
        """Reserve the port (0 picks a free one). Raises PortUnavailableError."""
        super().__init__(host, port)
        self._name = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._sockets.append(self._name)
        try:
            self._name.bind(_abstract_socket_name(host, self.port))
            claim_unused_port(host, self.port, self._claims)
        except (OSError, PortUnavailableError) as error:
            self.release()
            raise PortUnavailableError(
                f"{join_host_port(host, self.port)} cannot be listened on: another replica is serving there"
            ) from error

    def mark_ready(self) -> None:
        """Signal that this replica is serving, so that processes left over from a crashed replica can exit."""
        self._name.listen(_BACKLOG)


def is_port_serving(host: str, port: int, *, not_by: int = 0) -> bool:
    """Return whether a replica has announced that it is serving a port.

    not_by: The ID of a process to ignore, because a dying process can briefly still appear to be serving.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as requesting:
        requesting.setblocking(False)
        with suppress(OSError):
            requesting.connect(_abstract_socket_name(host, port))
            return socket_creator_pid(requesting) != not_by
    return False


def _abstract_socket_name(host: str, port: int) -> bytes:
    """Return an abstract socket name, which disappears with the process that holds it."""
    return f"\0trilith-replica/{join_host_port(host, port)}".encode()
