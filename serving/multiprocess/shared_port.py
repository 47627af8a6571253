"""A port on which several processes of a replica listen, and how those that lost their parent learn of its successor.

Linux spreads connections over all sockets that listen on a port with SO_REUSEPORT. To nobody but the processes of one
replica is that of use: another replica on the same port would get calls that were meant for this one.
"""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress

from trilith.base.process_channel import maker_of
from trilith.base.rpc.addresses import joined
from trilith.base.rpc.listening import PortUnavailableError, take_over, why_unavailable
from trilith.serving.server.port_claims import claim_first

# Processes that may look for a successor before any of them is counted.
_BACKLOG = 1_024


class SharedPort:
    """Keeps a port for the processes of one replica, as long as this process lives.

    It holds a name of this machine that only one process can have. Whoever finds somebody listening under it knows that the
    processes of that one answer on the port.
    """

    def __init__(self, host: str, port: int) -> None:
        """port: 0: any free one. Raises PortUnavailableError."""
        self._sockets: list[socket.socket] = []
        self._claims = ExitStack()
        take_over(host, port)
        name = host.strip("[]")
        try:
            found = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            for family, kind, protocol, _, address in found[:1]:
                one = socket.socket(family, kind, protocol)
                self._sockets.append(one)
                one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                one.bind(address)
            self.port: int = self._sockets[0].getsockname()[1]
        except (OSError, UnicodeError) as error:
            self.release()
            raise PortUnavailableError(why_unavailable(host, port, error)) from error
        self._name = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._sockets.append(self._name)
        try:
            self._name.bind(_name_of(host, self.port))
            claim_first(host, self.port, self._claims)
        except (OSError, PortUnavailableError) as error:
            self.release()
            raise PortUnavailableError(
                f"{joined(host, self.port)} cannot be listened on: another replica answers there"
            ) from error

    def announce(self) -> None:
        """Say that the processes of this replica answer: those of one before it may go."""
        self._name.listen(_BACKLOG)

    def release(self) -> None:
        """Let others have the port. May be called again."""
        self._claims.close()
        while self._sockets:
            self._sockets.pop().close()


def is_answered(host: str, port: int, *, not_by: int = 0) -> bool:
    """Whether a replica has announced that its processes answer on a port.

    not_by: the number of a process that is dying. It still has its name for a moment after its channels have ended.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as asking:
        asking.setblocking(False)
        with suppress(OSError):
            asking.connect(_name_of(host, port))
            return maker_of(asking) != not_by
    return False


def _name_of(host: str, port: int) -> bytes:
    """A name without a file: it goes with the process that has it."""
    return f"\0trilith-replica/{joined(host, port)}".encode()
