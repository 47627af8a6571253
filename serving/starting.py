"""Starts the server that a configuration asks for: in this process, or in several others."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import joined
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.answering_processes import AnsweringProcesses
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.serving.config import ServingConfig
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.server.impressions import ImpressionSink

    AnyServer = PredictServer | AnsweringProcesses

logger = logging.getLogger(__name__)


def server_of(
    predictor: Predictor,
    clock: Clock,
    config: ServingConfig,
    impressions: ImpressionSink | None = None,
) -> AnyServer:
    """A server that does not listen yet."""
    kind = PredictServer if config.processes == 1 else AnsweringProcesses
    return kind(predictor, clock, config, impressions)


def start_server(
    predictor: Predictor,
    clock: Clock,
    config: ServingConfig,
    impressions: ImpressionSink | None = None,
) -> AnyServer:
    """A started server on the address of its settings. Raises ServerStartError."""
    server = server_of(predictor, clock, config, impressions)
    try:
        server.start()
    except BaseException:
        server.stop(0)
        raise
    return server


def http_url(server: AnyServer, host: str | None = None) -> str:
    """Where a started server answers HTTP; "": it does not. host: in place of that of its settings."""
    config = server.config
    if server.http_port is None:
        return ""
    scheme = "http" if config.tls is None else "https"
    return f"{scheme}://{joined(host or config.http_host, server.http_port)}"


def start_near(
    predictor: Predictor,
    clock: Clock,
    config: ServingConfig,
    impressions: ImpressionSink | None = None,
) -> AnyServer:
    """As start_server, on any free port where another process has that of the settings."""
    try:
        return start_server(predictor, clock, config, impressions)
    except ServerStartError as error:
        if not any(port for _, port in config.ports.values()):
            raise
        logger.warning("%s; taking any free port instead", error)
        return start_server(predictor, clock, config.on_any_ports, impressions)
