"""Stop the processes that scaling or resharding has made surplus, and free their resources."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.fleet.ray.actors import actor_names, kill_actor
from trilith.cluster.fleet.ray.names import parse_actor_name
from trilith.cluster.fleet.ray.old_replicas import find_replicas, retire_replicas
from trilith.cluster.fleet.ray.placement import job_groups, release_groups, wait_until_released
from trilith.cluster.fleet.ray.reservations import bundle_member, member_number

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.clock import Clock


def remove_surplus_actors(job: str, run: int, workers: int, replicas: int, clock: Clock) -> None:
    """Stop a run's workers and replicas beyond these numbers, the replicas gracefully, and free their resources."""
    own_replicas = [replica for replica in find_replicas(job) if replica.run == run]
    retire_replicas([replica for replica in own_replicas if replica.number >= replicas])
    groups = remove_members(job, run, {"worker": workers, "replica": replicas})
    wait_until_released(groups, clock)


def remove_members(job: str, run: int, counts: Mapping[str, int]) -> list[str]:
    """Kill a run's members of each role from its count upward, and release and return their groups.

    A group stays if it also holds an actor of another run.
    """

    def is_surplus(member: str) -> bool:
        role = member.partition("-")[0]
        return role in counts and member_number(member) >= counts[role]

    # A member may have an actor without a group, or a group without an actor.
    of_other_runs = set()
    for name in actor_names(job):
        actor = parse_actor_name(job, name)
        if actor is not None and actor.run != run:
            of_other_runs.add(actor.member)
        elif actor is not None and is_surplus(actor.member):
            kill_actor(name)

    # These include a group that is not split yet, if a coordinator died while it waited for machines.
    first_members = {group: bundle_member(job, group, 0) for group in job_groups(job)}
    released = [
        group
        for group, member in first_members.items()
        if member is not None and is_surplus(member) and member not in of_other_runs
    ]
    release_groups(job, released)
    return released
