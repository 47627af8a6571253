"""Drains of the simulated cluster's machines, and the Mover through which a coordinator empties them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.cluster import Instance
from tests.simulation.invariants import PROGRESS
from trilith.cluster.coordinator.mover import Departure, Replacement

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable

    from tests.simulation.cluster import Cluster
    from tests.simulation.faults import Faults

_REASON = "a machine is draining"
_SHORT_NOTICE_S = 8.0
# Several faults in a row, with their timeouts, delay a move by less than this.
_LONG_NOTICE_S = 250.0
_NO_ROOM_S = 10.0
_OVERLAP_S = 1.0
_POLL_S = 0.2


class Drains:
    """The processes that are on draining machines, and their replacements. These outlive a coordinator.

    replacements: By the instance that is replaced, the new one, or None while it has no machine.
    has_room: Whether a replacement gets a machine.
    """

    def __init__(self, cluster: Cluster, faults: Faults, counts: Counter[str]) -> None:
        self.cluster = cluster
        self.faults = faults
        self.counts = counts
        self.leaving: list[Instance] = []
        self.replacements: dict[Instance, Instance | None] = {}
        self.outgoing: list[Instance] = []
        self.has_room = True
        self._active = 0

    @property
    def is_idle(self) -> bool:
        return self._active == 0

    @property
    def remaining(self) -> list[Instance]:
        """The job's instances that are still on a draining machine."""
        return [instance for instance in self.cluster.instances if instance in self.leaving]

    def mover(self) -> Mover:
        """Return the Mover of the coordinator that calls this."""
        return Mover(self)

    def schedule(self, within_s: float) -> None:
        """Schedule drains of one or two machines within this time. Call this before the job starts."""
        scheduler = self.cluster.scheduler
        self.cluster.drains = self
        for _ in range(scheduler.random.choice([1, 1, 2])):
            self._active += 1
            scheduler.spawn("drain", lambda: self._drain(within_s), scheduler.main.process)

    def give_notice(self, instances: Iterable[Instance]) -> None:
        self.leaving += [instance for instance in instances if instance not in self.leaving]

    def end_machine(self, instances: Iterable[Instance]) -> None:
        """Kill those of the instances that have not moved. They restart on other machines."""
        remaining = self.remaining
        for instance in instances:
            if instance in remaining:
                self.counts["process lost with a drained machine"] += 1
                self.leaving.remove(instance)
                self.faults.kill(instance)

    def _drain(self, within_s: float) -> None:
        """Drain a machine with a random set of processes. It ends after a short notice, or when it is empty."""
        cluster = self.cluster
        scheduler = cluster.scheduler
        draw = scheduler.random
        scheduler.sleep(within_s * draw.random())
        on_machine = [instance for instance in cluster.instances if draw.random() < 0.5]
        self.counts["drain"] += 1
        scheduler.log(f"drain: {', '.join(instance.name for instance in on_machine)}")
        self.give_notice(on_machine)
        if draw.random() < 0.5:
            self.faults.schedule(2.0, ("follow", "lead", "restore", "save"))

        if draw.random() < 0.25:
            self.has_room = False
            scheduler.sleep(_NO_ROOM_S * draw.random())
            self.has_room = True
        if draw.random() < 0.4:
            scheduler.sleep(_SHORT_NOTICE_S * draw.random())
        elif not scheduler.until(lambda: self._is_settled(on_machine), _LONG_NOTICE_S, _POLL_S):
            names = [instance.name for instance in self.remaining]
            scheduler.fail(PROGRESS, f"{', '.join(names)} stayed on a draining machine")

        scheduler.log("drain: the machine ends")
        self.end_machine(on_machine)
        self._active -= 1

    def _is_settled(self, on_machine: list[Instance]) -> bool:
        """Return whether all instances have moved. A replica that is reported may stay, as a hold can leave it no model."""
        coordinator = self.cluster.coordinator
        blocked = () if coordinator is None else coordinator.blocked_moves
        excused = {move.departure.name for move in blocked if move.departure.role == "replica"}
        staying = {instance.name for instance in self.remaining if instance in on_machine}
        return staying <= excused or self.cluster.is_ending


