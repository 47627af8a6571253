"""The shared HTTP server, with routing, health checks, JSON errors and graceful shutdown."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import uuid
from contextlib import suppress
from functools import cache, cached_property
from http import HTTPStatus
from importlib import import_module
from typing import TYPE_CHECKING

import msgspec

from trilith.base.errors import SpecError
from trilith.base.rpc import web
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.http_calls import Failure, Fault, HttpError
from trilith.base.rpc.http_connections import HttpConnections, ReloadingTlsContext
from trilith.base.rpc.http_intake import TIMEOUT_HEADER, HttpAdmissionControl
from trilith.base.rpc.listening import PortUnavailableError, max_connections, open_listeners
from trilith.base.rpc.metadata import truncate_error
from trilith.base.rpc.openapi import ALIVE, DOCUMENT, READY, Status, openapi_document
from trilith.base.rpc.service_keys import IDLE_S

if TYPE_CHECKING:
    import socket
    from collections.abc import Sequence

    from trilith.base.clock import Clock
    from trilith.base.rpc.http_calls import Endpoint, HttpService
    from trilith.base.rpc.http_connections import Connection
    from trilith.base.rpc.tls import Tls

logger = logging.getLogger(__name__)

# aiohttp logs a traceback for every malformed request, although it also sends the client an error.
_DISABLED_LOGGER = logging.getLogger(f"{__name__}.clients")
_DISABLED_LOGGER.disabled = True

# The number of connections that the kernel queues until they are accepted.
_BACKLOG = 1_024
# The extra time that shutdown may take after the grace period.
_END_S = 2.0
_STARTING = "this server is starting and has no model yet; try again soon"

# The answers to a browser's CORS preflight request.
_ALLOWED_HEADERS = f"Authorization, Content-Type, {TIMEOUT_HEADER}, *"
_PREFLIGHT_CACHE_S = 7_200


class HttpServer:
    """An HTTP server that runs in its own threads. Start and stop it from a single thread.

    It is not ready until mark_ready() is called. Without services, it tells every client that it is starting.
    """

    def __init__(
        self, services: Sequence[HttpService], clock: Clock, tls: Tls | None = None
    ) -> None:
        self.port: int | None = None
        if services:
            import_module("aiohttp.web")  # no API request should wait for it
        self._services = services
        self._clock = clock
        self._tls = tls

        self._intakes = [HttpAdmissionControl(service, clock) for service in services]
        # The key is the path up to its parameter, if it has one: "/a/{name}" has the key "/a/".
        self._routes = {
            endpoint.path.partition("{")[0]: (endpoint, intake)
            for service, intake in zip(services, self._intakes, strict=True)
            for endpoint in service.endpoints
        }

        self._idle_s = services[0].idle_s if services else IDLE_S
        self._max_connections = max_connections()
        # These flags only change from False to True, so threads share them without a lock. The controlling thread
        # sets the first three. The event loop sets the last if all requests finish within the grace period.
        self._is_ready = False
        self._closes_connections = False
        self._is_shutting_down = False
        self._has_finished = False
        self._thread: threading.Thread | None = None
        # The server runs until this future receives the grace period of its shutdown.
        self._stop_signal: asyncio.Future[float] | None = None

    def start(self, host: str, port: int, *, shares_port: bool = False) -> None:
        """Start listening. See GrpcSettings for `port` and `shares_port`. Raises PortUnavailableError."""
        try:
            certificates = None if self._tls is None else ReloadingTlsContext(self._tls)
        except SpecError as error:
            why = f"{join_host_port(host, port)} cannot be listened on: {error}"
            raise PortUnavailableError(why) from error

        sockets = open_listeners(host, port, backlog=_BACKLOG, shared=shares_port)
        self.port = sockets[0].getsockname()[1]
        loop = asyncio.new_event_loop()
        self._stop_signal = stop_signal = loop.create_future()

        def run() -> None:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.run(self._serve(sockets, certificates, stop_signal))

        self._thread = threading.Thread(target=run, name="http", daemon=True)
        self._thread.start()

    def mark_ready(self) -> None:
        """Report the server as ready, unless mark_not_ready() has been called."""
        self._is_ready = True

    def mark_not_ready(self) -> None:
        """Report the server as not ready but keep serving, and close each connection after its next response."""
        self._is_shutting_down = True
        self.end_keep_alive()

    def end_keep_alive(self) -> None:
        """Close each connection after its next response, so that its client may reach another server."""
        self._closes_connections = True

    def begin_stop(self, grace_s: float) -> None:
        """Stop accepting requests without blocking. stop() waits for the in-flight requests.

        A readiness check in flight keeps its result, because another server may still be ready on the same port.
        """
        self.end_keep_alive()
        stop_signal = self._stop_signal
        self._stop_signal = None
        if stop_signal is not None:
            stop_signal.get_loop().call_soon_threadsafe(stop_signal.set_result, grace_s)

    def stop(self, grace_s: float) -> bool:
        """Shut down gracefully, and return whether all requests finished within grace_s. Idempotent."""
        self.begin_stop(grace_s)
        if self._thread is not None:
            self._thread.join(grace_s + _END_S)
        while self._intakes:
            self._intakes.pop().close()
        return self._thread is None or self._has_finished

    async def _serve(
        self,
        sockets: list[socket.socket],
        certificates: ReloadingTlsContext | None,
        stop_signal: asyncio.Future[float],
    ) -> None:
        """Serve connections until `stop_signal` is resolved, and then close them. This runs in the event loop."""

        # The first connection builds the server, so that a server without services imports aiohttp only then.
        @cache
        def build_server() -> web.Server:
            return web.Server(
                self._handle_request,
                logger=_DISABLED_LOGGER,
                access_log=None,
                auto_decompress=False,
                keepalive_timeout=self._idle_s,
            )

        def build_protocol() -> asyncio.Protocol:
            server = build_server()
            return server()  # an aiohttp server is a factory of protocols, one per connection

        self._connections = HttpConnections(
            sockets,
            build_protocol,
            certificates,
            self._clock,
            self._idle_s,
            self._max_connections,
        )
        grace_s = await stop_signal
        self._has_finished = await self._connections.close(grace_s)

    async def _handle_request(self, request: web.BaseRequest) -> web.Response:
        """Respond to a request, with CORS headers if it comes from a web page that may call the service."""
        response = await self._respond(request)
        if "Origin" in request.headers:
            with suppress(HttpError):  # an unknown path
                _, intake, _ = self._route(request.path)
                if origin := intake.allowed_origin(request.headers["Origin"]):
                    response.headers["Access-Control-Allow-Origin"] = origin
                    response.headers["Access-Control-Expose-Headers"] = "Retry-After"
        return response

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        connection = self._connections.connection_for(request.protocol)
        if connection is None:
            return self._error_response(
                HttpError("UNAVAILABLE", "the connection has closed"), request
            )

        connection.mark_request_started()
        try:
            if request.method == "OPTIONS" and "Access-Control-Request-Method" in request.headers:
                return self._handle_preflight(request)
            return self._json_response(await self._dispatch(request, connection))
        except HttpError as error:
            return self._error_response(error, request)
        except Exception:
            incident = uuid.uuid4().hex
            logger.exception("an HTTP request failed, incident %s", incident)
            why = f"internal server error; search the server's log for incident {incident}"
            return self._error_response(HttpError("INTERNAL", why), request)
        finally:
            connection.record_response()

    async def _dispatch(self, request: web.BaseRequest, connection: Connection) -> object:
        path = request.path
        if path in (ALIVE, READY):
            _check_http_method(request, "GET")
            return Status("alive") if path == ALIVE else self._check_readiness()
        if not self._services:
            raise HttpError("UNAVAILABLE", _STARTING)
        if path == DOCUMENT:
            _check_http_method(request, "GET")
            return self._openapi_spec

        endpoint, intake, parameters = self._route(path)
        _check_http_method(request, endpoint.verb)
        for name, value in request.query.items():
            if name not in endpoint.query:
                known = ", ".join(endpoint.query) or "none"
                why = f"{endpoint.path} has no parameter {name!r}; valid parameters: {known}"
                raise HttpError("INVALID_ARGUMENT", why)
            parameters[name] = value
        return await intake.respond(endpoint, request, parameters, connection.mark_request_received)

    def _handle_preflight(self, request: web.BaseRequest) -> web.Response:
        if not self._services:
            raise HttpError("UNAVAILABLE", _STARTING)
        endpoint, intake, _ = self._route(request.path)
        intake.check_origin(endpoint, request.headers)
        response = self._json_response(Status("allowed"))
        response.headers["Access-Control-Allow-Methods"] = endpoint.verb
        response.headers["Access-Control-Allow-Headers"] = _ALLOWED_HEADERS
        response.headers["Access-Control-Max-Age"] = str(_PREFLIGHT_CACHE_S)
        return response

    def _check_readiness(self) -> Status:
        if self._is_shutting_down:
            raise HttpError("UNAVAILABLE", "this server is about to stop; try another server")
        if not self._is_ready:
            raise HttpError("UNAVAILABLE", _STARTING)
        return Status("ready")

    def _route(self, path: str) -> tuple[Endpoint, HttpAdmissionControl, dict[str, str]]:
        """Return the endpoint for a URL path, its admission controller and its path parameters."""
        parent, _, last_segment = path.rpartition("/")
        if f"{parent}/" in self._routes:
            endpoint, intake = self._routes[f"{parent}/"]
            return endpoint, intake, {endpoint.path_parameter: last_segment}
        if path in self._routes:
            endpoint, intake = self._routes[path]
            return endpoint, intake, {}
        known = ", ".join(
            f"{endpoint.verb} {endpoint.path}" for endpoint, _ in self._routes.values()
        )
        raise HttpError(
            "NOT_FOUND", f"unknown path {path!r}; this server has {known} (see {DOCUMENT})"
        )

    @cached_property
    def _openapi_spec(self) -> object:
        return openapi_document(self._services)

    def _json_response(self, reply: object, status: HTTPStatus = HTTPStatus.OK) -> web.Response:
        response = web.Response(
            body=msgspec.json.encode(reply) + b"\n",
            status=status,
            headers={"Content-Type": "application/json", "Server": "trilith"},
        )
        if self._closes_connections:
            response.force_close()
        return response

    def _error_response(self, error: HttpError, request: web.BaseRequest) -> web.Response:
        response = self._json_response(
            Failure(Fault(error.code, truncate_error(str(error)))), error.status
        )
        if error.retry_after_s is not None:
            response.headers["Retry-After"] = str(math.ceil(error.retry_after_s))
        if error.status == HTTPStatus.UNAUTHORIZED:
            response.headers["WWW-Authenticate"] = "Bearer"
        if isinstance(error, _VerbError):
            response.headers["Allow"] = error.allowed
        if not request.content.at_eof():
            response.force_close()  # the unread body must not be parsed as a request
        return response


class _VerbError(HttpError):
    def __init__(self, path: str, verb: str, allowed: str) -> None:
        self.allowed = allowed
        why = f"{path} accepts {allowed}, not {verb}"
        super().__init__("UNIMPLEMENTED", why, status=HTTPStatus.METHOD_NOT_ALLOWED)


def _check_http_method(request: web.BaseRequest, verb: str) -> None:
    is_allowed = request.method == verb or (request.method == "HEAD" and verb == "GET")
    if not is_allowed:
        raise _VerbError(request.path, request.method, verb)
