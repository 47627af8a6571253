"""Placeholder servers that report "alive but not ready" while the model loads and kernels compile.

Each placeholder stops when the real server binds its port (see `base.rpc.listening`).

STARTING maps each placeholder's address to the function that stops it. A port is first reserved and released at once,
which raises PortUnavailableError if it is in use.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, NoReturn

import grpc

from trilith.base.clock import SystemClock
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.listening import (
    STARTING,
    PortUnavailableError,
    ReservedPort,
    stop_startup_server,
)
from trilith.serving.predict_pb2 import DESCRIPTOR

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.serving.config import ServingConfig

_SERVICE = DESCRIPTOR.services_by_name["Predict"]
_GRACE_S = 0.25


@contextmanager
def serve_startup_health(servers: Sequence[ServingConfig]) -> Iterator[None]:
    """Answer health checks on the fixed ports of the servers. Ports that are in use are skipped."""
    try:
        for config in servers:
            for listen in (_listen_http, _listen_grpc):
                with suppress(PortUnavailableError):
                    listen(config)
        yield
    finally:
        for address in list(STARTING):
            stop_startup_server(*address)


def _listen_http(config: ServingConfig) -> None:
    if config.http_port:
        from trilith.base.rpc.http_server import HttpServer

        ReservedPort(config.http_host, config.http_port).release()
        server = HttpServer((), SystemClock(), config.tls)
        server.start(config.http_host, config.http_port, shares_port=config.shares_port)
        STARTING[config.http_host, config.http_port] = partial(server.stop, _GRACE_S)


def _listen_grpc(config: ServingConfig) -> None:
    if config.port:
        ReservedPort(config.host, config.port).release()
        limits = config.threads, config.max_concurrent_requests, config.max_message_bytes
        settings = GrpcSettings(
            config.host, config.port, *limits, config.tls, shares_port=config.shares_port
        )
        server = GrpcServer(_SERVICE.full_name, settings, _register)
        server.start()
        STARTING[config.host, config.port] = partial(server.stop, _GRACE_S)


def _register(server: grpc.Server) -> None:
    handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(_reject)
    handlers = dict.fromkeys(_SERVICE.methods_by_name, handler)
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler(_SERVICE.full_name, handlers),)
    )


def _reject(_request: bytes, context: grpc.ServicerContext) -> NoReturn:
    context.abort(
        grpc.StatusCode.UNAVAILABLE, "the server is starting and has no model yet; retry shortly"
    )
