"""Call many processes in parallel under one deadline."""

from __future__ import annotations

import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from trilith.base.errors import PsError, ShardUnavailableError
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping
    from concurrent.futures import Future

    from trilith.cluster.coordinator.operation_tracker import WaitReporter


class Callee(Protocol):
    """The target process of a call."""

    @property
    def process(self) -> str | None:
        """A unique ID of the process, which changes on every restart."""
        ...

    @property
    def is_up(self) -> bool:
        """Whether the process is still believed to be alive."""
        ...


# The maximum number of threads, which start on demand. Further calls are queued.
_AT_ONCE = 256
# How often to check that the processes that have not responded are still alive.
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class FanoutResults[K: Hashable, R]:
    """The results and errors of parallel calls, by key."""

    results: dict[K, R] = field(default_factory=dict)
    errors: dict[K, PsError] = field(default_factory=dict)

    def raise_first_error(self) -> None:
        for error in self.errors.values():
            raise error


class _CallsInFlight[K: Hashable, T: Callee]:
    """The unfinished calls of one Fanout.call_all(). See that method for the arguments.

    The calling thread adds a key to `keys` before it submits the call, and the call's completion removes it.
    Other threads therefore only shrink the set, and the calling thread iterates over a copy.
    """

    def __init__(self, what: str, callees: Mapping[K, T]) -> None:
        self.keys: set[K] = set()
        self._what = what
        self._callees = callees
        self._changed = threading.Condition()

    def mark_finished(self, key: K) -> None:
        with self._changed:
            self.keys.discard(key)
            self._changed.notify_all()

    def wait(
        self, deadline_s: float, requested: WaitReporter, extend: Callable[[T, float], float] | None
    ) -> None:
        """Wait until the deadline passes or no live process has a call in flight."""
        # This polls, because concurrent.futures.wait() does not notice calls that a pool cancels as it closes.
        left_s = deadline_s
        while left_s > 0 and any(self._callees[key].is_up for key in self.keys.copy()):
            with self._changed:
                if not self._changed.wait_for(lambda: not self.keys, min(left_s, _POLL_S)):
                    name = _callee_name(min(self.keys, key=str))
                    requested.report_waiting(f"{name} to {self._what}")
            left_s -= _POLL_S

            # Once the time is up, the first late callee that is granted more time extends the wait for all of them.
            if extend is not None:
                for key, callee in self._callees.items():
                    if left_s <= 0 and key in self.keys and callee.is_up:
                        left_s = extend(callee, deadline_s)


class Fanout:
    """A thread pool for parallel calls. Thread-safe."""

    def __init__(
        self, name: str = "coordinate", prepare: Callable[[], object] | None = None
    ) -> None:
        """Create the thread pool. `prepare` runs at the start of each thread."""
        self._pool = ThreadPoolExecutor(_AT_ONCE, thread_name_prefix=name, initializer=prepare)
        self._lock = threading.Lock()
        # Calls that outlasted their caller's wait, by name, key and process.
        self._overdue_calls: dict[tuple[str, Hashable, str | None], Future[Any]] = {}

    def call_all[K: Hashable, T: Callee, R](
        self,
        what: str,
        of: Mapping[K, T],
        do: Callable[[K, T], R],
        deadline_s: float,
        requested: WaitReporter = NO_REPORTER,
        extend: Callable[[T, float], float] | None = None,
    ) -> FanoutResults[K, R]:
        """Call `do(key, callee)` for all entries of `of` concurrently, and collect the results and PsErrors.

        A call fails with ShardUnavailableError if it misses the deadline, its process dies, or the pool is
        closed. While a timed-out call is still running, further calls with the same `what` to that process
        fail immediately. This keeps a hung process from using up the threads.

        what: The action, for messages such as "shard 3 to save".
        requested: Receives progress, and may raise OperationCancelledError.
        extend: Given a late callee and the deadline, returns how much longer to wait for it.
        """
        responses: FanoutResults[K, R] = FanoutResults()
        futures: dict[K, Future[R]] = {}
        in_flight = _CallsInFlight(what, of)

        call_ids = {key: (what, key, callee.process) for key, callee in of.items()}
        with self._lock:
            self._overdue_calls = {
                call: future for call, future in self._overdue_calls.items() if not future.done()
            }
            overdue = set(self._overdue_calls)

        for key, callee in of.items():
            if call_ids[key] in overdue:
                responses.errors[key] = _unavailable_error(
                    what, key, "an earlier call is still unanswered"
                )
                continue
            in_flight.keys.add(key)
            try:
                futures[key] = self._pool.submit(do, key, callee)
            except RuntimeError:  # the pool is closed
                in_flight.mark_finished(key)
                responses.errors[key] = _unavailable_error(what, key, "the coordinator has stopped")
            else:
                futures[key].add_done_callback(lambda _, key=key: in_flight.mark_finished(key))  # type: ignore[misc]

        try:
            in_flight.wait(deadline_s, requested, extend)
        finally:
            late = in_flight.keys.copy()
            with self._lock:
                self._overdue_calls.update({call_ids[key]: futures[key] for key in late})
        requested.end_wait()

        for key, future in futures.items():
            if key in late:
                why = (
                    f"no response within {deadline_s:g} s"
                    if of[key].is_up
                    else "its process is gone"
                )
                responses.errors[key] = _unavailable_error(what, key, why)
            elif future.cancelled():
                responses.errors[key] = _unavailable_error(what, key, "the coordinator has stopped")
            else:
                try:
                    responses.results[key] = future.result()
                except PsError as error:
                    # The error is in a reference cycle, so a failed save would keep its block until a full collection.
                    traceback.clear_frames(error.__traceback__)
                    responses.errors[key] = error
        return responses

    def submit(self, do: Callable[[], object]) -> None:
        """Run a function in the background. It must handle its own errors."""
        with suppress(RuntimeError):  # the pool is closed, because the coordinator has stopped
            self._pool.submit(do)

    def close(self) -> None:
        """Cancel the queued calls, without waiting for running ones."""
        self._pool.shutdown(wait=False, cancel_futures=True)


def _unavailable_error(what: str, key: Hashable, why: str) -> PsError:
    return ShardUnavailableError(_callee_name(key), f"{what}: {why}")


def _callee_name(key: Hashable) -> str:
    return f"shard {key}" if isinstance(key, int) else str(key)
