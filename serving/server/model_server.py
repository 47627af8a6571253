"""A gRPC server for a model, which reports healthy from when the model is loaded until shutdown begins."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.contexts import StartStopContext
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.listening import PortUnavailableError
from trilith.serving.errors import ServerStartError

if TYPE_CHECKING:
    from trilith.base.rpc.grpc_server import GrpcServer
    from trilith.serving.config import ServingConfig


class ModelServer(StartStopContext):
    """The base class of the Predict and Rows servers. Start and stop it from a single thread.

    A subclass creates the gRPC server, and calls mark_ready() once the model is loaded.
    """

    _server: GrpcServer

    def __init__(self, config: ServingConfig) -> None:
        self.config = config
        self._stopping = False

    @property
    def port(self) -> int:
        """The port that the server listens on. Raises ServerStartError before start()."""
        if self._server.port is None:
            raise ServerStartError("the server was not started; call start() first")
        return self._server.port

    @property
    def target(self) -> str:
        """The host:port address for a client on this machine."""
        return join_host_port(self.config.host, self.port)

    def start(self) -> None:
        """Start listening. Raises ServerStartError if the address or the certificate is unusable."""
        try:
            self._server.start()
        except PortUnavailableError as error:
            raise ServerStartError(str(error)) from error

    def mark_ready(self) -> None:
        """Report SERVING to health checks, unless the server is stopping."""
        if not self._stopping:
            self._server.health.set_serving(serving=True)

    def mark_not_ready(self) -> None:
        """Report NOT_SERVING to health checks but keep serving, so that clients move to other servers."""
        self._stopping = True
        self._server.health.set_serving(serving=False)

    def stop(self, grace_s: float | None = None) -> bool:
        """Report NOT_SERVING, reject new requests and drain those in flight. Safe to call again.

        Returns whether all requests finished within `grace_s`, which defaults to the configured value.
        """
        self._stopping = True
        return self._server.stop(self.config.grace_s if grace_s is None else grace_s)
