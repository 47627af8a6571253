"""The thread that sends a worker's heartbeats and receives the coordinator's instructions in response."""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from trilith.base.errors import JobBusyError
from trilith.worker.reporting.heartbeat import BEAT_S, REST_BEATS, WorkerHeartbeat

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.net.routing_table import RoutingTable
    from trilith.ps.stream import Positions
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.guard.observation import ObservedWindows
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.reporting.heartbeat import (
        Assignment,
        DesiredWorkerState,
        WorkerCoordination,
        WorkerPhase,
    )

# How long closing waits for the thread. The wait is limited, because the thread may be in a call with its own deadline.
_CLOSE_S = 5.0
# The length of time over which RecentRate measures.
_WINDOW_S = 5.0


class RecentRate:
    """A count per second over the last five seconds. The caller supplies the time."""

    def __init__(self) -> None:
        self._added: deque[tuple[float, int]] = deque()
        self._count = 0

    def add(self, count: int, now_s: float) -> None:
        """Add `count` at the time `now_s`, which must not decrease."""
        self._added.append((now_s, count))
        self._count += count
        while now_s - self._added[0][0] > _WINDOW_S:
            self._count -= self._added.popleft()[1]

    @property
    def per_second(self) -> float | None:
        """The count per second, or None until add() has been called with two different times."""
        if not self._added:
            return None
        # The first count accrued before `first_s`, so it is not part of the measured interval.
        first_s, first_count = self._added[0]
        last_s, _ = self._added[-1]
        return None if last_s == first_s else (self._count - first_count) / (last_s - first_s)


@dataclass(frozen=True, slots=True)
class WorkerIdentity:
    """The fields of WorkerHeartbeat that identify a worker."""

    worker: int
    process: str
    node: str
    fingerprint: str


