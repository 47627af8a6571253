"""The ports of a process's servers until these are there: they say that it lives, and is not ready."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn, Self

import grpc

from trilith.base.clock import SystemClock
from trilith.base.errors import PsError
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.listening import HeldPort, PortUnavailableError
from trilith.base.rpc.tls import Tls
from trilith.serving.config import ServingConfig
from trilith.serving.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.document import Document

_SERVICE = "trilith.serving.v1.Predict"
_METHODS = ("Predict", "Explain", "Recommend", "GetModel")
_STARTING = "this server is starting, and has no model yet; try again soon"
_GRACE_S = 0.25
_MOST_REPLICAS = 64


class Lobby:
    """Listens from open() until close(). A port that anybody listens on is left alone, also one that may be shared: its callers
    are answered there, or whoever wants it next says why it cannot be had.

    held: host and port of each that it has.
    """

    def __init__(self) -> None:
        self.held: set[tuple[str, int]] = set()
        self._stops: list[Callable[[float], bool]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def open(self, document: Document, replicas: int | None, *, shares_ports: bool) -> None:
        """Listen where a job file says. It is not checked yet: whoever does that tells what is wrong with it.

        replicas: None: as many as it says. shares_ports: see GrpcSettings.
        """
        try:
            first = _first_server(document, replicas)
            servers = replace(first, shares_port=shares_ports).servers
        except (TypeError, ValueError, PsError, ConfigError):
            return
        for config in servers:
            with suppress(PortUnavailableError):
                self._open_http(config)
            with suppress(PortUnavailableError):
                self._open_grpc(config)

    def close(self) -> None:
        """Let the servers have their ports; again: no effect."""
        self.held.clear()
        while self._stops:
            self._stops.pop()(_GRACE_S)

    def _open_http(self, config: ServingConfig) -> None:
        if config.http_port:
            from trilith.base.rpc.http_server import HttpServer

            HeldPort(config.http_host, config.http_port).release()
            server = HttpServer((), SystemClock(), config.tls)
            server.start(config.http_host, config.http_port, shares_port=config.shares_port)
            self._stops.append(server.stop)
            self.held.add((config.http_host, config.http_port))

    def _open_grpc(self, config: ServingConfig) -> None:
        if config.port:
            HeldPort(config.host, config.port).release()
            limits = config.threads, config.max_concurrent_requests, config.max_message_bytes
            settings = GrpcSettings(
                config.host, config.port, *limits, config.tls, shares_port=config.shares_port
            )
            server = GrpcServer(_SERVICE, settings, _register)
            server.start()
            self._stops.append(server.stop)
            self.held.add((config.host, config.port))


def _first_server(document: Document, replicas: int | None) -> ServingConfig:
    """Ports and TLS as job.resolve_runtime will find them."""

    def said(*keys: str) -> Any:
        return document.at(("serve", *keys))

    usual = ServingConfig()
    host, _, port = str(said("listen") or usual.listen).rpartition(":")
    http_host, _, http_port = str(said("http") or ":0").rpartition(":")
    files = [said("tls", name) for name in ("cert", "key", "client_ca")]
    cert, key, ca = (None if one is None else document.path(str(one)) for one in files)
    count = int(said("replicas") or usual.replicas) if replicas is None else replicas
    return ServingConfig(
        host=host,
        port=int(port),
        http_host=http_host,
        http_port=int(http_port),
        replicas=min(count, _MOST_REPLICAS),
        tls=None if cert is None else Tls(cert, key, ca),
        anonymous=True,  # it tells nothing
    )


def _register(server: grpc.Server) -> None:
    handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(_refuse)
    handlers = dict.fromkeys(_METHODS, handler)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_SERVICE, handlers),))


def _refuse(_request: bytes, context: grpc.ServicerContext) -> NoReturn:
    context.abort(grpc.StatusCode.UNAVAILABLE, _STARTING)
    raise AssertionError("abort raises")
