"""Generate an HTTP server's OpenAPI document from the request and response types of its endpoints."""

from __future__ import annotations

from importlib.metadata import version
from typing import TYPE_CHECKING, Any

import msgspec

from trilith.base.rpc.http_calls import Failure
from trilith.base.rpc.http_intake import TIMEOUT_HEADER

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.rpc.http_calls import Endpoint, HttpService

# Every server has these paths, and they need no token.
ALIVE = "/healthz"
READY = "/readyz"
DOCUMENT = "/openapi.json"

_FAILURES = {
    "400": "The request is invalid, as the message explains. Do not retry.",
    "401": "The token is missing or wrong.",
    "403": "The job's settings do not allow this request. The message explains what to change.",
    "404": "This server has no such model, or does not accept events.",
    "413": "The request is too large; split it.",
    "415": "The request body is compressed, which is not supported.",
    "429": "The token's rate limit is exceeded or the server is overloaded. See Retry-After.",
    "500": "Internal server error. The server's log has the details under the ID in the message.",
    "503": "The server is starting, stopping or unable to write. Retry, on another server if possible.",
    "504": f"The {TIMEOUT_HEADER} deadline passed before the response was ready.",
}


class Status(msgspec.Struct):
    """The response to a liveness or readiness check."""

    status: str


def openapi_document(services: Sequence[HttpService]) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document for these services."""
    endpoints = [endpoint for service in services for endpoint in service.endpoints]
    bodies = [
        kind
        for endpoint in endpoints
        for kind in (endpoint.request, endpoint.response)
        if kind is not None
    ]
    kinds = [Status, Failure, *bodies]
    references, components = msgspec.json.schema_components(
        kinds, ref_template="#/components/schemas/{name}"
    )
    # Each type's schema, or a reference to it in `components`, by the identity of the type.
    schemas = {id(kind): schema for kind, schema in zip(kinds, references, strict=True)}

    paths: dict[str, Any] = {
        endpoint.path: {
            endpoint.verb.lower(): _operation_spec(endpoint, schemas, service.tokens is not None)
        }
        for service in services
        for endpoint in service.endpoints
    }
    passed = _body_spec(schemas[id(Status)], "The check passed.")
    paths[ALIVE] = _probe_spec(
        "Alive", "Check whether the server process is alive.", {"200": passed}
    )
    unready = _body_spec(schemas[id(Failure)], "The server is starting or about to stop.")
    paths[READY] = _probe_spec(
        "Ready", "Check whether the server is ready for requests.", {"200": passed, "503": unready}
    )

    return {
        "openapi": "3.1.0",
        "info": {"title": "Trilith", "version": version("trilith")},
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": {
                status: _body_spec(schemas[id(Failure)], text) for status, text in _FAILURES.items()
            },
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation_spec(
    endpoint: Endpoint, schemas: Mapping[int, Any], has_tokens: bool
) -> dict[str, Any]:
    deadline = (
        "The client's timeout in milliseconds. The server rejects a request that cannot meet it."
    )
    parameters: list[dict[str, Any]] = [
        _parameter_spec(name, "query", text) for name, text in endpoint.query.items()
    ]
    parameters.append(_parameter_spec(TIMEOUT_HEADER, "header", deadline, "integer"))
    if name := endpoint.path_parameter:
        parameters.append(
            {**_parameter_spec(name, "path", f"The name of a {name}."), "required": True}
        )

    operation: dict[str, Any] = {
        "operationId": endpoint.method,
        "summary": endpoint.summary,
        "parameters": parameters,
        "responses": {
            "200": _body_spec(schemas[id(endpoint.response)], "A successful response."),
            **{status: {"$ref": f"#/components/responses/{status}"} for status in _FAILURES},
        },
    }
    if endpoint.request is not None:
        operation["requestBody"] = {
            **_body_spec(schemas[id(endpoint.request)], "JSON."),
            "required": True,
        }
    if has_tokens:
        operation["security"] = [{"token": []}]
    return operation


def _probe_spec(name: str, summary: str, responses: Mapping[str, Any]) -> dict[str, Any]:
    return {"get": {"operationId": name, "summary": summary, "responses": responses}}


def _parameter_spec(name: str, place: str, text: str, kind: str = "string") -> dict[str, Any]:
    return {"name": name, "in": place, "description": text, "schema": {"type": kind}}


def _body_spec(schema: Any, text: str) -> dict[str, Any]:
    return {"description": text, "content": {"application/json": {"schema": schema}}}
