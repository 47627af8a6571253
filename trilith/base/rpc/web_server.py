"""Serve read-only pages, such as the status page and Prometheus metrics, from the HTTP server."""

from __future__ import annotations

import asyncio
import base64
from http import HTTPStatus
from typing import TYPE_CHECKING

from prometheus_client.exposition import choose_encoder

from trilith.base.clock import SystemClock
from trilith.base.rpc import web
from trilith.base.rpc.http_server import HttpServer

if TYPE_CHECKING:
    from collections.abc import Callable

    from prometheus_client import CollectorRegistry

    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import TokenChecker

# Pages have few readers. Beyond this number, a new connection closes the oldest idle one.
_MAX_CONNECTIONS = 32
_GRACE_S = 1.0


class WebServer(HttpServer):
    """An HTTP server that passes every request to `app`, in a worker thread, until `close`.

    The constructor starts listening, and raises PortUnavailableError if it cannot.
    """

    port: int

    def __init__(
        self,
        host: str,
        port: int,
        app: Callable[[web.BaseRequest], web.Response],
        tls: Tls | None = None,
        *,
        shares_port: bool = False,
    ) -> None:
        super().__init__((), SystemClock(), tls)
        self._app = app
        self._max_connections = _MAX_CONNECTIONS
        self.start(host, port, shares_port=shares_port)

    def close(self) -> None:
        """Stop listening, and finish the responses in flight. Idempotent."""
        self.stop(_GRACE_S)

    async def _handle_request(self, request: web.BaseRequest) -> web.Response:
        connection = self._connections.connection_for(request.protocol)
        if connection is None:
            raise web.HTTPServiceUnavailable
        connection.mark_request_received()
        try:
            return await asyncio.to_thread(self._app, request)
        finally:
            connection.record_response()


def metrics_response(registry: CollectorRegistry, request: web.BaseRequest) -> web.Response:
    """Encode a registry in the format that the scraper accepts. `?name[]=` selects metrics."""
    encode, content_type = choose_encoder(request.headers.get("Accept", ""))
    names = request.query.getall("name[]", [])
    body = encode(registry.restricted_registry(names) if names else registry)
    response = web.Response(body=body, headers={"Content-Type": content_type})
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        response.enable_compression(web.ContentCoding.gzip)
    return response


def token_rejection(tokens: TokenChecker, request: web.BaseRequest) -> web.Response | None:
    """Return the response that rejects a request for its token, or None if the token admits it."""
    rejection = tokens.rejection_reason(_parse_token(request.headers.get("Authorization", "")))
    if rejection is None:
        return None
    if rejection.retry_after_s is not None:
        return text_response(HTTPStatus.TOO_MANY_REQUESTS, rejection.why)
    # This header makes browsers prompt for a user name and a password.
    challenge = (
        "WWW-Authenticate",
        'Basic realm="Enter any user name, and the token as the password"',
    )
    return text_response(HTTPStatus.UNAUTHORIZED, rejection.why, challenge)


def _parse_token(authorization: str) -> bytes:
    """Return the token of a Bearer header, or the password of a Basic header."""
    scheme, _, token = authorization.partition(" ")
    if scheme.lower() == "bearer":
        return token.strip().encode(errors="replace")
    if scheme.lower() == "basic":
        try:
            return base64.b64decode(token, validate=True).partition(b":")[2]
        except ValueError:
            return b""
    return b""


def text_response(status: HTTPStatus, text: str, *headers: tuple[str, str]) -> web.Response:
    return web.Response(status=status, text=f"{text}\n", headers=headers)
