"""Events reach a server that fails at first, and nobody waits for them."""

from __future__ import annotations

import json
import logging
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from trilith.cluster.coordinator.operations import webhook
from trilith.cluster.coordinator.operations.webhook import Webhook

pytestmark = pytest.mark.system

SECRET = "T0123/secret"  # noqa: S105  # made up


def serve(codes: list[int], took: list[object]) -> HTTPServer:
    """A server that answers so, then with 200."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            code = codes.pop(0) if codes else 200
            if code == 200:
                took.append((self.path, json.loads(body)))
            self.send_response(code)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Say nothing."""

    server = HTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def test_event_is_resent_until_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhook, "_PAUSES_S", (0.0, 0.0, 0.0))
    took: list[object] = []
    server = serve([500, 429], took)
    hook = Webhook(f"http://127.0.0.1:{server.server_port}/{SECRET}")
    hook.post({"event": "held"})
    hook.post({"event": "released"})
    hook.close(60.0)
    server.shutdown()
    server.server_close()
    assert took == [(f"/{SECRET}", {"event": "held"}), (f"/{SECRET}", {"event": "released"})]


def test_rejecting_server_is_reported_without_its_secret(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(webhook, "_PAUSES_S", (0.0,))
    server = serve([404, 404], [])
    with caplog.at_level(logging.WARNING):
        hook = Webhook(f"http://127.0.0.1:{server.server_port}/{SECRET}?token={SECRET}")
        hook.post({"event": "held"})
        hook.close(60.0)
    server.shutdown()
    server.server_close()
    assert "could not post the guard's event to 127.0.0.1: HTTP status 404" in caplog.text
    assert SECRET not in caplog.text
