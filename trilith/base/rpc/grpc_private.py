"""All uses of gRPC's private API, and a self-test that checks whether that API still works.

By default, gRPC gives each call a thread that then waits for the request, and a rejection needs a thread too. The
public API offers no alternative, so servers receive requests and reject calls themselves. This gains under a tenth at
normal load, but an overloaded server responds in time several times as often
(docs/design/rpc.md#the-gain-of-the-private-api).

Any grpcio release may break this, so each process first makes a few test calls (private_api_works). If
they fail, it logs a warning and falls back to the public API.
"""

from __future__ import annotations

import logging
import threading
import time
from functools import cache, partial
from importlib import import_module
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.rpc.call_threads import CallThreadPool

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)

# The timeout of a self-test call. It needs a millisecond, but a busy machine must not fail the test.
_TIMEOUT_S = 5.0
_SERVICE = "trilith.Trial"


def _try_import(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        return None  # the self-test reports this


_server = _try_import("grpc._server")
_cygrpc = _try_import("grpc._cython.cygrpc")


class NewCall:
    """A call that gRPC has just submitted to its thread pool. Use it in the submitting thread.

    behavior: The call's handler function.
    """

    __slots__ = ("_args", "_event", "_run", "_state", "behavior")

    def __init__(self, run: Callable[..., Any], args: tuple[Any, ...]) -> None:
        """Wrap the arguments that gRPC passed to the pool's submit()."""
        self._run = run  # gRPC calls submit(run, *args), and expects the pool to call run(*args)
        self._args = args
        # gRPC passes its worker function, the call's event and state, the handler, a function that returns the
        # request, and further arguments. with_request() replaces the fifth.
        _, self._event, self._state, self.behavior, *_ = args

    @property
    def remaining_s(self) -> float:
        """The seconds until the call's deadline, or inf if it has none."""
        left_s: float = self._event.call_details.deadline - time.time()
        return left_s

    @property
    def peer(self) -> str:
        """The client's address, or "" if the connection has closed."""
        peer: str = self._event.call.peer().decode()
        return peer

    @property
    def raw_call(self) -> object:
        """gRPC's internal call object. Holding a reference to it keeps one HTTP/2 stream slot in use."""
        return self._event.call

    def cancel(self) -> None:
        """End the call with CANCELLED. Any thread may call this at any time."""
        self._event.call.cancel()

    def reject(self, why: bytes) -> None:
        """End the call with RESOURCE_EXHAUSTED, without the cost of switching threads.

        Call this only inside submit(), where gRPC holds the call's lock.
        """
        code = _cygrpc.StatusCode.resource_exhausted
        _server._abort(self._state, self._event.call, code, why)  # noqa: SLF001

    def receive(self, arrived: Callable[..., None], failed: Callable[[Exception], None]) -> None:
        """Receive the request, then call arrived(body, is_cancelled=...). Call this only inside submit().

        failed: Receives any exception, which would otherwise kill gRPC's accepting thread.
        """
        # `state.due` holds a token for each pending operation. _possibly_finish_call() removes the token, and gRPC
        # expects its result from on_message(). The call's lock is held here, so the token is added before that can
        # happen.
        state, token = self._state, _server._RECEIVE_MESSAGE_TOKEN  # noqa: SLF001

        def on_message(done: Any) -> tuple[Any, Any]:
            finished = None
            callbacks = ()
            try:
                body = done.batch_operations[0].message()
                with state.condition:
                    finished, callbacks = _server._possibly_finish_call(state, token)  # noqa: SLF001
                    is_cancelled = state.client is _server._CANCELLED  # noqa: SLF001
                arrived(body, is_cancelled=is_cancelled)
            except Exception as error:  # noqa: BLE001  # the callback handles it
                failed(error)
            return finished, callbacks

        self._event.call.start_server_batch((_cygrpc.ReceiveMessageOperation(0),), on_message)
        state.due.add(token)

    def with_request(self, request: object) -> Callable[[], Any]:
        """Return a function that runs the handler with the given request, in any thread."""
        work, event, state, behavior, _, *rest = self._args
        return partial(self._run, work, event, state, behavior, lambda: request, *rest)


@cache
def private_api_works() -> bool:
    """Return whether this module works with the installed grpcio. A quick self-test runs once."""
    why = _run_self_test()
    if why is None:
        return True
    logger.warning(
        "grpcio %s is not fully compatible with this version of Trilith (%s), so servers fall back to "
        "its public API. Under overload, far fewer calls then finish in "
        "time. Install grpcio 1.86, or a newer Trilith",
        grpc.__version__,
        why,
    )
    return False


def _run_self_test() -> str | None:
    """Run test calls against a loopback server, and describe the failure, or return None."""
    if _server is None or _cygrpc is None:
        return "its private modules have moved"
    threads = CallThreadPool(threads=1, most=1, name="trial")
    pool: Any = _SelfTest(threads)
    try:
        server = grpc.server(pool, options=[("grpc.so_reuseport", 0)])
        handlers = {"Echo": _ECHO, "Refuse": _REJECT}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_SERVICE, handlers),))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            pool.make_test_calls(f"127.0.0.1:{port}")
        except Exception:
            # Stop in another thread, because stop() needs a lock that gRPC's thread may never release.
            threading.Thread(target=server.stop, args=(0,), daemon=True).start()
            raise
        return None if server.stop(0).wait(_TIMEOUT_S) else "a test call did not finish"
    except Empty:
        return "a test call got no response"
    except Exception as error:  # noqa: BLE001  # it may be any, and the log says which
        return f"{type(error).__name__}: {error}"
    finally:
        threads.shutdown()


