"""Admission control for gRPC calls, so that no slow or misbehaving client can block the others.

Each call passes these steps, whose numbers appear as comments in the code:

0. The call is rejected if it would queue for too long or miss its deadline. Under sustained overload, HTTP/2
rejects further calls on its connection (base.rpc.stream_window).
1. Its token and the token's rate limit are checked before any of the body is read.
2. The body must arrive within a timeout, which is short if many bodies are outstanding. A slow call is
detached, so that it does not count toward the call limit (base.rpc.arrivals).
3. The body must fit into the memory budget for all in-flight bodies.
4. The call waits for a thread and for one of `turns` permits. Slow handlers need no permit, and brief calls
need no thread (base.rpc.brief_calls).
5. The body is decoded.
6. The client must read the response within 30 seconds.

Plain gRPC uses the order 4, 2, 5, 1. Calls without a body can then occupy every thread, and each undecodable
request logs a traceback and leaks 19 kB.
"""

from __future__ import annotations

import logging
import threading
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, NoReturn

import grpc
from google.protobuf.message import DecodeError

from trilith.base.rpc.arrivals import REJECTION, REQUEST_FIRST, Arrivals, Arrived, rejection_aside
from trilith.base.rpc.backlog import Backlog
from trilith.base.rpc.brief_calls import BriefCalls
from trilith.base.rpc.call_threads import ASIDE, PublicPool
from trilith.base.rpc.grpc_private import private_api_works, start
from trilith.base.rpc.metadata import bearer_token, retry_hint
from trilith.base.rpc.slow_clients import UnfinishedCalls, UnreadResponses
from trilith.base.rpc.stream_window import NetworkThreads, StreamLimits
from trilith.base.rpc.undecodable import broken_field

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreads
    from trilith.base.rpc.tokens import TokenRejection, Tokens

    Rejected = Callable[[str, grpc.StatusCode], None]

logger = logging.getLogger(__name__)

# The retry delay suggested to clients when the server is at capacity.
_ROOM_S = 0.05
# Once the backlog falls below this fraction of its limit, connections may have more streams again.
_CAUGHT_UP = 0.5
# The minimum interval between log messages about undecodable requests.
_LOG_EVERY_S = 10.0


