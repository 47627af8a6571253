"""What clients may send or withhold over HTTP without harm to the others: test_hostile_clients, with bare sockets."""

from __future__ import annotations

import gzip
import json
import logging
import socket
import struct
from contextlib import ExitStack, contextmanager, suppress

import pytest

from tests.conditions import until
from tests.serving.server.test_http import USUAL, served
from tests.serving.world import DEADLINE_S
from trilith.base.rpc import http_connections, http_intake, http_server

pytestmark = pytest.mark.system

HEAD = b"POST /v1/predict HTTP/1.1\r\nHost: x\r\n"
BODY = json.dumps(USUAL).encode()
WHOLE = HEAD + b"Content-Length: %d\r\n\r\n" % len(BODY) + BODY
UNFINISHED = {
    "nothing": b"",
    "half a head": HEAD,
    "half a body": WHOLE[:-5],
    "half a second request": WHOLE + WHOLE[:-5],
}


@contextmanager
def connections(server, said: bytes, count: int = 1):
    with ExitStack() as stack:
        found = []
        for _ in range(count):
            connection = socket.create_connection(("127.0.0.1", server.http_port), DEADLINE_S)
            found.append(stack.enter_context(connection))
            connection.sendall(said)
        yield found


def read_until_closed(connection: socket.socket) -> bytes:
    """All until the server hangs up."""
    found = b""
    with suppress(ConnectionResetError):
        while part := connection.recv(1 << 16):
            found += part
    return found


@pytest.mark.parametrize("said", UNFINISHED.values(), ids=UNFINISHED)
def test_incomplete_requests_do_not_block_other_clients(said: bytes) -> None:
    limits = {"threads": 1, "max_concurrent_requests": 101 if said.startswith(WHOLE) else 1}
    with served(**limits) as (server, web), connections(server, said, 100):
        assert web.ask("/v1/predict", USUAL).status == 200


def test_incomplete_request_times_out(monkeypatch) -> None:
    monkeypatch.setattr(http_connections, "BODY_S", 0.05)
    with served() as (server, _), ExitStack() as stack:
        waiting = [
            stack.enter_context(connections(server, request)) for request in UNFINISHED.values()
        ]
        assert [
            read_until_closed(connection).count(b"HTTP/1.1") <= 1 for [connection] in waiting
        ] == [True] * 4


@pytest.mark.parametrize(
    "said",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        HEAD + b"Content-Length: -1\r\n\r\n",
        HEAD + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        HEAD + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
        HEAD + b"X: " + b"x" * 20_000 + b"\r\n\r\n",
        b"GET /%ff%00\xff?\xff=%ff HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
        b"GET http://[/ HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
    ],
    ids=range(8),
)
def test_non_http_input_is_a_client_error_and_is_not_logged(said, caplog) -> None:
    caplog.set_level(logging.WARNING)
    with served() as (server, web), connections(server, said) as [connection]:
        assert read_until_closed(connection).split()[1] in (b"400", b"404")
        assert web.ask("/v1/predict", USUAL).status == 200
    assert caplog.text == ""


def test_client_disconnects_are_not_logged(caplog) -> None:
    caplog.set_level(logging.WARNING)
    with served() as (server, web):
        for payload in (WHOLE, *UNFINISHED.values()):
            with connections(server, payload, 10) as found:
                for connection in found[::2]:
                    connection.setsockopt(
                        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                    )
        assert web.ask("/v1/predict", USUAL).status == 200
    assert caplog.text == ""


def test_oversized_request_is_rejected_with_or_without_content_length() -> None:
    chunked = HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + b"400\r\n%b\r\n" % (b" " * 1_024) * 2
    with served(max_message_bytes=2_000) as (server, web):
        assert web.ask("/v1/predict", b" " * 3_000_000).error[:2] == (413, "RESOURCE_EXHAUSTED")
        for payload in (chunked, HEAD + b"Content-Length: 99999999999\r\n\r\n"):
            with connections(server, payload) as [connection]:
                assert connection.recv(1_000).startswith(b"HTTP/1.1 413")


def test_decompression_bomb_is_rejected() -> None:
    with served() as (_, web):
        bomb = gzip.compress(b" " * 10_000_000)
        assert web.ask("/v1/predict", bomb, Content_Encoding="gzip").status == 415


def test_expect_100_continue_is_honored() -> None:
    requesting = HEAD + b"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(BODY)
    with served() as (server, _), connections(server, requesting) as [connection]:
        assert connection.recv(1_000) == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(BODY)
        assert connection.recv(1_000).startswith(b"HTTP/1.1 200")


def test_in_flight_body_bytes_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(http_intake, "_LARGEST_AT_ONCE", 1)
    monkeypatch.setattr(http_connections, "BODY_S", 10 * DEADLINE_S)
    large = BODY.ljust(70_000)
    held_back = HEAD + b"Content-Length: 100000\r\n\r\n" + b" " * 50_000
    with served(max_message_bytes=100_000) as (server, web):
        with connections(server, held_back, 3):
            until(lambda: web.ask("/v1/predict", large).status == 429)
            assert web.ask("/v1/predict", USUAL).status == 200
        until(lambda: web.ask("/v1/predict", large).status == 200)


def test_oldest_connection_is_closed_when_the_limit_is_exceeded(monkeypatch) -> None:
    monkeypatch.setattr(http_server, "max_connections", lambda: 8)
    monkeypatch.setattr(http_connections, "BODY_S", 10 * DEADLINE_S)
    with served() as (server, web), connections(server, HEAD, 20) as found:
        assert web.ask("/v1/predict", USUAL).status == 200
        assert [read_until_closed(connection) for connection in found[:12]] == [b""] * 12


def test_client_that_reads_no_responses_gets_backpressure() -> None:
    many = b"GET /openapi.json HTTP/1.1\r\nHost: x\r\n\r\n" * 2_000
    with served(grace_s=0.0) as (server, web), connections(server, b"") as [connection]:
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):  # noqa: PT012
            for _ in range(400):  # 30 MB: more than the kernel holds for a connection
                connection.sendall(many)
        assert web.ask("/v1/predict", USUAL).status == 200
