"""A client for a gRPC service with several servers, with retries and hedging.

To *hedge* a request is to send it to a second server too, if the first is slow. The first response wins.
FAILOVER_ERRORS are the errors after which another server may succeed: it is unreachable, timed out or overloaded. Any
other error ends the request at once.
"""

from __future__ import annotations

import queue
import random
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.backoff import RetryDelays
from trilith.base.clock import SystemClock
from trilith.base.contexts import CloseOnExit
from trilith.serving.client.server_list import ServerList
from trilith.serving.client.upstream import FAILOVER_ERRORS
from trilith.serving.errors import (
    BusyError,
    ConfigError,
    NoReplicaError,
    PredictError,
    PredictTimeoutError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.clock import Clock
    from trilith.serving.client.upstream import Upstream

# The longest wait for an unconnected server if there are others. A dead machine never responds at all.
_CONNECT_S = 1.0
# The shortest wait for such a server, unless the deadline is sooner.
_LEAST_CONNECT_S = 0.01


@dataclass(frozen=True, slots=True)
class RetrySettings:
    """The number of rounds in which all servers are tried, and the backoff between rounds.

    The delay is uniform from 0 to a bound that starts at first_s and doubles up to max_s.
    """

    rounds: int = 8
    first_s: float = 0.02
    max_s: float = 0.5

    def __post_init__(self) -> None:
        if self.rounds < 1:
            raise ConfigError(f"rounds is {self.rounds}; it must be at least 1")

    def max_delay_s(self, rounds: int) -> float:
        """Return the maximum delay after `rounds` (at least 1) rounds."""
        return RetryDelays(self.first_s, self.max_s).delay_after(rounds)


class RetryBudget:
    """A budget for retries against overloaded servers: an initial allowance plus 10 % of successes.

    Without a budget, retries would multiply the load, and overloaded servers would never recover. Any thread
    may use the budget, although concurrent updates may be lost.
    """

    MOST = 100.0
    SHARE = 0.1

    def __init__(self) -> None:
        self._retries_left = self.MOST

    def record_success(self) -> None:
        """Credit the budget for a successful request."""
        self._retries_left = min(self._retries_left + self.SHARE, self.MOST)

    def try_spend(self) -> bool:
        """Spend one retry, or return False if the budget is exhausted."""
        if self._retries_left < 1.0:
            return False
        self._retries_left -= 1.0
        return True


@dataclass(frozen=True, slots=True)
class InFlightCall:
    """A request in flight.

    call, server: Its gRPC future and the server that got it. Both are None if no server could take the request.
    others: The servers to try next.
    """

    method: str
    request: object
    deadline_s: float
    call: Any = None
    server: Upstream | None = None
    others: Iterator[Upstream] = field(default_factory=lambda: iter(()))


class ServiceClient(CloseOnExit):
    """A thread-safe client that sends requests to servers round-robin and skips unhealthy ones.

    It watches every server's health, so a server that is down does not delay requests. If a server fails
    during a request, another is tried. Call close(), or use the client as a context manager.
    """

    def __init__(
        self,
        targets: str | Sequence[str] | Callable[[], Sequence[str]],
        connect: Callable[[str, Clock], Upstream],
        *,
        timeout_s: float,
        retry: RetrySettings | None = None,
        hedge_after_s: float | None = None,
        refresh_s: float = 2.0,
        clock: Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Create a client. `connect` opens a connection to one server. See PredictClient for the rest."""
        self._timeout_s = timeout_s
        self._retry = retry or RetrySettings()
        self._hedge_after_s = hedge_after_s
        self._clock = clock = clock or SystemClock()
        self._rng = rng or random.Random()  # noqa: S311  # jitter, not a secret
        self._closed = threading.Event()
        self._budget = RetryBudget()
        self._servers = ServerList(targets, lambda target: connect(target, clock), refresh_s)

    def close(self) -> None:
        """Close all connections. Requests in flight fail."""
        self._closed.set()
        self._servers.close()

    def _call_with_failover(self, method: str, request: object, timeout_s: float | None) -> Any:
        """Try servers in turn until one responds or rejects the request, or the deadline passes."""
        deadline_s = self._clock.monotonic_s() + (timeout_s or self._timeout_s)
        return self._try_each_server(method, request, deadline_s)

    def _start_call(self, method: str, request: object) -> InFlightCall:
        """Send a request to the next server without waiting. _finish_call() returns the response."""
        deadline_s = self._clock.monotonic_s() + self._timeout_s
        servers = self._servers.round_robin()
        for server in servers:
            with suppress(NoReplicaError):  # it was retired just now
                call = server.begin_request(
                    method, request, self._attempt_timeout_s(server, deadline_s)
                )
                return InFlightCall(method, request, deadline_s, call, server, servers)
        return InFlightCall(method, request, deadline_s)

    def _finish_call(self, begun: InFlightCall) -> Any:
        """Wait for the response to a request from _start_call(), trying other servers if needed."""
        if begun.call is not None:
            # Without hedging, the delay is the whole timeout.
            delay_s = self._timeout_s if self._hedge_after_s is None else self._hedge_after_s
            try:
                response = self._wait_with_hedging(begun, delay_s)
            except FAILOVER_ERRORS:
                if self._remaining_s(begun.deadline_s) <= 0.0:
                    raise
            else:
                self._budget.record_success()
                return response
        return self._try_each_server(begun.method, begun.request, begun.deadline_s)

    def _try_each_server(self, method: str, request: object, deadline_s: float) -> Any:
        """Try all servers in rounds with a random backoff, and return the first response or raise the last failure.

        Retries end in any of these cases:

        - The deadline has passed, or would pass during the backoff.
        - The limit of rounds is reached, and the server list is not outdated.
        - A server is overloaded, and the retry budget is spent.
        - The client is closed.
        """
        rounds = 0
        while True:
            failure: PredictError | None = None
            is_any_busy = False
            servers = self._servers.round_robin()
            for server in servers:
                try:
                    # A hedged request takes its second server from the same iterator, so this loop then skips that
                    # server.
                    response = self._call_server(server, servers, method, request, deadline_s)
                except FAILOVER_ERRORS as error:
                    failure = error
                    is_any_busy |= isinstance(error, BusyError)
                    has_timed_out = isinstance(error, PredictTimeoutError)
                    if has_timed_out and self._remaining_s(deadline_s) <= 0.0:
                        raise
                else:
                    self._budget.record_success()
                    return response

            failure = failure or self._no_server_error()
            rounds += 1
            # New servers may have appeared since the list was last refreshed successfully.
            is_outdated = self._servers.is_outdated
            if not is_any_busy:
                self._servers.refresh(self._remaining_s(deadline_s))
                is_outdated |= self._servers.is_outdated

            wait_s = self._rng.uniform(0.0, self._retry.max_delay_s(rounds))
            is_out_of_rounds = rounds >= self._retry.rounds and not is_outdated
            is_out_of_time = wait_s >= self._remaining_s(deadline_s)
            if is_out_of_rounds or is_out_of_time:
                raise failure
            if is_any_busy and not self._budget.try_spend():
                raise failure
            is_closed = self._closed.wait(wait_s)
            if is_closed:
                raise failure

    def _call_server(
        self,
        server: Upstream,
        others: Iterator[Upstream],
        method: str,
        request: object,
        deadline_s: float,
    ) -> Any:
        """Send a request to one server, with hedging if it is enabled, and return the response."""
        left_s = self._attempt_timeout_s(server, deadline_s)
        if self._hedge_after_s is None:
            return self._validate_response(server.send_request(method, request, left_s), server)
        call = server.begin_request(method, request, left_s)
        return self._wait_with_hedging(
            InFlightCall(method, request, deadline_s, call, server, others), self._hedge_after_s
        )

    def _attempt_timeout_s(self, server: Upstream, deadline_s: float) -> float:
        """Return the timeout for one attempt on a server."""
        left_s = self._remaining_s(deadline_s)
        if not server.is_connected and len(self._servers) > 1:
            # Leave half of the time for the other servers.
            left_s = min(left_s, max(left_s / 2, _LEAST_CONNECT_S), _CONNECT_S)
        return left_s

    def _wait_with_hedging(self, begun: InFlightCall, hedge_after_s: float) -> Any:
        """Wait for a request in flight, and also send it to a second server if it takes too long."""
        assert begun.server is not None  # noqa: S101  # there is a call
        # The server of each call. Every call is finished below, which cancels a loser and reports it as unused.
        requested = {begun.call: begun.server}
        winner = None
        try:
            winner, response = self._first_response(begun, hedge_after_s, requested)
            return response
        finally:
            for call, server in requested.items():
                server.finish_request(call, used=call is winner)

    def _first_response(
        self, begun: InFlightCall, hedge_after_s: float, requested: dict[Any, Upstream]
    ) -> tuple[Any, Any]:
        """Return the first call that succeeds, and its response. Add the hedged call to `requested`.

        If all calls fail, this raises the last failure. A call that fails before the hedging delay is not hedged.
        """
        done: queue.SimpleQueue[Any] = queue.SimpleQueue()
        begun.call.add_done_callback(done.put)
        failure: PredictError | None = None
        left_s = self._remaining_s(begun.deadline_s)
        wait_s = min(hedge_after_s, left_s)
        ended = 0
        while ended < len(requested):
            try:
                call = done.get(timeout=max(wait_s, 0.0))
            except queue.Empty:
                # The hedging delay has passed. Later waits outlast the deadline, so the request is hedged only once.
                wait_s = left_s + 1.0  # gRPC ends every call at its deadline
                other = next(begun.others, None)
                with suppress(NoReplicaError):
                    if other is not None:
                        left_now_s = self._remaining_s(begun.deadline_s)
                        hedge = other.begin_request(begun.method, begun.request, left_now_s)
                        requested[hedge] = other
                        hedge.add_done_callback(done.put)
                continue

            server = requested[call]
            ended += 1
            try:
                return call, self._validate_response(call.result(), server)
            except grpc.FutureCancelledError:
                failure = NoReplicaError("the client was closed", server.target)
            except grpc.RpcError as error:
                failure = server.translate_error(error)
                if not isinstance(failure, FAILOVER_ERRORS):
                    break
            except NoReplicaError as error:
                failure = error

        target = requested[begun.call].target
        raise failure or PredictTimeoutError("no response within the deadline", target)

    def _validate_response(self, response: Any, server: Upstream) -> Any:
        """Return the response if it is usable, or raise NoReplicaError to try another server."""
        del server
        return response

    def _remaining_s(self, deadline_s: float) -> float:
        return max(deadline_s - self._clock.monotonic_s(), 0.0)

    def _no_server_error(self) -> PredictError:
        why = self._servers.fault
        return NoReplicaError(
            "the client has no server to send the request to"
            + ("; none is ready" if why is None else f": {why}")
        )
