"""The supervision loop, which detects failed leaders, standbys and workers and starts their repair."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import PsError, error_signature
from trilith.base.units import RoutineMessage
from trilith.cluster.coordinator.checkpointing.layer_schedule import ReplayTracker
from trilith.cluster.coordinator.checkpointing.unsaved_changes import UnsavedChanges
from trilith.cluster.coordinator.loop_progress import LoopMeter
from trilith.cluster.coordinator.pace import shard_poll_interval_s
from trilith.cluster.coordinator.shards.memory import MemoryForecast
from trilith.cluster.coordinator.state.leaders import live_processes
from trilith.cluster.coordinator.stream_state import misaligned_partitions
from trilith.ps.loop import LOOP

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.loop_progress import LoopProgress
    from trilith.cluster.coordinator.partitions.parallelism import WorkerLimit
    from trilith.cluster.coordinator.shards.leadership import LeaderElector
    from trilith.cluster.coordinator.shards.standbys import Standbys
    from trilith.cluster.coordinator.state.leaders import ShardLeader
    from trilith.ps.server.port import ShardServerStatus

# Processes are checked this often, and after every event.
POLL_S = 1.0
# A status poll waits this long. A process that misses it is not considered dead.
_STATUS_TIMEOUT_S = 1.0
# A suspected leader must respond within this time. The limit is shorter if a standby can take over, because
# that is cheap and model updates are stalled meanwhile.
_CALL_TIMEOUT_S = 3.0
_TIMEOUT_WITH_STANDBY_S = 1.0
# Replicas that have not switched to the new shards after this long must reload.
_RETIRE_S = 60.0
# A replica counts as switched only if its heartbeat is at most this old.
_REPORTED_WITHIN_S = 10.0


class Supervisor:
    """The supervisor of a job's processes. Its three loops each run in their own thread.

    seen: The latest status of each shard instance, by name. Each poll replaces the dict instead of changing it, so
        other threads may read it without a lock.
    """

    def __init__(
        self, job: CoordinatorContext, leadership: LeaderElector, standbys: Standbys
    ) -> None:
        self._job = job
        self._leadership = leadership
        self._standbys = standbys
        # The lock guards the next two, and the replacement of `seen`.
        self._lock = threading.Lock()
        # Any thread may report the shards whose leaders do not respond.
        self._suspects: set[int] = set()
        self._has_final_statuses = False
        # The time by which the surplus instances of a resharding must stop, or None if none are due to stop.
        self._retire_by_s: float | None = None
        # Each step() sets this, which wakes the assignment loop.
        self._step_done = threading.Event()
        # The time of the next poll of the shards, and the routing table's version at the last one.
        self._next_poll_s = 0.0
        self._polled_routing_version: tuple[int, int] | None = None
        self.unsaved = UnsavedChanges(job)
        self.memory = MemoryForecast(job.notify, evicts=job.plan.shards[0].evicts)
        self.replay = ReplayTracker()
        self.seen: dict[str, ShardServerStatus] = {}
        # A job with a model counts its progress in the workers' heartbeats instead.
        self._loop_meter = None if job.plan.task.has_model else LoopMeter(_saved_steps(job))

    @property
    def loop_progress(self) -> LoopProgress | None:
        """The progress of the user's own training loop, or None if the job has a model."""
        return None if self._loop_meter is None else self._loop_meter.progress

    def report_unresponsive(self, shards: Iterable[int]) -> None:
        """Report that the leaders of these shards do not respond."""
        with self._lock:
            self._suspects.update(shards)
        self._job.lifecycle.woken.set()

    def retire(self) -> None:
        """Schedule the shard instances left over from resharding to stop once no replica needs them."""
        self._retire_by_s = self._job.clock.monotonic_s() + _RETIRE_S

    def cancel_retirement(self) -> None:
        """Cancel the pending shutdown of unused shard instances, so that resharding can add new ones."""
        self._retire_by_s = None

    def run(self) -> None:
        """Run the supervision loop until the coordinator stops."""
        self._run_periodically(self.step, self._job.lifecycle.woken)
        self._step_done.set()  # wakes run_assignment_loop() so that it exits too

    def run_assignment_loop(self, must_wait: Callable[[set[str]], bool]) -> None:
        """Run the loop that assigns partitions to workers.

        It has its own thread, so that a slow source or store does not delay the replacement of leaders.
        """

        def rebalance_partitions() -> None:
            job = self._job
            before = self._job.ownership.active
            if job.ownership.rebalance(must_wait):
                job.fleet.request_heartbeat()
            self._report_active_workers(before)

        self._run_periodically(rebalance_partitions, self._step_done)

    def _report_active_workers(self, before: WorkerLimit) -> None:
        """Log a change in the number of active workers, if some are or were idle for a reason."""
        active = self._job.ownership.active
        workers = self._job.fleet.workers
        is_starting = not active.workers and not before.workers
        if workers <= 1 or active == before or is_starting:
            return
        if active.reason or before.reason:
            why = f" ({active.reason})" if active.reason else ""
            self._job.notify(RoutineMessage(f"active workers: {active.workers} of {workers}{why}"))

    def _run_periodically(self, do: Callable[[], None], woken: threading.Event) -> None:
        """Call `do` whenever `woken` is set, and every POLL_S. A failure is logged once and retried."""
        job = self._job
        reported = None
        while not job.lifecycle.stopped.is_set():
            woken.wait(POLL_S)
            woken.clear()
            if job.lifecycle.stopped.is_set():
                return

            fault = None
            try:
                do()
            except PsError as error:
                fault = None if job.lifecycle.stop_if_replaced(error) else str(error)
            except Exception as error:  # noqa: BLE001  # reported and retried
                fault = f"supervision: {type(error).__name__}: {error}"

            if fault is not None and error_signature(fault) != reported:
                job.notify(fault)
            reported = error_signature(fault) if fault else fault

    def run_watch_loop(self) -> None:
        """Run the loop that triggers supervision and leader election whenever a process starts or exits."""
        job = self._job
        while not job.lifecycle.stopped.is_set():
            if job.fleet.wait_for_change(POLL_S):
                job.lifecycle.woken.set()
                self._leadership.retry_elections()

    def step(self) -> None:
        """Check shard leaders, standbys, stream partitions and surplus processes. Raises FencedError."""
        if not self._leadership.is_suspended:
            self._check_leader_health()
        if self._is_poll_due():
            self.poll_shards()
        if not self._leadership.is_suspended:
            self._standbys.reconcile(self.seen)
        self._step_done.set()
        self._check_retiring_shards()

    def _is_poll_due(self) -> bool:
        """Return whether to poll the shards now, and if so schedule the next poll. New leaders are polled at once."""
        job = self._job
        now_s = job.clock.monotonic_s()
        routing_version = job.leaders.routing_table.version
        if now_s < self._next_poll_s and routing_version == self._polled_routing_version:
            return False
        self._next_poll_s = now_s + shard_poll_interval_s(job.shard_count)
        self._polled_routing_version = routing_version
        return True

    def poll_shards(self) -> None:
        """Poll every shard process for its status."""
        job = self._job
        polled_s = self._job.clock.monotonic_s()
        live = live_processes(
            instance for shard in range(job.shard_count) for instance in job.fleet.instances(shard)
        )
        replies = job.fanout.call_all(
            "glance", live, lambda _, process: process.instance.port.hello(), _STATUS_TIMEOUT_S
        )

        statuses = {
            name: status
            for name, status in replies.results.items()
            if self._leadership.is_compatible(live[name].instance, status)
        }
        for name, status in statuses.items():
            job.record(status)
            # `idle_s` is the time since the process last completed a piece of each kind of work.
            if "save" in status.idle_s:
                job.store.record_write(status.idle_s["save"])
            statuses[name] = self._with_memory_forecast(status)

        with self._lock:
            if self._has_final_statuses:
                return
            # Keep the previous status of processes that did not respond.
            late = {name: self.seen[name] for name in replies.errors if name in self.seen}
            self.seen = {**late, **statuses}
        self.unsaved.observe(self.seen, polled_s)
        self._record_progress(statuses, polled_s)

    def poll_final_statuses(self) -> None:
        """Fetch the status of each reachable leader after the job has stopped. No later poll replaces the result."""
        statuses: dict[str, ShardServerStatus] = {}
        # A stopped coordinator has closed its thread pool, so call the leaders directly.
        for leader in self._job.leaders.by_shard().values():
            with suppress(PsError):
                status = leader.instance.port.hello()
                if status.status is not None:
                    statuses[leader.instance.name] = self._with_memory_forecast(status)

        with self._lock:
            self._has_final_statuses = True
            self.seen = {**self.seen, **statuses}
            if self._loop_meter is not None and len(statuses) == self._job.shard_count:
                self._loop_meter.observe(statuses.values(), self._job.clock.monotonic_s())

    def _with_memory_forecast(self, server: ShardServerStatus) -> ShardServerStatus:
        """Add the time until its memory is full to a leader's status. Any other status is returned unchanged."""
        if server.role != "leading" or server.status is None:
            return server
        now_s = self._job.clock.monotonic_s()
        return replace(server, status=self.memory.observe(server.status, now_s))

    def _record_progress(self, responses: Mapping[str, ShardServerStatus], polled_s: float) -> None:
        """Record the leaders' count of examples and their progress, if all current leaders have responded.

        This also reports the partitions in which their offsets differ. A worker then gets such a partition even if
        the source has deleted it, so that a leader or the layers that are behind can catch up.
        """
        routing_version = self._job.leaders.routing_table.version
        leaders = []
        for leader in self._job.leaders.by_shard().values():
            status = responses.get(leader.instance.name)
            # During a rollback or resharding, some leaders already have another generation.
            if status is not None and _has_generation_of(status, leader):
                leaders.append(status)

        if len(leaders) == self._job.shard_count:
            self._job.members.record_applied(max(status.examples for status in leaders), polled_s)
            self.replay.observe(routing_version, leaders)
            with self._lock:
                if self._loop_meter is not None and not self._has_final_statuses:
                    self._loop_meter.observe(leaders, polled_s)
            reached = [status.positions for status in leaders]
            reached += [
                status.positions | status.layer_lag for status in leaders if status.layer_lag
            ]
            self._job.ownership.record_offset_mismatch(misaligned_partitions(reached))

    def _check_leader_health(self) -> None:
        """Start an election for each shard whose leader is missing, dead, or suspected and fails a second call."""
        job = self._job
        with self._lock:
            suspects = self._suspects
            self._suspects = set()

        suspected: dict[int, ShardLeader] = {}
        for shard in range(job.shard_count):
            leader = job.leaders.leader_of(shard)
            if self._leadership.is_electing(shard):
                continue
            if leader is None:
                self._leadership.ensure_leader(shard)
            elif not leader.is_up:
                job.notify(f"shard {shard}: its leader {leader.instance.name} is gone")
                self._leadership.ensure_leader(shard)
            elif shard in suspects:
                suspected[shard] = leader

        for shard in self._find_failed_leaders(suspected):
            leader = suspected[shard]
            job.notify(f"shard {shard}: its leader {leader.instance.name} does not respond")
            self._leadership.ensure_leader(shard, avoid=leader.process)

    def _find_failed_leaders(self, suspected: Mapping[int, ShardLeader]) -> list[int]:
        """Return the shards in `suspected` whose leader does not respond or contradicts the routing table."""
        if not suspected:
            return []

        has_standbys = all(len(self._job.fleet.instances(shard)) > 1 for shard in suspected)
        replies = self._job.fanout.call_all(
            "confirm that it leads",
            suspected,
            lambda _, leader: leader.instance.port.hello(),
            _TIMEOUT_WITH_STANDBY_S if has_standbys else _CALL_TIMEOUT_S,
        )
        return [
            shard
            for shard, leader in suspected.items()
            if not self._confirms_leader(replies.results.get(shard), shard, leader)
        ]

    def _confirms_leader(
        self, status: ShardServerStatus | None, shard: int, leader: ShardLeader
    ) -> bool:
        if status is None:
            return False
        is_leading = status.process == leader.process and status.role == "leading"
        is_same_shard = status.shard == shard and status.shards == self._job.shard_count
        return is_leading and is_same_shard and _has_generation_of(status, leader)

    def _check_retiring_shards(self) -> None:
        """Stop the surplus shards once all replicas follow the new layout, or the deadline has passed."""
        by_s = self._retire_by_s
        job = self._job
        if by_s is None:
            return
        replicas = job.members.replica_heartbeats(_REPORTED_WITHIN_S)
        switched_replicas = sum(replica.shards == job.shard_count for replica in replicas)
        if switched_replicas >= job.fleet.replicas or job.clock.monotonic_s() > by_s:
            self._retire_by_s = None
            job.fleet.retire(job.shard_count)


def _saved_steps(job: CoordinatorContext) -> int:
    newest = job.store.newest
    return 0 if newest is None else newest.positions.get(LOOP, 0)


def _has_generation_of(status: ShardServerStatus, leader: ShardLeader) -> bool:
    return status.cursor is not None and status.cursor.generation == leader.leader.generation
