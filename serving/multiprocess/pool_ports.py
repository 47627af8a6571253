"""The ports that a replica reserves for its serving processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.rpc.listening import stop_startup_server
from trilith.serving.multiprocess.shared_port import SharedPort
from trilith.serving.server.bound_port import BoundPort

if TYPE_CHECKING:
    from trilith.serving.config import ServingConfig


class PoolPorts:
    """The gRPC and HTTP ports of a replica's processes. They are chosen early, and claimed only before listening."""

    def __init__(self, config: ServingConfig) -> None:
        self._config = config
        self._addresses = {name: at for name, at in config.ports.items() if name != "metrics"}
        # Both are by job-file key. A sole process needs no claim, because it binds its ports exclusively.
        self._chosen: dict[str, BoundPort] = {}
        self._claimed: dict[str, SharedPort] = {}

    def number(self, name: str) -> int | None:
        """Return the port for the key `listen` or `http`, or None if it is disabled or has not been chosen."""
        return self._chosen[name].port if name in self._chosen else None

    def choose(self) -> None:
        """Choose the free ports, if any, so that all processes listen on the same ones. Raises PortUnavailableError."""
        for name, (host, port) in self._addresses.items():
            if name not in self._chosen:
                self._chosen[name] = BoundPort(host, port, only_if_free=True)

    def claim(self) -> None:
        """Take the ports from the startup server, and keep other replicas out. Raises PortUnavailableError."""
        config = self._config
        self.choose()
        for name, (host, _) in self._addresses.items():
            port = self._chosen[name].port
            stop_startup_server(host, port)
            if not config.in_child:
                is_claimed = config.shares_port and name in config.client_ports
                self._claimed[name] = SharedPort(host, port, is_claimed=is_claimed)

    def mark_ready(self) -> None:
        """Signal that all processes listen, so that those left over from a crashed replica can exit."""
        if "listen" in self._claimed:
            self._claimed["listen"].mark_ready()

    def release(self) -> None:
        for port in (*self._chosen.values(), *self._claimed.values()):
            port.release()
