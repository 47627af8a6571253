"""All that servers use of gRPC's private parts, and whether this gRPC still has them.

gRPC gives a call a thread, which then waits for the request: two more switches between threads for each call than it
needs, up to a tenth of its time, and a thread for each client that holds its request back. It refuses a call in such a
thread as well. It has no public way to do better, so servers ask for requests as gRPC's own threads do, and have a loop
of their own over its events.

A release may change any of that. So the first server of a process has a few calls made through it (are_as_known). If
they do not end as they should, servers leave calls to gRPC's public way, and the log says so.
"""

from __future__ import annotations

import logging
import threading
import time
from functools import cache, partial
from importlib import import_module
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Protocol, cast

import grpc

from trilith.base.rpc.call_threads import CallThreads, Job

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)

# How long a call of the trial may take, which needs a millisecond: a busy machine is no other gRPC.
_PATIENCE_S = 5.0
# How long the loop waits for an event before it looks whether its server is still wanted, and how many events it takes at
# most while work waits.
_POLL_S, _MOST_EVENTS = 1.0, 64
_SERVICE = "trilith.Trial"


def _imported(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        return None  # the trial says so


_server, _cygrpc = _imported("grpc._server"), _imported("grpc._cython.cygrpc")
# The trial's client. Here, so that processes that are forked have it in common.
_imported("grpc._channel")


class NewCall:
    """A call that gRPC gives to its pool of threads. For the thread that does so.

    behavior: the function of the call's handler.
    """

    __slots__ = ("_args", "_event", "_run", "_state", "behavior")

    def __init__(self, run: Callable[..., Any], args: tuple[Any, ...]) -> None:
        """As the pool's submit() is given it."""
        self._run, self._args = run, args
        _, self._event, self._state, self.behavior, *_ = args

    @property
    def left_s(self) -> float:
        """How long its caller still waits; inf: for ever."""
        left_s: float = self._event.call_details.deadline - time.time()
        return left_s

    @property
    def peer(self) -> str:
        """Its connection; empty where that has gone."""
        peer: str = self._event.call.peer().decode()
        return peer

    @property
    def place(self) -> object:
        """Its place among the streams of its connection, which is taken for as long as anybody has this."""
        return self._event.call

    def cancel(self) -> None:
        """End it with CANCELLED. At any time, for any thread."""
        self._event.call.cancel()

    def refuse(self, why: bytes) -> None:
        """End it with RESOURCE_EXHAUSTED. Only within submit(), where gRPC holds the lock of its state.

        In this thread, as any other would have to wait for the interpreter's lock.
        """
        code = _cygrpc.StatusCode.resource_exhausted
        _server._abort(self._state, self._event.call, code, why)  # noqa: SLF001

    def receive(self, arrived: Callable[..., None], failed: Callable[[Exception], None]) -> None:
        """Have gRPC take its request in, and call arrived(body, is_cancelled=...) then. Only within submit().

        failed: is told of an error, which would end the thread in which gRPC takes in all calls.
        """
        state, token = self._state, _server._RECEIVE_MESSAGE_TOKEN  # noqa: SLF001

        def taken(done: Any) -> tuple[Any, Any]:
            finished, callbacks = None, ()
            try:
                body = done.batch_operations[0].message()
                with state.condition:
                    finished, callbacks = _server._possibly_finish_call(state, token)  # noqa: SLF001
                    is_cancelled = state.client is _server._CANCELLED  # noqa: SLF001
                arrived(body, is_cancelled=is_cancelled)
            except Exception as error:  # noqa: BLE001  # whoever is told sees to it
                failed(error)
            return finished, callbacks

        self._event.call.start_server_batch((_cygrpc.ReceiveMessageOperation(0),), taken)
        state.due.add(token)

    def with_request(self, request: object) -> Callable[[], Any]:
        """What answers the call, in any thread, once its handler's request is there."""
        work, event, state, behavior, _, *rest = self._args
        return partial(self._run, work, event, state, behavior, lambda: request, *rest)


class Between(Protocol):
    """Work for the thread that takes calls in."""

    def __len__(self) -> int:
        """How much there is."""
        ...

    def answer_one(self) -> None:
        """Do some of it. Raises nothing."""
        ...


def start(server: grpc.Server, between: Between) -> None:
    """As server.start(); its thread does that work whenever no event waits."""
    state = cast("Any", server)._state  # noqa: SLF001
    with state.lock:
        state.server.start()
        state.stage = _server._ServerStage.STARTED  # noqa: SLF001
        for method in state.registered_method_handlers:
            _server._request_registered_call(state, method)  # noqa: SLF001
        _server._request_call(state)  # noqa: SLF001
    # Looked up here, where the trial sees that they are missing.
    steps = _server._process_event_and_continue, _server._begin_shutdown_once  # noqa: SLF001
    arguments = state, between, _cygrpc.CompletionType.queue_timeout, *steps
    threading.Thread(target=_serve, args=arguments, name="calls", daemon=True).start()


def _serve(
    state: Any,
    between: Between,
    no_event: int,
    process: Callable[[Any, Any], bool],
    shut_down: Callable[[Any], None],
) -> None:
    """The loop of a server, until it has stopped."""
    events = 0
    while True:
        # Not the present time: gRPC would wait for the next millisecond.
        event = state.completion_queue.poll(0.0 if between else time.time() + _POLL_S)
        if state.server_deallocated:
            shut_down(state)
        is_idle = event.completion_type == no_event
        if not is_idle and not process(state, event):
            return
        del event  # it holds its call, which a server that stops waits for
        events = events + 1 if between else 0
        if between and (is_idle or events > _MOST_EVENTS):
            between.answer_one()
            events = 0


@cache
def are_as_known() -> bool:
    """Whether NewCall and start() do what they say with the gRPC of this process: tried once, in a few milliseconds."""
    why = _fault()
    if why is None:
        return True
    logger.warning(
        "grpcio %s does not work as this version of Trilith knows it (%s), so servers of this process use its public way alone: "
        "a call costs up to a third more, and of more calls than they can answer, a quarter fewer are answered in time. "
        "Install grpcio 1.76 to 1.86, or a newer Trilith",
        grpc.__version__,
        why,
    )
    return False


def _fault() -> str | None:
    """What goes wrong with calls to a server on loopback that uses all of NewCall; None: nothing."""
    if _server is None or _cygrpc is None:
        return "its modules have moved"
    threads = CallThreads(1, 1, "trial")
    pool: Any = _Trial(threads)
    try:
        server = grpc.server(pool, options=[("grpc.so_reuseport", 0)])
        server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(_SERVICE, {"Echo": _ECHO, "Refuse": _REFUSE}),)
        )
        port = server.add_insecure_port("127.0.0.1:0")
        start(server, pool)
        try:
            pool.ask(f"127.0.0.1:{port}")
        except Exception:
            # Beside all else: it waits for a lock that gRPC's thread may never give back.
            threading.Thread(target=server.stop, args=(0,), daemon=True).start()
            raise
        return None if server.stop(0).wait(_PATIENCE_S) else "a call does not end"
    except Empty:
        return "a call is not answered"
    except Exception as error:  # noqa: BLE001  # it may be any, and the log says which
        return f"{type(error).__name__}: {error}"
    finally:
        threads.shutdown()