_ECHO: grpc.RpcMethodHandler[Any, Any] = grpc.stream_unary_rpc_method_handler(
    lambda request, _context: request
)
_REJECT: grpc.RpcMethodHandler[Any, Any] = grpc.stream_unary_rpc_method_handler(
    lambda _request, _context: b"not refused"
)
# The expected status of each test method, with its response or its error details. Every call sends Echo's response.
_EXPECTED = {
    "Echo": (grpc.StatusCode.OK, b"a request"),
    "Refuse": (grpc.StatusCode.RESOURCE_EXHAUSTED, b"a refusal"),
}


class _SelfTest:
    """The self-test's thread pool and client. Each call's future or error is put into a queue."""

    def __init__(self, threads: CallThreadPool) -> None:
        self._threads = threads
        self._results = SimpleQueue[object]()

    def submit(self, run: Callable[..., Any], /, *args: Any) -> object:
        """Schedule a test call to run once its request has arrived, as a real server does."""
        job = self._threads.create_call()

        def on_request_received(body: bytes, *, is_cancelled: bool) -> None:
            job.work = None if is_cancelled else call.with_request(body)
            self._threads.schedule(job)

        try:
            call = NewCall(run, args)
            # Reading `remaining_s` and `peer` tests them too.
            if call.behavior is _REJECT.stream_unary and call.remaining_s > 0 and call.peer:
                call.reject(_EXPECTED["Refuse"][1])
                return None
            call.receive(on_request_received, self._results.put)
        except Exception as error:  # noqa: BLE001  # it would end gRPC's thread
            self._results.put(error)
        return job

    def make_test_calls(self, target: str) -> None:
        """Make the test calls. Raises Empty on a timeout, ValueError on a wrong result, or the call's error."""
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(target, options) as channel:
            # The last call checks that the accepting thread has survived the others.
            for method in ("Echo", "Refuse", "Echo"):
                call: Any = channel.unary_unary(f"/{_SERVICE}/{method}")
                future = call.future(_EXPECTED["Echo"][1])
                future.add_done_callback(self._results.put)
                result = self._results.get(timeout=_TIMEOUT_S)
                # gRPC's futures are exceptions too, so the call's own future must be told from an error.
                if isinstance(result, Exception) and result is not future:
                    raise result

                code = future.code()
                reply = future.result() if code is grpc.StatusCode.OK else future.details().encode()
                outcome = code, reply
                if outcome != _EXPECTED[method]:
                    raise ValueError(
                        f"the gRPC self-test call {method} returned the unexpected result {outcome}"
                    )
