"""Only the responses that a client used become impressions."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from tests.conditions import until
from tests.serving.slow_link import slow_link
from tests.serving.world import DEADLINE_S, make_world
from trilith.base.rpc.tokens import TokenSource
from trilith.serving import predict_pb2 as pb
from trilith.serving import predict_pb2_grpc as pb_grpc
from trilith.serving.client import PredictClient
from trilith.serving.config import ImpressionSettings, ServingConfig
from trilith.serving.errors import PredictError, TooLateError
from trilith.serving.receipts import RECEIPT_KEY, RECEIPT_TIMEOUT_S, AwaitedReceipts
from trilith.serving.requests import row_wise_request
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.server import PredictServer
from trilith.serving.server.service import ReceiptsService

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.serving.world import World

CONTEXT = {"user_id": 7, "position": 5}
ITEMS: list[dict[str, Any]] = [{"item_id": item} for item in (1, 2, 3)]
TOP = 2


@dataclass
class Logging:
    """A server that writes impressions, and the request IDs of those it wrote."""

    server: PredictServer
    world: World
    written: list[str]

    def count(self, name: str) -> float | None:
        name = f"trilith_serving_impressions_{name}_total"
        return self.server.metrics.registry.get_sample_value(name)


@contextmanager
def logging_server(config: ServingConfig | None = None) -> Iterator[Logging]:
    world, written = make_world(), list[str]()
    sink = ImpressionSink(
        ImpressionSettings(top=TOP), lambda rows: written.extend(rows["request_id"].to_pylist())
    )
    with PredictServer(world.predictor, world.clock, config, sink) as server:
        yield Logging(server, world, written)


def test_receipt_is_matched_to_its_response_in_either_order() -> None:
    held = AwaitedReceipts[str]()
    assert held.hold("a", "first", 0.0) == []
    assert held.hold("a", "repeated by a proxy", 0.0) == ["first"]
    assert held.take("a", used=True) == ["repeated by a proxy"]
    assert held.take("a", used=True) == []
    assert held.take("b", used=False) == []
    assert held.hold("b", "late", 0.0) == ["late"]
    assert not held


@pytest.mark.system
@pytest.mark.parametrize("hedge_after_s", [None, DEADLINE_S])
def test_a_response_that_arrives_after_the_deadline_is_discarded(
    hedge_after_s: float | None,
) -> None:
    with (
        logging_server() as served,
        slow_link(served.server.target) as (target, passing),
        PredictClient(target, timeout_s=DEADLINE_S, hedge_after_s=hedge_after_s) as client,
    ):
        client.predict(CONTEXT, ITEMS, request_id="before")
        until(lambda: served.written, "the receipt has arrived")
        while (
            served.server.request_counts().success_count < 2
        ):  # until the server has finished one in time
            client.get_model()
            passing.clear()
            with pytest.raises(PredictError):
                client.predict(CONTEXT, ITEMS, request_id="late", timeout_s=0.2)
            passing.set()
        client.predict(CONTEXT, ITEMS, request_id="after")
        until(lambda: "after" in served.written, "the last receipt has arrived")
    assert served.written == ["before"] * TOP + ["after"] * TOP
    assert served.server.request_counts().unused_impressions >= TOP
    assert served.count("unconfirmed") == 0


@pytest.mark.system
def test_only_the_winner_of_a_hedged_call_is_logged() -> None:
    """Both servers finish in time, under the same request ID."""
    with (
        logging_server() as loser,
        logging_server() as winner,
        slow_link(loser.server.target) as (slow, slow_passes),
        slow_link(winner.server.target) as (fast, fast_passes),
        PredictClient([slow, fast], timeout_s=DEADLINE_S, hedge_after_s=0.01) as client,
        ThreadPoolExecutor(1) as thread,
    ):
        for served in (loser, winner):
            served.server.warm_up()
        until(
            lambda: all(server.is_connected for server in client._servers.round_robin()),
            "both are up",
        )
        slow_passes.clear()
        fast_passes.clear()
        call = thread.submit(client.predict, CONTEXT, ITEMS, request_id="hedged")
        until(
            lambda: all(served.server.request_counts().success_count for served in (loser, winner)),
            "both ended",
        )
        fast_passes.set()
        call.result()
        slow_passes.set()
        until(lambda: winner.written and loser.count("unused"), "both receipts have arrived")
    assert (winner.written, loser.written) == (["hedged"] * TOP, [])
    assert (winner.count("unused"), loser.count("unused")) == (0, TOP)


@pytest.mark.system
@pytest.mark.parametrize("how", ["cancelled", "timed out"])
def test_caller_that_disconnects_during_prediction_needs_no_receipt(how: str) -> None:
    class Leaving:
        """Is there when the call begins, and gone when it ends."""

        checks = 0

        def is_active(self) -> bool:
            self.checks += 1
            return self.checks == 1 or how == "timed out"

        def time_remaining(self) -> float | None:
            return 0.0 if how == "timed out" else None

    with logging_server() as served:
        body = row_wise_request(CONTEXT, ITEMS).SerializeToString()
        model, request = served.server.router.decode(body)
        with pytest.raises(TooLateError):
            model.predict(request, Leaving())
    assert (served.written, served.count("unused")) == ([], TOP)


@pytest.mark.system
def test_clients_that_send_no_receipt_keep_their_impressions() -> None:
    with logging_server() as served, grpc.insecure_channel(served.server.target) as channel:
        stub, request = pb_grpc.PredictStub(channel), row_wise_request(CONTEXT, ITEMS)
        request.request_id = "announced"
        stub.Predict(request, timeout=DEADLINE_S, metadata=[(RECEIPT_KEY, "never sent")])
        request.request_id = "old"
        stub.Predict(request, timeout=DEADLINE_S)
        until(lambda: served.written, "the old client's impressions are written")
        assert served.written == ["old"] * TOP

        def is_written() -> bool:
            served.world.clock.advance_s(RECEIPT_TIMEOUT_S)
            stub.Predict(request, timeout=DEADLINE_S, metadata=[(RECEIPT_KEY, "a later one")])
            return "announced" in served.written

        until(is_written, "the receipt is overdue")
    assert served.count("unconfirmed") >= TOP


@pytest.mark.system
@pytest.mark.parametrize(
    ("sync_interval_s", "passed_s", "pause_ms"),
    [(0.25, 0.1, 130), (0.25, 0.24, 240), (0.25, 9.0, 230), (300.0, 0.1, 130), (0.002, 0.1, 0)],
)
def test_server_requests_the_next_receipts_just_before_a_write(
    sync_interval_s: float, passed_s: float, pause_ms: int
) -> None:
    config = ServingConfig(sync_interval_s=sync_interval_s)
    with logging_server(config) as served, grpc.insecure_channel(served.server.target) as channel:
        pb_grpc.PredictStub(channel).Predict(row_wise_request(CONTEXT, ITEMS), timeout=DEADLINE_S)
        until(lambda: served.written, "the first write")
        served.world.clock.advance_s(passed_s)
        response = pb_grpc.ReceiptsStub(channel).Report(pb.ReportRequest(), timeout=DEADLINE_S)
    assert response.pause_ms == pause_ms


@pytest.mark.system
def test_receipts_require_the_token_but_bypass_its_rate_limit() -> None:
    token = "a-token-that-is-long-enough"  # noqa: S105
    config = ServingConfig(tokens=(TokenSource(token, calls_per_s=0.001),))
    with logging_server(config) as served:
        with PredictClient(served.server.target, timeout_s=DEADLINE_S, token=token) as client:
            client.predict(CONTEXT, ITEMS)
            until(lambda: served.written, "the receipt has arrived")
        with (
            grpc.insecure_channel(served.server.target) as channel,
            pytest.raises(grpc.RpcError) as caught,
        ):
            pb_grpc.ReceiptsStub(channel).Report(pb.ReportRequest(), timeout=DEADLINE_S)
    assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.system
@pytest.mark.parametrize("is_old", [False, True])
def test_client_stops_sending_receipts_to_a_server_without_impressions(
    monkeypatch: pytest.MonkeyPatch, *, is_old: bool
) -> None:
    if is_old:
        monkeypatch.setattr(ReceiptsService, "register", lambda *_: None)
    with (
        make_world().server() as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        [upstream] = client._servers.round_robin()

        def has_stopped() -> bool:
            client.predict(CONTEXT, ITEMS, request_id="the client's own")
            return upstream._receipts.new_receipt() is None

        until(has_stopped, "the client announces no receipts")
