"""The server over real gRPC: health, reflection, limits, metrics, TLS, and a graceful stop."""

from __future__ import annotations

import socket
import threading
import urllib.request
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from tests.certificates import make_certificate
from tests.serving.world import (
    CONTEXT,
    DEADLINE_S,
    SPEC,
    TWO,
    World,
    block,
    make_model,
    make_world,
)
from trilith.base.rpc.tls import Tls
from trilith.ps.block.block import DenseDelta
from trilith.serving import predict_pb2 as pb
from trilith.serving import predict_pb2_grpc as pb_grpc
from trilith.serving.client import PredictClient
from trilith.serving.client.predict_client import RetrySettings
from trilith.serving.config import ServingConfig
from trilith.serving.errors import (
    BusyError,
    PredictError,
    RequestRefusedError,
    ServerStartError,
    TooLargeError,
)
from trilith.serving.predict.predictor import Predictor
from trilith.serving.requests import row_wise_request
from trilith.serving.server.server import PredictServer
from trilith.serving.server.service import SERVICE, PredictService

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.serving.prediction import Prediction

pytestmark = pytest.mark.system

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@contextmanager
def channel_to(server: PredictServer) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(server.target) as channel:
        yield channel


def health_of(channel: grpc.Channel, service: str = SERVICE) -> int:
    stub: Any = health_pb2_grpc.HealthStub(channel)
    request = health_pb2.HealthCheckRequest(service=service)
    return int(stub.Check(request, timeout=DEADLINE_S).status)


def watch_health(channel: grpc.Channel) -> Any:
    stub: Any = health_pb2_grpc.HealthStub(channel)
    return stub.Watch(health_pb2.HealthCheckRequest(service=SERVICE), timeout=DEADLINE_S)


