"""Empty a machine that is being drained (docs/design/control-plane.md#drains)."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.crash_points import crash_point
from trilith.base.errors import OperationCancelledError, PsError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.mover import BlockedMove
from trilith.cluster.coordinator.operations.failover import fail_over

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.mover import Departure, Mover, Replacement
    from trilith.cluster.coordinator.operation_tracker import RunningOperation

_IDLE_POLL_S = 1.0
_MOVING_POLL_S = 0.25
# A notice may last only half a minute, so no step waits long. A step that fails is tried again after _RETRY_S.
_STEP_S = 10.0
_RETRY_S = 3.0
# A reservation takes less than this if the cluster has the capacity.
_RESERVE_S = 5.0
# A move that takes this long is reported, because a spot machine's notice lasts two minutes at most.
_SLOW_S = 60.0
# Once the old machine has ended, a replacement that still fails to start this long after the notice is given up.
_ABANDON_S = 300.0
# A standby has caught up if it lags by at most this many model versions. Its status may be a second old.
_CLOSE_EPOCHS = 20
# A standby that has loaded its shard gets this long to catch up. A failover is safe without it, but slower.
_CATCH_UP_S = 20.0


class _Failure(NamedTuple):
    """The error of a process's latest step, and the time of the next attempt."""

    why: str
    retry_s: float


