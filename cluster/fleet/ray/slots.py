"""The actors of a job's shard instances, workers and replicas, including those that a move adds or leaves behind."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from trilith.cluster.fleet.ray.actors import make_member_actor
from trilith.cluster.fleet.ray.internals import load_unfinished_moves
from trilith.cluster.fleet.ray.names import actor_name, moved_name
from trilith.cluster.fleet.ray.ports import ActorPort
from trilith.cluster.fleet.ray.reservations import (
    Reservation,
    all_reservations,
    group_name,
    latest_placed,
    member_number,
)
from trilith.cluster.fleet.ray.watch import WatchedActor

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from ray.actor import ActorHandle

    from trilith.cluster.fleet.ray.actor_factory import JobActorFactory
    from trilith.cluster.fleet.ray.watch import ActorWatcher
    from trilith.job.schema.operator_sections import ClusterSection, ResourcesSection

MemberRole = Literal["shard", "worker", "replica"]


class ActorInstance:
    """An actor in one reservation. For a shard, this is a cluster.coordinator.fleet.ShardInstance.

    is_started: Whether the watcher supervises it. It does not while its reservation is still being made.
    """

    def __init__(
        self, member: WatchedActor, reservation: Reservation, rows_bytes: Mapping[int, int | None]
    ) -> None:
        self.member = member
        self.reservation = reservation
        self.port = ActorPort(member.name, lambda: member.handle, rows_bytes)
        self.is_started = False

    @property
    def name(self) -> str:
        return self.member.name

    @property
    def process(self) -> str | None:
        return self.member.process

    @property
    def is_ready(self) -> bool:
        """Whether the actor is up and, if it is a replica, serves requests."""
        if self.process is not None and self.name.startswith("replica-"):
            status = self.member.greeting.status
            return bool(status.ready and status.address)
        return self.process is not None


@dataclass(eq=False)
class Slot:
    """The actors of one member, such as shard-3.1 or worker-0.

    incoming: The replacement of `current` during a move.
    outgoing: The actors that a move has left behind, until they have stopped and their groups are released.
    """

    member: str
    role: MemberRole
    current: ActorInstance
    incoming: ActorInstance | None = None
    outgoing: tuple[ActorInstance, ...] = ()

    @property
    def instances(self) -> list[ActorInstance]:
        """The current actor and its replacement, if it has one."""
        # A switch sets `current` first, so this order never misses the replacement.
        incoming = self.incoming
        current = self.current
        return [current] if incoming is None or incoming is current else [current, incoming]


class Slots:
    """Creates the slots of a job's members, and starts and stops supervising their actors.

    lock: Guards all changes of the slots and of their placement groups. Readers take no lock.
    rows_bytes: A shard's default memory limit, by the number of shards. All ActorPorts share this dict.
    active: The slots that have been started and not removed. Each change replaces the list.
    """

    def __init__(
        self, job: str, plan: ClusterSection, factory: JobActorFactory, watch: ActorWatcher
    ) -> None:
        self._job = job
        self._plan = plan
        self._factory = factory
        self._watch = watch
        self.lock = threading.RLock()
        self.rows_bytes: dict[int, int | None] = {}
        self.active: list[Slot] = []

    def create(self, role: MemberRole, members: Sequence[str]) -> list[Slot]:
        """Return a slot for each member, in the reservations that it has, without starting any actor."""
        if not members:
            return []
        held = all_reservations(self._job)
        is_any_moving = any(len(held.get(member, ())) > 1 for member in members)
        unfinished = load_unfinished_moves() if is_any_moving else []
        return [self._slot(role, member, held.get(member, []), unfinished) for member in members]

    def start(self, slots: Sequence[Slot]) -> None:
        """Start the slots' actors, or find the running ones. This includes the replacements that have a machine."""
        with self.lock:
            # A coordinator that retries its start passes the same slots again.
            slots = [slot for slot in slots if slot not in self.active]
            for slot in slots:
                self.supervise(slot.current)
                if slot.incoming is not None and slot.incoming.reservation.node:
                    self.supervise(slot.incoming)
            self.active = [*self.active, *slots]

    def remove(self, slots: Sequence[Slot]) -> None:
        """Stop supervising and moving these slots' actors, without killing them."""
        with self.lock:
            self.active = [slot for slot in self.active if slot not in slots]
            self._watch.remove([instance.member for slot in slots for instance in slot.instances])

    def supervise(self, instance: ActorInstance) -> None:
        instance.is_started = True
        self._watch.add([instance.member])

    def needs(self, role: MemberRole) -> ResourcesSection:
        resources = self._plan.resources
        return {"shard": resources.shard, "worker": resources.worker, "replica": resources.replica}[
            role
        ]

    def must_be_apart(self, role: MemberRole) -> bool:
        """Return whether members of this role must not share a machine with their copies."""
        plan = self._plan
        if role == "shard":
            return plan.standby_apart == "required" and plan.standbys > 0
        return role == "replica" and plan.replicas_apart == "required"

    def new_instance(self, role: MemberRole, reservation: Reservation) -> ActorInstance:
        """Describe the actor of a reservation, without starting it."""
        member = reservation.member
        # The coordinator knows both instances of a moving shard, so their names must differ.
        name = moved_name(member, reservation.move) if role == "shard" else member
        actor = actor_name(self._job, member, self._factory.run, reservation.move)

        def make_actor() -> ActorHandle:
            actor_class, arguments = self._actor_spec(role, name)
            needs = self.needs(role)
            return make_member_actor(actor, actor_class, arguments, needs, reservation.group)

        return ActorInstance(WatchedActor(name, actor, make_actor), reservation, self.rows_bytes)

    def _actor_spec(self, role: MemberRole, name: str) -> tuple[type, tuple[Any, ...]]:
        if role == "shard":
            return self._factory.shard_actor_spec(name)
        if role == "worker":
            return self._factory.worker_spec(member_number(name))
        return self._factory.replica_spec(member_number(name))

    def _slot(
        self,
        role: MemberRole,
        member: str,
        held: Sequence[Reservation],
        unfinished: Collection[str],
    ) -> Slot:
        """Return a member's slot. `unfinished` names the groups to which an earlier coordinator has not yet switched."""
        settled = [reservation for reservation in held if reservation.group not in unfinished]
        current = latest_placed(
            settled or held or [Reservation(member, group_name(self._job, member))]
        )
        slot = Slot(member, role, self.new_instance(role, current))
        for reservation in held:
            if reservation is current:
                continue
            instance = self.new_instance(role, reservation)
            if reservation.group in unfinished:
                slot.incoming = instance
            else:
                slot.outgoing += (instance,)
        return slot
