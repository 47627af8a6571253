"""Move a job's actors to new placement groups, as the coordinator directs (docs/design/control-plane.md#drains)."""

from __future__ import annotations

import logging
import math
import threading
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.mover import Departure, Replacement
from trilith.cluster.fleet.ray.actors import actor_names, kill_actor
from trilith.cluster.fleet.ray.departures import Notice, find_notices
from trilith.cluster.fleet.ray.group_search import GroupSearch
from trilith.cluster.fleet.ray.internals import is_current_process, save_unfinished_moves
from trilith.cluster.fleet.ray.names import parse_actor_name
from trilith.cluster.fleet.ray.old_replicas import find_replicas, retire_replicas
from trilith.cluster.fleet.ray.placement import PlacementRequest, release_groups
from trilith.cluster.fleet.ray.replacing import is_being_replaced
from trilith.cluster.fleet.ray.reservations import (
    Reservation,
    all_reservations,
    are_copies,
    group_name,
    member_number,
)
from trilith.cluster.fleet.ray.services_drain import draining_notices

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.services_drain import ServicesDrain
    from trilith.cluster.fleet.ray.slots import ActorInstance, Slot, Slots
    from trilith.cluster.fleet.ray.spreading import Spreader
    from trilith.cluster.fleet.ray.watch import ActorWatcher

logger = logging.getLogger(__name__)

_POLL_S = 1.0
# Listing the placement groups is expensive for Ray's head, so a job without trouble does it only this often.
_LIST_S = 30.0
# An old replica serves this long after the switch. The coordinator publishes the new address within a second and a
# half, and clients read the addresses every two seconds.
_OVERLAP_S = 5.0
# This long before its machine ends, a replica no longer waits for its replacement's challengers, so that the overlap fits.
_LAST_SWITCH_US = 15_000_000
_REPLACING = "a new run is replacing the job, and will move it when it has started"