def test_a_request_over_the_size_limit_is_rejected(world: World) -> None:
    config = ServingConfig(max_message_bytes=2_000)
    with (
        world.server(config) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        with pytest.raises(TooLargeError, match=r"RESOURCE_EXHAUSTED: .*larger than max"):
            client.predict(CONTEXT, [{"title": "w" * 5_000}])
        assert client.predict(CONTEXT, [{"title": "w"}]).probabilities.shape == (1,)


def test_health_status_is_serving_from_ready_until_stop() -> None:
    world = make_world(ready=False)
    server = world.server()
    server.start()
    with channel_to(server) as channel:
        seen = (response.status for response in watch_health(channel))
        assert next(seen) == NOT_SERVING
        assert health_of(channel, "") == NOT_SERVING
        with pytest.raises(grpc.RpcError) as rejected:
            pb_grpc.PredictStub(channel).Predict(
                pb.PredictRequest(
                    context={"position": pb.Value(int=1)}, candidates=[pb.Candidate()]
                ),
                timeout=DEADLINE_S,
            )
        assert rejected.value.code() is grpc.StatusCode.UNAVAILABLE
        world.replica.apply(block(1))
        assert next(seen) == SERVING
        assert health_of(channel, "") == SERVING
        assert server.stop(DEADLINE_S), "a watcher kept the server from stopping"
        assert list(seen) == [NOT_SERVING]


def test_a_health_watch_survives_the_stop_of_another_server_in_the_process(world: World) -> None:
    other = make_world(ready=False)
    with other.server() as survivor:
        with world.server():
            pass
        with channel_to(survivor) as channel:
            watch = watch_health(channel)
            assert next(iter(watch)).status == NOT_SERVING
            watch.cancel()


def test_server_is_not_ready_if_its_model_fails_warm_up(caplog: pytest.LogCaptureFixture) -> None:
    world = make_world(ready=False)
    whole = block(1)
    broken = {
        name: DenseDelta(np.full_like(delta.weights, np.nan), delta.state)
        for name, delta in whole.dense.items()
    }
    with world.server() as server, channel_to(server) as channel:
        world.replica.apply(replace(whole, dense=broken))
        assert health_of(channel) == NOT_SERVING
    assert "failed to warm up; not serving" in caplog.text


def test_reflection_lists_the_services(server: PredictServer) -> None:
    with channel_to(server) as channel:
        stub: Any = reflection_pb2_grpc.ServerReflectionStub(channel)
        request = reflection_pb2.ServerReflectionRequest(list_services="")
        response = next(stub.ServerReflectionInfo(iter([request]), timeout=DEADLINE_S))
    assert {service.name for service in response.list_services_response.service} == {
        "trilith.serving.v1.Predict",
        "grpc.health.v1.Health",
        "grpc.reflection.v1alpha.ServerReflection",
    }


class BlockingPredictor(Predictor):
    """Blocks predictions of more than one candidate until `resume` is set."""

    def __init__(self, world: World) -> None:
        super().__init__(SPEC, make_model, world.replica, world.clock)
        self.entered = threading.Semaphore(0)
        self.resume = threading.Event()

    def predict_from_features(self, features, wanted=None) -> Prediction:
        if features.ids.size > 1 and wanted is None:  # the warm-up wants a slate
            self.entered.release()
            assert self.resume.wait(DEADLINE_S)
        return super().predict_from_features(features, wanted)


def test_stop_finishes_in_flight_calls_and_rejects_new_calls(world: World) -> None:
    predictor = BlockingPredictor(world)
    server = PredictServer(predictor, world.clock)
    server.start()
    answers: list[Prediction] = []
    with PredictClient(server.target, timeout_s=DEADLINE_S) as client:

        def call() -> None:
            answers.append(client.predict(CONTEXT, TWO))

        in_flight = threading.Thread(target=call)
        in_flight.start()
        assert predictor.entered.acquire(timeout=DEADLINE_S)
        stopped: list[bool] = []
        stopping = threading.Thread(target=lambda: stopped.append(server.stop(DEADLINE_S)))
        stopping.start()
        with PredictClient(server.target, timeout_s=1.0) as late, pytest.raises(PredictError):
            late.predict(CONTEXT, TWO)
        predictor.resume.set()
        in_flight.join(DEADLINE_S)
        stopping.join(DEADLINE_S)
    assert [len(response.probabilities) for response in answers] == [2]
    assert stopped == [True]
    assert server.wait(DEADLINE_S)


def test_a_call_past_its_deadline_is_not_computed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    predictor, respond = BlockingPredictor(world), PredictService.Predict

    def answer_the_late(
        service: PredictService, request: Any, context: grpc.ServicerContext
    ) -> bytes:
        # gRPC tells the client of the deadline first; the server hears of it a moment later.
        waiting = threading.Event()
        while predictor.resume.is_set() and context.is_active():
            waiting.wait(0.001)
        return respond(service, request, context)

    monkeypatch.setattr(PredictService, "Predict", answer_the_late)
    config = ServingConfig(threads=1)
    with PredictServer(predictor, world.clock, config) as server:
        with channel_to(server) as channel:
            stub = pb_grpc.PredictStub(channel)
            request = pb.PredictRequest(
                context={"position": pb.Value(int=1)}, candidates=[pb.Candidate()] * 2
            )
            blocked = stub.Predict.future(request, timeout=DEADLINE_S)
            assert predictor.entered.acquire(timeout=DEADLINE_S)
            with pytest.raises(grpc.RpcError) as late:
                stub.Predict(request, timeout=0.05)
            assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            predictor.resume.set()
            assert len(blocked.result(timeout=DEADLINE_S).probabilities) == 2
            # The late one, next in line for the only thread, was not computed.
            stub.GetModel(pb.GetModelRequest(), timeout=DEADLINE_S)
        assert not predictor.entered.acquire(blocking=False)


def test_too_many_calls_at_once_are_rejected(world: World) -> None:
    predictor = BlockingPredictor(world)
    config = ServingConfig(threads=1, max_concurrent_requests=1)
    with PredictServer(predictor, world.clock, config) as server, channel_to(server) as channel:
        stub = pb_grpc.PredictStub(channel)
        request = pb.PredictRequest(
            context={"position": pb.Value(int=1)}, candidates=[pb.Candidate()] * 2
        )
        blocked = stub.Predict.future(request, timeout=DEADLINE_S)
        assert predictor.entered.acquire(timeout=DEADLINE_S)
        with pytest.raises(grpc.RpcError) as rejected:
            stub.Predict(request, timeout=DEADLINE_S)
        assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        predictor.resume.set()
        blocked.result(timeout=DEADLINE_S)


@pytest.mark.parametrize("hedge_after_s", [None, 0.5])
def test_client_retries_on_another_server_if_one_is_overloaded(
    world: World, hedge_after_s: float | None
) -> None:
    predictor = BlockingPredictor(world)
    config = ServingConfig(threads=1, max_concurrent_requests=1)
    with (
        PredictServer(predictor, world.clock, config) as full,
        world.server() as other,
        channel_to(full) as channel,
        PredictClient(
            [full.target, other.target], timeout_s=DEADLINE_S, hedge_after_s=hedge_after_s
        ) as client,
        PredictClient(full.target, timeout_s=DEADLINE_S, retry=RetrySettings(rounds=2)) as alone,
    ):
        client.predict(CONTEXT, TWO[:1])
        request = row_wise_request(CONTEXT, TWO)
        blocked = pb_grpc.PredictStub(channel).Predict.future(request, timeout=DEADLINE_S)
        while not predictor.entered.acquire(timeout=0.1):
            if blocked.done():  # the place of the call before was not free yet
                blocked = pb_grpc.PredictStub(channel).Predict.future(request, timeout=DEADLINE_S)
        for _ in range(200):
            client.predict(CONTEXT, TWO[:1])
        with pytest.raises(BusyError, match="RESOURCE_EXHAUSTED"):
            alone.predict(CONTEXT, TWO[:1])
        predictor.resume.set()
        blocked.result(timeout=DEADLINE_S)


def test_the_metrics_page_counts_calls(world: World) -> None:
    with world.server(ServingConfig(metrics_port=0)) as server:
        with PredictClient(server.target, timeout_s=DEADLINE_S) as client:
            client.predict(CONTEXT, TWO)
            with pytest.raises(RequestRefusedError):
                client.predict(CONTEXT, [])
        url = f"http://127.0.0.1:{server.metrics_port}/metrics"
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as page:
            text = page.read().decode()
    assert 'trilith_serving_requests_total{code="OK",method="Predict"} 1.0' in text
    assert 'trilith_serving_requests_total{code="INVALID_ARGUMENT",method="Predict"} 1.0' in text
    assert "trilith_serving_candidates_sum 2.0" in text
    assert "trilith_replica_staleness_seconds 1.0" in text
    assert "trilith_replica_newest_event_timestamp_seconds 1.7e+09" in text
    assert "trilith_replica_rows 100.0" in text


def test_a_port_in_use_is_an_error(server: PredictServer, world: World) -> None:
    second = world.server(ServingConfig(port=server.port))
    with pytest.raises(
        ServerStartError, match=r"127\.0\.0\.1:\d+ cannot be listened on: the port is in use"
    ):
        second.start()
    second.stop()


def test_a_missing_certificate_is_an_error(world: World, tmp_path: Path) -> None:
    config = ServingConfig(tls=Tls(tmp_path / "cert.pem", tmp_path / "key.pem"))
    server = world.server(config)
    with pytest.raises(ServerStartError, match=r"cert\.pem|key\.pem"):
        server.start()
    server.stop()


def test_with_a_certificate_the_channel_is_encrypted(world: World, tmp_path: Path) -> None:
    cert, key = make_certificate(tmp_path)
    with world.server(ServingConfig(tls=Tls(cert, key))) as server:
        with PredictClient(server.target, timeout_s=DEADLINE_S, tls=Tls(ca=cert)) as client:
            assert client.predict(CONTEXT, TWO).probabilities.shape == (2,)
        with PredictClient(server.target, timeout_s=1.0) as plain, pytest.raises(PredictError):
            plain.predict(CONTEXT, TWO)


@pytest.mark.parametrize("host", ["localhost", "::1"])
def test_server_is_reachable_at_its_target_address(world: World, host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, 0), family=family).close()
    except OSError:
        pytest.skip(f"this machine has no {host}")
    with (
        world.server(ServingConfig(host=host)) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        assert client.get_model().ready
