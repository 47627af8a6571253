"""Kill a job's actors and release its placement groups, optionally sparing old replicas."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import ShardUnavailableError
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray.actors import actor_names, find_actor, kill_actor
from trilith.cluster.fleet.ray.calls import call_actor
from trilith.cluster.fleet.ray.names import events_name, member_name
from trilith.cluster.fleet.ray.old_replicas import find_replicas, retire_replicas
from trilith.cluster.fleet.ray.placement import (
    job_groups,
    release_groups,
    replica_groups,
    wait_until_released,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.old_replicas import FoundReplica

_POLL_S = 0.25
_CALL_TIMEOUT_S = 10.0
_GONE_S = 20.0


def kill_job_actors(
    job: str, clock: Clock, *, but: Sequence[FoundReplica] = (), keeps_events: bool = False
) -> None:
    """Kill a job's actors, except the replicas in `but`, and free their resources. Raises RunError."""
    kept = {replica.name for replica in but}
    if keeps_events:
        kept.add(events_name(job))

    until_s = clock.monotonic_s() + _GONE_S
    pause = threading.Event()
    while names := [name for name in actor_names(job) if name not in kept]:
        # The coordinator sorts first, which keeps it from recreating the others.
        for name in names:
            kill_actor(name)
        if clock.monotonic_s() >= until_s:
            raise RunError(
                f"could not stop {', '.join(names)}; check their machines with: ray status"
            )
        pause.wait(_POLL_S)

    # Keep the groups of all replica numbers up to the highest that is spared. With -1, no group is kept.
    highest_spared = max((replica.number for replica in but), default=-1)
    needed = {
        name for name, numbers in replica_groups(job).items() if numbers.start <= highest_spared
    }
    groups = [name for name in job_groups(job) if name not in needed]
    release_groups(job, groups)
    if not wait_until_released(groups, clock):
        raise RunError(f"resources of {job} are still reserved; inspect them with: ray status")


def kill_run(job: str, run: int, notify: Callable[[str], None], clock: Clock) -> None:
    """Kill one run of a job, sparing older replicas and their events service. Raises RunError."""
    # Run 0 has replaced no earlier run, so it has no older replicas.
    old = []
    if run:
        old = [replica for replica in find_replicas(job, but_run=run) if replica.may_be_serving]
    keeps_events = bool(old) and _is_accepting_events(job)
    kill_job_actors(job, clock, but=old, keeps_events=keeps_events)

    if old:
        events = ", and events are still accepted" if keeps_events else ""
        notify(
            f"{len(old)} old replica(s) of {job} keep serving their current weights{events}, but "
            "training has stopped; replace them with trilith serve --replace, or stop them with "
            "trilith stop"
        )


def remove_surplus_actors(job: str, workers: int, replicas: int, clock: Clock) -> None:
    """Drain the replicas and kill the workers beyond these numbers, and free their resources."""
    retire_replicas([replica for replica in find_replicas(job) if replica.number >= replicas])

    prefix = member_name(job, "worker-")
    # A worker and its group have the same name, and either may exist without the other.
    worker_names = {name for name in job_groups(job) + actor_names(job) if name.startswith(prefix)}
    surplus_workers = [name for name in worker_names if int(name.removeprefix(prefix)) >= workers]
    for name in surplus_workers:
        kill_actor(name)

    surplus_replica_groups = [
        name for name, numbers in replica_groups(job).items() if numbers.start >= replicas
    ]
    groups = surplus_workers + surplus_replica_groups
    release_groups(job, groups)
    wait_until_released(groups, clock)


def _is_accepting_events(job: str) -> bool:
    try:
        is_open: bool = call_actor(
            "the events service", find_actor(events_name(job)), "is_open", _CALL_TIMEOUT_S
        )
    except ShardUnavailableError:
        return False
    return is_open
