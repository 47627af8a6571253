"""The delay after which a client sends a request to a second server."""

from unittest.mock import Mock

import pytest

from trilith.serving.client.service_client import ServiceClient


@pytest.mark.parametrize(("hedge_after_s", "delay_s"), [(0.0, 0.0), (0.1, 0.1), (None, 60.0)])
def test_only_none_turns_off_hedging_of_an_asynchronous_call(hedge_after_s, delay_s):
    with ServiceClient(
        "here", lambda *_: Mock(), timeout_s=60.0, hedge_after_s=hedge_after_s
    ) as client:
        client._wait_with_hedging = Mock()
        begun = client._start_call("Read", None)
        client._finish_call(begun)
        client._wait_with_hedging.assert_called_once_with(begun, delay_s)
