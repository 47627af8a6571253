"""Port claims, which let one job's old and new replicas share a port while excluding other jobs.

Linux lets any two processes share a port if both opt in, so two jobs could serve each other's clients. Each
process therefore binds two abstract Unix sockets: one marks the port as shared, and one identifies the job.

A socket name can be bound only once, so the processes that share a claim bind `name/0`, `name/1` and so on. The claim
holds while any of them is bound. The names are made from "any" for the port, and from "own" for the job.

The replicas that share a port announce their state to each other in the same way, under "owner" and "ready".
"""

from __future__ import annotations

import hashlib
import logging
import socket
import threading
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.listening import STARTING, PortUnavailableError, ReservedPort
from trilith.base.system import IS_LINUX
from trilith.serving.server.bound_port import BoundPort

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from trilith.serving.config import ServingConfig

    Addresses = Collection[tuple[str, int]]

logger = logging.getLogger(__name__)

# The most processes that can claim one port.
_MOST_SHARING = 64
# A claim takes a millisecond, so a lock that is held for five seconds belongs to a process that hangs.
_LOCK_TRIES = 500
_LOCK_RETRY_S = 0.01


def reserve_ports(job: str, config: ServingConfig, held: ExitStack) -> ServingConfig:
    """Reserve a replica's own ports and the job's ports, and return the new settings.

    If one of its own ports is taken, the replica uses free ports. If one of the job's is, it uses only its own. The
    settings then have a `port_fault`. `job` must be unique on this machine. The reservations last until `held` is closed.
    """
    fixed = {key: (host, port) for key, (host, port) in config.ports.items() if port}
    if not fixed or not IS_LINUX:
        return config
    try:
        _claim_all(job, fixed, held, has_orphans=config.is_multiprocess)
    except PortUnavailableError as error:
        logger.warning("%s; using a free port instead", error)
        return replace(config.with_free_ports, port_fault=str(error))

    config = replace(config, shares_port=True)
    if not config.port_offset:
        return config  # the job's ports are those of replica 0
    try:
        _claim_all(job, config.with_job_ports.job_ports, held, has_orphans=config.is_multiprocess)
    except PortUnavailableError as error:
        logger.warning("%s; answering only on the replica's own port", error)
        return replace(config, port_fault=str(error))
    return config.with_job_ports


def _claim_all(
    job: str, addresses: Mapping[str, tuple[str, int]], held: ExitStack, *, has_orphans: bool
) -> None:
    """Claim all these addresses, which are given by job-file key, or none. Raises PortUnavailableError."""
    with ExitStack() as claims:
        for key, address in addresses.items():
            claim_port_for_job(job, key, address, claims, has_orphans=has_orphans)
        held.enter_context(claims.pop_all())


def claim_unused_port(host: str, port: int, claims: ExitStack) -> None:
    """Mark an unclaimed port as shared. Raises PortUnavailableError if it is already claimed."""
    shared_name = _socket_name("any", host, port)
    # If two processes race, only one gets the first number.
    if _is_claimed(shared_name) or not _bind_first_free(shared_name, numbers=1, claims=claims):
        raise _port_taken_error(host, port)


def claim_port_for_job(
    job: str, key: str, address: tuple[str, int], claims: ExitStack, *, has_orphans: bool = False
) -> None:
    """Reserve a port so that only processes of `job` can share it, for the same setting `key`.

    has_orphans: Whether the serving processes of a crashed replica, which hold no claim, may still listen there.
    Raises PortUnavailableError if another job or program has the port.
    """
    host, port = address
    job_name = _socket_name("own", job, key, port)
    # First claim the port, either as the job's first process or beside the job's others. Then claim the job's name.
    with _claim_lock(host, port):
        if not _is_claimed(job_name):
            claim_unused_port(host, port, claims)
            # STARTING lists the addresses that this process's own startup servers hold.
            if address not in STARTING:
                _check_no_other_program(host, port, has_orphans=has_orphans)
        elif not _bind_first_free(_socket_name("any", host, port), _MOST_SHARING, claims):
            raise _port_taken_error(host, port)
        if not _bind_first_free(job_name, _MOST_SHARING, claims):
            raise _port_taken_error(host, port)


def announce_owner(addresses: Addresses, held: ExitStack) -> None:
    """Announce, until `held` is closed, that a replica listens at these addresses as its own."""
    for host, port in addresses:
        _bind_first_free(_socket_name("owner", host, port), _MOST_SHARING, held)


def announce_ready(addresses: Addresses, held: ExitStack) -> None:
    """Announce, until `held` is closed, that a ready replica answers at these addresses, or would without their owner."""
    for host, port in addresses:
        _bind_first_free(_socket_name("ready", host, port), _MOST_SHARING, held)


def has_owner(addresses: Addresses) -> bool:
    """Return whether announce_owner() holds for these addresses, which are announced together."""
    return any(_is_claimed(_socket_name("owner", host, port)) for host, port in addresses)


def has_ready_replica(addresses: Addresses) -> bool:
    """Return whether announce_ready() holds for these addresses, which are announced together."""
    return any(_is_claimed(_socket_name("ready", host, port)) for host, port in addresses)


@contextmanager
def _claim_lock(host: str, port: int) -> Iterator[None]:
    """Keep other processes from claiming a port meanwhile, because half a claim looks like that of another job."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as lock:
        for _ in range(_LOCK_TRIES):
            try:
                lock.bind(_socket_name("lock", host, port))
            except OSError:
                threading.Event().wait(_LOCK_RETRY_S)
            else:
                break
        # Without the lock, a claim is still safe. At worst it fails, although the port is this job's.
        yield


def _check_no_other_program(host: str, port: int, *, has_orphans: bool) -> None:
    """Raise PortUnavailableError if a program listens on a port that no job has claimed."""
    if has_orphans:
        BoundPort(host, port).release()
    else:
        ReservedPort(host, port).release()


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
