"""Calls over HTTP as any program makes them; each answer is held against the OpenAPI document of its server."""

from __future__ import annotations

import http.client
import json
from contextlib import closing
from functools import cached_property
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from jsonschema import Draft202012Validator

DEADLINE_S = 60.0


def number_formats(node: Any) -> list[str | None]:
    """Return the format of each integer and number in a part of an OpenAPI document."""
    if isinstance(node, dict) and node.get("type") in ("integer", "number"):
        return [node.get("format")]
    children = node.values() if isinstance(node, dict) else node if isinstance(node, list) else ()
    return [found for child in children for found in number_formats(child)]


class Response(NamedTuple):
    status: int
    body: Any
    headers: http.client.HTTPMessage

    @property
    def error(self) -> tuple[int, str, str]:
        return self.status, self.body["error"]["code"], self.body["error"]["message"]


class Web:
    """A server by its URL. context: of ssl, for https."""

    def __init__(self, url: str, context=None, token: str | None = None) -> None:
        self.address = urlsplit(url).netloc
        self._context = context
        self._headers = {} if token is None else {"Authorization": f"Bearer {token}"}

    def connect(self) -> http.client.HTTPConnection:
        if self._context is None:
            return http.client.HTTPConnection(self.address, timeout=DEADLINE_S)
        return http.client.HTTPSConnection(self.address, timeout=DEADLINE_S, context=self._context)

    def send(self, connection, path: str, body: Any = None, verb: str = "", **headers) -> Response:
        """body: bytes as they are, anything else as JSON; None: a GET."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        verb = verb or ("GET" if body is None else "POST")
        connection.request(verb, path, data, self._headers | named)
        response = connection.getresponse()
        return Response(response.status, json.loads(response.read()), response.headers)

    def send_unchecked(self, path: str, body: Any = None, verb: str = "", **headers) -> Response:
        with closing(self.connect()) as connection:
            return self.send(connection, path, body, verb, **headers)

    def ask(self, path: str, body: Any = None, **headers) -> Response:
        """The answer is as the document says, and so is a request that is answered."""
        response = self.send_unchecked(path, body, **headers)
        name = path.partition("?")[0]
        name = "/v1/events/{stream}" if name.startswith("/v1/events/") else name
        operation = self.document["paths"][name]["get" if body is None else "post"]
        reported = operation["responses"][str(response.status)]
        if "$ref" in reported:
            reported = self.document["components"]["responses"][reported["$ref"].rpartition("/")[2]]
        self._check(response.body, reported)
        if response.status == 200 and body is not None and not isinstance(body, bytes):
            self._check(body, operation["requestBody"])
        return response

    def status(self, path: str) -> int | None:
        """None: nobody answers."""
        try:
            return self.send_unchecked(path).status
        except OSError, http.client.HTTPException:
            return None

    @cached_property
    def document(self) -> dict[str, Any]:
        return self.send_unchecked("/openapi.json").body

    def _check(self, value: Any, reported: dict[str, Any]) -> None:
        schema = reported["content"]["application/json"]["schema"]
        Draft202012Validator({**schema, "components": self.document["components"]}).validate(value)
