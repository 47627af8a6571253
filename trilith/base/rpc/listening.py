"""Open and reserve listening ports, and explain why a port is unavailable."""

from __future__ import annotations

import errno
import resource
import socket
from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.base.errors import OperationalError, PsError
from trilith.base.rpc.addresses import join_host_port

if TYPE_CHECKING:
    from collections.abc import Callable

_WHY = {
    errno.EADDRINUSE: "the port is in use by another process",
    errno.EADDRNOTAVAIL: "this machine has no such address",
    errno.EACCES: "this user may not listen on ports below 1024",
}
# The addresses at which this process only answers health checks so far, and how to stop doing so.
STARTING: dict[tuple[str, int], Callable[[], object]] = {}


class PortUnavailableError(PsError, OperationalError):
    """A server cannot listen on the requested address."""


def stop_startup_server(host: str, port: int) -> None:
    """Stop the temporary startup server on this address, if any, so that the real server can bind it."""
    if stop := STARTING.pop((host, port), None):
        stop()


def open_listeners(
    host: str, port: int, *, backlog: int = 1, shared: bool = False
) -> list[socket.socket]:
    """Open a listening socket on each address of a host. Raises PortUnavailableError.

    port: The port for all sockets, or 0 for any free port. shared: Whether to set SO_REUSEPORT.
    """
    stop_startup_server(host, port)
    sockets: list[socket.socket] = []
    failure: OSError | None = None
    try:
        addresses = socket.getaddrinfo(
            host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except (OSError, UnicodeError) as error:
        raise PortUnavailableError(
            f"{join_host_port(host, port)} cannot be listened on: the host name {host} does not resolve"
        ) from error

    for family, _, _, _, address in dict.fromkeys(addresses):
        ip, _, *ipv6_fields = address
        # With port 0, the first socket picks the port for all.
        common_port = sockets[0].getsockname()[1] if sockets else port
        try:
            sockets.append(
                _open_listener(family, (ip, common_port, *ipv6_fields), backlog, shared=shared)
            )
        except OSError as error:
            if failure is None or error.errno == errno.EADDRINUSE:
                failure = error

    # A name may resolve to IPv4 and IPv6 addresses, while this machine supports only one family. A failure therefore
    # counts only if no address works, or if the port is in use on any of them.
    if failure is not None and (not sockets or failure.errno == errno.EADDRINUSE):
        for listener in sockets:
            listener.close()
        why = _WHY.get(failure.errno or 0, failure.strerror or str(failure))
        raise PortUnavailableError(f"{join_host_port(host, port)} cannot be listened on: {why}")
    return sockets


class ReservedPort:
    """A port that is reserved until release(), without serving any requests.

    With port 0, only the host is checked. Raises PortUnavailableError.
    """

    def __init__(self, host: str, port: int) -> None:
        self._sockets = open_listeners(host, port)
        if port == 0:
            self.release()

    def release(self) -> None:
        """Free the port so that a server can bind it immediately. Safe to call twice."""
        while self._sockets:
            self._sockets.pop().close()


# The likely cause when a TLS server cannot bind a free port. gRPC itself reports no cause.
BAD_CERTIFICATE = "the TLS certificate or key is unusable; provide matching PEM files"


def explain_bind_failure(host: str, port: int, otherwise: object) -> str:
    """Explain why a server could not listen on an address. `otherwise` is the fallback reason."""
    try:
        ReservedPort(host, port).release()
    except PortUnavailableError as error:
        return str(error)
    return f"{join_host_port(host, port)} cannot be listened on: {otherwise}"


# The minimum connection limit, however low the open-file limit is.
_LEAST_CONNECTIONS = 16
_ENOUGH_FILES = 65_536


def max_connections() -> int:
    """Return a port's connection limit: a quarter of the open-file limit, so clients cannot exhaust it."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files == resource.RLIM_INFINITY:
        return 1 << 20
    return max(_LEAST_CONNECTIONS, files // 4)


def raise_open_file_limit() -> None:
    """Raise the soft open-file limit, often 1,024 by default, to the hard limit or at most 65,536."""
    files, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _ENOUGH_FILES if most == resource.RLIM_INFINITY else min(most, _ENOUGH_FILES)
    if files != resource.RLIM_INFINITY and files < wanted:
        with suppress(OSError, ValueError):  # keep the current limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))


def _open_listener(
    family: socket.AddressFamily, address: tuple[object, ...], backlog: int, *, shared: bool
) -> socket.socket:
    # asyncio sets TCP_NODELAY only if the protocol is given explicitly.
    listener = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        # As in gRPC, lingering connections of a previous server must not block the port.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, int(shared))
        if family == socket.AF_INET6:
            is_ipv6_only = address[0] != "::"  # the wildcard address accepts IPv4 too
            with suppress(OSError):
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(is_ipv6_only))
        listener.bind(address)
        # Binding alone does not keep other processes off the port.
        listener.listen(backlog)
    except BaseException:
        listener.close()
        raise
    return listener
