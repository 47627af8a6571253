"""Time the operations on a served ranker and its challenger."""

from __future__ import annotations

import http.client
import json
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc
import msgspec

from benchmarks.harness import seconds
from benchmarks.interfaces.timing import Timing, repeated_s, run_ps_admin, run_trilith, wait_until
from benchmarks.other_tree import TIMEOUT_S
from benchmarks.served_job import admin_address, serving
from tests.ports import free_port
from trilith import PredictClient
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.secret import secret_of_own_job
from trilith.serving import predict_pb2, predict_pb2_grpc
from trilith.serving.requests import compact_request

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class ServedJob(NamedTuple):
    """The store and the addresses of a serving job."""

    store: Path
    grpc: str
    http: str
    page: str


@contextmanager
def serve_in_two_processes(file: Path) -> Iterator[ServedJob]:
    """Serve a trained job, with HTTP, lookups and a status page."""
    keys = json.loads(file.read_text())
    http_address, page_address = (f"127.0.0.1:{free_port()}" for _ in range(2))
    keys["serve"] = {
        "listen": "127.0.0.1:0",
        "http": http_address,
        "processes": 2,
        "lookup": ["item"],
    }
    keys["status_page"] = {"listen": page_address}
    file.write_text(json.dumps(keys))

    with serving(file) as (_, grpc_address):
        yield ServedJob(file.with_name(keys["job"]), grpc_address, http_address, page_address)


def time_ab_test(job: ServedJob, challenger: Path, items: list[int]) -> Iterator[Timing]:
    """Add a challenger, time the requests and reports while it has half of the traffic, and promote it."""
    with closing(_admin_client(job.store)) as admin:

        def add_challenger() -> None:
            run_trilith("models", "add", challenger, "--share", "50%", "-t", job.store)
            wait_until(lambda: all(model.ready for model in admin.models()), "the challenger")

        yield Timing("add a challenger", "command", seconds(add_challenger))
        yield from _time_requests(job, items)
        yield from _time_reports(job, admin)

        live, added = (model.name for model in admin.models())
        yield Timing("promote", "command", seconds(run_trilith, "promote", added, "-t", job.store))
        yield Timing("promote", "grpc", seconds(admin.promote, live, max_behind_s=60.0))


def _time_requests(job: ServedJob, items: list[int]) -> Iterator[Timing]:
    context: dict[str, int | str] = {"user": 7, "country": "country-1"}
    candidates = [{"item": item} for item in items]
    with PredictClient(job.grpc, timeout_s=TIMEOUT_S) as client:
        yield Timing("predict", "python", repeated_s(lambda: client.predict(context, candidates)))
        yield Timing("look up", "python", repeated_s(lambda: client.lookup("item", items)))

    prediction = compact_request(context, candidates)
    lookup = predict_pb2.LookupRequest(feature="item", ints=items)
    with grpc.insecure_channel(job.grpc) as channel:
        stub = predict_pb2_grpc.PredictStub(channel)
        yield Timing("predict", "grpc", repeated_s(lambda: stub.Predict(prediction)))
        yield Timing("look up", "grpc", repeated_s(lambda: stub.Lookup(lookup)))

    prediction_body = {"context": context, "candidates": candidates}
    lookup_body = {"feature": "item", "ids": items, "base64": True}
    yield Timing("predict", "http", _http_s(job.http, "/v1/predict", prediction_body))
    yield Timing("look up", "http", _http_s(job.http, "/v1/lookup", lookup_body))


def _time_reports(job: ServedJob, admin: AdminClient) -> Iterator[Timing]:
    print_status = partial(run_ps_admin, "status", "-t", job.store)
    print_models = partial(run_trilith, "models", "list", "-t", job.store)

    yield Timing("status", "command", repeated_s(print_status))
    yield Timing("status", "grpc", repeated_s(admin.status))
    yield Timing("status", "http", _http_s(job.page, "/status.json"))
    yield Timing("prometheus", "http", _http_s(job.page, "/metrics"))
    yield Timing("list the models", "command", repeated_s(print_models))
    yield Timing("list the models", "grpc", repeated_s(admin.models))


def _admin_client(store: Path) -> AdminClient:
    address = admin_address(store)
    return AdminClient(address, find_secret=lambda: secret_of_own_job(address))


def _http_s(address: str, path: str, body: dict[str, Any] | None = None) -> float:
    """Return the time of a request on an open connection, without encoding or decoding JSON."""
    method, data = ("GET", None) if body is None else ("POST", msgspec.json.encode(body))
    with closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:

        def request() -> None:
            connection.request(method, path, data)
            response = connection.getresponse()
            content = response.read()
            if response.status != http.HTTPStatus.OK:
                raise RuntimeError(f"{path} responded with {response.status}: {content!r}")

        return repeated_s(request)
