"""The client: servers take turns, calls fail over, retries are bounded."""

from __future__ import annotations

import random
import re

import pytest

from tests.ports import free_port, refusing_address
from tests.serving.world import (
    CONTEXT,
    DEADLINE_S,
    block,
    make_world,
    predict_call_count,
    wait_until_used,
)
from trilith.base.clock import SystemClock
from trilith.serving.client import PredictClient
from trilith.serving.client.predict_client import RetrySettings
from trilith.serving.config import ServingConfig
from trilith.serving.errors import ConfigError, NoReplicaError, PredictTimeoutError

pytestmark = pytest.mark.system

ITEMS = [{"item_id": 1}]


def test_calls_are_distributed_round_robin() -> None:
    with make_world().server() as one, make_world().server() as two:
        with PredictClient([one.target, two.target], timeout_s=DEADLINE_S) as client:
            wait_until_used(client, one.target, two.target)
            for _ in range(6):
                client.predict(CONTEXT, ITEMS)
        assert (predict_call_count(one), predict_call_count(two)) == (3, 3)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_client_connects_directly_without_a_proxy(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, f"http://{refusing_address()}")
    monkeypatch.delenv("no_proxy", raising=False)
    with make_world().server() as server:
        target = f"{host}:{server.port}"
        with PredictClient(target, timeout_s=DEADLINE_S) as client:
            client.predict(CONTEXT, ITEMS)
        assert predict_call_count(server) == 1


def test_calls_go_to_the_second_server_when_the_first_stops() -> None:
    one, two = make_world().server(), make_world().server()
    one.start()
    two.start()
    with PredictClient([one.target, two.target], timeout_s=DEADLINE_S) as client:
        wait_until_used(client, one.target, two.target)
        for _ in range(2):
            client.predict(CONTEXT, ITEMS)
        one.stop()
        for _ in range(6):
            client.predict(CONTEXT, ITEMS)
        assert predict_call_count(two) == 7
    two.stop()


def test_server_is_skipped_until_it_has_a_model() -> None:
    late = make_world(ready=False)
    with late.server() as one, make_world().server() as two:
        with PredictClient([one.target, two.target], timeout_s=DEADLINE_S) as client:
            wait_until_used(client, two.target)
            for _ in range(4):
                client.predict(CONTEXT, ITEMS)
            assert (predict_call_count(one), predict_call_count(two)) == (0, 4)
            late.replica.apply(block(1))
            wait_until_used(client, one.target)
            for _ in range(2):
                client.predict(CONTEXT, ITEMS)
        assert predict_call_count(one) == 1


class CountingRandom(random.Random):
    """Draws the longest wait, and records the bounds."""

    def __init__(self) -> None:
        super().__init__(1)
        self.bounds: list[float] = []

    def uniform(self, a: float, b: float) -> float:  # noqa: ARG002  # the signature
        self.bounds.append(b)
        return b


def test_retries_are_bounded_with_exponential_backoff() -> None:
    rng = CountingRandom()
    retry = RetrySettings(rounds=4, first_s=0.001, max_s=0.003)
    with (
        PredictClient(refusing_address(), timeout_s=DEADLINE_S, retry=retry, rng=rng) as client,
        pytest.raises(
            NoReplicaError,
            match=rf"{re.escape(refusing_address())}: cannot reach the server \(.*Connection refused",
        ),
    ):
        client.predict(CONTEXT, ITEMS)
    assert rng.bounds == [0.001, 0.002, 0.003, 0.003]


def test_retries_stop_at_the_deadline() -> None:
    clock = SystemClock()
    retry = RetrySettings(rounds=1_000_000, first_s=0.01, max_s=0.05)
    began = clock.monotonic_s()
    with (
        PredictClient(refusing_address(), timeout_s=0.3, retry=retry) as client,
        pytest.raises((NoReplicaError, PredictTimeoutError)),
    ):
        client.predict(CONTEXT, ITEMS)
    assert clock.monotonic_s() - began < DEADLINE_S


def test_client_requires_a_target_and_at_least_one_retry_round() -> None:
    with PredictClient(
        f"{refusing_address()}, {refusing_address().replace('127.0.0.1', 'localhost')},"
    ) as client:
        assert len(client._servers) == 2
    with pytest.raises(ConfigError, match="no servers were given"):
        PredictClient([])
    with pytest.raises(ConfigError, match="rounds is 0"):
        RetrySettings(rounds=0)


def test_server_restarted_on_the_same_port_is_used_again() -> None:
    world = make_world()
    first = world.server(ServingConfig(port=free_port()))
    first.start()
    with PredictClient(first.target, timeout_s=DEADLINE_S) as client:
        client.predict(CONTEXT, ITEMS)
        first.stop()
        again = world.server(ServingConfig(port=first.port))
        again.start()
        retry = PredictClient(first.target, timeout_s=DEADLINE_S, retry=RetrySettings(rounds=200))
        with retry:
            retry.predict(CONTEXT, ITEMS)
        again.stop()
