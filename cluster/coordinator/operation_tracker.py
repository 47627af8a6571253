"""Track running admin operations, let only one change the job at a time, and support cancellation."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, OperationCancelledError, SpecError
from trilith.cluster.coordinator.reports import Operation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock

# How long an operation waits for another one to finish.
TURN_S = 10.0
# How often an operation checks for cancellation, and how long cancel() waits for it to end.
_POLL_S = 0.1
_ENDED_S = 20.0
# Shorter waits are not logged.
_NOTIFY_AFTER_S = 2.0
_STOPPING = "the job is stopping"


class WaitReporter:
    """An interface for reporting what an admin operation is waiting for. This base class does nothing."""

    def report_waiting(self, what: str, now: str = "") -> None:
        """Report, on every poll, `what` the operation waits for. Raises OperationCancelledError.

        now: A text about the progress of the wait, which may change from one poll to the next.
        """

    def end_wait(self) -> None:
        """Report that the admin operation has stopped waiting. Raises OperationCancelledError if canceled."""

    def mark_uncancelable(self) -> None:
        """Report that the operation now changes the job and cannot be canceled. Raises OperationCancelledError."""


NO_REPORTER = WaitReporter()


class RunningOperation(WaitReporter):
    """One operation in flight. Its own thread reports progress, and other threads may read or cancel it."""

    def __init__(self, name: str, clock: Clock, notify: Callable[[str], None]) -> None:
        self.name = name
        self.kind = name.partition(" ")[0]
        self._clock = clock
        self._notify = notify
        self._since_us = clock.now_us()

        # The lock makes cancel() and mark_uncancelable() exclude each other, so that only the first succeeds.
        self._cancel_lock = threading.Lock()
        self._is_changing = False
        self._cancel_reason: str | None = None

        # `_wait_reason` names the current wait, and `_waits_for` adds its progress. Both are None between waits.
        self._waits_for: str | None = None
        self._wait_reason: str | None = None
        self._waits_since_s = 0.0
        self._reported: set[str] = set()  # the reasons that have been logged
        self.ended = threading.Event()

    def report_waiting(self, what: str, now: str = "") -> None:
        """Record what the operation is waiting for, and log it once if the wait is long."""
        self._raise_if_canceled()
        now_s = self._clock.monotonic_s()
        if what != self._wait_reason:
            self._wait_reason = what
            self._waits_since_s = now_s
        self._waits_for = f"{what}; {now}" if now else what
        if now_s - self._waits_since_s >= _NOTIFY_AFTER_S and what not in self._reported:
            self._reported.add(what)
            self._notify(f"{self.name} waits for {self._waits_for}")

    def end_wait(self) -> None:
        self._wait_reason = self._waits_for = None
        self._raise_if_canceled()

    def mark_uncancelable(self) -> None:
        self._wait_reason = self._waits_for = None
        with self._cancel_lock:
            self._raise_if_canceled()
            self._is_changing = True

    def cancel(self, why: str) -> bool:
        """Cancel the operation with a reason. Return False if it has already started to change the job."""
        with self._cancel_lock:
            if self._is_changing:
                return False
            self._cancel_reason = why
            return True

    @property
    def is_changing(self) -> bool:
        """Whether the operation has begun to change the job, so that it can no longer be canceled."""
        return self._is_changing

    def to_report(self) -> Operation:
        return Operation(self.name, self._waits_for, self._since_us, not self._is_changing)

    def _raise_if_canceled(self) -> None:
        if self._cancel_reason is not None:
            raise OperationCancelledError(
                f"{self.name} was cancelled ({self._cancel_reason}); nothing was changed"
            )


class OperationTracker:
    """A thread-safe registry of a job's running operations. Changing the job requires the lock `turn`."""

    def __init__(self, clock: Clock, notify: Callable[[str], None]) -> None:
        self.turn = threading.Lock()
        self._clock = clock
        self._notify = notify
        self._lock = threading.Lock()
        self._in_flight: list[RunningOperation] = []
        # The operation that holds `turn`. It is None too if the coordinator itself has taken that lock directly.
        self._holder: RunningOperation | None = None
        # The job state to report while an operation holds the lock, or None.
        self.state: str | None = None
        self._is_stopping = False

    @property
    def is_changing_job(self) -> bool:
        """Whether the holder of the lock can no longer be canceled. Once False during a shutdown, this stays False."""
        holder = self._holder
        return holder is not None and holder.is_changing

    def list_running(self) -> tuple[Operation, ...]:
        with self._lock:
            return tuple(operation.to_report() for operation in self._in_flight)

    @contextmanager
    def track(self, name: str, *, is_single: bool = False) -> Iterator[RunningOperation]:
        """Register an operator command for the duration of the context.

        With `is_single`, raises JobBusyError if an operation whose name has the same first word is in flight.
        """
        operation = RunningOperation(name, self._clock, self._notify)
        with self._lock:
            for other in self._in_flight:
                if is_single and other.kind == operation.kind:
                    raise _busy_error(other, name)
            if self._is_stopping:
                operation.cancel(_STOPPING)  # it must not change the job after the last checkpoint
            self._in_flight.append(operation)
        try:
            yield operation
        finally:
            with self._lock:
                self._in_flight.remove(operation)
            operation.ended.set()

    @contextmanager
    def track_shutdown(self, name: str) -> Iterator[RunningOperation]:
        """Register the job's shutdown, which cancels all waiting and later operations, and cannot be canceled."""
        operation = RunningOperation(name, self._clock, self._notify)
        operation.mark_uncancelable()
        with self._lock:
            self._is_stopping = True
            for other in self._in_flight:
                other.cancel(_STOPPING)
            self._in_flight.append(operation)
        try:
            yield operation
        finally:
            with self._lock:
                self._in_flight.remove(operation)

    @contextmanager
    def hold_operation_lock(
        self, operation: RunningOperation, state: str | None, *, timeout_s: float = TURN_S
    ) -> Iterator[None]:
        """Hold the lock for changing the job, and report `state` as the job's state meanwhile.

        Raises JobBusyError if the lock is not free within `timeout_s`, or OperationCancelledError.
        """
        deadline_s = self._clock.monotonic_s() + timeout_s
        while not self.turn.acquire(timeout=_POLL_S):
            holder = self._holder
            if self._clock.monotonic_s() >= deadline_s:
                raise _busy_error(holder, operation.name)
            operation.report_waiting(f"{_operation_name(holder)} to end")

        self._holder = operation
        self.state = state
        try:
            operation.end_wait()
            yield
        finally:
            self._holder = None
            self.state = None
            self.turn.release()

    def cancel(self, name: str | None = None) -> Operation:
        """Cancel the newest operation with this name (default: the only one), and wait until it ends.

        Raises SpecError if there is no clear match, or JobBusyError if it is already changing the job.
        """
        with self._lock:
            running = list(self._in_flight)
        matching = [operation for operation in running if name is None or operation.name == name]
        names = ", ".join(repr(operation.name) for operation in running)
        if not running:
            raise SpecError("there is no operation in progress to cancel")
        if not matching:
            raise SpecError(f"no operation {name!r} is in progress; in progress: {names}")
        if name is None and len(matching) > 1:
            raise SpecError(f"several operations are in progress; name the one to cancel: {names}")

        operation = matching[-1]
        report = operation.to_report()
        if not operation.cancel("by an operator"):
            raise JobBusyError(
                f"{operation.name} is already changing the job, so it can no longer be canceled; it will run "
                "to completion"
            )
        operation.ended.wait(_ENDED_S)
        return report


def _operation_name(holder: RunningOperation | None) -> str:
    return "an automatic operation" if holder is None else holder.name


def _busy_error(holder: RunningOperation | None, name: str) -> JobBusyError:
    return JobBusyError(
        f"{_operation_name(holder)} is in progress, so {name} was not started; try again when it has finished"
    )
