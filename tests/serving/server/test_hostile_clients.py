"""What clients may send or withhold without harm to the others: a real server, and gRPC calls as no client of ours makes them."""

from __future__ import annotations

import logging
import math
import socket
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.serving.world import CONTEXT, DEADLINE_S, TWO, World
from trilith.base.rpc import grpc_server, intake, stream_window
from trilith.base.rpc.backlog import BacklogEstimator
from trilith.base.rpc.stream_window import LEAST
from trilith.serving import predict_pb2_grpc as pb_grpc
from trilith.serving.config import ServingConfig
from trilith.serving.requests import row_wise_request

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.serving.server.server import PredictServer

pytestmark = pytest.mark.system

PREDICT = "/trilith.serving.v1.Predict/Predict"
REFLECT = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
# A string that is no UTF-8, a length beyond the end, and no field at all; and what is said of them.
UNDECODABLE = {
    b"\x0a\x01\xff": "model: invalid UTF-8",
    b"\x32\xff\xff\xff\x0f": "candidates[0]: ",
    b"\xff": "its first field: ",
}

# How a server that has too much to do refuses a call, and a stream.
BUSY = (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.UNAVAILABLE)


@pytest.fixture(params=["private parts", "public API"])
def either_way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Servers take calls in by gRPC's private parts, or by what they fall back to (see base.rpc.grpc_private)."""
    monkeypatch.setattr(intake, "private_api_works", lambda: request.param == "private parts")


def raw_channel(server: PredictServer) -> Any:
    """A channel for bytes, which gRPC's types do not know of."""
    return grpc.insecure_channel(server.target, [("grpc.max_send_message_length", -1)])


@contextmanager
def unfinished_calls(
    server: PredictServer, method: str, count: int
) -> Iterator[tuple[Any, list[Any]]]:
    """So many calls whose headers are sent and whose requests never come, and their channel: what is sent on it
    after arrives after.
    """
    over = threading.Event()

    def never() -> Iterator[bytes]:
        over.wait()
        yield from ()

    with raw_channel(server) as channel:
        # Calls that wait for the connection go out in any order.
        grpc.channel_ready_future(channel).result(DEADLINE_S)
        call = channel.stream_stream(method)
        try:
            yield channel, [call(never(), timeout=DEADLINE_S) for _ in range(count)]
        finally:
            over.set()


def predict_until_answered(channel: Any) -> None:
    """Ask again while the server is busy; it must not stay so."""
    end_s = time.monotonic() + DEADLINE_S
    request = row_wise_request(CONTEXT, TWO)
    while True:
        try:
            response = pb_grpc.PredictStub(channel).Predict(request, timeout=DEADLINE_S)
        except grpc.RpcError as error:
            busy: Any = error
            if busy.code() not in BUSY or time.monotonic() > end_s:
                raise
        else:
            assert len(response.probabilities) == 2
            return


@pytest.mark.parametrize("body", UNDECODABLE)
def test_undecodable_request_is_a_client_error(server: PredictServer, body: bytes) -> None:
    with raw_channel(server) as channel, pytest.raises(grpc.RpcError) as rejected:
        channel.unary_unary(PREDICT)(body, timeout=DEADLINE_S)
    assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert f"bytes): {UNDECODABLE[body]}" in str(rejected.value.details())
    labels = {"method": "Predict", "code": "INVALID_ARGUMENT"}
    found = server.metrics.registry.get_sample_value("trilith_serving_requests_total", labels)
    assert found == 1.0


@pytest.mark.usefixtures("either_way")
def test_undecodable_requests_log_one_line_and_leak_no_memory(
    server: PredictServer, caplog: pytest.LogCaptureFixture
) -> None:
    statm = Path("/proc/self/statm")
    if not statm.exists():
        pytest.skip("reads this process's memory from /proc")

    def resident_bytes() -> int:
        return int(statm.read_text().split()[1]) * 4_096

    with (
        caplog.at_level(logging.WARNING, "trilith.ps.net"),
        raw_channel(server) as channel,
    ):
        call = channel.unary_unary(PREDICT)

        def send(count: int) -> None:
            for _ in range(count):
                with pytest.raises(grpc.RpcError):
                    call(b"\xff", timeout=DEADLINE_S)

        send(300)
        before = resident_bytes()
        began_s = time.monotonic()
        send(2_000)
        took_s = time.monotonic() - began_s
        grown = resident_bytes() - before
    assert grown < 12 << 20, f"{grown / 2_000:.0f} bytes a request"
    lines = [record for record in caplog.records if "cannot be decoded" in record.getMessage()]
    assert 1 <= len(lines) <= 2 + took_s / 10


