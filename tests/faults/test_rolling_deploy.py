"""One process after another takes a job over while it is asked: no call fails, and each event is learned once.

Two deploys here; ten with TRILITH_FAULTS=1 (make faults), where learning must not stand still for more than ten seconds either.
"""

from __future__ import annotations

import http.client
import os
import signal
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing
from itertools import count, pairwise

import grpc
import pytest

from tests.cluster.fleet.counting import ITEM_SLOT, counts, newest, write_job
from tests.conditions import until
from tests.e2e.closed_loop.test_http_loop import records_of
from tests.e2e.processes import start
from tests.ports import free_port
from tests.web import DEADLINE_S, Web
from trilith import Client
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.serving import predict_pb2_grpc as pb_grpc
from trilith.serving.requests import row_wise_request

__all__ = ["start"]

ALL = "TRILITH_FAULTS" in os.environ
DEPLOYS = 10 if ALL else 2
# What each of three callers offers. Two of them wait for each click, so about a hundred a second are answered.
REQUESTS_PER_S = 60 if ALL else 10
LONGEST_STANDSTILL_S = 10.0
CONTEXT, SHOWN = {"user_id": 7}, [{"item_id": 1}]


class Callers:
    """Our client; gRPC alone, and HTTP, with one retry each. Each asks, and then says that the item was clicked.

    responded: ids of requests. learned_s: when answers first told of a newer event.
    """

    def __init__(self, ports: dict[str, str]) -> None:
        self.responded: list[str] = []
        self.failures: list[str] = []
        self.retries = Counter[str]()
        self.learned_s: list[float] = []
        self._ports = ports
        self._newest_us = 0
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(way,))
            for way in (self._by_client, self._by_grpc, self._by_http)
        ]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _run(self, way) -> None:
        began_s = time.monotonic()
        try:
            with ExitStack() as stack:
                visit = way(stack)
                for number in count():
                    if self._over.wait(began_s + number / REQUESTS_PER_S - time.monotonic()):
                        return
                    request_id = f"{way.__name__}-{number}"
                    if (newest_us := visit(request_id)) > self._newest_us:
                        self._newest_us = newest_us
                        self.learned_s.append(time.monotonic())
                    self.responded.append(request_id)
        except Exception as error:  # noqa: BLE001  # the test asserts that there is none
            self.failures.append(f"{way.__name__}: {error!r}")

    def _by_client(self, stack: ExitStack):
        # As patient as a busy machine needs; with TRILITH_FAULTS=1 as by default.
        timeout = {} if ALL else {"timeout_s": DEADLINE_S}
        client = stack.enter_context(Client(self._ports["grpc"], self._ports["events"], **timeout))

        def visit(request_id: str) -> int:
            response = client.predict(CONTEXT, SHOWN, request_id=request_id)
            client.feedback(response, 1)
            return response.version.newest_event_ts_us

        return visit

    def _by_grpc(self, stack: ExitStack):
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        channel = stack.enter_context(grpc.insecure_channel(self._ports["grpc"], options))
        predict, post = pb_grpc.PredictStub(channel).Predict, self._make_post(stack)

        def visit(request_id: str) -> int:
            request = row_wise_request(CONTEXT, SHOWN)
            request.request_id = request_id
            try:
                response = predict(request, timeout=DEADLINE_S)
            except grpc.RpcError:
                self.retries["grpc"] += 1
                response = predict(request, timeout=DEADLINE_S)
            post("/v1/feedback", {"request_id": request_id, "item": 1})
            return response.newest_event_ts_us

        return visit

    def _by_http(self, stack: ExitStack):
        post = self._make_post(stack)

        def visit(request_id: str) -> int:
            requested = {"context": CONTEXT, "candidates": SHOWN, "request_id": request_id}
            response = post("/v1/predict", requested)
            post("/v1/feedback", {"request_id": request_id, "item": 1})
            return response["newest_event_ts_us"]

        return visit

    def _make_post(self, stack: ExitStack):
        web = Web(f"http://{self._ports['http']}")
        connection = stack.enter_context(closing(web.connect()))

        def post(path: str, body: dict) -> dict:
            try:
                response = web.send(connection, path, body)
            except OSError, http.client.HTTPException:
                self.retries["http"] += 1
                connection.close()
                response = web.send(connection, path, body)
            assert response.status == 200, response
            return response.body

        return post


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_no_call_fails_and_each_event_is_trained_on_once(tmp_path, start, record_property) -> None:
    ports = {name: f"127.0.0.1:{free_port()}" for name in ("grpc", "http", "events", "admin")}
    job = write_job(
        tmp_path,
        source={"format": "log", "path": "events/examples"},
        events={"path": "events", "listen": ports["events"]},
        join={"labels": {"click": {"window": "200ms"}}, "lateness": "5s" if ALL else "300ms"},
        label={"column": "click"},
        serve={"listen": ports["grpc"], "http": ports["http"], "impressions": {"item": "item_id"}},
        admin={"listen": ports["admin"]},
    )
    old = start("serve", job, "--wait", "--plain")
    old.wait_for("serving counts on")
    until(lambda: Web(f"http://{ports['http']}").status("/readyz") == 200)

    def wait_learning() -> None:
        before = len(callers.learned_s)
        until(lambda: len(callers.learned_s) > before + 2 or callers.failures, "it learns")
        assert callers.failures == []

    with Callers(ports) as callers:
        wait_learning()
        began_s, before = time.monotonic(), len(callers.responded)
        for _ in range(DEPLOYS):
            new = start("serve", job, "--wait", "--plain")
            new.wait_for("serving counts on .*, from its checkpoints")
            code, _, stderr = old.end(signal.SIGTERM)
            assert (code, "Traceback" in stderr) == (0, False), stderr
            new.wait_for(r"serving counts on \S+; Ctrl-C")
            wait_learning()
            old = new
        per_s = (len(callers.responded) - before) / (time.monotonic() - began_s)
    assert callers.failures == []
    once, events = Counter(callers.responded), tmp_path / "events"
    until(lambda: sum(newest(tmp_path).positions.values()) >= len(once), "all is learned")
    assert old.end(signal.SIGTERM)[0] == 0
    for stream in ("impressions", "actions", "examples"):
        assert Counter(record["request_id"] for record in records_of(events / stream)) == once, (
            stream
        )
    weights = counts(tmp_path, resolve_plan(load_job(job)), newest(tmp_path))
    assert [times for fid, times in weights.items() if fid >> 48 == ITEM_SLOT] == [len(once)]
    standstill_s = max(b - a for a, b in pairwise(callers.learned_s) if a >= began_s)
    print(f"{len(once):,} requests, {per_s:.0f}/s, retries {dict(callers.retries)}")
    print(f"responses reported no newer event for {standstill_s:.1f} s at most")
    record_property("deploys", DEPLOYS)
    if ALL:
        assert standstill_s <= LONGEST_STANDSTILL_S
        assert all(record["click"] == 1 for record in records_of(events / "examples"))
