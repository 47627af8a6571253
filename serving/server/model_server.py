"""A gRPC server that answers out of a model: healthy from when that is there until it is withdrawn."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import joined
from trilith.base.rpc.listening import PortUnavailableError
from trilith.serving.errors import ServerStartError

if TYPE_CHECKING:
    from typing import Self

    from trilith.base.rpc.grpc_server import GrpcServer
    from trilith.serving.config import ServingConfig


class ModelServer:
    """What the servers of Predict and of Rows have in common. Starting and stopping it is one thread's business.

    Who extends it makes the server, and says when the model is there: announce().
    """

    _server: GrpcServer

    def __init__(self, config: ServingConfig) -> None:
        self.config = config
        self._stopping = False

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def port(self) -> int:
        """The port it listens on. Raises ServerStartError before start."""
        if self._server.port is None:
            raise ServerStartError("the server was not started; call start() first")
        return self._server.port

    @property
    def target(self) -> str:
        """host:port, for a client on this machine."""
        return joined(self.config.host, self.port)

    def start(self) -> None:
        """Listen. Raises ServerStartError where the address or the certificate cannot be had."""
        try:
            self._server.start()
        except PortUnavailableError as error:
            raise ServerStartError(str(error)) from error

    def announce(self) -> None:
        """Say SERVING, unless it is to stop."""
        if not self._stopping:
            self._server.health.announce(serving=True)

    def withdraw(self) -> None:
        """Say NOT_SERVING from now on, and go on answering: clients turn to other servers meanwhile."""
        self._stopping = True
        self._server.health.announce(serving=False)

    def stop(self, grace_s: float | None = None) -> bool:
        """Refuse new calls, finish those under way; whether all were within grace_s.

        Health says NOT_SERVING at once. grace_s None takes the configured one. May be called again.
        """
        self._stopping = True
        return self._server.stop(self.config.grace_s if grace_s is None else grace_s)
