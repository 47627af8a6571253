"""Ports of this machine: held before a server is made for them, and why one cannot be had."""

from __future__ import annotations

import errno
import resource
import socket
from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.base.rpc.addresses import joined

if TYPE_CHECKING:
    from collections.abc import Callable

_WHY = {
    errno.EADDRINUSE: "its port is in use by another process",
    errno.EADDRNOTAVAIL: "this machine has no such address",
    errno.EACCES: "this user may not listen on ports below 1024",
}
# The addresses at which this process only answers health checks so far, and how to stop doing so.
STARTING: dict[tuple[str, int], Callable[[], object]] = {}


class PortUnavailableError(PsError):
    """Nothing can listen on an address; the message says why."""


def take_over(host: str, port: int) -> None:
    """Free an address that is in the starting state. Every server calls this just before it binds."""
    if stop := STARTING.pop((host, port), None):
        stop()


def listeners(
    host: str, port: int, *, backlog: int = 1, shared: bool = False
) -> list[socket.socket]:
    """Sockets that listen on all addresses of a host, on one port; 0: any free one. shared: others that say so too may listen there.

    Raises PortUnavailableError.
    """
    take_over(host, port)
    sockets: list[socket.socket] = []
    refused: OSError | None = None
    try:
        found = socket.getaddrinfo(
            host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except (OSError, UnicodeError) as error:
        raise PortUnavailableError(
            f"{joined(host, port)} cannot be listened on: no machine is known as {host}"
        ) from error
    for family, _, _, _, (name, _, *more) in dict.fromkeys(found):
        taken = sockets[0].getsockname()[1] if sockets else port
        try:
            sockets.append(_listening(family, (name, taken, *more), backlog, shared=shared))
        except OSError as error:
            # A name may stand for addresses of IPv4 and IPv6, and this machine have only one.
            if refused is None or error.errno == errno.EADDRINUSE:
                refused = error
    if refused is not None and (not sockets or refused.errno == errno.EADDRINUSE):
        for one in sockets:
            one.close()
        why = _WHY.get(refused.errno or 0, refused.strerror or str(refused))
        raise PortUnavailableError(f"{joined(host, port)} cannot be listened on: {why}")
    return sockets


class HeldPort:
    """A port that no other process gets until release(). Nobody is answered on it meanwhile.

    host: as gRPC takes it. port: 0: any free one, so only the host is tried. Raises
    PortUnavailableError.
    """

    def __init__(self, host: str, port: int) -> None:
        self._sockets = listeners(host, port)
        if port == 0:
            self.release()

    def release(self) -> None:
        """Let a server have the port, at once; again: no effect."""
        while self._sockets:
            self._sockets.pop().close()


# What gRPC does not say where a port is free and a server with TLS cannot have it.
BAD_CERTIFICATE = "its certificate or key cannot be used; give PEM files that belong together"


def why_unavailable(host: str, port: int, otherwise: object) -> str:
    """Why a server could not listen on an address, in words of ours. otherwise: what it said itself."""
    try:
        HeldPort(host, port).release()
    except PortUnavailableError as error:
        return str(error)
    return f"{joined(host, port)} cannot be listened on: {otherwise}"


# What a port of a process with few files gets in any case.
_LEAST_CONNECTIONS = 16
_ENOUGH_FILES = 65_536


def most_connections() -> int:
    """How many connections a port may have: a quarter of the files that this process may have open.

    Whoever opens more must not keep the process from its own files.
    """
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files == resource.RLIM_INFINITY:
        return 1 << 20
    return max(_LEAST_CONNECTIONS, files // 4)


def allow_more_files() -> None:
    """Let this process have as many files open as it may allow itself: shells and services begin with 1,024."""
    files, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _ENOUGH_FILES if most == resource.RLIM_INFINITY else min(most, _ENOUGH_FILES)
    if files != resource.RLIM_INFINITY and files < wanted:
        with suppress(OSError, ValueError):  # then it stays as it is
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))


def _listening(
    family: socket.AddressFamily, address: tuple[object, ...], backlog: int, *, shared: bool
) -> socket.socket:
    # asyncio sends small answers at once only where the protocol is named.
    found = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        # As gRPC does: connections of a server that has just ended keep nobody from the port.
        found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, int(shared))
        if family == socket.AF_INET6:
            with suppress(OSError):
                found.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(address[0] != "::"))
        found.bind(address)
        # Only a port that is listened on is refused to all others.
        found.listen(backlog)
    except BaseException:
        found.close()
        raise
    return found
