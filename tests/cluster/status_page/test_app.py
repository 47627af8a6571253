"""Who may read the status page, and what is at its addresses."""

from __future__ import annotations

import base64
import json
import ssl
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import TYPE_CHECKING

import pytest
from prometheus_client import CollectorRegistry

from tests.certificates import Authority
from tests.cluster.status_page.synthetic import healthy_job
from trilith.base.clock import ManualClock
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenChecker, TokenSource
from trilith.base.rpc.web_server import WebServer
from trilith.cluster.status_page.app import StatusApp
from trilith.cluster.status_page.document import status_json
from trilith.cluster.status_page.metrics import JobMetrics

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = pytest.mark.system

TOKEN = "correct-horse"  # noqa: S105  # of a test


@contextmanager
def served(*, token: str | None = None, tls: Tls | None = None) -> Iterator[int]:
    """The port of a page."""
    job, history, incidents = healthy_job()
    registry = CollectorRegistry()
    registry.register(JobMetrics(lambda: job))
    tokens = None if token is None else TokenChecker([TokenSource(token)], ManualClock())
    app = StatusApp(
        registry,
        lambda after_s, coarse: status_json(job, history, incidents, after_s, coarse=coarse),
        tokens,
    )
    server = WebServer("127.0.0.1", 0, app, tls)
    try:
        yield server.port
    finally:
        server.close()


def get(port: int, path: str, **headers: str) -> tuple[int, str]:
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, text


def test_status_returns_the_full_history_and_then_only_new_points() -> None:
    with served() as port:
        whole = json.loads(get(port, "/status.json")[1])
        times = whole["history"]["at_s"]
        assert (whole["job"], whole["problems"], len(times)) == ("recipes", [], 900)
        later = json.loads(get(port, f"/status.json?after={times[-2]}")[1])
        assert later["history"]["at_s"] == times[-1:]
        assert get(port, "/status.json?after=yesterday")[0] == 400
        assert get(port, "/nothing")[0] == 404


def test_request_with_a_foreign_host_header_is_rejected() -> None:
    with served() as port:
        assert get(port, "/status.json", Host=f"localhost:{port}")[0] == 200
        assert get(port, "/status.json", Host=f"[::1]:{port}")[0] == 200
        status, text = get(port, "/status.json", Host=f"evil.example:{port}")
        assert (status, "localhost" in text) == (403, True)


def test_status_requires_a_token_if_tokens_are_configured() -> None:
    password = base64.b64encode(f"anybody:{TOKEN}".encode()).decode()
    with served(token=TOKEN) as port:
        for path in ("/", "/status.json", "/metrics", "/grafana.json"):
            status, text = get(port, path)
            assert (status, "recipes" in text) == (401, False)
            assert get(port, path, Authorization="Bearer wrong-horse")[0] == 401
            assert get(port, path, Authorization="Basic =")[0] == 401
            assert get(port, path, Authorization=f"Bearer {TOKEN}")[0] == 200
            assert get(port, path, Authorization=f"Basic {password}", Host="ml-1:80")[0] == 200


def test_status_page_can_be_served_over_tls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    with served(tls=Tls(*authority.sign("server"))) as port:
        trusted = ssl.create_default_context(cafile=str(authority.cert))
        connection = HTTPSConnection("localhost", port, timeout=60, context=trusted)
        connection.request("GET", "/metrics")
        assert connection.getresponse().status == 200
        connection.close()
        with pytest.raises((OSError, HTTPException)):
            get(port, "/metrics")
