"""The fleet on Ray: an actor for each seat of a shard, each worker and each replica."""

from __future__ import annotations

import re
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from trilith.base.errors import JobBusyError, PsError
from trilith.cluster.coordinator.under_way import NOBODY
from trilith.cluster.errors import ClusterTooSmallError
from trilith.cluster.fleet.ray.actors import end, make_member
from trilith.cluster.fleet.ray.calls import call
from trilith.cluster.fleet.ray.events_place import MachineGoneError
from trilith.cluster.fleet.ray.names import (
    member_name,
    replica_group_name,
    replica_name,
    seat_name,
    shard_group_name,
)
from trilith.cluster.fleet.ray.placement import (
    release,
    replica_rooms,
    reserve,
    rooms_held,
    shard_room,
)
from trilith.cluster.fleet.ray.ports import ActorPort
from trilith.cluster.fleet.ray.room import awaited_for, free_text, room_text, wanted_text
from trilith.cluster.fleet.ray.store_tasks import RayTasks
from trilith.cluster.fleet.ray.watch import Member, Watch
from trilith.job.operator_sections import NeedsSection

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.placement import Room
    from trilith.ingest.joiner.standing import JoinStanding
    from trilith.job.operator_sections import ClusterSection
    from trilith.serving.heartbeat import ReplicaHeartbeat

# For a page that is looked at again soon.
_JOINED_S = 1.0
# How soon a wait for processes notices that it was cancelled.
_ROUND_S = 0.5


class ActorFactory(Protocol):
    """What runs in the actors: by member, a class and what it is made with, both sent there.

    Each has hello(), whose answer has `process`, and stay(), which returns once it ended in order.
    """

    def shard(self, seat: str) -> tuple[type, tuple[Any, ...]]:
        """One process of a shard."""
        ...

    def worker(self, number: int) -> tuple[type, tuple[Any, ...]]:
        """A worker."""
        ...

    def replica(self, number: int) -> tuple[type, tuple[Any, ...]]:
        """A replica."""
        ...

    @property
    def run(self) -> int:
        """See names.replica_name."""
        ...

    @property
    def store(self) -> str:
        """The URL of the job's store, with its credentials."""
        ...

    @property
    def events(self) -> EventsPlace | None:
        """Where events are taken and joined; None: nowhere."""
        ...

    def make_events(self, place: EventsPlace) -> ActorHandle:
        """The actor that does. Raises MachineGoneError."""
        ...


