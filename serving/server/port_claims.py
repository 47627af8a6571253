"""Port claims, which let one job's old and new replicas share a port while excluding other jobs.

Linux lets any two processes share a port if both opt in, so two jobs could serve each other's clients. Each
process therefore binds two abstract Unix sockets: one marks the port as shared, and one identifies the job.

A socket name can be bound only once, so the processes that share a claim bind `name/0`, `name/1` and so on. The claim
holds while any of them is bound. The names are made from "any" for the port, and from "own" for the job.
"""

from __future__ import annotations

import hashlib
import logging
import socket
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.listening import STARTING, PortUnavailableError, ReservedPort
from trilith.base.system import IS_LINUX

if TYPE_CHECKING:
    from trilith.serving.config import ServingConfig

logger = logging.getLogger(__name__)

# The most processes that can claim one port.
_MOST_SHARING = 64


def reserve_ports(job: str, config: ServingConfig, held: ExitStack) -> ServingConfig:
    """Reserve a server's ports for one job, and return the new settings. If one is taken, use free ports.

    `job` must be unique on this machine. The reservations last until `held` is closed.
    """
    fixed = {key: (host, port) for key, (host, port) in config.ports.items() if port}
    if not fixed or not IS_LINUX:
        return config
    with ExitStack() as claims:
        try:
            for key, (host, port) in fixed.items():
                claim_port_for_job(job, key, (host, port), claims)
        except PortUnavailableError as error:
            logger.warning("%s; using a free port instead", error)
            return config.with_free_ports
        held.enter_context(claims.pop_all())
    return replace(config, shares_port=True)


def claim_unused_port(host: str, port: int, claims: ExitStack) -> None:
    """Mark an unclaimed port as shared. Raises PortUnavailableError if it is already claimed."""
    shared_name = _socket_name("any", host, port)
    # If two processes race, only one gets the first number.
    if _is_claimed(shared_name) or not _bind_first_free(shared_name, numbers=1, claims=claims):
        raise _port_taken_error(host, port)


def claim_port_for_job(job: str, key: str, address: tuple[str, int], claims: ExitStack) -> None:
    """Reserve a port so that only processes of `job` can share it, for the same setting `key`.

    Raises PortUnavailableError if another job or program has the port.
    """
    host, port = address
    job_name = _socket_name("own", job, key, port)
    # First claim the port, either as the job's first process or beside the job's others. Then claim the job's name.
    if not _is_claimed(job_name):
        claim_unused_port(host, port, claims)
        # STARTING lists the addresses that this process's own startup servers hold.
        if address not in STARTING:
            # This raises if another program has the port.
            ReservedPort(host, port).release()
    elif not _bind_first_free(_socket_name("any", host, port), _MOST_SHARING, claims):
        raise _port_taken_error(host, port)
    if not _bind_first_free(job_name, _MOST_SHARING, claims):
        raise _port_taken_error(host, port)


def _port_taken_error(host: str, port: int) -> PortUnavailableError:
    return PortUnavailableError(
        f"{join_host_port(host, port)} cannot be listened on: another replica is serving there"
    )


def _socket_name(*parts: object) -> str:
    return f"\0trilith-port/{hashlib.blake2b(repr(parts).encode(), digest_size=12).hexdigest()}"


def _bind_first_free(name: str, numbers: int, claims: ExitStack) -> bool:
    """Bind an abstract Unix socket `name/i` for the first free i < `numbers`. Return False if none is free."""
    holder = claims.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
    for number in range(numbers):
        try:
            holder.bind(f"{name}/{number}")
        except OSError:
            continue
        return True
    return False


def _is_claimed(name: str) -> bool:
    """Return whether any process has bound a socket `name/i`. Connecting succeeds only in that case."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as requesting:
        return any(
            requesting.connect_ex(f"{name}/{number}") == 0 for number in range(_MOST_SHARING)
        )
