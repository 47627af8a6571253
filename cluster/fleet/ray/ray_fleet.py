"""Run a job's processes on Ray, with one actor per shard instance, worker and replica."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, PsError
from trilith.base.formatting import summarize_reasons
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.pace import is_throttled
from trilith.cluster.errors import ClusterTooSmallError, EventsDownError, ProcessStartError
from trilith.cluster.fleet.ray.calls import call_actor, submit_call
from trilith.cluster.fleet.ray.capacity import check_capacity, describe_free, describe_requests
from trilith.cluster.fleet.ray.events_place import MachineGoneError
from trilith.cluster.fleet.ray.internals import load_process_counts, save_process_counts
from trilith.cluster.fleet.ray.mover import RayMover
from trilith.cluster.fleet.ray.names import events_name, instance_name
from trilith.cluster.fleet.ray.old_replicas import find_replicas
from trilith.cluster.fleet.ray.placement import (
    replica_groups,
    replica_placements,
    shard_placements,
    worker_placements,
)
from trilith.cluster.fleet.ray.replacing import is_being_replaced
from trilith.cluster.fleet.ray.reservations import all_reservations, member_number
from trilith.cluster.fleet.ray.services_drain import ServicesDrain
from trilith.cluster.fleet.ray.slots import Slots
from trilith.cluster.fleet.ray.store_tasks import RayTasks
from trilith.cluster.fleet.ray.surplus import remove_members, remove_surplus_actors
from trilith.cluster.fleet.ray.watch import ActorWatcher, WatchedActor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.cluster.fleet.ray.actor_factory import JobActorFactory
    from trilith.cluster.fleet.ray.placement import PlacementRequest
    from trilith.cluster.fleet.ray.slots import ActorInstance, Slot
    from trilith.cluster.fleet.ray.spreading import Spreader
    from trilith.ingest.joiner.status import JoinStatus
    from trilith.job.schema.operator_sections import ClusterSection, ResourcesSection
    from trilith.ps.net.access import DataAccess
    from trilith.serving.heartbeat import ReplicaHeartbeat

# A short deadline for the joiner's status, because the status page polls again soon.
_JOIN_STATUS_S = 1.0
# How often a wait for processes checks for cancellation.
_ROUND_S = 0.1
# A job that trains to the end of its stream fails once so many replacements of a process have failed to start.
_MAX_FAILED_RESTARTS = 3
_EVENTS_DOWN_S = 3600.0  # as long as a job outlives Ray's head (cluster/ray.env)


class RayFleet:
    """Starts and supervises a job's processes as Ray actors. The placement groups must already be reserved.

    It implements cluster.coordinator.fleet.Fleet. A *member* is one supervised actor, and `notify` is called with a
    message when a member's process dies or comes back.

    `plan` has the initial numbers of processes, and `plan.replicas` must be set. A restarted coordinator must not undo
    resharding or scaling, so it also counts the shards' existing placement groups, and prefers the numbers of workers
    and replicas that save_process_counts() has stored in Ray's head.

    `_lock` serializes resize() and retire(). `_scale_lock` keeps the removal of surplus workers and replicas, which may
    run in the background, from overlapping with a reservation for new ones. Readers take neither lock.
    """

    def __init__(
        self,
        job: str,
        plan: ClusterSection,
        crew: JobActorFactory,
        spreader: Spreader,
        clock: Clock,
        notify: Callable[[str], None],
    ) -> None:
        self._job = job
        self._plan = plan
        self._factory = crew
        self._spreader = spreader
        self._clock = clock
        self._notify = notify
        self._watch = ActorWatcher(clock, notify, plan.hang_timeout_s, plan.start_timeout_s)
        self._lock = threading.Lock()
        self._scale_lock = threading.Lock()

        self._slots = Slots(job, plan, crew, self._watch)
        services = ServicesDrain(job, plan, crew.events, clock)
        self.mover = RayMover(job, crew.run, self._slots, self._watch, spreader, services, clock)

        # The slots of the leader and the standbys, indexed by shard.
        self._shards: list[list[Slot]] = []
        workers, replicas = load_process_counts() or (plan.workers, plan.replicas or 0)
        self._workers = self._new_workers(range(workers))
        self._replicas = self._new_replicas(range(replicas))
        # A list with the events actor, or an empty list if the job has none.
        self._events = self._watched_events_actors()

    def start_events(self) -> None:
        """Start and supervise the events actor, if the job has one. Idempotent."""
        if self._events and not self._watch.is_running:
            self._watch.add(self._events)
            self._watch.start()

    def join_status(self) -> JoinStatus | None:
        """Return the joiner's status, or None if there is no joiner or it does not respond."""
        for member in self._events:
            if self._watch.actor_fault(member) is not None:
                continue  # the call would only time out
            with suppress(PsError):
                status: JoinStatus | None = call_actor(
                    member.name, member.handle, "joining", _JOIN_STATUS_S
                )
                return status
        return None

    def stop_events_actor(self, timeout_s: float) -> None:
        """Stop the events actor gracefully. Call this when no other process needs it."""
        for member in self._events:
            with suppress(PsError):
                call_actor(member.name, member.handle, "stop", timeout_s)

    def start(self) -> None:
        """Start all actors or find the running ones. Returns before they are up."""
        self._add_shards(max(self._plan.shards, _reserved_shard_count(self._job)))
        self._slots.start([*self._workers, *self._replicas])
        if not self._watch.is_running:
            self._watch.start()
        self.mover.start()

    def close(self) -> None:
        """Stop supervising the actors, which keep running."""
        self.mover.close()
        self._watch.close()

    def stop_restarting(self) -> None:
        """Stop restarting and reporting actors that exit, because the job is ending."""
        self._watch.stop_restarting()
        self.mover.close()

    def wait_for_exit(self, timeout_s: float, *, but_replicas: bool = False) -> bool:
        """Wait for workers and replicas to exit. Return False on timeout."""
        replicas = [] if but_replicas else self._replicas
        return self._watch.wait_until_down(_current_actors([*self._workers, *replicas]), timeout_s)

    @property
    def watched_actors(self) -> list[WatchedActor]:
        shard_slots = [slot for slots in self._shards for slot in slots]
        return [*self._events, *_current_actors([*shard_slots, *self._workers, *self._replicas])]

    def wait_up(self, timeout_s: float) -> list[WatchedActor]:
        """Wait until all actors are up, and return those that are not."""
        return self._watch.wait_up(self.watched_actors, timeout_s)

    def adopt_existing_actors(self, timeout_s: float) -> None:
        """Find the actors of the previous coordinator. Those that do not respond in time count as down."""
        # A replacement may already lead its shard.
        replacements = [slot.incoming for slot in self._slots.active if slot.incoming]
        started = [instance.member for instance in replacements if instance.is_started]
        self._watch.wait_up([*self.watched_actors, *started], timeout_s)
        self._watch.mark_failed_if_down(self.watched_actors)
        if load_process_counts():  # the previous coordinator may have died while scaling
            threading.Thread(
                target=self._remove_surplus_actors, name="surplus", daemon=True
            ).start()

    @property
    def replica_reports(self) -> list[ReplicaHeartbeat]:
        """The latest status that each live replica reported through its hello() method."""
        replicas = _current_actors(self._replicas)
        return [replica.greeting for replica in replicas if replica.process is not None]

    def instances(self, shard: int) -> Sequence[ActorInstance]:
        slots = self._shards[shard : shard + 1]
        return [instance for of_shard in slots for slot in of_shard for instance in slot.instances]

    def describe_capacity(self, shards: int) -> str | None:
        """Describe the capacity for `shards` shards, or return None if no more is needed. Raises JobBusyError."""
        requests = self._new_shard_placements(shards)
        if not requests:
            return None
        wait_reason = check_capacity(self._job, "shards", requests, self._ungrouped_resources())
        if wait_reason:
            return f"there is no capacity yet for {describe_requests(requests)}; {describe_free()}; {wait_reason}"
        return f"there is capacity for {describe_requests(requests)}"

    def resize(self, shards: int, deadline_s: float, requested: WaitReporter = NO_REPORTER) -> None:
        """Add instances until there are enough for `shards` shards, and wait for them. Remove them if that fails."""
        with self._lock:
            new_shards = range(len(self._shards), shards)
            self._reserve("shards", self._new_shard_placements(shards), deadline_s, requested)
            self._slots.rows_bytes[shards] = self._factory.shard_memory_limit_bytes(shards)
            self._add_shards(shards)
        added = [slot for shard in new_shards for slot in self._shards[shard]]
        try:
            self._wait_until_ready(added, deadline_s, requested)
        except PsError:
            self.retire(new_shards.start)
            raise

    def retire(self, shards: int) -> None:
        """Kill the instances of all shards numbered `shards` and above, and free their resources."""
        with self._lock:
            gone = [slot for slots in self._shards[shards:] for slot in slots]
            if gone:
                self._slots.remove(gone)
                del self._shards[shards:]
                remove_members(self._job, self._factory.run, {"shard": shards})

    @contextmanager
    def scaling(
        self, workers: int, replicas: int, deadline_s: float, requested: WaitReporter
    ) -> Iterator[Callable[[], None]]:
        """Start the missing workers and replicas, and yield a function that commits the new numbers.

        `self.workers` and `self.replicas` keep the old numbers until that function is called. On exit, the processes
        beyond these two numbers stop, so the change is undone if it was not committed.
        """
        job = self._job
        plan = replace(self._plan, workers=workers, replicas=replicas)
        if is_being_replaced(job):
            raise JobBusyError("a new run is replacing the job; try again when it has started")
        if replicas != self.replicas:
            self._check_replicas_can_change()

        with self._scale_lock:
            # A successor cleans up after a crash only if these numbers were saved.
            save_process_counts(self.workers, self.replicas)
            requests = worker_placements(job, plan)[self.workers :]
            if replicas > self.replicas:
                requests += replica_placements(job, plan, replica_groups(job))
            self._reserve("processes", requests, deadline_s, requested)

        all_workers = self._workers + self._new_workers(range(self.workers, workers))
        all_replicas = self._replicas + self._new_replicas(range(self.replicas, replicas))
        added = all_workers[self.workers :] + all_replicas[self.replicas :]

        def commit() -> None:
            save_process_counts(workers, replicas)
            self._workers = all_workers[:workers]
            self._replicas = all_replicas[:replicas]

        try:
            self._slots.start(added)
            self._wait_until_ready(added, deadline_s, requested)
            yield commit
        finally:
            # After commit(), these slices hold the surplus processes. Without it, they hold the added ones.
            self._slots.remove(all_workers[self.workers :] + all_replicas[self.replicas :])
            self._remove_surplus_actors()

    def worker_process(self, worker: int) -> str | None:
        workers = self._workers
        return workers[worker].current.process if worker < len(workers) else None

    @property
    def workers(self) -> int:
        return len(self._workers)

    @property
    def replicas(self) -> int:
        return len(self._replicas)

    @property
    def data_access(self) -> DataAccess:
        return self._factory.access

    @property
    def shared_cpu_count(self) -> None:
        return None

    @property
    def stops_at_checkpoints(self) -> bool:
        return False

    @property
    def run_store_tasks(self) -> RayTasks:
        return RayTasks(
            self._job, self._factory.paths.store, self._clock, lambda: self._watch.is_closed
        )

    def down_reasons(self) -> Mapping[str, str]:
        """Return why each failed actor is down. Actors that are starting for the first time are omitted."""
        faults = ((member.name, self._watch.actor_fault(member)) for member in self.watched_actors)
        obstacles = self.mover.placement_obstacles()
        return {name: obstacles.get(name, fault) for name, fault in faults if fault is not None}

    def restart_failure(self) -> EventsDownError | ProcessStartError | None:
        """Return an error if the events service's machine stays away, or a process's replacements keep failing to start."""
        # A service that only crashes must not end the command, because Ray and the replicas may end with it.
        if any(self._watch.unplaced_s(member) >= _EVENTS_DOWN_S for member in self._events):
            return EventsDownError(
                "the events service has been down for an hour; mount the disk with events.path on a machine of "
                "the cluster and repeat the command. If the disk is lost, run trilith stop first"
            )
        for member in self.watched_actors:
            if member.failed_restarts >= _MAX_FAILED_RESTARTS and member.fault:
                return ProcessStartError(member.name, member.fault)
        return None

    def request_heartbeat(self) -> None:
        """Make the workers send a heartbeat now, unless the job is so large that heartbeats are throttled.

        Replicas keep their intervals.
        """
        if is_throttled(self.workers):
            return
        for member in _current_actors(self._workers):
            if member.process is not None:
                with suppress(PsError):
                    submit_call(member.name, member.handle, "nudge")

    def wait_for_change(self, timeout_s: float) -> bool:
        return self._watch.wait_for_change(timeout_s)

    def _check_replicas_can_change(self) -> None:
        """Raise JobBusyError if the job cannot change its number of replicas now."""
        run = self._factory.run
        if run and find_replicas(self._job, but_run=run):
            raise JobBusyError("the replaced run's replicas still serve; try again when they stop")

    def _reserve(
        self,
        what: str,
        requests: list[PlacementRequest],
        deadline_s: float,
        requested: WaitReporter,
    ) -> None:
        """Reserve placement groups for more `what`, and report any wait to `requested`. Raises JobBusyError."""
        wait_reason = ""
        if requests:
            wait_reason = check_capacity(self._job, what, requests, self._ungrouped_resources())

        def on_wait(missing: Sequence[PlacementRequest]) -> None:
            details = f"{describe_free()}; {wait_reason}" if wait_reason else describe_free()
            requested.report_waiting(f"resources for {describe_requests(missing)}", details)

        try:
            self._spreader.reserve(
                requests, deadline_s, lambda _: None, self._clock, on_wait=on_wait
            )
        except ClusterTooSmallError as error:
            raise JobBusyError(f"cannot add {what}: {error}") from error

    def _wait_until_ready(
        self, slots: Sequence[Slot], deadline_s: float, requested: WaitReporter
    ) -> None:
        """Wait until the slots' actors are up, and the replicas among them serve. Raises JobBusyError.

        The deadline starts over whenever the replicas have loaded more rows.
        """
        until_s = self._clock.monotonic_s() + deadline_s
        most_rows = 0
        while missing := [slot.current.member for slot in slots if not slot.current.is_ready]:
            replicas = _current_actors([slot for slot in slots if slot.role == "replica"])
            live_replicas = [replica for replica in replicas if replica.process]
            rows = sum(replica.greeting.status.rows for replica in live_replicas)
            if rows > most_rows:
                until_s = self._clock.monotonic_s() + deadline_s
                most_rows = rows

            is_hopeless = self._watch.is_closed or any(member.is_broken for member in missing)
            if is_hopeless or self._clock.monotonic_s() >= until_s:
                raise JobBusyError(
                    f"{_describe_unstarted(missing)}; nothing was changed. Check the cluster and try again"
                )
            requested.report_waiting(f"{', '.join(member.name for member in missing)} to start")
            threading.Event().wait(_ROUND_S)

    def _remove_surplus_actors(self) -> None:
        with self._scale_lock:
            run = self._factory.run
            remove_surplus_actors(self._job, run, self.workers, self.replicas, self._clock)

    def _new_shard_placements(self, shards: int) -> list[PlacementRequest]:
        reserved = all_reservations(self._job)
        return [
            request
            for shard in range(len(self._shards), shards)
            if instance_name(shard, 0) not in reserved
            for request in shard_placements(self._job, self._plan, shard)
        ]

    def _ungrouped_resources(self) -> list[tuple[str, ResourcesSection]]:
        """Return the node ID and the resources of the events service, which runs outside all placement groups."""
        held = []
        if self._factory.events is not None:
            with suppress(MachineGoneError):
                held.append((self._factory.events.node_id(), self._plan.resources.events))
        return held

    def _watched_events_actors(self) -> list[WatchedActor]:
        place = self._factory.events
        if place is None:
            return []
        reported = (
            False  # the watcher keeps retrying, but each absence of the machine is reported once
        )

        def make_actor() -> ActorHandle:
            nonlocal reported
            try:
                handle = self._factory.make_events(place)
            except MachineGoneError as error:
                if not reported:
                    self._notify(str(error))
                reported = True
                raise
            reported = False
            return handle

        return [WatchedActor("events", events_name(self._job, self._factory.run), make_actor)]

    def _add_shards(self, shards: int) -> None:
        """Start and supervise the instances of new shards, until there are `shards` shards."""
        copies = 1 + self._plan.standbys
        members = [
            instance_name(shard, number)
            for shard in range(len(self._shards), shards)
            for number in range(copies)
        ]
        slots = self._slots.create("shard", members)
        self._shards += [slots[first : first + copies] for first in range(0, len(slots), copies)]
        self._slots.start(slots)

    def _new_workers(self, numbers: range) -> list[Slot]:
        return self._slots.create("worker", [f"worker-{number}" for number in numbers])

    def _new_replicas(self, numbers: range) -> list[Slot]:
        return self._slots.create("replica", [f"replica-{number}" for number in numbers])


def _current_actors(slots: Sequence[Slot]) -> list[WatchedActor]:
    return [slot.current.member for slot in slots]


def _reserved_shard_count(job: str) -> int:
    """Return the number of shards up to the highest that has a placement group."""
    instances = (member for member in all_reservations(job) if member.startswith("shard-"))
    return max((member_number(member) + 1 for member in instances), default=0)


def _describe_unstarted(missing: Sequence[WatchedActor]) -> str:
    return summarize_reasons(
        f"{member.name} did not start" + (f" ({member.fault})" if member.fault else "")
        for member in missing
    )
