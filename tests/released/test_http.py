"""Today's server keeps the HTTP API of a release: its OpenAPI document, and its responses to recorded requests."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import pytest

from tests.conditions import until
from tests.e2e.serving import serving
from tests.released.archives import assert_matches, extract_release, records_of
from tests.released.exchanges import exchange, is_ready
from trilith.job import load_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = pytest.mark.system


@pytest.fixture(scope="module", params=["499ec90"])
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, Path]]:
    """Serve the release's store with today's code. Yield the HTTP address and the extracted archive."""
    folder = tmp_path_factory.mktemp("released")
    extract_release(request.param, folder)
    with serving(resolve_plan(load_job(folder / "http.yaml"), follow=True)) as run:
        address = urlsplit(run.fleet.replica_processes[0].http_url).netloc
        until(lambda: is_ready(address), "the model and the item catalog are loaded")
        yield address, folder


def test_api_is_compatible_with_the_released_openapi_document(server: tuple[str, Path]) -> None:
    address, folder = server
    released = set(flatten_openapi(json.loads((folder / "openapi.json").read_text())))
    current = set(flatten_openapi(exchange(address, "GET", "/openapi.json")["response"]))
    assert ("/v1/recommend", "post", "200", "version", "shards", "[]", "epoch") in released
    # A request member may become optional, but none may become required.
    required = {
        fact for fact in released | current if fact[2:3] == ("request",) and fact[-1] == "!"
    }
    assert released - current - required == set()
    assert {fact for fact in required - released if fact[:-2] in released} == set()


def test_released_requests_get_the_released_responses(server: tuple[str, Path]) -> None:
    address, folder = server
    for recorded in json.loads((folder / "exchanges.json").read_text()):
        request = recorded["request"]
        assert_matches(exchange(address, *request), recorded, json.dumps(request))
    assert [record["n"] for record in records_of(folder / "received" / "orders")] == [1, 2, 3, 4, 5]
    actions = records_of(folder / "received" / "actions")
    assert [(action["action"], action["value"]) for action in actions] == [
        ("click", 1),
        ("rate", 4),
    ]


def flatten_openapi(document: dict[str, Any]) -> Iterator[tuple[str, ...]]:
    """Flatten an OpenAPI document into paths: route, method, "request" or a status, and then JSON members.

    A path may end in a type, such as ":string", or in "!" if the member is required. Schema names do not matter.
    """

    def resolved(node: dict[str, Any]) -> dict[str, Any]:
        if "$ref" not in node:
            return node
        *_, section, name = node["$ref"].split("/")
        return document["components"][section][name]

    def of_schema(node: dict[str, Any], *at: str) -> Iterator[tuple[str, ...]]:
        schema = resolved(node)
        types = schema.get("type", [])
        yield at
        yield from ((*at, f":{kind}") for kind in ([types] if isinstance(types, str) else types))
        yield from ((*at, name, "!") for name in schema.get("required", []))
        for option in schema.get("anyOf", []):
            yield from of_schema(option, *at)
        inner = {"[]": schema.get("items"), "*": schema.get("additionalProperties")}
        for name, child in (inner | schema.get("properties", {})).items():
            if isinstance(child, dict):
                yield from of_schema(child, *at, name)

    for route, methods in document["paths"].items():
        for method, operation in methods.items():
            yield route, method, "request"
            for parameter in operation.get("parameters", []):
                at = (route, method, "request", f"{parameter['in']} {parameter['name']}")
                yield from of_schema(parameter["schema"], *at)
                if parameter.get("required"):
                    yield (*at, "!")
            bodies = {"request": operation.get("requestBody"), **operation["responses"]}
            for name, body in bodies.items():
                if body is not None:
                    schema = resolved(body)["content"]["application/json"]["schema"]
                    yield from of_schema(schema, route, method, name)