class Mover:
    """A cluster.coordinator.mover.Mover. A coordinator that has been replaced changes nothing."""

    def __init__(self, drains: Drains) -> None:
        self._drains = drains
        self._cluster = drains.cluster
        self._process = self._cluster.scheduler.current.process

    def departures(self) -> list[Departure]:
        drains = self._drains
        instances = self._cluster.instances
        for old, new in list(drains.replacements.items()):
            if old not in instances:  # scaling, resharding or a restart of the job has removed it
                self._retire(drains.replacements.pop(old))
            elif new is None and drains.has_room and self._is_current:
                self._place_replacement(old)

        # A shard's replacement is among the instances, but is not a member until the switch.
        members = [
            instance for instance in instances if instance not in drains.replacements.values()
        ]
        return [
            self._departure(instance)
            for instance in members
            if instance in drains.leaving or instance in drains.replacements
        ]

    def start_replacement(self, name: str) -> None:
        if (old := self._find(name)) is not None:
            self._drains.replacements.setdefault(old, None)

    def cancel_replacement(self, name: str) -> None:
        if (old := self._find(name)) is not None:
            self._retire(self._drains.replacements.pop(old, None))

    def switch(self, name: str) -> None:
        cluster = self._cluster
        drains = self._drains
        old = self._find(name)
        if old is None or drains.replacements.get(old) is None:
            return
        new = drains.replacements.pop(old)
        role, number = _role_and_number(old)
        drains.counts[f"move of a {role}"] += 1
        if role != "shard":
            members = cluster.worker_instances if role == "worker" else cluster.replica_instances
            members[number] = new

        def retire_later() -> None:
            cluster.scheduler.sleep(_OVERLAP_S)
            drains.outgoing.remove(old)
            self._retire(old)

        # As on Ray, the old process runs a little longer.
        self._remove_from_shard(old)
        drains.outgoing.append(old)
        cluster.scheduler.spawn("retire", retire_later, cluster.scheduler.main.process)

    def is_spare_replica(self, number: int, process: str) -> bool:
        drains = self._drains
        spares = [*filter(None, drains.replacements.values()), *drains.outgoing]
        is_moving = any(spare.name == f"replica-{number}" for spare in spares)
        current = self._cluster.replica_instances[number : number + 1]
        return is_moving and all(instance.process != process for instance in current)

    def move_coordinator(self) -> None:
        instance = self._cluster.coordinator_instance
        if self._is_current and instance in self._drains.leaving:
            self._drains.counts["move of a coordinator"] += 1
            self._drains.leaving.remove(instance)
            self._drains.faults.kill(instance)

    @property
    def _is_current(self) -> bool:
        return self._cluster.coordinator_instance.running is self._process

    def _find(self, name: str) -> Instance | None:
        instances = self._cluster.instances if self._is_current else ()
        return next((instance for instance in instances if instance.name == name), None)

    def _departure(self, instance: Instance) -> Departure:
        drains = self._drains
        role, number = _role_and_number(instance)
        new = drains.replacements.get(instance)
        replacement = None
        if new is not None:
            is_ready = new.process is not None and new.program is not None
            is_ready = is_ready and (role != "replica" or new.program.is_serving)
            replacement = Replacement(new.name, is_reserved=True, is_ready=is_ready)
        elif instance in drains.replacements:
            replacement = Replacement("", is_reserved=False, is_ready=False, fault="no room")
        reason = _REASON if instance in drains.leaving else None
        return Departure(instance.name, role, number, reason, replacement=replacement)

    def _place_replacement(self, old: Instance) -> None:
        role, number = _role_and_number(old)
        name = f"{old.name}-moved" if role == "shard" else old.name
        new = self._drains.replacements[old] = Instance(self._cluster, name, old._main)
        if role == "shard":
            self._cluster.shard_instances[number].append(new)
        new.start()

    def _retire(self, instance: Instance | None) -> None:
        if instance is not None:
            self._remove_from_shard(instance)
            instance.is_retired = True
            instance.kill()

    def _remove_from_shard(self, instance: Instance) -> None:
        """Replace the list of the instance's shard, because the coordinator may be iterating over it."""
        shards = self._cluster.shard_instances
        shards[:] = [[other for other in of_shard if other is not instance] for of_shard in shards]


def _role_and_number(instance: Instance) -> tuple[str, int]:
    role, _, place = instance.name.partition("-")
    return role, int(place.partition(".")[0] or 0)
