"""The ports of a job: held before its store is claimed, so that a second start ends at once."""

from __future__ import annotations

import hashlib
import socket
from contextlib import ExitStack
from typing import TYPE_CHECKING, Literal, get_args

from trilith.cluster.admin.errors import AdminStartError
from trilith.ps.listening import HeldPort, PortUnavailableError
from trilith.serving.errors import ServerStartError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.fleet.lobby import Lobby
    from trilith.cluster.plan import Plan

Service = Literal["admin", "events", "serve"]

_MOST_SHARING = 64


class JobPorts:
    """The fixed ports on which a job of this process will listen."""

    def __init__(self, plan: Plan, *services: Service, lobby: Lobby | None = None) -> None:
        """Hold the ports of these services. lobby: has some of them already.

        Raises AdminStartError, ServerStartError, which name the key to change.
        """
        self._held: dict[Service, list[HeldPort]] = {one: [] for one in get_args(Service)}
        waited_at = set() if lobby is None else set(lobby.held)
        taken: dict[int, str] = {}
        for service in services:
            for key, host, port in _addresses(plan, service):
                kind = AdminStartError if service == "admin" else ServerStartError
                try:
                    if (host, port) in waited_at:
                        waited_at.remove((host, port))  # a second key with the same is refused
                    else:
                        self._held[service].append(HeldPort(host, port))
                except PortUnavailableError as error:
                    self.release()
                    also = f" or by {taken[port]} of this job" if port in taken else ""
                    raise kind(
                        f"{error}{also}; change {key}, or set its port to 0 for any free one"
                    ) from error
                if port:
                    taken[port] = key

    def release(self, *services: Service) -> None:
        """Let the servers of these services have their ports, at once; none: of all. Again: no effect."""
        for service in services or self._held:
            for port in self._held[service]:
                port.release()


def _addresses(plan: Plan, service: Service) -> Iterator[tuple[str, str, int]]:
    """(key of the job file, host, port) of every server."""
    if service == "admin":
        if plan.admin is not None:
            yield "admin.listen", plan.admin.host, plan.admin.port
        if plan.status_page is not None:
            yield "status_page.listen", plan.status_page.host, plan.status_page.port
    elif service == "events":
        if plan.events is not None:
            host, _, port = plan.events.listen.rpartition(":")
            yield "events.listen", host, int(port)
    else:
        for server in plan.serve.servers:
            yield from ((f"serve.{key}", *address) for key, address in server.ports.items())


class SharedPorts:
    """Says of this process that it shares the ports of its servers with others of the same store, until close().

    Linux lets any two processes listen on a port that both say so, and two jobs would then answer each other's callers. So each takes
    one of some names that stand for ports and store, which go with their process; and shares only where it finds another taken.
    """

    def __init__(self, plan: Plan, lobby: Lobby) -> None:
        """lobby: this process's. Raises ServerStartError where the ports are those of any other process."""
        url = "" if plan.store is None else plan.store.url
        fixed = [address for address in _addresses(plan, "serve") if address[2]]
        digest = hashlib.blake2b(repr((url, fixed)).encode(), digest_size=12).hexdigest()
        names = [_claimed(f"\0trilith-ports/{digest}/{n}") for n in range(_MOST_SHARING)]
        free = [name for name in names if name is not None]
        for name in free[1:]:
            name.close()
        self._name = free[0] if free else None
        with ExitStack() as failing:
            failing.callback(self.close)
            if not fixed or len(free) == len(names):
                JobPorts(plan, "serve", lobby=lobby).release()
            elif plan.serve.processes > 1:
                raise ServerStartError(
                    "another process of this job answers on its ports, and with serve.processes they cannot be shared; "
                    "give this one others"
                )
            failing.pop_all()

    def close(self) -> None:
        if self._name is not None:
            self._name.close()


def _claimed(name: str) -> socket.socket | None:
    """A socket with a name that has no file; None: another process has it."""
    found = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        found.bind(name)
    except OSError:
        found.close()
        return None
    return found
