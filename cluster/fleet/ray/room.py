"""Whether more shards, or a new run, find room on the cluster: now, once somebody else gives it back, or never."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import ray
from ray.util.placement_group import placement_group_table

from trilith.base.errors import JobBusyError
from trilith.cluster.fleet.ray.internals import autoscaler_report, free_by_node, is_autoscaler_v2
from trilith.cluster.fleet.ray.names import belongs_to
from trilith.cluster.fleet.ray.placement import Room, free_resources

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.job.operator_sections import NeedsSection

# Ray counts in ten thousandths.
_GRAIN = 1e-4
# A machine that Ray's autoscaler did not start, by the name of its kind.
_BY_HAND = "node_"
_LISTED = 5


@dataclass(frozen=True, slots=True)
class Machine:
    """One machine of the cluster. held: by the job itself, which keeps it."""

    total: Mapping[str, float]
    free: Mapping[str, float]
    held: Mapping[str, float] = field(default_factory=dict)

    def left_to_others(self) -> dict[str, float]:
        """What would be free if nobody but the job were there."""
        return {name: amount - self.held.get(name, 0.0) for name, amount in self.total.items()}


def fits(rooms: Sequence[Room], free: Sequence[Mapping[str, float]]) -> bool:
    """Whether machines with so much free have room for all. rooms: alike, but for their names."""
    if not rooms:
        return True
    first = rooms[0]
    each = [_times(machine, first.bundles[0]) for machine in free]
    if first.apart == "required":
        # A machine has at most one process of each room.
        each = [min(times, len(rooms)) for times in each]
    return sum(each) >= len(rooms) * first.processes


def find(rooms: Sequence[Room], machines: Sequence[Machine], *, may_grow: bool) -> str | None:
    """What is to be waited for until there is room; "": nothing. None: there never will be."""
    if fits(rooms, [machine.free for machine in machines]):
        return ""
    if may_grow:
        return "the cluster's autoscaler may add machines"
    if fits(rooms, [machine.left_to_others() for machine in machines]):
        return "others hold what is missing, and may give it back"
    return None


def machines_for(job: str, beside: Sequence[tuple[str, NeedsSection]]) -> list[Machine]:
    """The cluster as it is. beside: see room_text()."""
    free = free_by_node()
    held = _held(job, [(node_id, needs.bundle()) for node_id, needs in beside])
    return [
        Machine(node["Resources"], free.get(node["NodeID"], {}), held[node["NodeID"]])
        for node in ray.nodes()
        if node["Alive"]
    ]


def free_once_ended(
    job: str, beside: Sequence[tuple[str, Mapping[str, float]]], but: Collection[str]
) -> dict[str, dict[str, float]]:
    """What each machine, by its id, has free once a job has ended. beside: what that holds outside of its rooms. but: rooms that stay."""
    free, held = free_by_node(), _held(job, beside, but)
    found: dict[str, dict[str, float]] = {}
    for node in ray.nodes():
        if node["Alive"]:
            now, given = free.get(node["NodeID"], {}), held[node["NodeID"]]
            found[node["NodeID"]] = {
                name: min(total, now.get(name, 0.0) + given[name])
                for name, total in node["Resources"].items()
            }
    return found


def lacking(
    rooms: Sequence[Room],
    beside: Sequence[tuple[str | None, str, NeedsSection]],
    free: Mapping[str, Mapping[str, float]],
) -> list[Room]:
    """Who finds no room, where the largest choose first, and each the machine with most to spare.

    beside: single processes: the machine that each must be on (None: any), who it is, and its needs. free: by machine.
    """
    left = {node: dict(amounts) for node, amounts in free.items()}
    wishes = [(node, Room("", what, needs, 1, "preferred")) for node, what, needs in beside]
    wishes += [(None, room) for room in rooms]

    def choosiness(wish: tuple[str | None, Room]) -> tuple[float, ...]:
        node, needs = wish[0], wish[1].needs
        is_apart = wish[1].apart == "required"
        return (
            node is not None,
            len(needs.custom),
            is_apart,
            needs.memory_bytes or 0,
            needs.num_cpus,
        )

    missing = []
    for only, room in sorted(wishes, key=choosiness, reverse=True):
        allowed = [node for node in left if only in (None, node)]
        for bundle in room.bundles:
            times, node = max(
                ((_times(left[one], bundle), one) for one in allowed), default=(0, "")
            )
            if times < 1:
                missing.append(room)
                break
            left[node] |= {name: left[node][name] - amount for name, amount in bundle.items()}
            if room.apart == "required":
                allowed.remove(node)
    return missing


def may_grow() -> bool:
    """Whether an autoscaler looks after the cluster, by what it reported last."""
    if is_autoscaler_v2():
        return True  # its reports do not tell machines that somebody started
    found = autoscaler_report()
    return found is not None and scales(found)


def scales(status: Mapping[str, Any]) -> bool:
    """Whether a report of Ray's monitor is of an autoscaler, and not of machines that somebody started."""
    report = status.get("autoscaler_report") or {}
    kinds = [
        *report.get("active_nodes", {}),
        *(kind for _, kind, *_ in report.get("pending_nodes", ())),
    ]
    return any(not kind.startswith(_BY_HAND) for kind in kinds)


def awaited_for(
    job: str, rooms: Sequence[Room], beside: Sequence[tuple[str, NeedsSection]]
) -> str | None:
    """See find(), for the cluster as it is; beside: see room_text()."""
    return find(rooms, machines_for(job, beside), may_grow=may_grow())


def room_text(job: str, rooms: Sequence[Room], beside: Sequence[tuple[str, NeedsSection]]) -> str:
    """Whether a job has room for more shards now, or has to wait for it.

    beside: what the job holds outside of its rooms, by Ray's names for machines. Raises JobBusyError where there never
    will be room.
    """
    wanted = wanted_text(rooms)
    awaited = awaited_for(job, rooms, beside)
    if awaited is None:
        raise JobBusyError(
            f"the cluster has no room for more shards, so nothing was changed; wanted: {wanted}; {free_text()}. Add "
            "machines, or start the job again with less for each process (cluster.resources) or fewer standbys"
        )
    if awaited:
        return f"there is no room yet for {wanted}; {free_text()}; {awaited}"
    return f"there is room for {wanted}"


def wanted_text(rooms: Sequence[Room]) -> str:
    """What is wanted, on one line."""
    more = f"; {len(rooms) - _LISTED} more such" if len(rooms) > _LISTED else ""
    return "; ".join(map(str, rooms[:_LISTED])) + more


def free_text() -> str:
    """What each machine has free, on one line."""
    lines = free_resources()
    more = f"; {len(lines) - _LISTED} more" if len(lines) > _LISTED else ""
    return "free: " + "; ".join(lines[:_LISTED]) + more


def _held(
    job: str, beside: Sequence[tuple[str, Mapping[str, float]]], but: Collection[str] = ()
) -> defaultdict[str, Counter[str]]:
    """What a job holds, by machine."""
    held = defaultdict[str, Counter[str]](Counter)
    for node_id, bundle in beside:
        held[node_id].update(bundle)
    for group in placement_group_table().values():
        if (
            group["state"] == "REMOVED"
            or group["name"] in but
            or not belongs_to(job, group["name"])
        ):
            continue
        for number, bundle in group["bundles"].items():
            held[group["bundles_to_node_id"].get(number, "")].update(bundle)
    return held


def _times(free: Mapping[str, float], bundle: Mapping[str, float]) -> int:
    """How often a bundle fits."""
    return min(
        math.floor((free.get(name, 0.0) + _GRAIN) / amount) for name, amount in bundle.items()
    )
