"""Requests on a connection that another thread closes."""

from unittest.mock import Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.serving.client import upstream
from trilith.serving.errors import NoReplicaError


@pytest.mark.parametrize("request_method", ["send_request", "begin_request"])
@pytest.mark.parametrize(("is_closed", "expected"), [(True, NoReplicaError), (False, ValueError)])
def test_a_request_that_races_with_close_raises_a_client_error(
    monkeypatch, request_method, is_closed, expected
):
    channel = Mock()
    monkeypatch.setattr(upstream, "open_channel", lambda *_: channel)
    monkeypatch.setattr(upstream.threading, "Thread", Mock())  # no health watch
    server = upstream.Upstream("here", Mock(metadata=()), None, ManualClock())

    def invoke(*_, **__):
        if is_closed:
            server.close()
        raise ValueError("Cannot invoke RPC")

    rpc = channel.unary_unary.return_value
    rpc.side_effect = rpc.future.side_effect = invoke
    with pytest.raises(expected):
        getattr(server, request_method)("Predict", b"", 1.0)
    assert server._in_flight == 0


def test_a_health_watch_that_starts_after_close_leaves_the_channel_alone(monkeypatch):
    """A stub on a closed channel would crash the process inside gRPC."""
    channel = Mock()
    thread = Mock()
    monkeypatch.setattr(upstream, "open_channel", lambda *_: channel)
    monkeypatch.setattr(upstream.threading, "Thread", thread)
    upstream.Upstream("here", Mock(metadata=()), None, ManualClock()).close()
    channel.reset_mock()

    thread.call_args.kwargs["target"]()

    assert channel.mock_calls == []
