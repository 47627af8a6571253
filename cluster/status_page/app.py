"""The status page's routes: the page, its JSON, Prometheus metrics, a Grafana dashboard and alert rules."""

from __future__ import annotations

from http import HTTPStatus
from importlib.resources import files
from typing import TYPE_CHECKING

from trilith.base.rpc import web
from trilith.base.rpc.addresses import host_of, is_loopback
from trilith.base.rpc.web_server import metrics_response, text_response, token_rejection

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from prometheus_client import CollectorRegistry

    from trilith.base.rpc.tokens import TokenChecker

_JSON = "application/json"
_CSS = "text/css; charset=utf-8"
_SCRIPT = "text/javascript; charset=utf-8"
_PAGE = "trilith.cluster.status_page"
_CHARTS = "trilith.base"
_MODULES = ("page", "banner", "cards", "course", "details", "elements", "quality")
# By URL path: the package that ships the file, its name and its content type.
_ASSETS: Mapping[str, tuple[str, str, str]] = {
    "/": (_PAGE, "page.html", "text/html; charset=utf-8"),
    "/page.css": (_PAGE, "page.css", _CSS),
    **{f"/{name}.js": (_PAGE, f"{name}.js", _SCRIPT) for name in _MODULES},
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
        tokens: TokenChecker | None,
    ) -> None:
        """Create the handler. Without `tokens`, only localhost is served.

        `document(after_s, coarse)` builds the status JSON, with the samples after the Unix time `after_s`. `coarse`
        selects the one-day history.
        """
        self._registry = registry
        self._document = document
        self._tokens = tokens

    def __call__(self, request: web.BaseRequest) -> web.Response:
        response = self._check_access(request)
        if response is None:
            response = self._respond(request)
        response.headers.update(_HEADERS)
        return response

    def _respond(self, request: web.BaseRequest) -> web.Response:
        path = request.path
        if request.method not in ("GET", "HEAD"):
            return text_response(
                HTTPStatus.METHOD_NOT_ALLOWED,
                "the status page is read-only; use ps-admin to change the job",
            )
        if path == "/metrics":
            return metrics_response(self._registry, request)
        if path == "/status.json":
            try:
                after_s = float(request.query.get("after") or 0)
            except ValueError:
                return text_response(
                    HTTPStatus.BAD_REQUEST, "the parameter `after` must be a Unix time in seconds"
                )
            return web.Response(
                body=self._document(after_s, bool(request.query.get("day"))),
                headers={"Content-Type": _JSON},
            )
        if path in _ASSETS:
            package, name, kind = _ASSETS[path]
            return web.Response(body=read_asset(package, name), headers={"Content-Type": kind})
        return text_response(
            HTTPStatus.NOT_FOUND,
            "not found; the paths are /, /status.json, /metrics, /grafana.json and /alerts.yml",
        )

    def _check_access(self, request: web.BaseRequest) -> web.Response | None:
        """Return the response that rejects a request, or None if the request is allowed."""
        if self._tokens is None:
            # Check the Host header to prevent DNS rebinding.
            host = request.headers.get("Host", "")
            has_port = host.rpartition(":")[2].isdigit()
            host = host_of(host) if has_port else host
            if is_loopback(host):
                return None
            return text_response(
                HTTPStatus.FORBIDDEN,
                "open the status page as localhost, or set status_page.tokens to allow other host names",
            )
        return token_rejection(self._tokens, request)


def read_asset(package: str, name: str) -> bytes:
    return files(package).joinpath("assets", name).read_bytes()
