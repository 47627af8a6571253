"""Send pushes and pulls to one shard in order, over a single bidirectional gRPC stream (ADR 0125).

Separate calls could run in any order on the server's threads, and a push that overtook another would leave a
gap in the offsets. One round trip is in flight at a time, and the next one carries all queued requests.
"""

from __future__ import annotations

import threading
from collections import deque
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

import grpc

from trilith.base.errors import CorruptMessageError, PsError
from trilith.base.rpc.grpc_private import private_api_works, start_round_trip
from trilith.ps.net.wire import split_messages

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock

T = TypeVar("T")


class PendingRequest(NamedTuple, Generic[T]):
    """A queued or sent request, with a deadline on the monotonic clock."""

    stream: RequestStream
    decode: Callable[[memoryview], T]
    response: Future[T]
    deadline_s: float

    def result(self) -> T:
        """Wait for the response. Raises the shard's error, or ShardUnavailableError."""
        return self.stream.wait_for(self.response, self.deadline_s)


class RequestStream:
    """A thread-safe stream of requests. A rejection or a broken connection fails all pending requests.

    open_stream: Starts the gRPC call.
    named: Converts a gRPC error, or None for a timeout, to a PsError.
    heard: Called after every response from the shard.
    """

    def __init__(
        self,
        open_stream: Callable[[Iterator[bytes]], Any],
        named: Callable[[grpc.RpcError | None], PsError],
        heard: Callable[[], None],
        clock: Clock,
    ) -> None:
        self._named = named
        self._heard = heard
        self._clock = clock
        self._changing = threading.Lock()
        self._pending: deque[PendingRequest[Any]] = deque()
        self._unsent: list[bytes] = []
        self._is_in_flight = False
        self._error: PsError | None = None
        # Requests pass through this queue only if gRPC's private API is unusable.
        self._requests: SimpleQueue[bytes | None] = SimpleQueue()
        self._is_direct = private_api_works()
        self._call = open_stream(iter(self._requests.get, None))
        self._call.add_done_callback(self._call_ended)
        if not self._is_direct:
            threading.Thread(target=self._collect, name="responses", daemon=True).start()

    @property
    def has_ended(self) -> bool:
        return self._error is not None

    def add(
        self, request: bytes, decode: Callable[[memoryview], T], deadline_s: float
    ) -> PendingRequest[T]:
        """Queue a request for the next flush()."""
        pending = PendingRequest(self, decode, Future(), deadline_s)
        with self._changing:
            if self._error is None:
                self._pending.append(pending)
                self._unsent.append(request)
            else:
                pending.response.set_exception(self._error)
        return pending

    def flush(self) -> None:
        """Send the queued requests now, or once the round trip in flight has ended."""
        with self._changing:
            if self._is_in_flight or not self._unsent:
                return
            requests, self._unsent, self._is_in_flight = self._unsent, [], True
        if self._is_direct:
            start_round_trip(self._call, b"".join(requests), self._received)
        else:
            self._requests.put(b"".join(requests))

    def wait_for(self, response: Future[T], deadline_s: float) -> T:
        """Wait for a response. A timeout ends the whole stream."""
        try:
            return response.result(max(0.0, deadline_s - self._clock.monotonic_s()))
        except TimeoutError:
            self.end(self._named(None))
        return response.result()

    def end(self, error: PsError) -> None:
        """End the stream and fail its pending requests, which may have taken effect anyway. Idempotent."""
        with self._changing:
            self._error = self._error or error
            self._unsent.clear()
            while self._pending:
                self._pending.popleft().response.set_exception(error)
        self._requests.put(None)
        self._call.cancel()

    def _collect(self) -> None:
        with suppress(grpc.RpcError):  # _call_ended() reports it
            for responses in self._call:
                self._received(responses)
        self._received(None)

    def _received(self, responses: bytes | None) -> None:
        """Finish a round trip, and start the next one. None means that the call has ended."""
        if responses is None:
            self._call.add_done_callback(self._fail)
            return
        self._heard()
        try:
            with self._changing:
                for response in split_messages(responses):
                    if not self._pending:
                        raise CorruptMessageError("the shard sent more responses than requests")
                    oldest = self._pending[0]
                    oldest.response.set_result(oldest.decode(response))
                    self._pending.popleft()
                self._is_in_flight = False
        except PsError as error:
            self.end(error)
        self.flush()

    def _call_ended(self, call: grpc.RpcError) -> None:
        # The status can overtake a response in flight, which may be a rejection with a better reason.
        if not self._is_in_flight:
            self._fail(call)

    def _fail(self, call: grpc.RpcError) -> None:
        if not self.has_ended:
            self.end(self._named(call))
