"""Decide which of a job's reservations must be given up, and why."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.fleet.ray.reservations import are_copies

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.fleet.ray.reservations import Reservation


class Notice(NamedTuple):
    """A sentence about why a process must leave its machine, and the time at which the machine ends, if known."""

    reason: str
    deadline_us: int | None = None


def find_notices(
    reservations: Sequence[Reservation], draining: Mapping[str, Notice]
) -> dict[Reservation, Notice]:
    """Return the notice of each reservation whose member must move, the most urgent first.

    reservations: The reservation in which each member runs.
    draining: The notice of each machine that Ray is draining, by node ID.
    """
    notices = {
        reservation: draining[reservation.node]
        for reservation in reservations
        if reservation.node in draining
    }

    # Two searches that run at the same time may find the same machine for copies that must be apart.
    strict_by_node: dict[str, list[Reservation]] = {}
    for reservation in reservations:
        if not reservation.is_strict or not reservation.node:
            continue
        neighbors = strict_by_node.setdefault(reservation.node, [])
        for neighbor in neighbors:
            if are_copies(reservation.member, neighbor.member):
                reason = f"{reservation.member} must not share a machine with {neighbor.member}"
                notices.setdefault(reservation, Notice(reason))
        neighbors.append(reservation)
    return notices
