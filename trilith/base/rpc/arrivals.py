"""Assign a thread to a gRPC call only after its request has fully arrived (see base.rpc.grpc_private).

While many calls are queued, each call gets a thread first, as in plain gRPC. A thread that waits for its
request releases the GIL, which lets gRPC's accepting thread keep up with new calls.
"""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import grpc

from trilith.base.rpc.grpc_private import NewCall

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.rpc.backlog import BacklogEstimator
    from trilith.base.rpc.call_threads import CallThreadPool, ScheduledCall
    from trilith.base.rpc.slow_clients import UnfinishedCalls
    from trilith.base.rpc.stream_window import StreamLimits

logger = logging.getLogger(__name__)

# A handler attribute, set to the method name, that defers the thread until the request has arrived.
REQUEST_FIRST = "request_first"
_OVERLOADED = "this server is overloaded; try another server, or reduce the request rate"
# gRPC's call limit does not count calls that arrived slowly, so they are rejected beyond this queue length.
_MOST_WAITING = 64
# The server is backlogged while more than _QUEUE calls wait for a thread, and for _QUEUE_S seconds afterward.
_QUEUE = 4
_QUEUE_S = 1.0


def _abort_overloaded(_requests: Iterator[bytes], context: grpc.ServicerContext) -> NoReturn:
    context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, _OVERLOADED)
    raise AssertionError("context.abort() did not raise")


# The handler that an interceptor returns to reject a call when the server is overloaded.
REJECTION: grpc.RpcMethodHandler[Any, Any] = grpc.stream_unary_rpc_method_handler(_abort_overloaded)


def overload_rejection_handler() -> grpc.RpcMethodHandler[Any, Any]:
    """Return a handler that rejects calls under overload. It runs in its own thread to bypass the queue."""
    reject: Any = partial(_abort_overloaded)
    reject.experimental_thread_pool = ThreadPoolExecutor(1, "refusals")
    return grpc.stream_unary_rpc_method_handler(reject)


class ReceivedRequest(NamedTuple):
    """A received gRPC request.

    body: None if the call sent no request, or if `has_room` is False.
    has_room: Whether the request was admitted, and its size reserved in the memory budget.
    """

    body: bytes | None
    has_room: bool


class ReceiveFirstExecutor:
    """A thread-safe executor for gRPC that starts a call only once its request has arrived.

    gRPC's own thread calls submit(). The handler of a deferred call then gets a ReceivedRequest. The handler of a call
    that got its thread first builds one with admit(wait(...)). Both must pass it to release() at the end.
    """

    def __init__(
        self,
        threads: CallThreadPool,
        unfinished: UnfinishedCalls,
        max_bytes: int,
        rejected: Callable[[str, grpc.StatusCode], None],
        backlog: BacklogEstimator,
        windows: StreamLimits,
        *,
        bounds_wait: bool,
    ) -> None:
        """Limit the total size of in-flight requests to max_bytes. See AdmissionInterceptor for the other arguments."""
        self._threads = threads
        self._unfinished = unfinished
        self._rejected = rejected
        self._backlog = backlog
        self._stream_limits = windows
        self._bounds_wait = bounds_wait
        self._lock = threading.Lock()
        self._bytes_left = max_bytes  # the lock protects only this
        self._backlogged_until_s = 0.0  # used only by gRPC's own thread
        # gRPC's thread sets this, and take_late_flag() clears it. It is only a hint of overload, so it has no lock.
        self._was_late = False

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> ScheduledCall | None:
        """Schedule a gRPC call, or reject it and return None if the server is overloaded."""
        call = NewCall(fn, args)
        # `method` is None for a handler that does not defer its thread.
        method = getattr(call.behavior, REQUEST_FIRST, None)
        if call.behavior is REJECTION.stream_unary or self._will_miss_deadline(method, call):
            call.reject(_OVERLOADED.encode())
            if self._stream_limits.can_reduce_limit:
                self._stream_limits.reduce_limit(call.raw_call, call.peer)
            return None

        if method is None or self._is_backlogged():
            return self._threads.submit(fn, *args, **kwargs)
        job = self._threads.create_call()

        def on_request_received(body: bytes | None, *, is_cancelled: bool) -> None:
            # `_unfinished` tracks the calls whose requests are still arriving. remove() returns False if it has
            # canceled the call.
            if not self._unfinished.remove(call):
                self._rejected(method, grpc.StatusCode.CANCELLED)
            if is_cancelled:
                self._was_late = True
                self._threads.detach(job)
                return
            # A call that is no longer counted was detached from the limits, because its client was slow.
            job.work = call.with_request(self.admit(body, was_slow=not job.is_counted))
            self._threads.schedule(job)

        self._unfinished.add(call, job)
        call.receive(on_request_received, _log_start_failure)
        return job

    def _will_miss_deadline(self, method: str | None, call: NewCall) -> bool:
        """Return whether the call's deadline will certainly pass before it gets a response. If so, count its rejection."""
        if method is None or not self._bounds_wait:
            return False
        # The call would start in about wait_s. It is rejected only if it has at most half of that time, because
        # needless rejections cause retries.
        if call.remaining_s > self._backlog.wait_s / 2:
            return False
        self._was_late = True
        self._rejected(method, grpc.StatusCode.RESOURCE_EXHAUSTED)
        return True

    def _is_backlogged(self) -> bool:
        """Return whether many calls are waiting for a thread, or recently were."""
        now_s = time.monotonic()
        if self._threads.waiting_count > _QUEUE:
            self._backlogged_until_s = now_s + _QUEUE_S
        return now_s < self._backlogged_until_s

    def take_late_flag(self) -> bool:
        """Return whether any call has arrived too late to meet its deadline since the previous check."""
        was_late = self._was_late
        self._was_late = False
        return was_late

    def wait(
        self, method: str, requests: Iterator[bytes], context: grpc.ServicerContext
    ) -> bytes | None:
        """Wait for the request of this thread's call. gRPC raises here if the call is canceled."""
        self._unfinished.add(context, self._threads.current_call)
        try:
            return next(requests, None)
        finally:
            if not self._unfinished.remove(context):
                self._rejected(method, grpc.StatusCode.CANCELLED)

    def admit(self, body: bytes | None, *, was_slow: bool = False) -> ReceivedRequest:
        """Reserve memory for a request body. A body that arrived slowly is rejected if the queue is long."""
        size = len(body or b"")
        if was_slow and self._threads.waiting_count > _MOST_WAITING:
            return ReceivedRequest(None, has_room=False)
        with self._lock:
            if size > self._bytes_left:
                return ReceivedRequest(None, has_room=False)
            self._bytes_left -= size
        return ReceivedRequest(body, has_room=True)

    def release(self, request: ReceivedRequest) -> None:
        """Release a finished request's memory reservation."""
        if request.has_room:
            with self._lock:
                self._bytes_left += len(request.body or b"")


def _log_start_failure(error: Exception) -> None:
    logger.error("failed to start a gRPC call", exc_info=error)