class ActorSeat:
    """See cluster.coordinator.fleet.ShardSeat."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self._port = ActorPort(member.name, lambda: member.handle)

    @property
    def name(self) -> str:
        return self.member.name

    @property
    def port(self) -> ActorPort:
        return self._port

    @property
    def process(self) -> str | None:
        return self.member.process


class RayFleet:
    """See cluster.coordinator.fleet.Fleet. Rooms for what the plan says have been reserved.

    plan.replicas: not None. Where the job was spread over another number of shards since it began, its
    rooms say so. say: told who has gone, and who is back.
    """

    def __init__(
        self,
        job: str,
        plan: ClusterSection,
        crew: ActorFactory,
        clock: Clock,
        say: Callable[[str], None],
    ) -> None:
        self._job = job
        self._plan = plan
        self._crew = crew
        self._clock = clock
        self._say = say
        self._watch = Watch(clock, say)
        self._changing = threading.Lock()
        self._seats: list[tuple[ActorSeat, ...]] = []
        self._workers = [
            self._member(
                f"worker-{number}",
                crew.worker,
                number,
                plan.resources.worker,
                member_name(job, "workers"),
                number,
            )
            for number in range(plan.workers)
        ]
        rooms = replica_rooms(job)
        self._replicas = [self._replica(number, rooms) for number in range(plan.replicas or 0)]
        self._events = self._events_member()

    def start_events(self) -> None:
        """Have events taken and joined from now on, where the job wants that. Again: no effect."""
        if self._events and not self._watch.is_running:
            self._watch.add(self._events)
            self._watch.start()

    def joining(self) -> JoinStanding | None:
        """How the joiner stands; None: there is none, or it does not answer."""
        for member in self._events:
            if self._watch.fault_of(member) is not None:
                continue  # it would be waited for in vain
            with suppress(PsError):
                found: JoinStanding | None = call(member.name, member.handle, "joining", _JOINED_S)
                return found
        return None

    def end_events(self, timeout_s: float) -> None:
        """End that in order, once nobody else of the job needs it."""
        for member in self._events:
            with suppress(PsError):
                call(member.name, member.handle, "stop", timeout_s)

    def start(self) -> None:
        """Have everybody started, or find who runs already; returns before they are up."""
        self._add_shards(max(self._plan.shards, _shards_held(self._job)))
        self._watch.add([*self._workers, *self._replicas])
        if not self._watch.is_running:
            self._watch.start()

    def close(self) -> None:
        """Look after them no more; they go on."""
        self._watch.close()

    def let_go(self) -> None:
        """The job ends: whoever ends from now on is not missed."""
        self._watch.let_go()

    def wait_ended(self, timeout_s: float, *, but_replicas: bool = False) -> bool:
        """Wait until workers and replicas have ended; False: not all have in time."""
        replicas = [] if but_replicas else self._replicas
        return self._watch.wait_down([*self._workers, *replicas], timeout_s)

    @property
    def members(self) -> list[Member]:
        seats = [seat.member for seats in self._seats for seat in seats]
        return [*self._events, *seats, *self._workers, *self._replicas]

    def wait_up(self, timeout_s: float) -> list[Member]:
        """Wait until everybody is up; those who are not."""
        return self._watch.wait_up(self.members, timeout_s)

    def take_over(self, timeout_s: float) -> None:
        """Find those who run since before this coordinator; whoever does not answer in time is missed."""
        self._watch.miss(self.wait_up(timeout_s))

    @property
    def replica_reports(self) -> list[ReplicaHeartbeat]:
        """How the replicas that are up stood when they answered last."""
        return [one.greeting for one in self._replicas if one.process is not None]

    def seats(self, shard: int) -> Sequence[ActorSeat]:
        seats = self._seats
        return seats[shard] if shard < len(seats) else ()

    def room_for(self, shards: int) -> str | None:
        rooms = self._rooms_to(shards)
        return room_text(self._job, rooms, self._held_beside()) if rooms else None

    def resize(self, shards: int, deadline_s: float, asked: Waiting = NOBODY) -> None:
        until_s = self._clock.monotonic_s() + deadline_s
        with self._changing:
            more, rooms = range(len(self._seats), shards), self._rooms_to(shards)
            awaited = awaited_for(self._job, rooms, self._held_beside()) if rooms else None

            def on_wait(missing: Sequence[Room]) -> None:
                now = f"{free_text()}; {awaited}" if awaited else free_text()
                asked.waits_for(f"room for {wanted_text(missing)}", now)

            try:
                reserve(rooms, deadline_s, _nobody, self._clock, on_wait=on_wait)
            except ClusterTooSmallError as error:
                raise JobBusyError(f"resharding to {shards} shards: {error}") from error
            self._add_shards(shards)
        members = [seat.member for shard in more for seat in self._seats[shard]]
        try:
            while missing := self._watch.wait_up(members, _ROUND_S):
                if self._clock.monotonic_s() >= until_s or self._watch.is_closed:
                    raise JobBusyError(  # as any other end of the wait
                        f"resharding to {shards} shards: {_told(missing)} within {deadline_s:g} s; nothing "
                        "was changed: look at the cluster, and try again"
                    )
                asked.waits_for(f"{', '.join(one.name for one in missing)} to start")
        except PsError:
            self.retire(more.start)
            raise

    def retire(self, shards: int) -> None:
        with self._changing:
            gone = range(shards, len(self._seats))
            members = [seat.member for shard in gone for seat in self._seats[shard]]
            self._watch.remove(members)
            for member in members:
                member.process = None
                end(member.actor)
            del self._seats[shards:]
            release(self._job, [shard_group_name(self._job, shard) for shard in gone])

    def worker_process(self, worker: int) -> str | None:
        return self._workers[worker].process if worker < len(self._workers) else None

    @property
    def workers(self) -> int:
        return len(self._workers)

    @property
    def replicas(self) -> int:
        return len(self._replicas)

    @property
    def stops_at_checkpoints(self) -> bool:
        return False

    @property
    def run_store_tasks(self) -> RayTasks:
        return RayTasks(self._job, self._crew.store, self._clock, lambda: self._watch.is_closed)

    def absent(self) -> Mapping[str, str]:
        """Who is being started for the first time is not missed."""
        faults = ((one.name, self._watch.fault_of(one)) for one in self.members)
        return {name: fault for name, fault in faults if fault is not None}

    def nudge(self) -> None:
        """Processes elsewhere send heartbeats often enough."""

    def wait_for_change(self, timeout_s: float) -> bool:
        return self._watch.wait_for_change(timeout_s)

    def _rooms_to(self, shards: int) -> list[Room]:
        """What so many shards need beside what there is."""
        there = set(rooms_held(self._job))
        rooms = [
            shard_room(self._job, self._plan, shard) for shard in range(len(self._seats), shards)
        ]
        return [room for room in rooms if room.name not in there]

    def _held_beside(self) -> list[tuple[str, NeedsSection]]:
        """Return the node and resources of the events service, which is outside the job's placement groups."""
        held = []
        if self._crew.events is not None:
            with suppress(MachineGoneError):
                held.append((self._crew.events.node_id(), self._plan.resources.events))
        return held

    def _events_member(self) -> list[Member]:
        place = self._crew.events
        if place is None:
            return []
        told = False

        def make() -> ActorHandle:
            nonlocal told
            try:
                handle = self._crew.make_events(place)
            except MachineGoneError as error:
                if not told:
                    self._say(str(error))
                told = True
                raise
            told = False
            return handle

        return [Member("events", member_name(self._job, "events"), make)]

    def _add_shards(self, shards: int) -> None:
        for shard in range(len(self._seats), shards):
            room = shard_group_name(self._job, shard)
            seats = tuple(
                ActorSeat(
                    self._member(
                        seat_name(shard, seat),
                        self._crew.shard,
                        seat_name(shard, seat),
                        self._plan.resources.shard,
                        room,
                        seat,
                    )
                )
                for seat in range(1 + self._plan.standbys)
            )
            self._seats.append(seats)
            self._watch.add([seat.member for seat in seats])

    def _replica(self, number: int, rooms: Mapping[str, range]) -> Member:
        """In a later run it shares the bundle, and so the machine, of the one before it, which may hold all that is there."""
        job, run = self._job, self._crew.run
        places = (
            (room, numbers.index(number)) for room, numbers in rooms.items() if number in numbers
        )
        room, bundle = next(places, (replica_group_name(job, 0), number))
        needs = NeedsSection(num_cpus=0) if run else self._plan.resources.replica
        name, actor = f"replica-{number}", replica_name(job, number, run)
        return self._member(name, self._crew.replica, number, needs, room, bundle, actor)

    def _member(
        self,
        name: str,
        crew: Callable[[Any], tuple[type, tuple[Any, ...]]],
        who: Any,
        needs: NeedsSection,
        room: str,
        bundle: int,
        actor: str | None = None,
    ) -> Member:
        called = actor or member_name(self._job, name)
        return Member(name, called, lambda: make_member(called, *crew(who), needs, room, bundle))


def _shards_held(job: str) -> int:
    """How many shards a job has rooms for."""
    pattern = re.compile(re.escape(job) + r"\.shard-(\d+)")
    found = (pattern.fullmatch(name) for name in rooms_held(job))
    return max((int(match[1]) + 1 for match in found if match), default=0)


def _told(missing: Sequence[Member]) -> str:
    """Who is not up, and why, as far as is known."""
    return "; ".join(
        f"{member.name} did not come up" + (f" ({member.fault})" if member.fault else "")
        for member in missing
    )


def _nobody(message: str) -> None:
    del message
