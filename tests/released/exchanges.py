"""The HTTP requests that make.py records, and the client that records and replays them."""

from __future__ import annotations

import http.client
import json
from contextlib import closing
from typing import Any

_TIMEOUT_S = 60.0
_GUS = {"context": {"reader": "gus"}, "request_id": "q1"}
_CANDIDATES = [
    {"recipe": "r14", "minutes": 30, "diets": ["vegan", "gluten-free"]},
    {"recipe": "r17", "minutes": None, "cuisine": "c0", "price": 3.5, "picture": [1, 0, 0]},
    {"recipe": "unknown"},
]
_PREDICT = {**_GUS, "candidates": _CANDIDATES}
_CLICK = {"request_id": "q1", "item": "r14"}
_ORDER = "/v1/events/orders?producer=checkout&sequence=1"

# Method, path and body, in the order in which they are sent. A string body is sent as it is.
REQUESTS: list[tuple[str, str, Any]] = [
    ("GET", "/healthz", None),
    ("GET", "/readyz", None),
    ("GET", "/v1/model", None),
    ("POST", "/v1/predict", _PREDICT),
    ("POST", "/v1/predict", {**_PREDICT, "explore": {"epsilon_greedy": {"epsilon": 0}}}),
    (
        "POST",
        "/v1/predict",
        {
            **_GUS,
            "candidates": [{"recipe": "r14", "colour": "red"}],
            "ignore_unknown_features": True,
        },
    ),
    ("POST", "/v1/recommend", {**_GUS, "k": 30}),
    ("POST", "/v1/recommend", {**_GUS, "k": 30, "include_had": True}),
    ("POST", "/v1/recommend", {"context": {"reader": "new"}, "request_id": 2, "exclude": ["r14"]}),
    ("POST", "/v1/recommend", {**_GUS, "where": {"cuisine": ["c0", "c1"]}}),
    (
        "POST",
        "/v1/recommend",
        {
            **_GUS,
            "where": {"cuisine": {"none_of": ["c1"]}, "price": {"at_least": 4, "at_most": 15}},
        },
    ),
    ("POST", "/v1/feedback", _CLICK),
    ("POST", "/v1/feedback", [{**_CLICK, "action": "rate", "value": 4, "event_ts_us": 1}]),
    ("POST", _ORDER, {"n": 1}),
    ("POST", _ORDER, {"n": 1}),
    ("POST", "/v1/events/orders", [{"n": 2}, {"n": 3}]),
    ("POST", "/v1/events/orders", '{"n": 4}\n{"n": 5}\n'),
    ("POST", "/v1/predict", {**_GUS, "candidates": [{"colour": "red"}]}),
    ("POST", "/v1/feedback", {"item": "r14"}),
    ("GET", "/v1/model?model=unknown", None),
]


def exchange(address: str, method: str, path: str, body: Any = None) -> dict[str, Any]:
    """Send one request to HOST:PORT, and return it with the status and JSON body of its response."""
    data = body if body is None or isinstance(body, str) else json.dumps(body)
    with closing(http.client.HTTPConnection(address, timeout=_TIMEOUT_S)) as connection:
        connection.request(method, path, data)
        response = connection.getresponse()
        return {
            "request": [method, path, body],
            "status": response.status,
            "response": json.loads(response.read()),
        }


def is_ready(address: str) -> bool:
    """Check whether the server has loaded its model and its item catalog."""
    return (
        exchange(address, "GET", "/readyz")["status"] == http.client.OK
        and exchange(address, "POST", "/v1/recommend", {})["status"] == http.client.OK
    )