_ECHO: grpc.RpcMethodHandler[Any, Any] = grpc.stream_unary_rpc_method_handler(
    lambda request, _context: request
)
_REFUSE: grpc.RpcMethodHandler[Any, Any] = grpc.stream_unary_rpc_method_handler(
    lambda _request, _context: b"not refused"
)
_ENDS = {
    "Echo": (grpc.StatusCode.OK, b"a request"),
    "Refuse": (grpc.StatusCode.RESOURCE_EXHAUSTED, b"a refusal"),
}


class _Trial:
    """A pool for gRPC, and a client. What becomes of a call is put into a queue: its future, or an error."""

    def __init__(self, threads: CallThreads) -> None:
        self._threads = threads
        self._found = SimpleQueue[object]()
        self._arrived: list[Job] = []

    def __len__(self) -> int:
        return len(self._arrived)

    def answer_one(self) -> None:
        self._threads.begin(self._arrived.pop())

    def submit(self, run: Callable[..., Any], /, *args: Any) -> object:
        """As Arrivals does it."""
        job = self._threads.new_job()

        def arrived(body: bytes, *, is_cancelled: bool) -> None:
            job.work = None if is_cancelled else call.with_request(body)
            self._arrived.append(job)

        try:
            call = NewCall(run, args)
            if call.behavior is _REFUSE.stream_unary and call.left_s > 0 and call.peer:
                call.refuse(_ENDS["Refuse"][1])
                return None
            call.receive(arrived, self._found.put)
        except Exception as error:  # noqa: BLE001  # it would end gRPC's thread
            self._found.put(error)
        return job

    def ask(self, target: str) -> None:
        """Make calls. Raises Empty for one that does not end, ValueError for a wrong end, or what went wrong."""
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(target, options) as channel:
            # Another one after each: the thread that takes calls in must have outlived it.
            for method in ("Echo", "Refuse", "Echo"):
                call: Any = channel.unary_unary(f"/{_SERVICE}/{method}")
                future = call.future(_ENDS["Echo"][1])
                future.add_done_callback(self._found.put)
                found = self._found.get(timeout=_PATIENCE_S)
                if isinstance(found, Exception) and found is not future:
                    raise found
                is_answered = future.code() is grpc.StatusCode.OK
                end = future.code(), future.result() if is_answered else future.details().encode()
                if end != _ENDS[method]:
                    raise ValueError(f"{method} ends with {end}")