class Evacuation:
    """Moves processes off their machines whenever the fleet lists them as departures.

    1. Start a replacement of each shard instance, worker and replica.
    2. Switch to a replica's replacement once it serves.
    3. Fail a shard over as soon as a standby on another machine has caught up, which may be the replacement.
    4. Switch to a standby's replacement once that has caught up too.
    5. Switch to a worker's replacement while the workers pause, so that all its metrics are reported.
    6. Commit a checkpoint, and restart the coordinator on another machine.

    Each round derives its steps from the fleet's state, so a new coordinator continues where this one has died. If the
    machine ends first, the usual recovery takes over. Only run() writes the fields.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job
        # By process name: when its departure was first seen, and its latest failed step.
        self._noticed_s: dict[str, float] = {}
        self._failures: dict[str, _Failure] = {}
        # By process ID, when a standby was first seen with its shard loaded.
        self._loaded_s: dict[str, float] = {}
        self._logged: set[str] = set()

    def run(self, mover: Mover) -> None:
        """Move processes until the coordinator stops."""
        stopped = self._job.lifecycle.stopped
        while not stopped.wait(_IDLE_POLL_S):
            if not self._step(mover):
                continue
            # The operation shows operators and automatic scaling that replacements need resources.
            with (
                suppress(OperationCancelledError),  # the job is stopping
                self._coordinator.operations.track("drain") as operation,
            ):
                operation.mark_uncancelable()
                while not stopped.wait(_MOVING_POLL_S) and self._step(mover):
                    pass

    def _step(self, mover: Mover) -> bool:
        """Advance each move as far as possible, and return whether any process has a replacement."""
        if self._job.ownership.is_stopping:
            return False
        departures = mover.departures()
        self._record(departures)

        movable = [departure for departure in departures if departure.obstacle is None]
        for departure in movable:
            self._attempt(self._prepare, mover, departure)
        # Replicas go first, because their loss fails requests.
        for role, move in (
            ("replica", self._move_replica),
            ("shard", self._move_shard_instance),
            ("worker", self._move_worker),
            ("coordinator", self._move_coordinator),
        ):
            for departure in movable:
                if departure.role == role:
                    self._attempt(move, mover, departure)

        departures = mover.departures()
        self._report_blocked(departures)
        return any(departure.replacement is not None for departure in departures)

    def _record(self, departures: Sequence[Departure]) -> None:
        """Log the new departures, forget the finished ones, and make elections avoid the instances that leave."""
        now_s = self._job.clock.monotonic_s()
        names = [departure.name for departure in departures]
        new: dict[str, list[str]] = {}
        for departure in departures:
            is_new = departure.name not in self._noticed_s
            if is_new and departure.reason is not None and departure.obstacle is None:
                new.setdefault(departure.reason, []).append(departure.name)
        for reason, moving in new.items():
            self._job.notify(f"{reason}; moving {', '.join(moving)}")

        self._noticed_s = {name: self._noticed_s.get(name, now_s) for name in names}
        self._failures = {name: self._failures[name] for name in names if name in self._failures}
        self._coordinator.leadership.leaving = frozenset(names)
        if not departures:
            self._loaded_s.clear()
            self._logged.clear()

    def _attempt(
        self, step: Callable[[Mover, Departure], None], mover: Mover, departure: Departure
    ) -> None:
        """Run one step of a move, unless one has just failed. A failure delays only this process."""
        job = self._job
        failure = self._failures.get(departure.name)
        is_delayed = failure is not None and job.clock.monotonic_s() < failure.retry_s
        if is_delayed or job.lifecycle.stopped.is_set():
            return
        try:
            step(mover, departure)
        except Exception as error:  # noqa: BLE001  # reported as a problem, and retried
            if not job.lifecycle.stop_if_replaced(error):
                why = str(error) if isinstance(error, PsError) else repr(error)
                self._failures[departure.name] = _Failure(why, job.clock.monotonic_s() + _RETRY_S)

    def _prepare(self, mover: Mover, departure: Departure) -> None:
        """Start a process's replacement, or cancel one that is no longer needed and makes no progress."""
        replacement = departure.replacement
        if replacement is None:
            if departure.role != "coordinator":
                crash_point("drain.start_replacement")
                mover.start_replacement(departure.name)
            return

        keeps_failing = replacement.fault is not None and self._waited_s(departure) >= _ABANDON_S
        if departure.reason is None and (not replacement.is_reserved or keeps_failing):
            mover.cancel_replacement(departure.name)

    def _move_replica(self, mover: Mover, departure: Departure) -> None:
        if _ready_replacement(departure) is not None:
            crash_point("drain.switch_replica")
            self._switch(mover, departure)

    def _move_worker(self, mover: Mover, departure: Departure) -> None:
        if _ready_replacement(departure) is None:
            return
        with (
            self._changing_job(departure) as operation,
            paused_workers(self._job, operation.name, _STEP_S, operation),
        ):
            # Partitions cannot be reassigned without the store, so the old worker continues while it is down.
            self._job.store.renew_lease()
            operation.mark_uncancelable()
            crash_point("drain.switch_worker")
            self._switch(mover, departure)

    def _move_shard_instance(self, mover: Mover, departure: Departure) -> None:
        shard = departure.number
        leadership = self._coordinator.leadership
        if shard >= self._job.shard_count:
            return  # a resharding is adding or removing this shard

        if self._leads(departure) and self._has_successor(shard):
            with self._changing_job(departure, "failing over") as operation:
                if self._leads(departure):  # a resharding may have come first
                    crash_point("drain.fail_over")
                    fail_over(self._coordinator, shard, operation)

        replacement = _ready_replacement(departure)
        if replacement is None or self._leads(departure):
            return
        if not self._has_caught_up(shard, replacement.name):
            return
        with (
            self._changing_job(departure) as operation,
            leadership.suspend_elections(_STEP_S, operation),
        ):
            # An election may have chosen the old instance in the meantime.
            if not self._leads(departure):
                operation.mark_uncancelable()
                crash_point("drain.switch_standby")
                self._switch(mover, departure)

    def _move_coordinator(self, mover: Mover, departure: Departure) -> None:
        """Restart the coordinator once all urgent moves have ended or are blocked, because they need a coordinator.

        That includes the overlap of a moved replica, during which clients get its new address from the coordinator.
        """
        blocked = {move.departure.name for move in self._coordinator.blocked_moves}
        urgent = {other.name for other in mover.departures() if not _is_left_over(other)}
        if urgent - blocked - {departure.name}:
            return

        job = self._job
        with self._changing_job(departure) as operation:
            # The metrics since the last checkpoint would be lost with this process.
            self._coordinator.checkpoints.commit(requested=operation)
            operation.mark_uncancelable()
            job.notify("the coordinator restarts on another machine")
            crash_point("drain.move_coordinator")
            mover.move_coordinator()

    @contextmanager
    def _changing_job(
        self, departure: Departure, state: str | None = None
    ) -> Iterator[RunningOperation]:
        """Hold the lock for changing the job, for one step of a move. Raises JobBusyError."""
        operations = self._coordinator.operations
        with (
            operations.track(f"drain of {departure.name}") as operation,
            operations.hold_operation_lock(operation, state, timeout_s=_STEP_S),
        ):
            yield operation

    def _switch(self, mover: Mover, departure: Departure) -> None:
        job = self._job
        mover.switch(departure.name)
        job.notify(f"{departure.name} has moved to another machine")
        job.lifecycle.woken.set()
        job.fleet.request_heartbeat()

    def _leads(self, departure: Departure) -> bool:
        leader = self._job.leaders.leader_of(departure.number)
        return leader is not None and leader.instance.name == departure.name

    def _has_successor(self, shard: int) -> bool:
        """Return whether an instance that stays on its machine is ready to lead the shard."""
        leaving = self._coordinator.leadership.leaving
        names = [instance.name for instance in self._job.fleet.instances(shard)]
        return any(self._has_caught_up(shard, name) for name in names if name not in leaving)

    def _has_caught_up(self, shard: int, name: str) -> bool:
        """Return whether an instance leads its shard or is an up-to-date standby, or waiting for that is useless."""
        job = self._job
        leader = job.leaders.leader_of(shard)
        status = self._coordinator.supervisor.seen.get(name)
        processes = [instance.process for instance in job.fleet.instances(shard)]
        if leader is None or status is None or status.process not in processes:
            return False
        if status.process == leader.process:
            return True

        # A standby that cannot follow its leader can still load the shard from the store.
        if status.last_error:
            return True
        is_loaded = status.role == "following" and status.shards == job.shard_count
        if not is_loaded or status.cursor is None:
            return False

        now_s = job.clock.monotonic_s()
        waited_s = now_s - self._loaded_s.setdefault(status.process, now_s)
        lag = job.epochs.newest - max(status.cursor.epoch, status.waiting_epoch)
        return lag <= _CLOSE_EPOCHS or waited_s >= _CATCH_UP_S

    def _report_blocked(self, departures: Sequence[Departure]) -> None:
        """Update the coordinator's `blocked_moves`, and log each process that is blocked for the first time."""
        reasons = ((departure, self._why_blocked(departure)) for departure in departures)
        blocked = [BlockedMove(departure, why) for departure, why in reasons if why]
        self._coordinator.blocked_moves = blocked
        for departure, why in blocked:
            if departure.name not in self._logged:
                self._logged.add(departure.name)
                self._job.notify(f"{departure.reason}, but {departure.name} cannot move: {why}")

    def _waited_s(self, departure: Departure) -> float:
        now_s = self._job.clock.monotonic_s()
        return now_s - self._noticed_s.get(departure.name, now_s)

    def _why_blocked(self, departure: Departure) -> str | None:
        if departure.reason is None:
            return None
        if departure.obstacle is not None:
            return departure.obstacle

        failure = self._failures.get(departure.name)
        if failure is not None:
            return failure.why

        replacement = departure.replacement
        waited_s = self._waited_s(departure)
        if replacement is None or waited_s < _RESERVE_S:
            return None
        if replacement.fault is not None:
            return replacement.fault
        if waited_s >= _SLOW_S:
            return "its replacement is still starting or loading the model; check the job's log"
        return None


def _is_left_over(departure: Departure) -> bool:
    """Return whether a replacement remains although the old machine has ended. It is never reported as blocked."""
    return departure.reason is None and departure.replacement is not None


def _ready_replacement(departure: Departure) -> Replacement | None:
    replacement = departure.replacement
    return replacement if replacement is not None and replacement.is_ready else None
