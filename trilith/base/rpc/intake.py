"""Admission control for gRPC calls, so that no slow or misbehaving client can block the others.

Each call passes these steps, whose numbers appear as comments in the code:

0. The call is rejected if it would queue for too long or miss its deadline. Under sustained overload, HTTP/2
rejects further calls on its connection (base.rpc.stream_window).
1. Its token and the token's rate limit are checked before any of the body is read.
2. The body must arrive within a timeout, which is short if many bodies are outstanding. A slow call is
detached, so that it does not count toward the call limit (base.rpc.arrivals).
3. The body must fit into the memory budget for all in-flight bodies.
4. The call waits for a thread and for one of `turns` permits. Slow handlers need no permit.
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

from trilith.base.rpc.arrivals import (
    REJECTION,
    REQUEST_FIRST,
    ReceivedRequest,
    ReceiveFirstExecutor,
    overload_rejection_handler,
)
from trilith.base.rpc.backlog import BacklogEstimator
from trilith.base.rpc.call_threads import ASIDE, ExecutorAdapter
from trilith.base.rpc.grpc_private import private_api_works
from trilith.base.rpc.metadata import bearer_token, retry_after_trailer
from trilith.base.rpc.slow_clients import UnfinishedCalls, UnreadResponses
from trilith.base.rpc.stream_window import NetworkThreads, StreamLimits
from trilith.base.rpc.undecodable import find_invalid_field

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreadPool
    from trilith.base.rpc.tokens import TokenChecker, TokenRejection

    Rejected = Callable[[str, grpc.StatusCode], None]

logger = logging.getLogger(__name__)

# The retry delay suggested to clients when the server is at capacity.
_RETRY_AFTER_S = 0.05
# Once the backlog falls below this fraction of its limit, connections may have more streams again.
_CAUGHT_UP = 0.5
# The minimum interval between log messages about undecodable requests.
_LOG_EVERY_S = 10.0


class AdmissionInterceptor(grpc.ServerInterceptor):
    """A thread-safe gRPC interceptor that applies admission control to one server's calls.

    pool: The executor to pass to grpc.server().
    """

    def __init__(
        self,
        service: str,
        clock: Clock,
        threads: CallThreadPool,
        *,
        turns: int,
        max_streams: int,
        max_bytes: int,
        bounds_wait: bool = False,
        tokens: TokenChecker | None = None,
        rejected: Rejected | None = None,
    ) -> None:
        """Apply authentication and limits to the calls of `service`, except health checks and reflection.

        turns: The number of permits, which limits how many handlers run at once.
        max_bytes: The memory budget for all in-flight bodies.
        max_streams: The maximum number of concurrent calls per connection.
        bounds_wait: Whether to reject calls that would wait too long in the queue.
        rejected: Called with the method and status of each rejected call.
        """
        self._prefix = f"/{service}/"
        self._tokens = tokens
        self._threads = threads
        self._backlog = BacklogEstimator(clock, lambda: threads.waiting_count)
        self._bounds_wait = bounds_wait
        self._stream_limits = StreamLimits(max_streams, clock)
        self._network = NetworkThreads()

        # This queue serves as a semaphore, because threading.Semaphore takes as long as a tenth of a small call.
        self._permits = SimpleQueue[None]()
        for _ in range(turns):
            self._permits.put(None)

        self._on_rejected = rejected or (lambda _method, _code: None)
        self._undecodable = _DecodeErrorLog(clock)
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self._unfinished = UnfinishedCalls(clock, threads)
        self._unread_responses = UnreadResponses(clock)
        self.arrivals = ReceiveFirstExecutor(
            threads,
            self._unfinished,
            max_bytes,
            self._on_rejected,
            self._backlog,
            self._stream_limits,
            bounds_wait=bounds_wait,
        )

        # With the private API, the executor recognizes REJECTION and ends the call without a thread.
        has_private_api = private_api_works()
        self.pool: Any = self.arrivals if has_private_api else ExecutorAdapter(threads)
        self._rejection = REJECTION if has_private_api else overload_rejection_handler()

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], grpc.RpcMethodHandler[Any, Any] | None],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return a method's handler, wrapped in the admission steps. gRPC calls this for every call."""
        path = handler_call_details.method  # such as /trilith.Service/Method
        handler = self._handlers.get(path)
        if handler is None:
            unwrapped: Any = continuation(handler_call_details)
            if unwrapped is None:
                return None
            handler = self._handlers[path] = self._wrap_handler(path, unwrapped)

        if not path.startswith(self._prefix):  # a health check or reflection
            return handler
        if self._bounds_wait and self._backlog.exceeds_deadlines:  # step 0
            self._on_rejected(path.rpartition("/")[2], grpc.StatusCode.RESOURCE_EXHAUSTED)
            return self._rejection

        if self._tokens is None:
            return handler
        token = bearer_token(handler_call_details.invocation_metadata)
        rejection = self._tokens.rejection_reason(token)  # step 1
        if rejection is None:
            return handler
        return self._rejection_handler(path.rpartition("/")[2], rejection)

    def check_timeouts(self) -> None:
        """Time out stalled clients and adjust the stream limits of connections. Call this periodically."""
        self._unfinished.check_timeouts()
        self._unread_responses.check_timeouts()

        self._stream_limits.restore_idle_limits()
        had_late_calls = self.arrivals.take_late_flag()
        if not had_late_calls and self._backlog.load_ratio == 0.0:
            self._stream_limits.raise_limits()
        if self._stream_limits.is_any_reduced:
            self._network.use_batch_scheduling()
        else:
            self._network.use_default_scheduling()

    def _wrap_handler(self, path: str, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """Wrap a handler so that it receives its request lazily, as bytes, and decodes it itself.

        Every wrapper is registered as taking a stream of requests without a deserializer. gRPC then passes it an
        iterator of bytes, instead of waiting for the body and decoding it first. Only the unary methods of the
        service itself go through steps 3 and 4. The wrapper depends on the kind of method:

            respond_with_limit          a unary method of the service
            respond                     any other unary method, such as Health.Check
            respond_streaming           a stream of responses, which keeps its thread
            start_nonblocking_stream    a stream of responses without a thread, such as Health.Watch
            respond_bidi                a stream of requests, such as reflection
        """
        method = path.rpartition("/")[2]
        decode = handler.request_deserializer

        def receive_request(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            body = self.arrivals.wait(method, requests, context)  # step 2
            return self._decode_request(method, decode, body, context)

        def respond(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            response = handler.unary_unary(receive_request(requests, context), context)
            self._unread_responses.add(context)  # step 6
            return response

        def respond_with_limit(
            requests: ReceivedRequest | Iterator[bytes], context: grpc.ServicerContext
        ) -> Any:
            # The REQUEST_FIRST mark makes ReceiveFirstExecutor receive the body before it calls this function.
            # While that executor is backlogged, or without gRPC's private API, this thread waits for the body instead.
            if not isinstance(requests, ReceivedRequest):
                requests = self.arrivals.admit(self.arrivals.wait(method, requests, context))
            try:
                response = self._respond_with_limit(method, handler, requests, context)
            finally:
                self.arrivals.release(requests)
            self._unread_responses.add(context)  # step 6
            return response

        def respond_streaming(
            requests: Iterator[bytes], context: grpc.ServicerContext
        ) -> Iterator[Any]:
            request = receive_request(requests, context)
            self._threads.detach(self._threads.current_call)
            responses = handler.unary_stream(request, context)
            is_guarded = path.startswith(self._prefix)
            yield from self._until_revoked(responses, context) if is_guarded else responses

        def start_nonblocking_stream(
            requests: Iterator[bytes], context: grpc.ServicerContext, send: Callable[[Any], None]
        ) -> None:
            handler.unary_stream(receive_request(requests, context), context, send)

        def respond_bidi(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[Any]:
            # Reflection sends only a few requests, so the whole stream gets the timeout of one body.
            self._unfinished.add(context, self._threads.current_call)
            self._threads.detach(self._threads.current_call)
            try:
                messages = (
                    self._decode_request(method, decode, body, context) for body in requests
                )
                yield from handler.stream_stream(messages, context)
            finally:
                self._unfinished.remove(context)

        serialize = handler.response_serializer
        if handler.request_streaming:
            return grpc.stream_stream_rpc_method_handler(respond_bidi, None, serialize)
        if not handler.response_streaming:
            if path.startswith(self._prefix):
                setattr(respond_with_limit, REQUEST_FIRST, method)
                return grpc.stream_unary_rpc_method_handler(respond_with_limit, None, serialize)
            return grpc.stream_unary_rpc_method_handler(respond, None, serialize)
        if getattr(handler.unary_stream, "experimental_non_blocking", False):
            # For Health.Watch, gRPC passes `send`, and the call continues without a thread.
            start_nonblocking_stream.experimental_non_blocking = True  # type: ignore[attr-defined]
            return grpc.stream_stream_rpc_method_handler(start_nonblocking_stream, None, serialize)
        return grpc.stream_stream_rpc_method_handler(respond_streaming, None, serialize)

    def _until_revoked(
        self, responses: Iterator[Any], context: grpc.ServicerContext
    ) -> Iterator[Any]:
        """Yield a stream's responses for as long as its token stays valid."""
        token = bearer_token(context.invocation_metadata())
        for response in responses:
            if self._tokens is not None and not self._tokens.is_accepted(token):
                # Clients retry after this status, so one whose token was rotated resumes with the new token.
                context.abort(grpc.StatusCode.UNAVAILABLE, "the token of this stream was revoked")
            yield response

    def _rejection_handler(
        self, method: str, rejection: TokenRejection
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler that rejects a call for an invalid token or an exceeded rate limit."""

        def reject(_requests: Iterator[bytes], context: grpc.ServicerContext) -> NoReturn:
            if rejection.retry_after_s is None:
                self._reject(method, context, grpc.StatusCode.UNAUTHENTICATED, rejection.why)
            self._reject_with_retry_hint(method, context, rejection.why, rejection.retry_after_s)

        return grpc.stream_unary_rpc_method_handler(reject)

    def _respond_with_limit(
        self, method: str, handler: Any, request: ReceivedRequest, context: grpc.ServicerContext
    ) -> Any:
        """Wait until the concurrency limit allows the call, then run the handler and return its response."""
        self._backlog.record_deadline(context.time_remaining())
        if not request.has_room:  # step 3
            self._reject_with_retry_hint(
                method,
                context,
                "this server has reached its memory limit for in-flight requests; try again in a moment",
            )

        decode = handler.request_deserializer
        work = handler.unary_unary
        if hasattr(work, ASIDE):  # the mark of a slow handler, which needs no permit
            self._threads.detach(self._threads.current_call)
            return work(self._decode_request(method, decode, request.body, context), context)

        self._acquire_permit(method, context)  # step 4
        try:
            response = work(self._decode_request(method, decode, request.body, context), context)
        finally:
            self._permits.put(None)

        self._backlog.record_response()
        if self._stream_limits.is_any_reduced:
            self._stream_limits.record_response(
                context.peer(), widen=self._backlog.load_ratio < _CAUGHT_UP
            )
        return response

    def _acquire_permit(self, method: str, context: grpc.ServicerContext) -> None:
        """Take a permit, waiting until the call's deadline at most, or reject the call."""
        try:
            self._permits.get(block=False)
        except Empty:
            left_s = min(context.time_remaining(), threading.TIMEOUT_MAX)
            try:
                self._permits.get(timeout=left_s)
            except Empty:
                self._reject(
                    method,
                    context,
                    grpc.StatusCode.DEADLINE_EXCEEDED,
                    "the deadline passed while the request was queued; the request was not processed",
                )

    def _decode_request(
        self,
        method: str,
        decode: Callable[[bytes], Any] | None,
        body: bytes | None,
        context: grpc.ServicerContext,
    ) -> Any:
        """Decode a request body, or reject the call. This is step 5."""
        if body is None:
            self._reject(
                method, context, grpc.StatusCode.INVALID_ARGUMENT, "the call has no request message"
            )
        if decode is None:
            return body
        try:
            return decode(body)
        except DecodeError as error:
            # If `decode` is a message class's FromString, the class's descriptor helps to find the invalid field.
            kind = getattr(getattr(decode, "__self__", None), "DESCRIPTOR", None)
            where = None if kind is None else find_invalid_field(body, kind)
            why = f"the request cannot be decoded ({len(body)} bytes): {where or error}"
        self._undecodable.record(method, context.peer(), why)
        return self._reject(method, context, grpc.StatusCode.INVALID_ARGUMENT, why)

    def _reject_with_retry_hint(
        self, method: str, context: grpc.ServicerContext, why: str, wait_s: float = _RETRY_AFTER_S
    ) -> NoReturn:
        """Reject a call with a hint for when to retry."""
        context.set_trailing_metadata(retry_after_trailer(wait_s))
        self._reject(method, context, grpc.StatusCode.RESOURCE_EXHAUSTED, why)

    def _reject(
        self, method: str, context: grpc.ServicerContext, code: grpc.StatusCode, why: str
    ) -> NoReturn:
        self._on_rejected(method, code)
        context.abort(code, why)
        raise AssertionError("context.abort() did not raise")


class _DecodeErrorLog:
    """A rate-limited log of requests that could not be decoded."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._next_log_s = float("-inf")
        self._count = 0

    def record(self, method: str, peer: str, why: str) -> None:
        now_s = self._clock.monotonic_s()
        with self._lock:
            self._count += 1
            if now_s < self._next_log_s:
                return
            count = self._count
            self._count = 0
            self._next_log_s = now_s + _LOG_EVERY_S
        logger.warning(
            "rejected %d undecodable request(s) since the last warning; the latest was %s from %s: %s",
            count,
            method,
            peer,
            why,
        )
