"""Kill a job's actors and release its placement groups, optionally sparing old replicas."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import ShardUnavailableError
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray.actors import (
    actor_names,
    coordinator_runs,
    find_actor,
    find_coordinator,
    kill_actor,
    member_actors,
)
from trilith.cluster.fleet.ray.calls import call_actor
from trilith.cluster.fleet.ray.names import coordinator_name, parse_actor_name, parse_replica_name
from trilith.cluster.fleet.ray.old_replicas import find_serving_replicas
from trilith.cluster.fleet.ray.placement import (
    job_groups,
    release_groups,
    replica_groups,
    wait_until_released,
)
from trilith.cluster.fleet.ray.reservations import all_reservations

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from trilith.base.clock import Clock

_POLL_S = 0.05
_CALL_TIMEOUT_S = 10.0
_GONE_S = 20.0


def kill_job_actors(
    job: str, clock: Clock, *, but: Collection[str] = (), last: str | None = None
) -> None:
    """Kill a job's actors, except those named in `but`, and free their resources. Raises RunError.

    last: The name of a coordinator that restarts nothing any more, and that must outlive everything else.
    """
    # A coordinator may create an actor just before it dies.
    while names := set(actor_names(job)) - {*but, last}:
        kill_actors(job, names, clock)

    # Keep the groups of all replica numbers up to the highest that is spared. With -1, no group is kept.
    spared_replicas = filter(None, (parse_replica_name(job, name) for name in but))
    highest_spared = max((number for number, _ in spared_replicas), default=-1)
    needed = {name for name, number in replica_groups(job).items() if number <= highest_spared}
    unneeded = [name for name in job_groups(job) if name not in needed]
    if last is not None:
        # The coordinator may run in its group, and would end with it.
        release_and_wait(job, [name for name in unneeded if name != coordinator_name(job)], clock)
    release_and_wait(job, unneeded, clock)
    if last is not None:
        kill_actors(job, [last], clock)


def kill_actors(job: str, chosen: Collection[str], clock: Clock) -> None:
    """Kill those of a job's actors that are named in `chosen`, and wait until they are gone. Raises RunError."""
    until_s = clock.monotonic_s() + _GONE_S
    pause = threading.Event()
    while names := [name for name in actor_names(job) if name in chosen]:
        # The coordinators sort first, which keeps them from recreating the others.
        for name in names:
            kill_actor(name)
        if clock.monotonic_s() >= until_s:
            raise RunError(
                f"could not stop {', '.join(names)}; check their machines with: ray status"
            )
        pause.wait(_POLL_S)


def release_and_wait(job: str, groups: Sequence[str], clock: Clock) -> None:
    """Release some of a job's placement groups, and wait until they are gone. Raises RunError."""
    release_groups(job, groups)
    if not wait_until_released(groups, clock):
        raise RunError(f"resources of {job} are still reserved; inspect them with: ray status")


def kill_run(job: str, run: int, notify: Callable[[str], None], clock: Clock) -> None:
    """Kill one run of a job. Raises RunError.

    An earlier run continues if it has not been told to stop. Otherwise its replicas and an events service are spared.
    """
    # Run 0 has replaced no earlier run.
    if not run:
        kill_job_actors(job, clock)
        return

    kill_actors(job, [coordinator_name(job, run)], clock)  # it may be about to stop the earlier run
    if is_earlier_run_in_charge(job, run):
        discard_run(job, run, clock)
        notify(f"no process of {job} was stopped")
        return
    _kill_all_but_old_replicas(job, run, notify, clock)


def remove_stopped_run(job: str, run: int, notify: Callable[[str], None], clock: Clock) -> None:
    """Remove a run that has stopped gracefully. Raises RunError.

    Its coordinator goes last, so that it can call this itself, and completes the removal if another caller is killed.
    """
    _kill_all_but_old_replicas(job, run, notify, clock, last=coordinator_name(job, run))


def _kill_all_but_old_replicas(
    job: str, run: int, notify: Callable[[str], None], clock: Clock, last: str | None = None
) -> None:
    old = find_serving_replicas(job, before_run=run) if run else []
    open_events = _open_events_services(job) if old else []
    kill_job_actors(job, clock, but=[*(replica.name for replica in old), *open_events], last=last)
    if old:
        events = ", and events are still accepted" if open_events else ""
        notify(
            f"{len(old)} old replica(s) of {job} keep serving their current weights{events}, but "
            "training has stopped; replace them with trilith serve --replace, or stop them with "
            "trilith stop"
        )


def discard_run(job: str, run: int, clock: Clock) -> None:
    """Kill the actors of a run that has not taken the job over. The groups stay with the earlier run."""
    while names := [name for name, actor in member_actors(job).items() if actor.run == run]:
        kill_actors(job, names, clock)


def kill_witnesses(job: str) -> None:
    """Kill the actors that compare the machines' files (sharing.Witness). The next check starts another.

    They belong to no run, so a new run would otherwise use those with an earlier release and its environment.
    """
    for name in actor_names(job):
        if parse_actor_name(job, name) is None:
            kill_actor(name)


def release_unused_groups(job: str, groups: Collection[str]) -> None:
    """Release those of the groups whose members have no actor in any run.

    During a deploy, another run may have begun to use a group, for example because it has resharded.
    """
    running = {actor.member for actor in member_actors(job).values()}
    in_use = {
        reservation.group
        for member, reservations in all_reservations(job).items()
        if member in running
        for reservation in reservations
    }
    release_groups(job, [name for name in groups if name not in in_use])


def is_earlier_run_in_charge(job: str, run: int) -> bool:
    """Return whether a run before `run` has a coordinator that has not been told to stop."""
    earlier = [number for number in coordinator_runs(job) if number < run]
    if not earlier:
        return False
    handle = find_coordinator(job, earlier[0])
    try:
        phase = call_actor("the coordinator", handle, "phase", _CALL_TIMEOUT_S)
    except ShardUnavailableError:
        return handle is not None  # Ray may be restarting it
    return phase not in ("ended", "handed over")


def _open_events_services(job: str) -> list[str]:
    """Return the names of the job's events actors that accept events."""
    names = [name for name, actor in member_actors(job).items() if actor.member == "events"]
    return [name for name in names if _is_accepting_events(name)]


def _is_accepting_events(name: str) -> bool:
    try:
        is_open: bool = call_actor(
            "the events service", find_actor(name), "is_open", _CALL_TIMEOUT_S
        )
    except ShardUnavailableError:
        return False
    return is_open
