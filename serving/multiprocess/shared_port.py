"""A port shared by one replica's processes, and a way for orphaned processes to detect a new replica on it.

Linux spreads connections over all SO_REUSEPORT listeners on a port. The port must therefore be exclusive to
one replica, or to the replicas of a job that has claimed it (serving.server.port_claims).
"""

from __future__ import annotations

import socket
from contextlib import suppress

from trilith.base.process_channel import socket_creator_pid
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.listening import PortUnavailableError
from trilith.serving.server.bound_port import BoundPort
from trilith.serving.server.port_claims import claim_unused_port

# The number of processes that can probe for a successor, since their connections are never accepted.
_BACKLOG = 1_024
# The most replicas with several processes that share a port: an old one, its successor, and those of failed runs.
_MOST_REPLICAS = 8


class SharedPort(BoundPort):
    """Reserves a port for the processes of one replica for the lifetime of this process.

    The reservation is an abstract Unix socket named after the port. Listening on that socket signals that the
    replica is serving.
    """

    def __init__(self, host: str, port: int, *, is_claimed: bool = False) -> None:
        """Reserve the port (0 picks a free one). Raises PortUnavailableError.

        is_claimed: Whether this process has claimed the port for its job, whose other replicas may share it.
        """
        super().__init__(host, port)
        self._name = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._sockets.append(self._name)
        try:
            self._bind_name(_abstract_socket_names(host, self.port))
            if not (is_claimed and port):
                claim_unused_port(host, self.port, self._claims)
        except (OSError, PortUnavailableError) as error:
            self.release()
            raise PortUnavailableError(
                f"{join_host_port(host, self.port)} cannot be listened on: another replica is serving there"
            ) from error

    def mark_ready(self) -> None:
        """Signal that this replica is serving, so that processes left over from a crashed replica can exit."""
        self._name.listen(_BACKLOG)

    def _bind_name(self, names: list[bytes]) -> None:
        """Bind the first of these names that is free. Raises OSError if none is."""
        for name in names[:-1]:
            with suppress(OSError):
                self._name.bind(name)
                return
        self._name.bind(names[-1])


def is_port_serving(host: str, port: int, *, not_by: int = 0) -> bool:
    """Return whether a replica has announced that it is serving a port.

    not_by: The ID of a process to ignore, because a dying process can briefly still appear to be serving.
    """
    for name in _abstract_socket_names(host, port):
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as requesting, suppress(OSError):
            requesting.setblocking(False)
            requesting.connect(name)
            if socket_creator_pid(requesting) != not_by:
                return True
    return False


def _abstract_socket_names(host: str, port: int) -> list[bytes]:
    """Return a port's abstract socket names, each of which disappears with the process that holds it."""
    first = f"\0trilith-replica/{join_host_port(host, port)}"
    return [first.encode(), *(f"{first}/{n}".encode() for n in range(1, _MOST_REPLICAS))]
