"""How often calls are sent again to servers that have too much to do."""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from trilith.serving.client.service_client import RetryBudget, RetrySettings, ServiceClient
from trilith.serving.errors import BusyError

CALLS = 2_000


class Server:
    """Refuses all calls while it is busy. asked: how many came."""

    is_connected = True

    def __init__(self, *, is_busy: bool) -> None:
        self.is_busy = is_busy
        self.requested = 0

    def is_healthy(self) -> bool:
        return True

    def send_request(self, _method: str, _request: object, _timeout_s: float) -> str:
        self.requested += 1
        if self.is_busy:
            raise BusyError("full", "here")
        return "answer"

    def begin_request(self, method: str, request: object, timeout_s: float) -> Future[str]:
        response: Future[str] = Future()
        response.set_result(self.send_request(method, request, timeout_s))
        return response

    def finish_request(self, call: Future[str], *, used: bool) -> None:
        """Send no receipt."""

    def close(self) -> None:
        """It has no connection."""


def call(*servers: Server) -> int:
    """Ask them CALLS times; how many calls were answered."""
    unknown: Any = iter(servers)
    names = [str(number) for number in range(len(servers))]
    responded = 0
    with ServiceClient(
        names,
        lambda *_: next(unknown),
        timeout_s=60.0,
        retry=RetrySettings(first_s=0.0, max_s=0.0),
    ) as client:
        for _ in range(CALLS):
            with suppress(BusyError):
                responded += client._call_with_failover("Predict", None, None) == "answer"
    return responded


def test_each_call_tries_once_if_all_servers_are_busy() -> None:
    one, two = Server(is_busy=True), Server(is_busy=True)
    assert call(one, two) == 0
    assert one.requested == two.requested == CALLS + RetryBudget.MOST


def test_no_call_fails_while_one_server_has_capacity() -> None:
    assert call(Server(is_busy=True), Server(is_busy=False)) == CALLS


def test_asynchronous_responses_also_refill_the_retry_budget() -> None:
    unknown: Any = Server(is_busy=False)
    with ServiceClient("here", lambda *_: unknown, timeout_s=60.0) as client:
        while client._budget.try_spend():
            pass
        for _ in range(round(2 / RetryBudget.SHARE)):
            assert client._finish_call(client._start_call("Read", None)) == "answer"
        assert client._budget.try_spend()
