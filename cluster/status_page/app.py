"""The addresses of the status page: the page, its figures as JSON, the same for Prometheus, and a dashboard for Grafana."""

from __future__ import annotations

import base64
from http import HTTPStatus
from importlib.resources import files
from typing import TYPE_CHECKING

from aiohttp import web

from trilith.base.rpc.addresses import host_of, is_loopback
from trilith.base.rpc.web_server import metrics_response

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from prometheus_client import CollectorRegistry

    from trilith.base.rpc.tokens import Tokens

_JSON = "application/json"
_CSS, _SCRIPT = "text/css; charset=utf-8", "text/javascript; charset=utf-8"
# By address: the package that has the file, its name there, and what it is.
_PAGE, _CHARTS = "trilith.cluster.status_page", "trilith.base"
_ASSETS: Mapping[str, tuple[str, str, str]] = {
    "/": (_PAGE, "page.html", "text/html; charset=utf-8"),
    "/page.css": (_PAGE, "page.css", _CSS),
    "/page.js": (_PAGE, "page.js", _SCRIPT),
    "/icon.svg": (_PAGE, "icon.svg", "image/svg+xml"),
    "/grafana.json": (_PAGE, "grafana.json", _JSON),
    "/alerts.yml": (_PAGE, "alerts.yml", "application/yaml"),
    "/charts.css": (_CHARTS, "charts.css", _CSS),
    "/charts.js": (_CHARTS, "charts.js", _SCRIPT),
    "/palette.css": (_CHARTS, "palette.css", _CSS),
    "/uplot.css": (_CHARTS, "uplot.css", _CSS),
    "/uplot.js": (_CHARTS, "uplot.js", _SCRIPT),
}
_HEADERS = (
    ("Cache-Control", "no-cache"),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Content-Security-Policy", "default-src 'self'; frame-ancestors 'none'"),
)


class StatusApp:
    """The read-only request handler of the status page. Thread-safe."""

    def __init__(
        self,
        registry: CollectorRegistry,
        document: Callable[[float, bool], bytes],
        tokens: Tokens | None,
    ) -> None:
        """document: of a moment and whether of the last day, the JSON for the page. tokens: None: whoever reaches this
        machine's own address may read.
        """
        self._registry = registry
        self._document = document
        self._tokens = tokens

    def __call__(self, request: web.BaseRequest) -> web.Response:
        response = self._refusal(request)
        if response is None:
            response = self._answer(request)
        response.headers.update(_HEADERS)
        return response

    def _answer(self, request: web.BaseRequest) -> web.Response:
        path = request.path
        if request.method not in ("GET", "HEAD"):
            return _text(HTTPStatus.METHOD_NOT_ALLOWED, "this page is for reading; use ps-admin")
        if path == "/metrics":
            return metrics_response(self._registry, request)
        if path == "/status.json":
            try:
                after_s = float(request.query.get("after") or 0)
            except ValueError:
                return _text(HTTPStatus.BAD_REQUEST, "after is a time, in seconds since 1970")
            return web.Response(
                body=self._document(after_s, bool(request.query.get("day"))),
                headers={"Content-Type": _JSON},
            )
        if path in _ASSETS:
            package, name, kind = _ASSETS[path]
            return web.Response(body=asset(package, name), headers={"Content-Type": kind})
        return _text(
            HTTPStatus.NOT_FOUND,
            "there are /, /status.json, /metrics, /grafana.json and /alerts.yml",
        )

    def _refusal(self, request: web.BaseRequest) -> web.Response | None:
        """Why somebody may not read; None: he may."""
        if self._tokens is None:
            # A page from elsewhere may have its name lead here, and read with the browser's help.
            host = request.headers.get("Host", "")
            host = host_of(host) if host.rpartition(":")[2].isdigit() else host
            if is_loopback(host):
                return None
            return _text(HTTPStatus.FORBIDDEN, "ask for localhost, or give the status page tokens")
        refusal = self._tokens.refusal(_token(request.headers.get("Authorization", "")))
        if refusal is None:
            return None
        if refusal.retry_after_s is not None:
            return _text(HTTPStatus.TOO_MANY_REQUESTS, refusal.why)
        # Browsers ask for a name and a password then.
        asked = ("WWW-Authenticate", 'Basic realm="The token is the password; any name does"')
        return _text(HTTPStatus.UNAUTHORIZED, refusal.why, asked)


def _token(authorization: str) -> bytes:
    """Of `Bearer TOKEN`, or of `Basic` with any name and the token as password."""
    scheme, _, said = authorization.partition(" ")
    if scheme.lower() == "bearer":
        return said.strip().encode(errors="replace")
    if scheme.lower() == "basic":
        try:
            return base64.b64decode(said, validate=True).partition(b":")[2]
        except ValueError:
            return b""
    return b""


def asset(package: str, name: str) -> bytes:
    """A file that is shipped with a package."""
    return files(package).joinpath("assets", name).read_bytes()


def _text(status: HTTPStatus, text: str, *headers: tuple[str, str]) -> web.Response:
    return web.Response(status=status, text=f"{text}\n", headers=headers)
