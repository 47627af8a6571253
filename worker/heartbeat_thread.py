"""The thread that sends a worker's heartbeats and keeps the desired state they are answered with."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from trilith.base.errors import JobBusyError
from trilith.worker.heartbeat import WorkerHeartbeat
from trilith.worker.rate import RecentRate

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.routing_table import RoutingTable
    from trilith.ps.stream import Positions
    from trilith.worker.guard.observation import Observed
    from trilith.worker.heartbeat import Assignment, Coordination, DesiredWorkerState, WorkerPhase
    from trilith.worker.stages import Stages
    from trilith.worker.state import WorkerState

# The thread may be in a call that has a deadline of its own.
_CLOSE_S = 5.0


@dataclass(frozen=True, slots=True)
class WorkerIdentity:
    """Who reports. worker: its number. The rest as in WorkerHeartbeat."""

    worker: int
    process: str
    node: str
    fingerprint: str


class HeartbeatThread:
    """Reports every beat_s whatever the learning thread does, and at once when that is of note.

    Where the coordinator cannot be reached, what it said last holds. Whether the worker has finished, or
    is held, is said by the orders that the last report was answered with: from new orders on it is
    waiting, until it stands as they say. A context manager of the thread that learns, whose methods
    these are.
    """

    def __init__(
        self,
        identity: WorkerIdentity,
        coordination: Coordination,
        clock: Clock,
        stages: Stages,
        beat_s: float,
        unread: Callable[[], str | None] = lambda: None,
        on_routing: Callable[[RoutingTable], None] = lambda _: None,
    ) -> None:
        """unread: why the source cannot be read for now; None: it can. on_routing: called by this thread after each response."""
        self._idle = WorkerHeartbeat(
            identity.worker, identity.process, identity.node, identity.fingerprint, "waiting"
        )
        self._coordination = coordination
        self._clock = clock
        self._stages = stages
        self._beat_s = beat_s
        self._unread = unread
        self._on_routing = on_routing
        self._changed = threading.Condition()
        # How the worker stands, as its learning thread said last.
        self._standing = self._idle
        self._desired: DesiredWorkerState | None = None
        self._received = self._begun = self._delivered = 0
        self._is_urgent = self._closed = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="reports", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._thread.join(_CLOSE_S)

    @property
    def desired(self) -> DesiredWorkerState | None:
        """What the coordinator said last; None before it has said anything.

        Asked between any two batches, so it takes no lock. Raises what reporting failed with, other
        than that the coordinator cannot be reached.
        """
        if self._failure is not None:
            raise self._failure
        return self._desired

    @property
    def received(self) -> int:
        """How many orders that said something new have come; to be handed to wait_for_orders."""
        return self._received

    def wait_for_orders(self, seen: int, timeout_s: float) -> bool:
        """Wait for orders beyond the first `seen`; False where none came in time."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self._received > seen or self._failure is not None, timeout_s
            )

    def take_up(self, assignment: Assignment | None, state: WorkerState | None) -> None:
        """From now on report under this assignment, None: under none; state: with which it begins."""
        with self._changed:
            self._standing = replace(
                self._idle,
                generation=None if assignment is None else assignment.generation,
                continues=assignment is not None and assignment.continues,
                state=state,
                counted={} if state is None else dict(state.positions),
                examples=0 if state is None else state.examples,
                answered=self._standing.answered,
            )

    def stand(
        self,
        seen: int,
        phase: WorkerPhase,
        *,
        barrier: int | None = None,
        suspects: Sequence[int] = (),
        error: Exception | None = None,
    ) -> None:
        """The worker now stands so, by the first `seen` orders; what is new is reported at once.

        No effect where there are newer orders, by which it may have to stand otherwise.
        """
        with self._changed:
            if seen != self._received:
                return
            before, desired = self._standing, self._desired
            self._standing = replace(
                before,
                phase=phase,
                barrier=barrier,
                suspects=tuple(suspects),
                error=error,
                routing_version=None if desired is None else desired.routing_table.version,
            )
            if self._standing != before:
                self._is_urgent = True
                self._changed.notify_all()

    def go_on(self, desired: DesiredWorkerState) -> None:
        """It goes on learning by these orders, unless there are newer ones: they may have come while it was beginning to."""
        with self._changed:
            if desired is self._desired and self._standing.phase == "waiting":
                self._standing = replace(self._standing, phase="learning", suspects=())
                self._is_urgent = True
                self._changed.notify_all()

    def count(self, examples: int, event_ts_us: int) -> None:
        """Examples learned from under this assignment, and the largest event time among them."""
        with self._changed:
            self._standing = replace(self._standing, examples=examples, event_ts_us=event_ts_us)

    def keep(
        self, state: WorkerState, counted: Positions, observed: Observed | None = None
    ) -> None:
        """What has become of the stream, as of now: copies that nobody changes any more.

        counted: up to where nobody has anything left to count. observed: for the guard, if there is one.
        """
        with self._changed:
            self._standing = replace(
                self._standing, state=state, counted=counted, observed=observed
            )

    def answer(self, state_request: int) -> None:
        """What was kept last is the state as of now, for which somebody waits."""
        with self._changed:
            self._standing = replace(self._standing, answered=state_request)
            self._is_urgent = True
            self._changed.notify_all()

    def nudge(self) -> None:
        """Report now, as the answer will be another one; from any thread, and before start, too."""
        with self._changed:
            self._is_urgent = True
            self._changed.notify_all()

    def deliver(self, timeout_s: float) -> bool:
        """Have what has been said until now reported; False where it was not in time."""
        with self._changed:
            number = self._begun + 1
            self._is_urgent = True
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: self._delivered >= number or self._failure is not None, timeout_s
            )
            return self._delivered >= number

    def _run(self) -> None:
        rate, counted, generation = RecentRate(), 0, None
        try:
            while True:
                with self._changed:
                    if self._closed:
                        return
                    self._is_urgent = False
                    self._begun += 1
                    standing = self._standing
                # Under another assignment counting begins elsewhere.
                is_other = standing.generation != generation
                learned = 0 if is_other else standing.examples - counted
                counted, generation = standing.examples, standing.generation
                rate.add(max(0, learned), self._clock.monotonic_s())
                reached = self._report(standing, rate.per_s or 0.0)
                with self._changed:
                    self._changed.wait_for(
                        # Whoever cannot be reached is not pressed.
                        lambda: (self._is_urgent and reached) or self._closed,  # noqa: B023
                        self._beat_s,
                    )
        except BaseException as error:  # noqa: BLE001  raised in the thread that learns
            with self._changed:
                self._failure = error
                self._changed.notify_all()

    def _report(self, standing: WorkerHeartbeat, examples_per_s: float) -> bool:
        """Report this, and take in the answer; False where nobody was reached."""
        number = self._begun
        heartbeat = heartbeat_of(standing, self._stages, examples_per_s, self._unread())
        try:
            desired = self._coordination.worker_heartbeat(heartbeat)
        except JobBusyError:
            return False
        with self._changed:
            self._delivered = number
            known = self._desired
            # Of a coordinator that has been replaced since, nothing is taken.
            outdated = (
                known is not None and desired.routing_table.version < known.routing_table.version
            )
            if not outdated and desired != known:
                self._desired = desired
                self._received += 1
                # A checkpoint that asks for the state does not move a worker that stands.
                is_moved = known is None or desired != replace(
                    known, state_request=desired.state_request, wait=desired.wait
                )
                if is_moved and self._standing.phase in ("finished", "held"):
                    self._standing = replace(self._standing, phase="waiting", barrier=None)
            self._changed.notify_all()
        if not outdated:
            self._on_routing(desired.routing_table)
        return True


def heartbeat_of(
    standing: WorkerHeartbeat, stages: Stages, examples_per_s: float, unread: str | None
) -> WorkerHeartbeat:
    """How a worker stands, with what its learning thread is at."""
    is_learning = standing.phase == "learning" or bool(standing.suspects)
    return replace(
        standing,
        examples_per_s=examples_per_s,
        stages=stages.seconds,
        stalled_s=stages.stalled_s if is_learning else 0.0,
        stalled_at=stages.at,
        unread=unread,
    )