class RayMover:
    """Implements cluster.coordinator.mover.Mover.

    A background thread reads Ray's drain notices, finds machines for replacements, and releases the groups that moves
    have left behind. It also reserves a pinned group again if its machine is lost, which Ray cannot do.

    The state of a move is in Ray: the replacement's group has a higher move number, and is listed by
    save_unfinished_moves() until the switch. `slots.lock` guards all changes.
    """

    def __init__(
        self,
        job: str,
        run: int,
        slots: Slots,
        watch: ActorWatcher,
        spreader: Spreader,
        services: ServicesDrain,
        clock: Clock,
    ) -> None:
        self._job = job
        self._run = run
        self._slots = slots
        self._watch = watch
        self._spreader = spreader
        self._services = services
        self._clock = clock
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run_poll_loop, name="mover", daemon=True)
        self._listed_s = -math.inf

        # The results of the latest poll. Each poll replaces them, so readers need no lock.
        self._notices: Mapping[ActorInstance, Notice] = {}
        self._other_departures: Sequence[Departure] = ()
        self._is_being_replaced = False

        # The time of each replica's latest switch, by member. Each switch replaces this dict.
        self._switched_s: Mapping[str, float] = {}
        self._searches: dict[ActorInstance, GroupSearch] = {}
        # The threads that stop the outgoing actors.
        self._stopping: dict[ActorInstance, threading.Thread] = {}

    def start(self) -> None:
        """Start the background thread. Idempotent."""
        if self._thread.ident is None:
            self._thread.start()

    def close(self) -> None:
        """Change no further group or actor, because the job is ending."""
        with self._slots.lock:
            self._closed.set()

    def departures(self) -> list[Departure]:
        notices = self._notices
        urgency = {instance: rank for rank, instance in enumerate(notices)}
        moving = [slot for slot in self._slots.active if slot.current in notices or slot.incoming]
        moving.sort(key=lambda slot: urgency.get(slot.current, len(urgency)))
        departures = [self._departure(slot, notices.get(slot.current)) for slot in moving]
        return [*departures, *self._overlapping_replicas(), *self._other_departures]

    def start_replacement(self, name: str) -> None:
        with self._slots.lock:
            slot = self._find_slot(name)
            if slot is None or slot.incoming is not None:
                return
            move = 1 + max(instance.reservation.move for instance in (slot.current, *slot.outgoing))
            group = group_name(self._job, slot.member, move)
            save_unfinished_moves([*self._incoming_groups(), group])
            reservation = Reservation(slot.member, group, move=move)
            slot.incoming = self._slots.new_instance(slot.role, reservation)

    def cancel_replacement(self, name: str) -> None:
        with self._slots.lock:
            slot = self._find_slot(name)
            if slot is not None:
                self._drop_incoming(slot)

    def switch(self, name: str) -> None:
        """See Mover. Raises JobBusyError if a new run is loading its processes in the job's groups."""
        with self._slots.lock:
            slot = self._find_slot(name)
            if slot is None or slot.incoming is None:
                return
            if is_being_replaced(self._job):
                raise JobBusyError(_REPLACING)
            old = slot.current
            new = slot.incoming
            save_unfinished_moves(sorted(set(self._incoming_groups()) - {new.reservation.group}))

            slot.outgoing += (old,)
            slot.current = new
            slot.incoming = None
            self._watch.remove([old.member])
            if slot.role == "replica":
                self._switched_s = {**self._switched_s, slot.member: self._clock.monotonic_s()}

    def is_spare_replica(self, number: int, process: str) -> bool:
        for slot in self._slots.active:
            is_moving = slot.incoming is not None or slot.outgoing
            if is_moving and slot.member == f"replica-{number}":
                return slot.current.process != process
        return False

    def placement_obstacles(self) -> dict[str, str]:
        """Return why each actor that has lost its machine has no new one yet, by the actor's name."""
        return {
            slot.current.name: self._describe_shortage(slot, slot.current)
            for slot in self._slots.active
            if not slot.current.is_started
        }

    def move_coordinator(self) -> None:
        self._services.move_coordinator()

    def _find_slot(self, name: str) -> Slot | None:
        slots = () if self._closed.is_set() else self._slots.active
        return next((slot for slot in slots if slot.current.name == name), None)

    def _incoming_groups(self) -> list[str]:
        return [slot.incoming.reservation.group for slot in self._slots.active if slot.incoming]

    def _overlapping_replicas(self) -> list[Departure]:
        """Return the old replicas whose successors' addresses some clients may not know yet.

        The coordinator publishes those addresses. It does not move while any other departure is in progress.
        """
        now_s = self._clock.monotonic_s()
        return [
            Departure(f"the old {member}", "replica", member_number(member), reason=None)
            for member, switched_s in self._switched_s.items()
            if now_s < switched_s + _OVERLAP_S
        ]

    def _departure(self, slot: Slot, notice: Notice | None) -> Departure:
        incoming = slot.incoming
        return Departure(
            slot.current.name,
            slot.role,
            member_number(slot.member),
            reason=None if notice is None else notice.reason,
            deadline_us=None if notice is None else notice.deadline_us,
            obstacle=_REPLACING if self._is_being_replaced else None,
            replacement=None if incoming is None else self._replacement(slot, incoming, notice),
        )

    def _replacement(
        self, slot: Slot, incoming: ActorInstance, notice: Notice | None
    ) -> Replacement:
        member = incoming.member
        fault = member.fault
        if slot.role == "replica" and member.process is not None and not incoming.is_ready:
            fault = member.greeting.status.last_error

        if not incoming.is_started:
            fault = self._describe_shortage(slot, incoming)
        elif fault:
            fault = f"its replacement does not start: {fault}"

        is_ready = incoming.is_ready
        if is_ready and slot.role == "replica" and self._has_time_left(notice):
            # A replica rejects the requests that name a challenger which it has not loaded yet.
            is_ready = not _lacks_served_model(incoming, slot.current)
        return Replacement(incoming.name, incoming.is_started, is_ready, fault)

    def _describe_shortage(self, slot: Slot, instance: ActorInstance) -> str:
        shortage = f"no other machine has capacity for {self._request(slot, instance)}"
        if not self._slots.must_be_apart(slot.role):
            return f"{shortage}; add a machine, or wait for the cluster's autoscaler"
        # Version 1 ignores label selectors, so it sees capacity on the machine of a copy.
        return (
            f"{shortage}, and no copy of it; add a machine, or wait for the cluster's autoscaler, which must "
            "be version 2"
        )

    def _has_time_left(self, notice: Notice | None) -> bool:
        deadline_us = None if notice is None else notice.deadline_us
        return deadline_us is None or self._clock.now_us() < deadline_us - _LAST_SWITCH_US

    def _request(self, slot: Slot, instance: ActorInstance) -> PlacementRequest:
        return PlacementRequest(
            instance.reservation.group,
            slot.member,
            self._slots.needs(slot.role),
            processes=1,
            apart="required" if self._slots.must_be_apart(slot.role) else "preferred",
        )

    def _run_poll_loop(self) -> None:
        while not self._closed.wait(_POLL_S):
            try:
                self._poll()
            except Exception:
                # Ray's head is unreachable or shutting down, so retry in the next round.
                logger.exception("checking the job's machines failed; retrying")

    def _poll(self) -> None:
        """Read the drain notices, and bring the placement groups into line with the slots."""
        draining = draining_notices()
        now_s = self._clock.monotonic_s()
        is_calm = not (draining or self._notices or self._other_departures) and all(
            slot.current.process and not slot.incoming and not slot.outgoing
            for slot in self._slots.active
        )
        if is_calm and now_s - self._listed_s < _LIST_S:
            return
        self._listed_s = now_s
        # A coordinator that Ray has replaced must not change the groups of its successor.
        if not is_current_process():
            return

        self._is_being_replaced = is_being_replaced(self._job)
        with self._slots.lock:
            if self._closed.is_set():
                return
            self._refresh_reservations(draining)
            by_reservation = {slot.current.reservation: slot.current for slot in self._slots.active}
            notices = find_notices([*by_reservation], draining)
            self._notices = {by_reservation[held]: notice for held, notice in notices.items()}
            kept = self._release_outgoing(draining)
            services = self._services.poll(draining, may_move=not self._is_being_replaced)
            self._other_departures = [*kept, *services]
        self._advance_searches()

    def _refresh_reservations(self, draining: Mapping[str, Notice]) -> None:
        """Record each actor's machine, and start over for the actors that cannot start where they are."""
        held = {
            reservation.group: reservation
            for reservations in all_reservations(self._job).values()
            for reservation in reservations
        }
        for slot in self._slots.active:
            for instance in (*slot.instances, *slot.outgoing):
                known = instance.reservation
                missing = known._replace(node="", is_strict=self._slots.must_be_apart(slot.role))
                instance.reservation = held.get(known.group, missing)

            incoming = slot.incoming
            if incoming is not None and incoming.is_started and incoming.process is None:
                node = incoming.reservation.node
                if not node or node in draining:
                    self._drop_incoming(slot)

            current = slot.current.reservation
            if current.is_strict and not current.node and slot.current.is_started:
                self._replace_lost_actor(slot)

    def _drop_incoming(self, slot: Slot) -> None:
        incoming = slot.incoming
        if incoming is None:
            return
        self._watch.remove([incoming.member])
        kill_actor(incoming.member.actor)
        release_groups(self._job, [incoming.reservation.group])
        slot.incoming = None

    def _replace_lost_actor(self, slot: Slot) -> None:
        """Give up the actor of a pinned group whose machine is lost. The search for a machine starts another."""
        lost = slot.current
        self._watch.remove([lost.member])
        fresh = self._slots.new_instance(slot.role, lost.reservation)
        fresh.member.missed_s = lost.member.missed_s
        fresh.member.cause = lost.member.cause
        self._watch.mark_failed_if_down([fresh.member])
        slot.current = fresh

    def _advance_searches(self) -> None:
        """Look for a machine for each actor that has none, and start the actors that get one."""
        waiting = [
            (slot, instance)
            for slot in self._slots.active
            for instance in slot.instances
            if not instance.is_started
        ]
        self._searches = {
            instance: search for _, instance in waiting if (search := self._searches.get(instance))
        }
        for slot, instance in waiting:
            with self._slots.lock:
                is_wanted = slot in self._slots.active and instance in slot.instances
                if not is_wanted or self._closed.is_set():
                    continue
                if instance not in self._searches:
                    self._searches[instance] = self._begin_search(slot, instance)
                if self._searches[instance].advance(self._avoided_nodes(slot)):
                    self._slots.supervise(instance)

    def _begin_search(self, slot: Slot, instance: ActorInstance) -> GroupSearch:
        """Return the search for an instance's machine, and kill any actor that has the instance's name.

        The search replaces the placement group. An actor of the old group would wait for it forever, and keep the name.
        """
        kill_actor(instance.member.actor)
        return GroupSearch(self._job, self._request(slot, instance), self._spreader, self._clock)

    def _avoided_nodes(self, slot: Slot) -> frozenset[str]:
        """Return the machines of a member's copies, if it must be apart from them."""
        if not self._slots.must_be_apart(slot.role):
            return frozenset()
        return frozenset(
            reservation.node
            for member, reservations in all_reservations(self._job).items()
            for reservation in reservations
            if reservation.node and are_copies(slot.member, member)
        )

    def _release_outgoing(self, draining: Mapping[str, Notice]) -> list[Departure]:
        """Stop the outgoing actors, and release their groups. Return the replicas of earlier runs that prevent that."""
        slots = self._slots.active
        outgoing = [(slot, instance) for slot in slots for instance in slot.outgoing]
        if not outgoing:
            return []
        self._stopping = {
            instance: self._stopping.get(instance) or self._start_stopping(instance)
            for _, instance in outgoing
        }

        actors = filter(
            None, (parse_actor_name(self._job, name) for name in actor_names(self._job))
        )
        of_other_runs = {(actor.member, actor.move) for actor in actors if actor.run != self._run}
        kept = []
        for slot, instance in outgoing:
            reservation = instance.reservation
            has_other_run = (slot.member, reservation.move) in of_other_runs
            if has_other_run and slot.role == "replica" and reservation.node in draining:
                kept.append(_old_run_departure(slot.member, draining[reservation.node]))

            is_in_use = has_other_run or self._stopping[instance].is_alive()
            if not is_in_use:
                release_groups(self._job, [reservation.group])
                slot.outgoing = tuple(other for other in slot.outgoing if other is not instance)
        return kept

    def _start_stopping(self, instance: ActorInstance) -> threading.Thread:
        """Stop an outgoing actor in the background, because a replica's graceful stop may take long."""

        def stop() -> None:
            actor = instance.member.actor
            if instance.name.startswith("replica-") and not self._closed.wait(_OVERLAP_S):
                retire_replicas(
                    [found for found in find_replicas(self._job) if found.name == actor]
                )
            if not self._closed.is_set():
                kill_actor(actor)

        thread = threading.Thread(target=stop, name="moved", daemon=True)
        thread.start()
        return thread


def _lacks_served_model(new: ActorInstance, old: ActorInstance) -> bool:
    """Return whether a replica's replacement is still loading a model that the old replica serves."""
    if not old.is_ready:
        return False
    served = {model.name for model in old.member.greeting.models.models if model.ready}
    settled = {
        model.name for model in new.member.greeting.models.models if model.ready or model.fault
    }
    return not served <= settled


def _old_run_departure(member: str, notice: Notice) -> Departure:
    return Departure(
        f"{member} of the replaced run",
        "replica",
        member_number(member),
        notice.reason,
        notice.deadline_us,
        obstacle="it serves until the new run's replicas take over",
    )
