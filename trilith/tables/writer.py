"""The only writer of one history, which gets each step to every shard exactly once (docs/design/open-tables.md#failures)."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, PositionGapError, ResumeError, TrilithError
from trilith.tables.connection import check_history, lost_steps_error
from trilith.tables.retries import PASSING_ERRORS
from trilith.tables.step_log import StepLog

if TYPE_CHECKING:
    from trilith.cluster.coordinator.loop.reports import WriterStart
    from trilith.ps.loop import LoopStep
    from trilith.tables.connection import Connection

# Beyond this, the writer waits until the standbys or the store have its steps.
MOST_LOG_BYTES = 128 << 20
_HEARTBEAT_S = 0.5
_CLOSE_S = 10.0


class Writer:
    """Sends steps, and keeps those that a failover could lose. One thread may call its methods.

    A thread of its own sends heartbeats, and resends steps to a new leader while the loop is busy or idle.

    position: The state after the last complete step. event_ts_us: The latest event time of any step.
    """

    def __init__(self, connection: Connection, start: WriterStart) -> None:
        """Start writing through a connection that has the writer's ID. The writer closes it."""
        self.id = connection.writer
        self.position = start.position
        self.event_ts_us = start.event_ts_us
        self._connection = connection

        # The lock guards the next three attributes, and the connections to the shards.
        self._lock = threading.Lock()
        self._log = StepLog(start.position.step)
        # The first step that some leader of the routing table `_routing` may lack.
        self._unconfirmed = start.position.step
        self._routing = connection.state.routing

        self._failure: BaseException | None = None
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="table-writer", daemon=True)
        self._thread.start()

    @property
    def has_failed(self) -> bool:
        return self._failure is not None

    def check(self) -> None:
        """Raise ResumeError if the writer has failed, so that the tables may not be at its position."""
        failure = self._failure
        if isinstance(failure, ResumeError):
            raise failure.with_traceback(None)
        if failure is not None:
            reason = str(failure) or type(failure).__name__
            raise ResumeError(
                f"step {self.position.step + 1:,} may have reached only some shards ({reason})"
            ) from failure

    def write(self, step: LoopStep) -> None:
        """Apply a step at the writer's position, and return once all leaders have it.

        Once the step has been sent, any exception ends the writer, because no other step may take its number.
        """
        self._wait_while_paused()
        has_standbys = self._connection.state.safe_step is not None
        if has_standbys and self._log.size_bytes > MOST_LOG_BYTES:
            self._connection.retry(self._shorten_log, self.position)

        with self._lock:
            self.check()
            try:
                self._log.append(replace(step, position=self.position))
                self._connection.retry(self._send_unconfirmed, self.position)
                self.position = self.position._replace(step=self._log.end)
            except BaseException as error:
                self._fail(error)
                if isinstance(error, PASSING_ERRORS):
                    self.check()
                raise
            self.event_ts_us = max(self.event_ts_us, step.event_ts_us)
            self._drop_safe_steps()

    def close(self) -> None:
        """Stop writing, and tell the coordinator so. Any thread may call this, also repeatedly."""
        self._ended.set()
        if threading.current_thread() is not self._thread:
            self._thread.join(_CLOSE_S)

    def _wait_while_paused(self) -> None:
        """Wait for as long as the job responds that training is paused."""
        connection = self._connection
        retries = connection.new_retries()
        while connection.state.is_paused:
            self.check()
            retries.wait("training is paused; see ps-admin status")
            connection.retry(connection.refresh)

    def _shorten_log(self) -> None:
        """Have the job copy the logged steps, and drop them. Raises JobBusyError if some must stay."""
        self.check()
        step = self.position.step
        safe_step = self._connection.admin.call(lambda client: client.make_safe(step))
        if safe_step < step:
            raise JobBusyError("neither the standbys nor the store take the loop's steps")
        with self._lock:
            self._log.drop_before(min(step, self._unconfirmed))

    def _drop_safe_steps(self) -> None:
        """Drop the steps that no failover needs. Without standbys, the job does not promise to survive one."""
        safe_step = self._connection.state.safe_step
        droppable = self._unconfirmed if safe_step is None else min(safe_step, self._unconfirmed)
        self._log.drop_before(droppable)

    def _send_unconfirmed(self) -> None:
        """Make one attempt to bring every leader to the end of the log. Raises ResumeError if that is impossible."""
        log = self._log
        state = self._connection.state
        check_history(state, self.position)
        if state.routing != self._routing:
            self._routing = state.routing
            self._unconfirmed = max(min(self._unconfirmed, log.end - 1), log.begin)

        while self._unconfirmed < log.end:
            if state.token is None:
                raise JobBusyError("an operation has stopped the loop; see ps-admin status")
            try:
                self._connection.send_step(log[self._unconfirmed], state.token)
                self._unconfirmed += 1
            except PositionGapError as gap:
                if gap.expected < log.begin:
                    raise lost_steps_error(gap.expected, self.position.step) from None
                self._unconfirmed = gap.expected

    def _fail(self, error: BaseException) -> None:
        self._failure = self._failure or error
        self._ended.set()

    def _run(self) -> None:
        while not self._ended.wait(_HEARTBEAT_S):
            try:
                with suppress(*PASSING_ERRORS):
                    self._send_heartbeat()
            except Exception as error:  # noqa: BLE001  # the loop's next call raises it
                self._fail(error)

        with suppress(TrilithError):  # the coordinator also notices the silence
            self._connection.refresh(is_leaving=True)
        with self._lock:
            self._connection.close()
            self._log.drop_before(self._log.end)

    def _send_heartbeat(self) -> None:
        """Fetch the job's state, and catch up a new leader unless write() is doing that."""
        self._connection.refresh()
        if self._lock.acquire(blocking=False):
            try:
                self._send_unconfirmed()
                self._drop_safe_steps()
            finally:
                self._lock.release()
