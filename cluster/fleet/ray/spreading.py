"""Choose the machines of a job's processes, so that the copies of a shard or of a served part are apart.

Ray separates only the bundles of one placement group, and gives pending groups to the first machine that joins. This
module therefore simulates the placement, gives groups a preferred machine, and starts over if more machines join.

The *copies* of a shard are its leader and standbys. The copies of a served part are the replicas that hold it. Without
`serve.parts`, there is one part, so all replicas are copies of each other.
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.fleet.ray.capacity import (
    count_fitting_bundles,
    free_if_groups_released,
    placement_difficulty,
)
from trilith.cluster.fleet.ray.internals import free_resources_by_node
from trilith.cluster.fleet.ray.names import parse_group_first_replica
from trilith.cluster.fleet.ray.placement import (
    bundle_nodes,
    missing_placements,
    pin_requests,
    release_groups,
    reserve_groups,
    wait_until_released,
)
from trilith.cluster.fleet.ray.reservations import all_reservations, bundle_member, member_number

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.placement import PlacementRequest

# After one machine has joined, others may follow within this time. KubeRay's pods look for the head every 5 s.
_JOIN_S = 20.0
_POLL_S = 0.5
# The node of a process whose machine is not chosen yet.
_NO_NODE = ""


class Placed(NamedTuple):
    """A process on a machine. Processes with the same `role` and `number` are copies of each other.

    For example, both instances of shard 3 are ("shard", "3"), and all replicas of part 0 are ("replica", "0").
    """

    node: str
    role: str
    number: str


class Layout(NamedTuple):
    """A plan for a reservation.

    crowded: The expected result of count_colocated(), which is 0 if all copies are apart.
    rooms: The placement groups, in the order in which to request them.
    """

    crowded: int
    rooms: Sequence[PlacementRequest]


class _Rank(NamedTuple):
    """How well a machine suits a process. Ranks compare field by field, and the lowest is the best."""

    copies: int  # of the process on this machine
    replicas: int  # on this machine, or 0 if the process is not a replica
    negated_capacity: int  # minus the number of such processes that still fit
    node: str


def count_colocated(processes: Sequence[Placed]) -> int:
    """Return how many processes have an earlier copy on their machine."""
    return len(processes) - len(set(processes))


class Spreader:
    """Reserves a job's placement groups. Replica N is a copy of part N mod `parts`."""

    def __init__(self, job: str, parts: int) -> None:
        self._job = job
        self._parts = parts

    def placed_processes(self, but: Collection[str] = ()) -> list[Placed]:
        """Return the processes whose resources are reserved, except those of the groups named in `but`."""
        return [
            self._placed_process(group, bundle, node)
            for group, bundle, node in bundle_nodes(self._job)
            if group not in but
        ]

    def layout(
        self,
        requests: Sequence[PlacementRequest],
        free: Mapping[str, Mapping[str, float]],
        placed: Sequence[Placed],
    ) -> Layout | None:
        """Return the layout that best separates the copies, or None if the groups do not fit.

        Groups choose their machines greedily, so their order matters, and this tries two orders.
        free: The free resources by node ID. placed: The processes that already have a machine.
        """
        # Copies choose one after another, so that the machines get equally many replicas. The later sorts are stable.
        by_copy = sorted(
            requests, key=lambda request: self._placed_process(request.name, 0, _NO_NODE)
        )
        by_demand = sorted(by_copy, key=placement_difficulty, reverse=True)
        # Replicas that choose first are surely apart, but may leave no machine for a large process.
        replicas_first = sorted(
            by_demand,
            key=lambda request: parse_group_first_replica(self._job, request.name) is None,
        )

        layouts = (
            self._simulate_placement(order, free, placed) for order in (replicas_first, by_demand)
        )
        return min(filter(None, layouts), key=attrgetter("crowded"), default=None)

    def reserve(
        self,
        requests: Sequence[PlacementRequest],
        timeout_s: float,
        notify: Callable[[str], None],
        clock: Clock,
        *,
        num_cpus: float | None = None,
        on_wait: Callable[[Sequence[PlacementRequest]], None] = lambda _: None,
        machines_before: float = math.inf,
    ) -> None:
        """Reserve a group for each process that has none, and start over if new machines allow a better layout.

        See placement.reserve_groups() for the errors and the other arguments.

        machines_before: The number of machines when the command began. If there are more now, the cluster is growing,
            so wait for further machines before accepting a layout in which copies share one.
        """
        held = {
            member: [reservation.node for reservation in reservations]
            for member, reservations in all_reservations(self._job).items()
        }
        requests = missing_placements(self._job, requests, held)
        names = {request.name for request in requests}

        # Until `settled_s`, further machines may join, so a layout with colocated copies is not final.
        machines = set(free_resources_by_node())
        began_s = clock.monotonic_s()
        until_s = began_s + timeout_s
        settled_s = began_s + _JOIN_S if len(machines) > machines_before else began_s

        def plan_layout() -> Layout | None:
            return self.layout(
                requests, free_if_groups_released(names), self.placed_processes(but=names)
            )

        layout = plan_layout()
        # Planning again is useful only if no layout has fit so far, or a machine has joined since the last one.
        may_improve = layout is None

        def reconsider_layout(missing: Sequence[PlacementRequest]) -> None:
            """Plan again if that may help. If the new layout is better, adopt it and raise _BetterLayoutError.

            While groups are `missing`, any layout that fits is better. Once all groups are reserved, `missing` is
            empty, and a layout is better only if it separates more copies.
            """
            nonlocal machines, settled_s, layout, may_improve
            if missing:
                on_wait(missing)

            present = set(free_resources_by_node())
            if present - machines:
                machines = present
                settled_s = clock.monotonic_s() + _JOIN_S
                may_improve = True

            if not may_improve or clock.monotonic_s() >= until_s:
                return
            new_layout = plan_layout()
            if new_layout is None:
                return
            if missing or new_layout.crowded < count_colocated(self.placed_processes()):
                layout = new_layout
                may_improve = False
                raise _BetterLayoutError

        def wait_for_more_machines() -> None:
            """Keep reconsidering the layout for as long as copies share a machine and more machines may join."""
            while count_colocated(self.placed_processes()):
                reconsider_layout(missing=())
                if clock.monotonic_s() >= min(settled_s, until_s):
                    return
                threading.Event().wait(_POLL_S)

        # Each attempt reserves all groups, and then waits for more machines while copies share one. If a better
        # layout appears during either wait, release the groups and make another attempt.
        while requests:
            try:
                wanted = layout.rooms if layout else requests
                reserve_groups(
                    wanted, timeout_s, notify, clock, num_cpus=num_cpus, on_wait=reconsider_layout
                )
                wait_for_more_machines()
                self._pin(requests, timeout_s, notify, clock)
                break
            except BaseException as error:
                release_groups(self._job, [*names])
                if not isinstance(error, _BetterLayoutError):
                    raise
                wait_until_released([*names], clock)
                # The next attempt gets the remaining time, but at least _JOIN_S.
                timeout_s = max(round(until_s - clock.monotonic_s()), _JOIN_S)

    def _pin(
        self,
        requests: Sequence[PlacementRequest],
        timeout_s: float,
        notify: Callable[[str], None],
        clock: Clock,
    ) -> None:
        """Replace each reserved group of copies that must be apart with one pinned group per process."""
        strict = [request for request in requests if request.apart == "required"]
        if not strict:
            return
        nodes = {(group, bundle): node for group, bundle, node in bundle_nodes(self._job)}
        pinned = []
        for request in strict:
            places = [(request.name, bundle) for bundle in range(request.processes)]
            if not all(place in nodes for place in places):
                raise _BetterLayoutError  # a machine has just been lost
            pinned += pin_requests(self._job, request, [nodes[place] for place in places])

        names = [request.name for request in strict]
        release_groups(self._job, names)
        wait_until_released(names, clock)
        reserve_groups(pinned, timeout_s, notify, clock)

    def _simulate_placement(
        self,
        requests: Sequence[PlacementRequest],
        free: Mapping[str, Mapping[str, float]],
        placed: Sequence[Placed],
    ) -> Layout | None:
        """Put each process in turn on the machine with the best _Rank. Return None if a process fits nowhere."""
        left = {node: dict(amounts) for node, amounts in free.items()}
        copies = Counter(placed)
        replicas = Counter(process.node for process in placed if process.role == "replica")

        chosen = []
        for request in requests:
            allowed = set(left) - request.avoided_nodes
            for index, bundle in enumerate(request.bundles):
                process = self._placed_process(request.name, index, _NO_NODE)
                is_replica = process.role == "replica"
                ranks = [
                    _Rank(
                        copies=copies[process._replace(node=candidate)],
                        replicas=replicas[candidate] if is_replica else 0,
                        negated_capacity=-capacity,
                        node=candidate,
                    )
                    for candidate in allowed
                    if (capacity := count_fitting_bundles(left[candidate], bundle)) > 0
                ]
                if not ranks:
                    return None

                node = min(ranks).node
                left[node] |= {name: left[node][name] - amount for name, amount in bundle.items()}
                copies[process._replace(node=node)] += 1
                replicas[node] += is_replica
                if request.apart == "required":
                    allowed.remove(node)
            # A preferred machine gets all bundles of its group, so only a group of one process can have one.
            is_steered = request.processes == 1 and request.apart == "preferred"
            chosen.append(replace(request, preferred_node=node) if is_steered else request)

        # Request the groups with a preferred machine first. Ray spreads the others over the capacity that remains.
        chosen.sort(key=lambda request: request.preferred_node is None)
        return Layout(count_colocated([*copies.elements()]), chosen)

    def _placed_process(self, group: str, bundle: int, node: str) -> Placed:
        """Identify the process of a group's bundle."""
        member = bundle_member(self._job, group, bundle)
        if member is None:
            return Placed(node, group.removeprefix(f"{self._job}."), "")
        role = member.partition("-")[0]
        number = member_number(member)
        return Placed(node, role, str(number % self._parts if role == "replica" else number))


class _BetterLayoutError(Exception):
    """The reservation must start over."""
