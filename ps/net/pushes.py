"""Send pushes and pulls to one shard in order, over a single bidirectional gRPC stream (ADR 0125).

Separate calls could run in any order on the server's threads, and a push that overtook another would leave a
gap in the offsets. One round trip is in flight at a time, and the next one carries all queued requests.
"""

from __future__ import annotations

import threading
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import grpc

from trilith.base.errors import CorruptMessageError, PsError
from trilith.base.rpc.grpc_private import private_api_works, start_round_trip
from trilith.ps.net.wire import split_messages

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock

T = TypeVar("T")


@dataclass(slots=True)
class PendingRequest(Generic[T]):
    """A queued or sent request, with a deadline on the monotonic clock."""

    stream: RequestStream
    decode: Callable[[memoryview], T]
    deadline_s: float
    outcome: T | PsError | None = None

    def result(self) -> T:
        """Wait for the response. Raises the shard's error, or ShardUnavailableError."""
        return self.stream.wait_for(self)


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
        self._changed = threading.Condition(self._changing)
        self._arrived: deque[bytes] = deque()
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
        pending = PendingRequest(self, decode, deadline_s)
        with self._changing:
            if self._error is None:
                self._pending.append(pending)
                self._unsent.append(request)
            else:
                pending.outcome = self._error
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

    def wait_for(self, request: PendingRequest[T]) -> T:
        """Send a request if it is still queued, and wait for its response. A timeout ends the whole stream."""
        while request.outcome is None:
            self.flush()
            left_s = request.deadline_s - self._clock.monotonic_s()
            with self._changing:
                is_in_time = any((self._arrived, request.outcome)) or self._changed.wait(left_s)
                self._decode()
            if self._error or not is_in_time:
                self.end(self._error or self._named(None))
        if isinstance(request.outcome, PsError):
            raise request.outcome
        return request.outcome

    def _decode(self) -> None:
        """Decode the responses that have arrived, up to the first error. The caller holds the lock."""
        try:
            while self._arrived and self._error is None:
                for response in split_messages(self._arrived.popleft()):
                    if not self._pending:
                        raise CorruptMessageError("the shard sent more responses than requests")
                    self._pending[0].outcome = self._pending[0].decode(response)
                    self._pending.popleft()
        except PsError as error:
            self._error = error

    def end(self, error: PsError) -> None:
        """End the stream and fail its pending requests, which may have taken effect anyway. Idempotent."""
        with self._changing:
            self._decode()
            self._error = self._error or error
            self._unsent.clear()
            while self._pending:
                self._pending.popleft().outcome = self._error
            self._changed.notify_all()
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
        with self._changing:
            self._arrived.append(responses)
            self._is_in_flight = False
            self._changed.notify_all()
        self.flush()

    def _call_ended(self, call: grpc.RpcError) -> None:
        # The status can overtake a response in flight, which may be a rejection with a better reason.
        if not self._is_in_flight:
            self._fail(call)

    def _fail(self, call: grpc.RpcError) -> None:
        with self._changing:
            self._decode()  # a rejection ends the call, but does not make the shard unavailable
        self.end(self._error or self._named(call))
