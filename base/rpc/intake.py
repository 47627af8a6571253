"""How a call gets from the network to a handler, so that nothing a client sends or withholds stops the others.

A call passes these steps, whose numbers mark the code:

0. If those that wait would keep it waiting for too long, or for longer than its caller waits, it is refused at once; and
   if that goes on, HTTP/2 refuses the next ones of its connection (base.rpc.stream_window).
1. Its token is looked up, if the service has any, and how often it was said, before anything of its body is read.
2. Its body arrives, whole, within a deadline; where many are awaited, the deadline is short. If it takes more than a
   moment, the call is detached from the places of the others (base.rpc.arrivals).
3. Its body finds room among those of all calls under way, or it is refused.
4. It waits for a thread, and for its turn: `turns` calls run at once, and beside them those that take long. A brief
   one needs no thread (base.rpc.brief_calls).
5. Its body is decoded.
6. Its answer is taken within half a minute, or the call ends.

gRPC alone goes 4, 2, 5, 1: calls without a body take every turn, and what cannot be decoded costs a traceback and 19 kB
that are never freed.
"""

from __future__ import annotations

import logging
import threading
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, NoReturn

import grpc
from google.protobuf.message import DecodeError

from trilith.base.rpc.arrivals import REFUSAL, REQUEST_FIRST, Arrivals, Arrived, refusal_aside
from trilith.base.rpc.backlog import Backlog
from trilith.base.rpc.brief_calls import BriefCalls
from trilith.base.rpc.call_threads import ASIDE, PublicPool
from trilith.base.rpc.grpc_private import are_as_known, start
from trilith.base.rpc.metadata import retry_hint, said_token
from trilith.base.rpc.slow_clients import UnfinishedCalls, UntakenAnswers
from trilith.base.rpc.stream_window import NetworkThreads, StreamWindows
from trilith.base.rpc.undecodable import broken_field

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.base.rpc.call_threads import CallThreads
    from trilith.base.rpc.tokens import Refusal, Tokens

    Refused = Callable[[str, grpc.StatusCode], None]

logger = logging.getLogger(__name__)

# When a call is to be sent again that found no room.
_ROOM_S = 0.05
# The share of the longest backlog at which the server has caught up so far that connections may have more streams.
_CAUGHT_UP = 0.5
# How often the log says that requests could not be decoded.
_LOG_EVERY_S = 10.0