class HeartbeatThread:
    """A thread that sends a heartbeat every `beat_s` seconds, and immediately after important changes.

    If the coordinator is unreachable, its last instructions stay in effect. New instructions change a
    reported phase of "finished" or "held" (paused) to "waiting" until the worker follows them. The training
    thread uses this object as a context manager and calls its methods.
    """

    def __init__(
        self,
        identity: WorkerIdentity,
        coordination: WorkerCoordination,
        clock: Clock,
        stages: StageTimer,
        beat_s: float,
        unread: Callable[[], str | None] = lambda: None,
        on_routing: Callable[[RoutingTable], None] = lambda _: None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Set up heartbeats. The heartbeat thread calls the three callbacks.

        unread: Returns why the source is unreadable, or None.
        on_routing: Gets the routing table of every response that is not outdated.
        on_change: Called, with this object's lock held, when the coordinator's instructions have changed.
        """
        self._idle_heartbeat = WorkerHeartbeat(
            identity.worker, identity.process, identity.node, identity.fingerprint, "waiting"
        )
        self._coordination = coordination
        self._clock = clock
        self._stages = stages
        self._beat_s = beat_s
        self._unread = unread
        self._on_routing = on_routing
        self._on_change = on_change

        # Every write to the fields below holds this lock, which is reentrant. Only the heartbeat thread writes
        # `_desired`, `received` and `_failure`, each by one assignment, so the training thread reads them without it.
        self._changed = threading.Condition()
        # The status that the training thread last set.
        self._state = self._idle_heartbeat
        self._desired: DesiredWorkerState | None = None
        # How often the coordinator's instructions have changed. Pass it to wait_for_desired_state().
        self.received = 0
        # The sequence numbers of the latest started and the latest delivered heartbeat, and the number of heartbeats
        # since the metrics last changed.
        self._started_count = self._delivered_count = self._quiet_beats = 0
        # Whether the next heartbeat is due at once.
        self._is_urgent = False
        self._closed = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._heartbeat_loop, name="reports", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._thread.join(_CLOSE_S)

    @property
    def desired_state(self) -> DesiredWorkerState | None:
        """The coordinator's latest instructions for this worker, or None before the first heartbeat response.

        Takes no lock, because it is read between batches. Raises any heartbeat error other than JobBusyError.
        """
        if self._failure is not None:
            raise self._failure
        return self._desired

    def wait_for_desired_state(self, seen: int, timeout_s: float) -> bool:
        """Wait until `received` exceeds `seen`, which means that new instructions have arrived. Return False on timeout."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self.received > seen or self._failure is not None, timeout_s
            )

    def set_assignment(self, assignment: Assignment | None, state: WorkerState | None) -> None:
        """Report a new set of assigned partitions in heartbeats, starting from the metrics in `state`."""
        with self._changed:
            self._state = replace(
                self._idle_heartbeat,
                generation=None if assignment is None else assignment.generation,
                continues=assignment is not None and assignment.continues,
                state=state,
                counted={} if state is None else dict(state.positions),
                examples=0 if state is None else state.examples,
                responded=self._state.responded,
            )

    def set_phase(
        self,
        seen: int,
        phase: WorkerPhase,
        *,
        barrier: int | None = None,
        suspects: Sequence[int] = (),
        error: Exception | None = None,
    ) -> None:
        """Set what the worker reports it is doing, and send a heartbeat immediately if that changed.

        seen: The caller's last reading of `received`. The call is ignored if newer instructions have arrived.
        """
        with self._changed:
            if seen != self.received:
                return

            before = self._state
            desired = self._desired
            self._state = replace(
                before,
                phase=phase,
                barrier=barrier,
                suspects=tuple(suspects),
                error=error,
                routing_version=None if desired is None else desired.routing_table.version,
            )
            if self._state != before:
                self._is_urgent = True
                self._changed.notify_all()

    def resume(self, desired: DesiredWorkerState) -> None:
        """Report that the worker is training again, unless `desired` is no longer the latest instruction."""
        with self._changed:
            if desired is self._desired and self._state.phase == "waiting":
                self._state = replace(self._state, phase="learning", suspects=())
                self._is_urgent = True
                self._changed.notify_all()

    def set_progress(self, examples: int, event_ts_us: int) -> None:
        """Set the number of examples trained on from the assigned partitions, and their latest event time."""
        with self._changed:
            self._state = replace(self._state, examples=examples, event_ts_us=event_ts_us)

    def set_reported_state(
        self, state: WorkerState, counted: Positions, observed: ObservedWindows | None = None
    ) -> None:
        """Set the metrics, offsets and data statistics that heartbeats report. Do not mutate them later."""
        with self._changed:
            self._state = replace(self._state, state=state, counted=counted, observed=observed)
            is_resting = self._quiet_beats >= REST_BEATS  # see REST_BEATS
            if is_resting:
                self.request_heartbeat()
            self._quiet_beats = 0

    def set_recent_examples(self, encoded: bytes) -> None:
        """Set the sample of examples that heartbeats report."""
        with self._changed:
            self._state = replace(self._state, recent_examples=encoded)

    def ack_state_request(self, state_request: int) -> None:
        """Report that the worker state is up to date for the coordinator's checkpoint request number."""
        with self._changed:
            self._state = replace(self._state, responded=state_request)
            self._is_urgent = True
            self._changed.notify_all()

    def request_heartbeat(self) -> None:
        """Send a heartbeat now to fetch the coordinator's instructions. Thread-safe, even before start."""
        with self._changed:
            self._is_urgent = True
            self._changed.notify_all()

    def deliver(self, timeout_s: float) -> bool:
        """Send the current status and wait until it is delivered. Return False on timeout."""
        with self._changed:
            # A heartbeat that has already started may carry an older status, so wait for the next one.
            number = self._started_count + 1
            self._is_urgent = True
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: self._delivered_count >= number or self._failure is not None, timeout_s
            )
            return self._delivered_count >= number

    def _heartbeat_loop(self) -> None:
        """Send heartbeats until closed. An error ends the loop, and `desired_state` then raises it."""
        rate = RecentRate()
        previous_examples = 0
        previous_generation = None
        try:
            while True:
                with self._changed:
                    if self._closed:
                        return
                    self._is_urgent = False
                    self._started_count += 1
                    self._quiet_beats += 1
                    state = self._state

                # A new assignment restarts the example count.
                is_reassigned = state.generation != previous_generation
                new_examples = 0 if is_reassigned else state.examples - previous_examples
                previous_examples = state.examples
                previous_generation = state.generation
                rate.add(max(0, new_examples), self._clock.monotonic_s())
                reached = self._send_heartbeat(state, rate.per_second or 0.0)

                with self._changed:
                    # A large job has longer intervals. The coordinator does not nudge its workers, so they never rest.
                    is_small_job = self._beat_s <= BEAT_S
                    rests = reached and self._quiet_beats >= REST_BEATS and is_small_job
                    self._changed.wait_for(
                        # Do not retry early if the coordinator was unreachable.
                        lambda: (self._is_urgent and reached) or self._closed,  # noqa: B023
                        self._beat_s * (REST_BEATS if rests else 1),
                    )
        except BaseException as error:  # noqa: BLE001  raised in the thread that learns
            with self._changed:
                self._failure = error
                self._changed.notify_all()

    def _send_heartbeat(self, state: WorkerHeartbeat, examples_per_s: float) -> bool:
        """Send a heartbeat and store the response. Return False if the coordinator is unreachable."""
        number = self._started_count
        heartbeat = build_heartbeat(state, self._stages, examples_per_s, self._unread())
        try:
            desired = self._coordination.worker_heartbeat(heartbeat)
        except JobBusyError:
            return False

        with self._changed:
            self._delivered_count = number
            known = self._desired
            # Ignore responses from a coordinator that has been replaced.
            outdated = (
                known is not None and desired.routing_table.version < known.routing_table.version
            )
            if not outdated and desired != known:
                self._desired = desired
                self._beat_s = desired.beat_s or self._beat_s
                self.received += 1
                self._on_change()
                # A checkpoint's state request does not change the phase of a finished or paused worker.
                needs_action = known is None or desired != replace(
                    known,
                    state_request=desired.state_request,
                    wait=desired.wait,
                    wait_limit_s=desired.wait_limit_s,
                )
                if needs_action and self._state.phase in ("finished", "held"):
                    self._state = replace(self._state, phase="waiting", barrier=None)
            self._changed.notify_all()

        if not outdated:
            self._on_routing(desired.routing_table)
        return True


def build_heartbeat(
    state: WorkerHeartbeat, stages: StageTimer, examples_per_s: float, unread: str | None
) -> WorkerHeartbeat:
    """Build a heartbeat from the worker's status and the training thread's stage timings."""
    is_learning = state.phase == "learning" or bool(state.suspects)
    # A pause or a failure does not repair the stream, so quarantined records are still reported then.
    has_more_records = state.state is not None and state.phase != "finished"
    return replace(
        state,
        examples_per_s=examples_per_s,
        stages=stages.seconds_by_stage,
        stalled_s=stages.stalled_s if is_learning else 0.0,
        stalled_at=stages.at,
        backlog_s=stages.backlog.seconds if is_learning else 0.0,
        behind_s=stages.backlog.behind_s(stages.clock.monotonic_s()),
        unread=unread,
        quarantined=stages.recent_records.quarantined_majority() if has_more_records else None,
    )
