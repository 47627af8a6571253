"""Port claims, which let one job's old and new replicas share a port while excluding other jobs.

Linux lets any two processes share a port if both opt in, so two jobs could serve each other's clients. Each
process therefore binds two abstract Unix sockets: one marks the port as shared, and one identifies the job.
"""

from __future__ import annotations

import hashlib
import logging
import socket
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.listening import STARTING, HeldPort, PortUnavailableError
from trilith.base.system import IS_LINUX

if TYPE_CHECKING:
    from trilith.serving.config import ServingConfig

logger = logging.getLogger(__name__)

_MOST_SHARING = 64


def shared_within(job: str, config: ServingConfig, held: ExitStack) -> ServingConfig:
    """Reserve a server's ports for one job, and return the new settings. If one is taken, use free ports.

    `job` must be unique on this machine. The reservations last until `held` is closed.
    """
    fixed = {key: address for key, address in config.ports.items() if address[1]}
    if not fixed or not IS_LINUX:
        return config
    with ExitStack() as claims:
        try:
            for key, (host, port) in fixed.items():
                claim(job, key, (host, port), claims)
        except PortUnavailableError as error:
            logger.warning("%s; using a free port instead", error)
            return config.on_any_ports
        held.enter_context(claims.pop_all())
    return replace(config, shares_port=True)


def claim_first(host: str, port: int, claims: ExitStack) -> None:
    """Mark an unclaimed port as shared. Raises PortUnavailableError if it is already claimed."""
    anybody = _name("any", host, port)
    # If two processes race, only one gets the first number.
    if _is_held(anybody) or not _take(anybody, 1, claims):
        raise _taken(host, port)


def claim(job: str, key: str, address: tuple[str, int], claims: ExitStack) -> None:
    """Reserve a port so that only processes of `job` can share it, for the same setting `key`.

    Raises PortUnavailableError if another job or program has the port.
    """
    host, port = address
    own = _name("own", job, key, port)
    if not _is_held(own):
        claim_first(host, port, claims)
        if address not in STARTING:
            HeldPort(host, port).release()
    elif not _take(_name("any", host, port), _MOST_SHARING, claims):
        raise _taken(host, port)
    if not _take(own, _MOST_SHARING, claims):
        raise _taken(host, port)


def _taken(host: str, port: int) -> PortUnavailableError:
    return PortUnavailableError(
        f"{join_host_port(host, port)} cannot be listened on: another replica is serving there"
    )


def _name(*parts: object) -> str:
    return f"\0trilith-port/{hashlib.blake2b(repr(parts).encode(), digest_size=12).hexdigest()}"


def _take(name: str, numbers: int, claims: ExitStack) -> bool:
    """Bind an abstract Unix socket `name/i` for the first free i < `numbers`. Return False if none is free."""
    holder = claims.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
    for number in range(numbers):
        try:
            holder.bind(f"{name}/{number}")
        except OSError:
            continue
        return True
    return False


def _is_held(name: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as requesting:
        return any(
            requesting.connect_ex(f"{name}/{number}") == 0 for number in range(_MOST_SHARING)
        )