class Intake(grpc.ServerInterceptor):
    """Takes the calls of one server in. For any thread.

    pool: what gRPC is to be given for its pool of threads.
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
        refused: Refused | None = None,
        never_waits: Callable[[str], bool] = lambda _method: False,
    ) -> None:
        """service: whose calls need a token, room and a turn; health and reflection need none. threads: in which
        the calls run. max_streams: of a connection, as gRPC is told. bounds_wait: refuse calls that would wait too
        long for a turn (see Backlog). refused: is told of each call that ends here, with its method and status.
        never_waits: see BriefCalls.
        """
        self._prefix = f"/{service}/"
        self._tokens = tokens
        self._threads = threads
        brief = self._brief = BriefCalls(threads, clock, never_waits)
        self._backlog = Backlog(clock, lambda: threads.waiting + len(brief))
        self._bounds_wait = bounds_wait
        self._windows = StreamWindows(max_streams, clock)
        self._network = NetworkThreads()
        # A semaphore in C: threading's take as long as a tenth of a small call.
        self._turns = SimpleQueue[None]()
        for _ in range(turns):
            self._turns.put(None)
        self._refused = refused or (lambda _method, _code: None)
        self._undecodable = _UndecodableLog(clock)
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self._unfinished = UnfinishedCalls(clock, threads)
        self._untaken = UntakenAnswers(clock)
        self.arrivals = Arrivals(
            threads,
            self._unfinished,
            max_bytes,
            self._refused,
            self._backlog,
            self._windows,
            brief,
            bounds_wait=bounds_wait,
        )
        is_known = are_as_known()
        self.pool: Any = self.arrivals if is_known else PublicPool(threads)
        self._refusal = REFUSAL if is_known else refusal_aside()

    def start(self, server: grpc.Server) -> None:
        """Start the server that was given the pool."""
        if self.pool is self.arrivals:
            start(server, self._brief)
        else:
            server.start()

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], grpc.RpcMethodHandler[Any, Any] | None],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """The handler of a method, behind the steps above. gRPC asks for it at each call."""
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
            self._refused(method.rpartition("/")[2], grpc.StatusCode.RESOURCE_EXHAUSTED)
            return self._refusal
        if self._tokens is None:
            return handler
        refusal = self._tokens.refusal(said_token(handler_call_details.invocation_metadata))  # 1
        return handler if refusal is None else self._turn_away(method, refusal)

    def look(self) -> None:
        """See to calls that wait for their clients, and to connections that need not be narrow. Called now and then."""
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
        """A handler that is given the body as bytes, when it asks for it."""
        method = path.rpartition("/")[2]
        decode = handler.request_deserializer

        def request_of(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            body = self.arrivals.wait(method, requests, context)  # 2
            return self._decoded(method, decode, body, context)

        def answer(requests: Iterator[bytes], context: grpc.ServicerContext) -> Any:
            found = handler.unary_unary(request_of(requests, context), context)
            self._untaken.add(context)  # 6
            return found

        def answer_in_turn(
            requests: Arrived | Iterator[bytes], context: grpc.ServicerContext
        ) -> Any:
            if not isinstance(requests, Arrived):
                requests = self.arrivals.admit(self.arrivals.wait(method, requests, context))
            try:
                found = self._answer_in_turn(method, handler, requests, context)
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
            # Reflection. It is never more than a few questions, so all of it has the time of one body.
            self._unfinished.add(context, self._threads.current)
            self._threads.detach(self._threads.current)
            try:
                each = (self._decoded(method, decode, body, context) for body in requests)
                yield from handler.stream_stream(each, context)
            finally:
                self._unfinished.remove(context)

        serialize = handler.response_serializer
        if handler.request_streaming:
            return grpc.stream_stream_rpc_method_handler(converse, None, serialize)
        if not handler.response_streaming:
            if path.startswith(self._prefix):
                setattr(answer_in_turn, REQUEST_FIRST, method)
                return grpc.stream_unary_rpc_method_handler(answer_in_turn, None, serialize)
            return grpc.stream_unary_rpc_method_handler(answer, None, serialize)
        if getattr(handler.unary_stream, "experimental_non_blocking", False):
            # Health.Watch: gRPC passes `send`, and the call goes on without a thread.
            begin.experimental_non_blocking = True  # type: ignore[attr-defined]
            return grpc.stream_stream_rpc_method_handler(begin, None, serialize)
        return grpc.stream_stream_rpc_method_handler(stream, None, serialize)

    def _turn_away(self, method: str, refusal: Refusal) -> grpc.RpcMethodHandler[Any, Any]:
        """The handler of a call whose caller says no token, or says it too often."""

        def refuse(_requests: Iterator[bytes], context: grpc.ServicerContext) -> NoReturn:
            if refusal.retry_after_s is None:
                self._refuse(method, context, grpc.StatusCode.UNAUTHENTICATED, refusal.why)
            self._refuse_for_now(method, context, refusal.why, refusal.retry_after_s)

        return grpc.stream_unary_rpc_method_handler(refuse)

    def _answer_in_turn(
        self, method: str, handler: Any, request: Arrived, context: grpc.ServicerContext
    ) -> Any:
        """What a handler answers, once it is the turn of its call."""
        self._backlog.asked(context.time_remaining())
        if not request.has_room:  # 3
            self._refuse_for_now(
                method,
                context,
                "the requests under way have as many bytes as this server takes; try again in a moment",
            )
        decode, work = handler.request_deserializer, handler.unary_unary
        if hasattr(work, ASIDE):
            self._threads.detach(self._threads.current)
            return work(self._decoded(method, decode, request.body, context), context)
        self._await_turn(method, context)  # 4
        try:
            answer = work(self._decoded(method, decode, request.body, context), context)
        finally:
            self._turns.put(None)
        self._backlog.answered()
        if self._windows.are_narrow:
            self._windows.answered(context.peer(), widen=self._backlog.fullness < _CAUGHT_UP)
        return answer

    def _await_turn(self, method: str, context: grpc.ServicerContext) -> None:
        try:
            self._turns.get(block=False)
        except Empty:
            left_s = min(context.time_remaining(), threading.TIMEOUT_MAX)
            try:
                self._turns.get(timeout=left_s)
            except Empty:
                self._refuse(
                    method,
                    context,
                    grpc.StatusCode.DEADLINE_EXCEEDED,
                    "the deadline passed before the call began; nothing was done",
                )

    def _decoded(
        self,
        method: str,
        decode: Callable[[bytes], Any] | None,
        body: bytes | None,
        context: grpc.ServicerContext,
    ) -> Any:
        """The request that a body holds."""  # 5
        if body is None:
            self._refuse(
                method, context, grpc.StatusCode.INVALID_ARGUMENT, "the call has no request"
            )
        if decode is None:
            return body
        try:
            return decode(body)
        except DecodeError as error:
            kind = getattr(getattr(decode, "__self__", None), "DESCRIPTOR", None)
            where = None if kind is None else broken_field(body, kind)
            why = f"the request cannot be decoded ({len(body)} bytes): {where or error}"
        self._undecodable.note(method, context.peer(), why)
        return self._refuse(method, context, grpc.StatusCode.INVALID_ARGUMENT, why)

    def _refuse_for_now(
        self, method: str, context: grpc.ServicerContext, why: str, wait_s: float = _ROOM_S
    ) -> NoReturn:
        """Refuse a call that may be sent again, and say when."""
        context.set_trailing_metadata(retry_hint(wait_s))
        self._refuse(method, context, grpc.StatusCode.RESOURCE_EXHAUSTED, why)

    def _refuse(
        self, method: str, context: grpc.ServicerContext, code: grpc.StatusCode, why: str
    ) -> NoReturn:
        self._refused(method, code)
        context.abort(code, why)
        raise AssertionError("abort raises")


class _UndecodableLog:
    """Says in the log that requests cannot be decoded: at once, and then how many there were since."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._next_s = float("-inf")
        self._count = 0

    def note(self, method: str, peer: str, why: str) -> None:
        now_s = self._clock.monotonic_s()
        with self._lock:
            self._count += 1
            if now_s < self._next_s:
                return
            count, self._count = self._count, 0
            self._next_s = now_s + _LOG_EVERY_S
        logger.warning(
            "%d requests refused since the last such line; the last, %s from %s: %s",
            count,
            method,
            peer,
            why,
        )
