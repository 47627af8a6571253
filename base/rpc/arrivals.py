"""How requests arrive: a call gets a thread when its request is whole (see base.rpc.grpc_private).

Not while many calls wait. Threads that wait for requests leave the interpreter's lock to the thread in which gRPC
takes calls in. Kept from it, that one takes them in so late that none is answered in time, and nobody sees how many
they are.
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

    from trilith.base.rpc.backlog import Backlog
    from trilith.base.rpc.brief_calls import BriefCalls
    from trilith.base.rpc.call_threads import CallThreads, Job
    from trilith.base.rpc.slow_clients import UnfinishedCalls
    from trilith.base.rpc.stream_window import StreamWindows

logger = logging.getLogger(__name__)

# The attribute of a handler whose calls get a thread with their request. Its value is the name of the method.
REQUEST_FIRST = "request_first"
_BEHIND = "this server has more to do than it can in time; ask another one, or send less"
# gRPC's limit of calls does not count those that were slow to arrive, so they have no room where so many others wait.
_MOST_WAITING = 64
# So many calls that wait are a queue, and for so long after.
_QUEUE, _QUEUE_S = 4, 1.0


def _refuse(_requests: Iterator[bytes], context: grpc.ServicerContext) -> NoReturn:
    context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, _BEHIND)
    raise AssertionError("abort raises")


# What an interceptor gives gRPC for a call that is to be refused, because the server is behind.
REFUSAL: grpc.RpcMethodHandler[Any, Any] = grpc.stream_unary_rpc_method_handler(_refuse)


def refusal_aside() -> grpc.RpcMethodHandler[Any, Any]:
    """A REFUSAL for servers without Arrivals. It has a thread of its own, or it would wait behind all that made them late."""
    refuse: Any = partial(_refuse)
    refuse.experimental_thread_pool = ThreadPoolExecutor(1, "refusals")
    return grpc.stream_unary_rpc_method_handler(refuse)


class Arrived(NamedTuple):
    """The request of a call. has_room: among those of all calls under way. body: None: there is no room, or no request."""

    body: bytes | None
    has_room: bool


class Arrivals:
    """What gRPC is given for a pool of threads. For any thread."""

    def __init__(
        self,
        threads: CallThreads,
        unfinished: UnfinishedCalls,
        max_bytes: int,
        refused: Callable[[str, grpc.StatusCode], None],
        backlog: Backlog,
        windows: StreamWindows,
        brief: BriefCalls,
        *,
        bounds_wait: bool,
    ) -> None:
        """max_bytes: of the requests of all calls under way. refused, bounds_wait: see Intake."""
        self._threads = threads
        self._unfinished = unfinished
        self._refused = refused
        self._backlog = backlog
        self._windows = windows
        self._brief = brief
        self._bounds_wait = bounds_wait
        self._lock = threading.Lock()
        self._bytes_left = max_bytes
        self._queue_until_s = 0.0  # gRPC's own thread alone has to do with it
        self._was_late = False

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Job | None:
        """Run a call; with its request, where its handler asks for that. None: it was refused."""
        call = NewCall(fn, args)
        method = getattr(call.behavior, REQUEST_FIRST, None)
        if call.behavior is REFUSAL.stream_unary or self._is_too_late(method, call):
            call.refuse(_BEHIND.encode())
            if self._windows.may_narrow:
                self._windows.narrow(call.place, call.peer)
            return None
        if method is None or self._has_queue():
            return self._threads.submit(fn, *args, **kwargs)
        job = self._threads.new_job()

        def arrived(body: bytes | None, *, is_cancelled: bool) -> None:
            if not self._unfinished.remove(call):
                self._refused(method, grpc.StatusCode.CANCELLED)
            if is_cancelled:
                self._was_late = True
                self._threads.detach(job)
                return
            job.work = call.with_request(self.admit(body, was_slow=not job.is_counted))
            self._brief.begin(job, method, len(body or b""))

        self._unfinished.add(call, job)
        call.receive(arrived, _log)
        return job

    def _is_too_late(self, method: str | None, call: NewCall) -> bool:
        """Whether the caller of such a call will surely have gone before it is answered."""
        if method is None or not self._bounds_wait:
            return False
        # Its turn comes in wait_s or so. Callers that are refused though they had time ask again, and make it worse.
        if call.left_s > self._backlog.wait_s / 2:
            return False
        self._was_late = True
        self._refused(method, grpc.StatusCode.RESOURCE_EXHAUSTED)
        return True

    def _has_queue(self) -> bool:
        """Whether many calls wait for a thread, or did just now."""
        now_s = time.monotonic()
        if self._threads.waiting > _QUEUE:
            self._queue_until_s = now_s + _QUEUE_S
        return now_s < self._queue_until_s

    def were_late(self) -> bool:
        """Whether, since the last time, a call was taken in after its caller had gone, or too late to answer it."""
        was_late, self._was_late = self._was_late, False
        return was_late

    def wait(
        self, method: str, requests: Iterator[bytes], context: grpc.ServicerContext
    ) -> bytes | None:
        """The request of the call that runs in this thread. gRPC raises here when the call is ended meanwhile."""
        self._unfinished.add(context, self._threads.current)
        try:
            return next(requests, None)
        finally:
            if not self._unfinished.remove(context):
                self._refused(method, grpc.StatusCode.CANCELLED)

    def admit(self, body: bytes | None, *, was_slow: bool = False) -> Arrived:
        """Find room for a request. was_slow: whether gRPC counts its call no longer."""
        size = len(body or b"")
        if was_slow and self._threads.waiting > _MOST_WAITING:
            return Arrived(None, has_room=False)
        with self._lock:
            if size > self._bytes_left:
                return Arrived(None, has_room=False)
            self._bytes_left -= size
        return Arrived(body, has_room=True)

    def leave(self, request: Arrived) -> None:
        """The call of a request is over."""
        if request.has_room:
            with self._lock:
                self._bytes_left += len(request.body or b"")


def _log(error: Exception) -> None:
    logger.error("a call could not begin", exc_info=error)
