"""The addresses of the status page: the page, its figures as JSON, the same for Prometheus, and a dashboard for Grafana."""

from __future__ import annotations

import base64
import binascii
from dataclasses import dataclass, field
from http import HTTPStatus
from importlib.resources import files
from typing import TYPE_CHECKING
from urllib.parse import parse_qs

from prometheus_client.exposition import choose_encoder

from trilith.base.rpc.addresses import host_of, is_loopback

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from wsgiref.types import StartResponse, WSGIEnvironment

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


@dataclass(frozen=True, slots=True)
class _Answer:
    status: HTTPStatus
    kind: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = field(default=())


class StatusApp:
    """A WSGI application that reads, and changes nothing. Safe to use from several threads."""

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

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """See PEP 3333."""
        answer = self._refusal(environ) or self._answer(environ)
        start_response(
            f"{answer.status.value} {answer.status.phrase}",
            [
                ("Content-Type", answer.kind),
                ("Content-Length", str(len(answer.body))),
                *_HEADERS,
                *answer.headers,
            ],
        )
        return [answer.body]

    def _answer(self, environ: WSGIEnvironment) -> _Answer:
        path = environ.get("PATH_INFO") or "/"
        if environ["REQUEST_METHOD"] not in ("GET", "HEAD"):
            return _text(HTTPStatus.METHOD_NOT_ALLOWED, "this page is for reading; use ps-admin")
        if path == "/metrics":
            encode, kind = choose_encoder(environ.get("HTTP_ACCEPT", ""))
            return _Answer(HTTPStatus.OK, kind, encode(self._registry))
        if path == "/status.json":
            asked = parse_qs(environ.get("QUERY_STRING", ""))
            try:
                after_s = float(asked.get("after", ["0"])[0])
            except ValueError:
                return _text(HTTPStatus.BAD_REQUEST, "after is a time, in seconds since 1970")
            return _Answer(HTTPStatus.OK, _JSON, self._document(after_s, "day" in asked))
        if path in _ASSETS:
            package, name, kind = _ASSETS[path]
            return _Answer(HTTPStatus.OK, kind, asset(package, name))
        return _text(
            HTTPStatus.NOT_FOUND,
            "there are /, /status.json, /metrics, /grafana.json and /alerts.yml",
        )

    def _refusal(self, environ: WSGIEnvironment) -> _Answer | None:
        """Why somebody may not read; None: he may."""
        if self._tokens is None:
            # A page from elsewhere may have its name lead here, and read with the browser's help.
            host = environ.get("HTTP_HOST", "")
            host = host_of(host) if host.rpartition(":")[2].isdigit() else host
            if is_loopback(host):
                return None
            return _text(HTTPStatus.FORBIDDEN, "ask for localhost, or give the status page tokens")
        refusal = self._tokens.refusal(_token(environ.get("HTTP_AUTHORIZATION", "")))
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
        return said.strip().encode()
    if scheme.lower() == "basic":
        try:
            return base64.b64decode(said, validate=True).partition(b":")[2]
        except binascii.Error:
            return b""
    return b""


def asset(package: str, name: str) -> bytes:
    """A file that is shipped with a package."""
    return files(package).joinpath("assets", name).read_bytes()


def _text(status: HTTPStatus, text: str, *headers: tuple[str, str]) -> _Answer:
    return _Answer(status, "text/plain; charset=utf-8", f"{text}\n".encode(), headers)
