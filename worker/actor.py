"""The worker actor, which runs the worker loop in a thread of a process that the cluster manages."""

from __future__ import annotations

import os
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.priority import deprioritize_below_serving

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.worker.loop import WorkerLoop
    from trilith.worker.reporting.heartbeat_thread import WorkerIdentity


@dataclass(frozen=True, slots=True)
class WorkerHello:
    """The status of a worker process. `error` is the exception that ended its loop, if any."""

    identity: WorkerIdentity
    pid: int
    is_running: bool
    error: str | None = None


class WorkerActor:
    """The Ray actor that runs a worker's training loop. It needs several threads, because stay() blocks."""

    def __init__(self, make_loop: Callable[[], WorkerLoop]) -> None:
        """Create the worker loop by calling `make_loop`, a picklable factory, in the actor's process."""
        self._loop = make_loop()
        self._stop = threading.Event()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run_worker_loop, name="worker", daemon=True)

    def hello(self) -> WorkerHello:
        error = None if self._error is None else repr(self._error)
        return WorkerHello(self._loop.identity, os.getpid(), self._thread.is_alive(), error)

    def run(self) -> None:
        """Start the worker thread and return. Repeated calls have no effect."""
        if self._thread.ident is None:
            self._thread.start()

    def nudge(self) -> None:
        self._loop.request_heartbeat()

    def stay(self) -> None:
        """Block until the worker stops, and raise its error. The call fails at once if the process dies."""
        self._stop.wait()
        self._thread.join()
        if self._error is not None:
            raise self._error

    def stop(self, timeout_s: float = 30.0) -> bool:
        """Stop after the batches in flight. Return False on timeout."""
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run_worker_loop(self) -> None:
        deprioritize_below_serving()
        try:
            self._loop.run(self._stop)
        except BaseException as error:  # noqa: BLE001  saved and reported later
            self._error = error
        finally:
            self._stop.set()
