"""A grpcio whose private parts are others than servers know: they answer all the same, and the log says so."""

from __future__ import annotations

import logging
import threading
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from grpc import _server

from tests.serving.world import CONTEXT, DEADLINE_S, TWO, World
from trilith.base.rpc import grpc_private
from trilith.base.rpc.grpc_private import private_api_works
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = pytest.mark.system


def fail(*_: object) -> None:
    raise ValueError("of another release")


def hand_over_one_function(event: Any, state: Any, handler: Any, pool: Any) -> Any:
    """gRPC's _handle_stream_unary, if it gave its pool nothing to look at."""
    requests = _server._RequestIterator(state, event.call, handler.request_deserializer)
    return pool.submit(
        lambda: state.context.run(
            _server._unary_response_in_pool,
            event,
            state,
            handler.stream_unary,
            lambda: requests,
            handler.request_deserializer,
            handler.response_serializer,
        )
    )


# What there is instead of the private functions that servers call. None: it has another name.
CHANGES: dict[str, dict[str, Callable[..., object] | None]] = {
    "renamed": {"_possibly_finish_call": None},
    "one more renamed": {"_abort": None},
    "other arguments": {"_possibly_finish_call": lambda _state: (None, ())},
    "other arguments of another": {"_abort": lambda _state, _call: None},
    "raises": {"_possibly_finish_call": fail},
    "never calls back": {"_abort": lambda *_: None},
    "never returns": {"_abort": lambda *_: threading.Event().wait()},
    "returns something else": {"_possibly_finish_call": lambda *_: None},
    "does not end calls": {"_possibly_finish_call": lambda *_: (None, ())},
}


@pytest.fixture(autouse=True)
def _first_server_of_a_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(grpc_private, "_TIMEOUT_S", 0.2)
    private_api_works.cache_clear()
    yield
    private_api_works.cache_clear()


def expect_answers_and_a_warning(world: World, caplog: pytest.LogCaptureFixture) -> None:
    with (
        caplog.at_level(logging.WARNING),
        world.server() as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        for _ in range(3):
            assert len(client.predict(CONTEXT, TWO).probabilities) == 2
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == 1
    assert messages[0].startswith(f"grpcio {grpc.__version__} is not fully compatible")


@pytest.mark.parametrize("change", CHANGES)
def test_predictions_work_if_private_grpc_functions_change(
    world: World, change: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    members = {**vars(_server), **CHANGES[change]}
    others = {name: value for name, value in members.items() if value is not None}
    monkeypatch.setattr(grpc_private, "_server", SimpleNamespace(**others))
    expect_answers_and_a_warning(world, caplog)


def test_predictions_work_if_private_grpc_modules_move(
    world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(grpc_private, "_server", grpc_private._try_import("grpc._moved"))
    expect_answers_and_a_warning(world, caplog)


def test_predictions_work_if_grpc_dispatches_calls_differently(
    world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_server, "_handle_stream_unary", hand_over_one_function)
    expect_answers_and_a_warning(world, caplog)


def test_private_api_works_with_the_installed_grpc(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(grpc_private, "_TIMEOUT_S", 60.0)
    assert private_api_works(), caplog.text  # else see to base.rpc.grpc_private: servers are slower
