"""Find the bundle that Ray has reserved for each of a job's shard instances, workers and replicas.

Each of these members has a placement group of its own, because Ray cannot release or move a part of a group. A member
has two while it moves. A group with several bundles only finds machines for copies that must be apart, and is then split
(placement.pin_requests). No actor runs in it, so it is no member's reservation, even if a killed command has left it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from ray.util.placement_group import placement_group_table

from trilith.cluster.fleet.ray.names import (
    instance_name,
    member_name,
    moved_name,
    parse_group_first_replica,
    parse_group_name,
    replica_group_name,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

STRICT_STRATEGY = "STRICT_SPREAD"


class Reservation(NamedTuple):
    """The bundle of one member, such as shard-3.1, worker-0 or replica-2.

    move: How often the member has moved before it got this bundle.
    node: The ID of the bundle's machine, or "" while it has none.
    is_strict: Whether the member must not share a machine with its copies.
    """

    member: str
    group: str
    move: int = 0
    node: str = ""
    is_strict: bool = False


def live_groups() -> list[dict[str, Any]]:
    """Return Ray's records of the placement groups that have not been removed."""
    return [group for group in placement_group_table().values() if group["state"] != "REMOVED"]


def all_reservations(job: str) -> dict[str, list[Reservation]]:
    """Return the reservations of each member that has any, in the order of its moves."""
    reservations = []
    for group in live_groups():
        name = parse_group_name(job, group["name"])
        member = bundle_member(job, group["name"], 0)
        if name is None or member is None or len(group["bundles"]) > 1:
            continue
        reservation = Reservation(
            member,
            group["name"],
            name.move,
            node=group["bundles_to_node_id"].get(0, ""),
            is_strict=group["strategy"] == STRICT_STRATEGY,
        )
        reservations.append(reservation)

    by_member: dict[str, list[Reservation]] = {}
    for reservation in sorted(reservations, key=lambda reservation: reservation.move):
        by_member.setdefault(reservation.member, []).append(reservation)
    return by_member


def current_reservations(job: str) -> dict[str, Reservation]:
    """Return the reservation in which a new run starts each member."""
    return {member: latest_placed(held) for member, held in all_reservations(job).items()}


def latest_placed(reservations: Sequence[Reservation]) -> Reservation:
    """Return the latest of a member's reservations, preferably one that has a machine."""
    return max(reservations, key=lambda reservation: (bool(reservation.node), reservation.move))


def group_name(job: str, member: str, move: int = 0) -> str:
    """Return the name of a member's own placement group."""
    if member.startswith("replica-"):
        return moved_name(replica_group_name(job, member_number(member)), move)
    # The group of a shard's first instance is named after the shard.
    return moved_name(member_name(job, member.removesuffix(".0")), move)


def bundle_member(job: str, group: str, bundle: int) -> str | None:
    """Return the member that a bundle is for, or None if the group is not one of the job's members."""
    first_replica = parse_group_first_replica(job, group)
    if first_replica is not None:
        return f"replica-{first_replica + bundle}"

    name = parse_group_name(job, group)
    base = "" if name is None else name.base.removeprefix(f"{job}.")
    if base.startswith("shard-"):
        first_instance = int(base.partition(".")[2] or 0)
        return instance_name(member_number(base), first_instance + bundle)
    return base if base.startswith("worker-") else None


def member_number(member: str) -> int:
    """Return the number of a worker or replica, or that of an instance's shard."""
    return int(member.partition("-")[2].partition(".")[0])


def are_copies(member: str, other: str) -> bool:
    """Return whether two members are different replicas, or different instances of one shard."""
    if member.startswith("replica-"):
        return member != other and other.startswith("replica-")
    return member != other and member.partition(".")[0] == other.partition(".")[0]
