"""A head that is gone ends the command in words."""

from __future__ import annotations

import socket
import threading

import pytest

from tests.ports import refusing_address
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.ray.head import monitor_head_node

pytestmark = pytest.mark.system

TIMEOUT_S = 30.0


def open_listener(port: int = 0) -> socket.socket:
    listener = socket.create_server(("127.0.0.1", port))
    listener.listen(128)
    return listener


def test_lost_head_node_is_reported_and_ends_the_command() -> None:
    messages: list[str] = []
    ended = threading.Event()
    listener = open_listener()
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    with monitor_head_node(
        address,
        messages.append,
        SystemClock(),
        end=ended.set,
        poll_s=0.01,
        notify_s=0.0,
        lost_s=0.3,
    ):
        listener.close()
        assert ended.wait(TIMEOUT_S)
    assert "does not respond" in messages[0]
    assert "run the same command again" in messages[-1]


def test_the_command_waits_for_the_head_almost_as_long_as_ray(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAY_gcs_rpc_server_reconnect_timeout_s", "1")
    messages: list[str] = []
    ended = threading.Event()
    with monitor_head_node(
        refusing_address(), messages.append, SystemClock(), end=ended.set, poll_s=0.01
    ):
        assert ended.wait(TIMEOUT_S)
    assert "has not responded for 0.75 s" in messages[-1]


def test_responsive_head_node_causes_no_warning() -> None:
    messages: list[str] = []
    accepted = threading.Event()
    with open_listener() as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"

        def accept() -> None:
            for _ in range(3):
                listener.accept()[0].close()
            accepted.set()

        thread = threading.Thread(target=accept)
        thread.start()
        with monitor_head_node(
            address,
            messages.append,
            SystemClock(),
            end=accepted.set,
            poll_s=0.01,
            notify_s=0.0,
            lost_s=0.3,
        ):
            assert accepted.wait(TIMEOUT_S)
        thread.join(TIMEOUT_S)
    assert not messages
