"""The page of metrics in front of clients that say nothing."""

from __future__ import annotations

import gzip
import socket
import urllib.request
from contextlib import ExitStack

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge

from trilith.serving.server.metrics import serve_metrics

DEADLINE_S = 60.0


@pytest.mark.system
def test_idle_connections_do_not_block_the_metrics_page() -> None:
    registry = CollectorRegistry()
    Gauge("other", "Of a test.", registry=registry)
    Counter("seen", "Of a test.", registry=registry).inc()
    page = serve_metrics("127.0.0.1", 0, registry)
    try:
        with ExitStack() as stack:
            silent = [
                stack.enter_context(socket.create_connection(("127.0.0.1", page.port)))
                for _ in range(40)
            ]
            url = f"http://127.0.0.1:{page.port}/metrics"
            with urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
                assert b"seen_total 1.0" in response.read()
            only_other = urllib.request.Request(
                f"{url}?name[]=other", headers={"Accept-Encoding": "gzip"}
            )
            with urllib.request.urlopen(only_other, timeout=DEADLINE_S) as response:
                assert gzip.decompress(response.read()).split()[-2:] == [b"other", b"0.0"]
            silent[0].settimeout(DEADLINE_S)
            assert silent[0].recv(1) == b""  # ended, for the later ones
    finally:
        page.close()