class Intake(grpc.ServerInterceptor):
    """A thread-safe gRPC interceptor that applies admission control to one server's calls.

    pool: The executor to pass to grpc.server().
    """

    def __init__(
        self,
        service: str,
        clock: Clock,
        threads: CallThreads,
        *,
        turns: int,
        max_streams: int,
        max_bytes: int,
        bounds_wait: bool = False,
        tokens: Tokens | None = None,
        rejected: Rejected | None = None,
        never_waits: Callable[[str], bool] = lambda _method: False,
    ) -> None:
        """Apply authentication and limits to the calls of `service`, except health checks and reflection.

        max_streams: The maximum number of concurrent calls per connection.
        bounds_wait: Whether to reject calls that would wait too long in the queue.
        rejected: Called with the method and status of each rejected call.
        never_waits: Returns whether a method never blocks, so that its calls need no thread of their own.
        """
        self._prefix = f"/{service}/"
        self._tokens = tokens
        self._threads = threads
        brief = self._brief = BriefCalls(threads, clock, never_waits)
        self._backlog = Backlog(clock, lambda: threads.waiting + len(brief))
        self._bounds_wait = bounds_wait
        self._windows = StreamLimits(max_streams, clock)
        self._network = NetworkThreads()
        # A semaphore in C: threading's take as long as a tenth of a small call.
        self._turns = SimpleQueue[None]()
        for _ in range(turns):
            self._turns.put(None)
        self._rejected = rejected or (lambda _method, _code: None)
        self._undecodable = _UndecodableLog(clock)
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self._unfinished = UnfinishedCalls(clock, threads)
        self._untaken = UnreadResponses(clock)
        self.arrivals = Arrivals(
            threads,
            self._unfinished,
            max_bytes,
            self._rejected,
            self._backlog,
            self._windows,
            brief,
            bounds_wait=bounds_wait,
        )
        is_known = private_api_works()
        self.pool: Any = self.arrivals if is_known else PublicPool(threads)
        self._rejection = REJECTION if is_known else rejection_aside()

    def start(self, server: grpc.Server) -> None:
        """Start the server that was created with `pool`."""
        if self.pool is self.arrivals:
            start(server, self._brief)
        else:
            server.start()

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], grpc.RpcMethodHandler[Any, Any] | None],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return a method's handler, wrapped in the admission steps. gRPC calls this for every call."""
        method = handler_call_details.method
        handler = self._handlers.get(method)
        if handler is None:
            found: Any = continuation(handler_call_details)
            if found is None:
                return None
            handler = self._handlers[method] = self._guarded(method, found)
        if not method.startswith(self._prefix):
            return handler
        if self._bounds_wait and self._backlog.is_too_long:  # 0
            self._rejected(method.rpartition("/")[2], grpc.StatusCode.RESOURCE_EXHAUSTED)
            return self._rejection
        if self._tokens is None:
            return handler
        rejection = self._tokens.rejection(  # 1
            bearer_token(handler_call_details.invocation_metadata)
        )
        return handler if rejection is None else self._turn_away(method, rejection)

    def look(self) -> None:
        """Time out stalled clients and adjust the stream limits of connections. Call this periodically."""
        self._unfinished.look()
        self._untaken.look()
        self._windows.look()
        if not self.arrivals.were_late() and self._backlog.fullness == 0.0:
            self._windows.widen()
        if self._windows.are_narrow:
            self._network.read_in_batches()
        else:
            self._network.read_at_once()

    def _guarded(self, path: str, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """Wrap a handler so that it receives its request lazily, as bytes, and decodes it itself."""
        method = path.rpartition("/")[2]
        decode = handler.request_deserializer

        def request_of(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            body = self.arrivals.wait(method, requests, context)  # 2
            return self._decoded(method, decode, body, context)

        def respond(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            found = handler.unary_unary(request_of(requests, context), context)
            self._untaken.add(context)  # 6
            return found

        def respond_in_turn(
            requests: Arrived | Iterator[bytes], context: grpc.ServicerContext
        ) -> Any:
            if not isinstance(requests, Arrived):
                requests = self.arrivals.admit(self.arrivals.wait(method, requests, context))
            try:
                found = self._respond_in_turn(method, handler, requests, context)
            finally:
                self.arrivals.leave(requests)
            self._untaken.add(context)  # 6
            return found

        def stream(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[Any]:
            request = request_of(requests, context)
            self._threads.detach(self._threads.current)
            yield from handler.unary_stream(request, context)

        def begin(
            requests: Iterator[bytes], context: grpc.ServicerContext, send: Callable[[Any], None]
        ) -> None:
            handler.unary_stream(request_of(requests, context), context, send)

        def converse(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[Any]:
            # Reflection sends only a few requests, so the whole stream gets the timeout of one body.
            self._unfinished.add(context, self._threads.current)
            self._threads.detach(self._threads.current)
            try:
                messages = (self._decoded(method, decode, body, context) for body in requests)
                yield from handler.stream_stream(messages, context)
            finally:
                self._unfinished.remove(context)

        serialize = handler.response_serializer
        if handler.request_streaming:
            return grpc.stream_stream_rpc_method_handler(converse, None, serialize)
        if not handler.response_streaming:
            if path.startswith(self._prefix):
                setattr(respond_in_turn, REQUEST_FIRST, method)
                return grpc.stream_unary_rpc_method_handler(respond_in_turn, None, serialize)
            return grpc.stream_unary_rpc_method_handler(respond, None, serialize)
        if getattr(handler.unary_stream, "experimental_non_blocking", False):
            # For Health.Watch, gRPC passes `send`, and the call continues without a thread.
            begin.experimental_non_blocking = True  # type: ignore[attr-defined]
            return grpc.stream_stream_rpc_method_handler(begin, None, serialize)
        return grpc.stream_stream_rpc_method_handler(stream, None, serialize)

    def _turn_away(self, method: str, rejection: TokenRejection) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler that rejects a call for an invalid token or an exceeded rate limit."""

        def reject(_requests: Iterator[bytes], context: grpc.ServicerContext) -> NoReturn:
            if rejection.retry_after_s is None:
                self._reject(method, context, grpc.StatusCode.UNAUTHENTICATED, rejection.why)
            self._reject_for_now(method, context, rejection.why, rejection.retry_after_s)

        return grpc.stream_unary_rpc_method_handler(reject)

    def _respond_in_turn(
        self, method: str, handler: Any, request: Arrived, context: grpc.ServicerContext
    ) -> Any:
        """Wait until the concurrency limit allows the call, then run the handler and return its response."""
        self._backlog.requested(context.time_remaining())
        if not request.has_room:  # 3
            self._reject_for_now(
                method,
                context,
                "this server has reached its memory limit for in-flight requests; try again in a moment",
            )
        decode, work = handler.request_deserializer, handler.unary_unary
        if hasattr(work, ASIDE):
            self._threads.detach(self._threads.current)
            return work(self._decoded(method, decode, request.body, context), context)
        self._await_turn(method, context)  # 4
        try:
            response = work(self._decoded(method, decode, request.body, context), context)
        finally:
            self._turns.put(None)
        self._backlog.responded()
        if self._windows.are_narrow:
            self._windows.responded(context.peer(), widen=self._backlog.fullness < _CAUGHT_UP)
        return response

    def _await_turn(self, method: str, context: grpc.ServicerContext) -> None:
        try:
            self._turns.get(block=False)
        except Empty:
            left_s = min(context.time_remaining(), threading.TIMEOUT_MAX)
            try:
                self._turns.get(timeout=left_s)
            except Empty:
                self._reject(
                    method,
                    context,
                    grpc.StatusCode.DEADLINE_EXCEEDED,
                    "the deadline passed while the request was queued; the request was not processed",
                )

    def _decoded(
        self,
        method: str,
        decode: Callable[[bytes], Any] | None,
        body: bytes | None,
        context: grpc.ServicerContext,
    ) -> Any:
        """Decode a request body, or reject the call."""  # 5
        if body is None:
            self._reject(
                method, context, grpc.StatusCode.INVALID_ARGUMENT, "the call has no request message"
            )
        if decode is None:
            return body
        try:
            return decode(body)
        except DecodeError as error:
            kind = getattr(getattr(decode, "__self__", None), "DESCRIPTOR", None)
            where = None if kind is None else broken_field(body, kind)
            why = f"the request cannot be decoded ({len(body)} bytes): {where or error}"
        self._undecodable.record(method, context.peer(), why)
        return self._reject(method, context, grpc.StatusCode.INVALID_ARGUMENT, why)

    def _reject_for_now(
        self, method: str, context: grpc.ServicerContext, why: str, wait_s: float = _ROOM_S
    ) -> NoReturn:
        """Reject a call with a hint for when to retry."""
        context.set_trailing_metadata(retry_hint(wait_s))
        self._reject(method, context, grpc.StatusCode.RESOURCE_EXHAUSTED, why)

    def _reject(
        self, method: str, context: grpc.ServicerContext, code: grpc.StatusCode, why: str
    ) -> NoReturn:
        self._rejected(method, code)
        context.abort(code, why)
        raise AssertionError("context.abort() did not raise")


class _UndecodableLog:
    """A rate-limited log of requests that could not be decoded."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._next_s = float("-inf")
        self._count = 0

    def record(self, method: str, peer: str, why: str) -> None:
        now_s = self._clock.monotonic_s()
        with self._lock:
            self._count += 1
            if now_s < self._next_s:
                return
            count, self._count = self._count, 0
            self._next_s = now_s + _LOG_EVERY_S
        logger.warning(
            "rejected %d undecodable request(s) since the last warning; the latest was %s from %s: %s",
            count,
            method,
            peer,
            why,
        )