@pytest.mark.usefixtures("either_way")
def test_idle_streams_do_not_occupy_prediction_threads(world: World) -> None:
    config = ServingConfig(threads=2, max_concurrent_requests=4)
    with world.server(config) as server, unfinished_calls(server, REFLECT, 50) as (channel, _):
        predict_until_answered(channel)


@pytest.mark.usefixtures("either_way")
def test_incomplete_requests_do_not_block_other_clients(world: World) -> None:
    config = ServingConfig(threads=2, max_concurrent_requests=4)
    with world.server(config) as server, unfinished_calls(server, PREDICT, 50) as (channel, _):
        predict_until_answered(channel)


@pytest.mark.usefixtures("either_way")
def test_call_without_a_request_is_a_client_error(server: PredictServer) -> None:
    with raw_channel(server) as channel:
        call = channel.stream_stream(PREDICT)(iter(()), timeout=DEADLINE_S)
        assert call.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "no request" in call.details()


@pytest.mark.usefixtures("either_way")
def test_in_flight_request_bytes_are_bounded(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_server, "_LARGEST_AT_ONCE", 2)
    with (
        world.server(ServingConfig(max_message_bytes=1_000)) as server,
        raw_channel(server) as channel,
    ):
        arrivals = server._server._intake.arrivals
        held = [arrivals.admit(bytes(1_000)) for _ in range(3)]
        assert [arrival.has_room for arrival in held] == [True, True, False]
        with pytest.raises(grpc.RpcError) as rejected:
            pb_grpc.PredictStub(channel).Predict(row_wise_request(CONTEXT, TWO), timeout=DEADLINE_S)
        assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        for arrival in held:
            arrivals.release(arrival)
        predict_until_answered(channel)
        assert arrivals.admit(bytes(2_000)).has_room  # nothing was left behind


@pytest.mark.usefixtures("either_way")
def test_incomplete_request_times_out(world: World) -> None:
    with world.server() as server, unfinished_calls(server, PREDICT, 100) as (_, calls):
        # Where many are awaited, each has a second.
        assert calls[0].code() is grpc.StatusCode.CANCELLED


def test_decompression_bomb_is_rejected(server: PredictServer) -> None:
    with raw_channel(server) as channel, pytest.raises(grpc.RpcError) as rejected:
        channel.unary_unary(PREDICT)(
            bytes(64 << 20), timeout=DEADLINE_S, compression=grpc.Compression.Gzip
        )
    assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.usefixtures("either_way")
def test_overloaded_server_immediately_rejects_only_predictions(
    server: PredictServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with raw_channel(server) as channel:
        predict_until_answered(channel)
        monkeypatch.setattr(BacklogEstimator, "exceeds_deadlines", True)
        with pytest.raises(grpc.RpcError) as rejected:
            pb_grpc.PredictStub(channel).Predict(row_wise_request(CONTEXT, TWO), timeout=DEADLINE_S)
        assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        health: Any = health_pb2_grpc.HealthStub(channel)
        assert health.Check(health_pb2.HealthCheckRequest(), timeout=DEADLINE_S).status == 1
        monkeypatch.setattr(BacklogEstimator, "exceeds_deadlines", False)
        predict_until_answered(channel)


def test_connection_flooding_an_overloaded_server_is_rejected_before_dispatch(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ServingConfig(max_concurrent_requests=64)
    with world.server(config) as server, raw_channel(server) as channel:
        predict_until_answered(channel)
        monkeypatch.setattr(stream_window, "GONE_S", math.inf)  # however long this takes
        monkeypatch.setattr(BacklogEstimator, "load_ratio", 1.1)
        for _ in range(200):
            with pytest.raises(grpc.RpcError, match="is overloaded"):
                channel.unary_unary(PREDICT)(b"", timeout=DEADLINE_S)
        monkeypatch.setattr(BacklogEstimator, "load_ratio", 0.6)
        predict_until_answered(channel)
        never = threading.Event()
        calls = [
            channel.stream_stream(PREDICT)(iter(never.wait, True), timeout=DEADLINE_S)
            for _ in range(2 * LEAST)
        ]
        assert calls[-1].code() is grpc.StatusCode.UNAVAILABLE
        assert "RST_STREAM" in calls[-1].details()
        never.set()
        monkeypatch.setattr(BacklogEstimator, "load_ratio", 0.0)
        predict_until_answered(channel)


def test_connections_beyond_the_limit_are_closed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc_server, "max_connections", lambda: 8)
    with world.server() as server, ExitStack() as stack:
        before = stack.enter_context(raw_channel(server))
        predict_until_answered(before)
        address = ("127.0.0.1", server.port)
        idle = [stack.enter_context(socket.create_connection(address)) for _ in range(20)]
        idle[-1].settimeout(DEADLINE_S)
        with suppress(ConnectionResetError):
            while idle[-1].recv(1_000):  # the server introduces itself before it closes
                pass
        predict_until_answered(before)
