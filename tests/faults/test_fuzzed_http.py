"""Requests over HTTP with changed bytes and values: each is answered or refused, none is a fault of the server.

A small share runs here; 60,000 with TRILITH_FAULTS=1 (make faults).
"""

from __future__ import annotations

import copy
import json
import logging
import os
import random
import socket
from collections import Counter
from contextlib import closing, suppress

import psutil
import pytest

from tests.e2e.closed_loop.test_closed_loop import LOOP, running_loop
from tests.e2e.closed_loop.test_http_loop import web_of
from tests.e2e.shop import FEATURES
from tests.seeds import seed_of
from tests.web import DEADLINE_S

ALL = "TRILITH_FAULTS" in os.environ
REQUESTS = 60_000 if ALL else 600
CANDIDATES = [{"item": "i1", "price": 2.5}, {"item": "i2", "price": 3}]
USUAL = {"context": {"user": "u1"}, "model": "live", "request_id": "r", "event_ts_us": 1}
REQUESTS_BY_PATH = {
    "/v1/predict": {**USUAL, "candidates": CANDIDATES},
    "/v1/predict?": {
        **USUAL,
        "candidates": CANDIDATES,
        "explore": {"epsilon_greedy": {"epsilon": 0.1}, "places": 1},
    },
    "/v1/recommend": {
        **USUAL,
        "k": 2,
        "where": {"brand": ["b1"], "price": {"at_most": 5}},
        "exclude": ["i3"],
    },
    "/v1/shown": [{"request_id": "r", "items": ["i1", 2, None], "event_ts_us": 1}],
    "/v1/feedback": [{"request_id": "r", "item": "i1", "value": 1, "event_ts_us": 1}],
    "/v1/events/actions": {"request_id": "r", "item": 1, "action": "click", "event_ts_us": 1},
    "/v1/events/other?producer=p&sequence=1": [{"n": 1, "tags": ["a"], "user": {"id": 7}}],
}
ODD = [
    *(None, True, 0, -1, 1 << 31, 1 << 32, 1 << 63, -(1 << 63) - 1, 10**400, 1e308, -1e-320, 0.5),
    *(float("nan"), float("inf"), "", "\0", "\ud800", "ä" * 300, "x" * 70_000, "1e999", "NaN"),
    *([], {}, [[]], [None], [1, "a", 2.5, True], [{}], {"": 1}, {"\0": []}, [10**30] * 300),
]


def with_unusual_value(rng: random.Random, value):
    """A copy with one value or key at any depth replaced."""
    if not isinstance(value, dict | list) or not value or rng.random() < 0.1:
        return rng.choice(ODD)
    found = copy.copy(value)
    at = rng.choice(list(found) if isinstance(found, dict) else range(len(found)))
    if isinstance(found, dict) and rng.random() < 0.15:
        found[str(rng.choice(ODD))] = found.pop(at)
    else:
        found[at] = with_unusual_value(rng, found[at])
    return found


def with_unusual_bytes(rng: random.Random, data: bytes) -> bytes:
    at, to = sorted(rng.randrange(len(data) + 1) for _ in range(2))
    byte = bytes([rng.choice([*b'\0\r\n "%/:[\\{\x80\xff', rng.randrange(256)])])
    return rng.choice(
        [data[:at] + byte + data[at + 1 :], data[:at] + data[to:], data[:to] + data[at:], data[:at]]
    )


def status_of_raw(address: str, request: bytes) -> str:
    """Of a request that may be no HTTP at all; the client hangs up where the server waits for more."""
    host, _, port = address.partition(":")
    with socket.create_connection((host, int(port)), DEADLINE_S) as connection:
        connection.sendall(request)
        connection.settimeout(0.02)
        with suppress(TimeoutError, ConnectionResetError):
            return connection.recv(12)[9:].decode()
    return ""


@pytest.mark.system
@pytest.mark.timeout(3_600)
def test_fuzzed_http_requests_cause_no_server_errors(tmp_path, caplog, record_property) -> None:
    caplog.set_level(logging.ERROR)
    seed = seed_of()
    print(f"seed {seed}")
    rng, statuses, resident = random.Random(seed), Counter(), []  # noqa: S311
    serve = {**LOOP["serve"], "http": "127.0.0.1:0", "impressions": {"item": "item"}}
    sections = {"features": FEATURES, "serve": {**serve, "recommend": {"item": "item"}}}
    with (
        running_loop(tmp_path, **sections) as (run, _),
        closing((web := web_of(run)).connect()) as kept,
    ):
        for number in range(REQUESTS):
            if number == REQUESTS // 3:
                resident.append(psutil.Process().memory_info().rss)
            path, usual = rng.choice(list(REQUESTS_BY_PATH.items()))
            body, kind = json.dumps(usual).encode(), rng.random()
            if kind < 0.15:
                head = f"POST {path} HTTP/1.1\r\nHost: x\r\nTimeout-Ms: 9000\r\nContent-Length: {len(body)}\r\n\r\n"
                body = with_unusual_bytes(rng, head.encode()) + body
                status = status_of_raw(web.address, body)
            else:
                odd = json.dumps(with_unusual_value(rng, usual)).encode()
                body = with_unusual_bytes(rng, body) if kind < 0.35 else odd
                response = web.send(kept, path, body)
                status = str(response.status)
                assert status in ("200", "400", "404", "503"), (path, body[:500], response)
            assert status != "500", body[:500]
            statuses[status] += 1
        assert web.ask("/v1/predict", REQUESTS_BY_PATH["/v1/predict"]).status == 200
        grown = psutil.Process().memory_info().rss - resident[0]
    print(f"{dict(statuses)}, {grown / 2**20:+.1f} MB")
    assert min(statuses["200"], statuses["400"]) > REQUESTS // 10
    assert caplog.text == ""
    record_property("requests_fuzzed", REQUESTS)
