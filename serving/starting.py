"""Start a Predict server in this process or in several child processes, as configured."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import join_host_port
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.process_pool import MultiprocessServer
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.serving.config import ServingConfig
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.server.impressions import ImpressionSink

    AnyServer = PredictServer | MultiprocessServer

logger = logging.getLogger(__name__)


def create_server(
    predictor: Predictor,
    clock: Clock,
    config: ServingConfig,
    impressions: ImpressionSink | None = None,
) -> AnyServer:
    """Create a single-process or multi-process server without starting it."""
    kind = MultiprocessServer if config.is_multiprocess else PredictServer
    return kind(predictor, clock, config, impressions)


def start_server(
    predictor: Predictor,
    clock: Clock,
    config: ServingConfig,
    impressions: ImpressionSink | None = None,
) -> AnyServer:
    """Create and start a server on its configured address. Raises ServerStartError."""
    server = create_server(predictor, clock, config, impressions)
    try:
        server.start()
    except BaseException:
        server.stop(0)
        raise
    return server


def http_url(server: AnyServer, host: str | None = None) -> str:
    """Return a started server's HTTP URL, or "" if it has none. `host` overrides the configured host."""
    config = server.config
    if server.http_port is None:
        return ""
    scheme = "http" if config.tls is None else "https"
    return f"{scheme}://{join_host_port(host or config.http_host, server.http_port)}"


def start_with_port_fallback(
    predictor: Predictor,
    clock: Clock,
    config: ServingConfig,
    impressions: ImpressionSink | None = None,
) -> AnyServer:
    """Start a server like start_server(), falling back to free ports if the configured ones are taken."""
    try:
        return start_server(predictor, clock, config, impressions)
    except ServerStartError as error:
        has_fixed_port = any(port != 0 for _, port in config.ports.values())
        if not has_fixed_port:
            raise
        logger.warning("%s; using a free port instead", error)
        return start_server(predictor, clock, config.with_free_ports, impressions)
