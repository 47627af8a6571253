"""Making the actors of a job: named, detached, started again without end, each in its room."""

from __future__ import annotations

import os
import signal
from functools import cache
from typing import TYPE_CHECKING, Any

import ray
from ray.util.scheduling_strategies import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)

from trilith.cluster.fleet.ray.internals import begun_actors
from trilith.cluster.fleet.ray.names import (
    NAMESPACE,
    belongs_to,
    coordinator_name,
    events_name,
)
from trilith.cluster.fleet.ray.placement import find_room, node_of
from trilith.job.operator_sections import NeedsSection

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ray.actor import ActorHandle

# Threads of an actor: stay() keeps one; the rest for commands that take their time beside those that
# must not wait for them.
_THREADS = 16
# Reports take milliseconds each, but for those that wait for an operation under way.
_COORDINATOR_THREADS = 64
# Whoever waits for an actor that dies is told at once, and not after a second in which Ray finds out
# why: a standby took over 1.8 s after a kill, 0.8 s with this.
_WATCHFUL = {"RAY_timeout_ms_task_wait_for_death_info": "20"}
# Ray ignores the preferred machine of an actor that asks for nothing at all.
_NEXT_TO_NOTHING = NeedsSection(num_cpus=0, memory_bytes=1 << 20)


def make_member(
    name: str,
    actor: type,
    args: tuple[Any, ...],
    needs: NeedsSection,
    room: str,
    bundle: int,
) -> ActorHandle:
    """The actor of that name, made where there is none, in a bundle of a placement group.

    Raises ValueError where there is no such group.
    """
    strategy = PlacementGroupSchedulingStrategy(
        placement_group=find_room(room), placement_group_bundle_index=bundle
    )
    return _make(actor, args, needs, name, _THREADS, strategy)


def make_coordinator(
    job: str, actor: type, args: tuple[Any, ...], needs: NeedsSection
) -> ActorHandle:
    """Start the coordinator's actor on the machine of its room, which must have been granted.

    If it needs only CPUs, the room holds them and the actor itself asks for none. So Ray restarts it at once when that machine
    is lost, even if all others are full: without a coordinator, no standby takes over. Raises ValueError if there is no room.
    """
    name = coordinator_name(job)
    strategy: object
    if needs.memory_bytes or needs.custom:
        strategy = PlacementGroupSchedulingStrategy(find_room(name), 0)
    else:
        needs = _NEXT_TO_NOTHING
        strategy = NodeAffinitySchedulingStrategy(node_of(name), soft=True)
    return _make(actor, args, needs, name, _COORDINATOR_THREADS, strategy, _WATCHFUL)


def make_events(
    job: str, actor: type, args: tuple[Any, ...], needs: NeedsSection, node_id: str
) -> ActorHandle:
    """The actor of the events service, made where there is none, on one machine and nowhere else."""
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
    return _make(actor, args, needs, events_name(job), _THREADS, strategy)


def find_coordinator(job: str) -> ActorHandle | None:
    """The coordinator's actor; None where there is none."""
    return find_actor(coordinator_name(job))


def find_actor(name: str) -> ActorHandle | None:
    """None where there is none of that name."""
    try:
        return ray.get_actor(name, namespace=NAMESPACE)
    except ValueError:
        return None


def held_here(needs: NeedsSection) -> tuple[str, dict[str, float]]:
    """What an actor of such needs holds, and the id of this machine: in plain values, which any release reads."""
    return ray.get_runtime_context().get_node_id(), needs.bundle()


def names_of(job: str) -> list[str]:
    """The names of a job's actors that are there."""
    found = ray.util.list_named_actors()
    return sorted(name for name in found if belongs_to(job, name))


def end(name: str) -> None:
    """End an actor for good; where there is none: nothing."""
    try:
        ray.kill(ray.get_actor(name, namespace=NAMESPACE), no_restart=True)
    except ValueError:
        return


def end_hung(actor: ActorHandle, name: str) -> None:
    """End a process that does not answer, and have Ray start another. Returns at once.

    Ray takes six seconds to kill one that is stopped. A task on its machine takes less than one.
    """
    process = begun_actors().get(name)
    ray.kill(actor, no_restart=False)
    if process is not None:
        there = NodeAffinitySchedulingStrategy(process.node_id, soft=False)
        _killer().options(scheduling_strategy=there).remote(process.pid)


@cache
def _killer() -> Any:
    # Within a function, so that it is sent as it is: importing this module would take the other process longer.
    def kill(pid: int) -> None:
        os.kill(pid, signal.SIGKILL)

    return ray.remote(num_cpus=0, max_retries=0)(kill)


def _make(
    actor: type,
    args: tuple[Any, ...],
    needs: NeedsSection,
    name: str,
    threads: int,
    strategy: object,
    environment: Mapping[str, str] | None = None,
) -> ActorHandle:
    return (
        _remote_class(actor)
        .options(
            name=name,
            namespace=NAMESPACE,
            lifetime="detached",
            get_if_exists=True,
            max_restarts=-1,
            max_task_retries=0,
            max_concurrency=threads,
            # Ray would report every heartbeat and poll to its head, which costs CPU on both sides.
            enable_task_events=False,
            num_cpus=needs.num_cpus,
            memory=needs.memory_bytes,
            resources=dict(needs.custom) or None,
            scheduling_strategy=strategy,
            runtime_env=None if environment is None else {"env_vars": dict(environment)},
        )
        .remote(*args)
    )


@cache
def _remote_class(actor: type) -> Any:
    """The class as Ray makes actors of it. Ray remembers for ever each that was made, and an actor is asked for anew
    several times a second while its process is starting again.
    """
    return ray.remote(actor)
