"""Reserve a job's ports before locking its checkpoint store, so that starting a job twice fails immediately."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, get_args

from trilith.base.rpc.listening import STARTING, PortUnavailableError, ReservedPort
from trilith.cluster.admin.errors import AdminStartError
from trilith.serving.errors import ServerStartError
from trilith.serving.server.port_claims import claim_port_for_job

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import ExitStack

    from trilith.job.plan import Deployment


Service = Literal["admin", "events", "serve"]

_ANY_PORT = "or set its port to 0 to pick a free port"


class JobPorts:
    """A reservation of the fixed ports on which this process will listen."""

    def __init__(self, plan: Deployment, *services: Service) -> None:
        """Reserve the ports of the given services. Raises AdminStartError or ServerStartError."""
        self._held_ports: dict[Service, list[ReservedPort]] = {
            service: [] for service in get_args(Service)
        }

        # A startup server of this process already listens at these addresses, so they need no reservation.
        startup_addresses = set(STARTING)
        key_of_port: dict[int, str] = {}
        for service in services:
            for key, host, port in _listen_addresses(plan, service):
                error_type = AdminStartError if service == "admin" else ServerStartError
                try:
                    if (host, port) in startup_addresses:
                        # Only one key may use this address. A second one tries to reserve it, and fails.
                        startup_addresses.remove((host, port))
                    else:
                        self._held_ports[service].append(ReservedPort(host, port))
                except PortUnavailableError as error:
                    self.release()
                    also = f" or by {key_of_port[port]} of this job" if port in key_of_port else ""
                    raise error_type(f"{error}{also}; change {key}, {_ANY_PORT}") from error
                if port:
                    key_of_port[port] = key

    def release(self, *services: Service) -> None:
        """Release the ports of these services (default: all) so that their servers can bind to them."""
        for service in services or self._held_ports:
            for port in self._held_ports[service]:
                port.release()


def _listen_addresses(plan: Deployment, service: Service) -> Iterator[tuple[str, str, int]]:
    """Yield the job-file key, host and port of each server of a service."""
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
        for server in plan.serve.replica_configs:
            yield from ((f"serve.{key}", *address) for key, address in server.ports.items())


def claim_shared_ports(plan: Deployment, claims: ExitStack) -> None:
    """Claim the serving ports, sharing them with processes that use the same store, until `claims` closes.

    Raises ServerStartError if an unrelated process has one of the ports.
    """
    if plan.store is None:
        # These ports cannot be shared, so only check that they are free.
        JobPorts(plan, "serve").release()
        return
    for key, host, port in _listen_addresses(plan, "serve"):
        try:
            if port:
                claim_port_for_job(plan.store.url, key, (host, port), claims)
        except PortUnavailableError as error:
            raise ServerStartError(f"{error}; change {key}, {_ANY_PORT}") from error
