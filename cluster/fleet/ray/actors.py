"""Create, find and kill a job's Ray actors, which are named, detached and restarted without limit."""

from __future__ import annotations

import os
import signal
import threading
from functools import cache
from typing import TYPE_CHECKING, Any

import ray
from ray.util.placement_group import get_placement_group
from ray.util.scheduling_strategies import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)

from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray.inline_arguments import inline_arguments
from trilith.cluster.fleet.ray.internals import hide_unpickling_errors, live_actors
from trilith.cluster.fleet.ray.names import (
    NAMESPACE,
    belongs_to_job,
    coordinator_name,
    events_name,
    member_name,
    parse_actor_name,
)
from trilith.cluster.fleet.ray.placement import group_node_id
from trilith.job.schema.operator_sections import ResourcesSection, WorkerResourcesSection

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ray.actor import ActorHandle

    from trilith.cluster.fleet.ray.names import ActorName

# Threads per actor. One is taken by the actor's stay() call, which blocks until the actor stops. The others keep slow
# commands from blocking fast ones.
_THREADS = 16
# The coordinator needs more threads, because a heartbeat may block its thread until a running operation has finished.
_COORDINATOR_THREADS = 64
# Make Ray fail calls to a dead actor at once. By default, Ray waits a second to learn why the actor died. This setting
# cuts the time until a standby replaces a killed leader from 1.8 s to 0.8 s.
_FAIL_FAST_ENVIRONMENT = {"RAY_timeout_ms_task_wait_for_death_info": "20"}
# A minimal resource request, because Ray ignores the preferred machine of an actor that requests no resources.
_NEXT_TO_NOTHING = ResourcesSection(num_cpus=0, memory_bytes=1 << 20)
_NOTHING = ResourcesSection(num_cpus=0)
# Ray shows a GPU only to an actor that requests some of it. With this share, the workers of two runs fit into a bundle.
_SHARE_OF_GPU = WorkerResourcesSection(num_cpus=0, num_gpus=0.0002)
# Ray's handle of an actor lists its methods, even if the actor does not respond or its class cannot be loaded. The
# coordinator of every supported release has this method, and that of no older release does.
_METHOD_OF_SUPPORTED_RELEASES = "chosen_model"


def make_member_actor(
    name: str,
    actor: type,
    args: tuple[Any, ...],
    needs: ResourcesSection,
    room: str,
) -> ActorHandle:
    """Get or create a named actor in the bundle of the placement group `room`. Raises ValueError if that is missing.

    The bundle reserves `needs`. The actor leaves them free, so that its successor can load in the same bundle.
    """
    strategy = PlacementGroupSchedulingStrategy(
        placement_group=get_placement_group(room), placement_group_bundle_index=0
    )
    requested = _SHARE_OF_GPU if "GPU" in needs.to_ray_bundle() else _NOTHING
    return _create_actor(
        actor, args, requested, name, _THREADS, strategy, _thread_environment(needs)
    )


def make_pinned_actor(
    name: str, actor: type, args: tuple[Any, ...], needs: ResourcesSection, node_id: str
) -> ActorHandle:
    """Get or create a named actor on the machine where its `needs` will be reserved. It gets no GPU.

    Ray gives up on the actor if that machine is lost. The fleet then recreates it in its placement group.
    """
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
    return _create_actor(
        actor, args, _NOTHING, name, _THREADS, strategy, _thread_environment(needs)
    )


def make_coordinator(
    job: str,
    actor: type,
    args: tuple[Any, ...],
    needs: ResourcesSection,
    *,
    run: int = 0,
    node_id: str | None = None,
) -> ActorHandle:
    """Start the coordinator's actor on its placement group's machine. Raises ValueError if the group is missing.

    If the coordinator needs only CPUs, the group just keeps them free, and the actor runs outside the group without
    requesting CPUs. Ray can then restart the actor at once, even on a full cluster. This matters because failed shards
    are replaced only while a coordinator runs.

    node_id: The machine to use instead, if the group will be reserved later.
    """
    group = coordinator_name(job)
    strategy: object
    if node_id is None and (needs.memory_bytes or needs.custom):
        requested = _NOTHING
        strategy = PlacementGroupSchedulingStrategy(
            get_placement_group(group), placement_group_bundle_index=0
        )
    else:
        requested = _NEXT_TO_NOTHING
        strategy = NodeAffinitySchedulingStrategy(node_id or group_node_id(group), soft=True)
    name = coordinator_name(job, run)
    return _create_actor(
        actor, args, requested, name, _COORDINATOR_THREADS, strategy, _FAIL_FAST_ENVIRONMENT
    )


def make_events_actor(
    job: str,
    actor: type,
    args: tuple[Any, ...],
    needs: ResourcesSection,
    node_id: str,
    run: int = 0,
) -> ActorHandle:
    """Get or create the events service's actor, pinned to one machine.

    The actor of a replacing run starts while its predecessor holds `needs`, so it reserves them itself later.
    """
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
    requested = _NOTHING if run else needs
    return _create_actor(actor, args, requested, events_name(job, run), _THREADS, strategy)


def hold_resources(needs: ResourcesSection) -> object:
    """Reserve `needs` on this machine, as soon as they are free, until this process exits. Keep the result."""

    # A nested function is pickled by value, which saves the other process from importing this module.
    def hold() -> None:
        threading.Event().wait()

    if not needs.to_ray_bundle():
        return None
    here = ray.get_runtime_context().get_node_id()
    task = ray.remote(max_retries=-1)(hold).options(
        num_cpus=needs.num_cpus,
        memory=needs.memory_bytes,
        resources=dict(needs.custom) or None,
        scheduling_strategy=NodeAffinitySchedulingStrategy(here, soft=False),
    )
    return task.remote()


def make_path_checker(job: str, actor: type, node_id: str) -> ActorHandle:
    """Get or create an actor on `node_id`, through which other machines check that they see the same files.

    actor: The class sharing.Witness.
    """
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
    name = member_name(job, f"witness-{node_id[:8]}")
    return _create_actor(actor, (), ResourcesSection(num_cpus=0), name, _THREADS, strategy)


def find_coordinator(job: str, run: int | None = None) -> ActorHandle | None:
    """Return the coordinator of a run, or by default the one that controls the job.

    That is the oldest one, because a replacing run kills it when it takes over. Raises RunError if the job's release
    is too old for this one to work with it.
    """
    for number in coordinator_runs(job) if run is None else [run]:
        coordinator = find_actor(coordinator_name(job, number))
        if coordinator is None:
            continue

        if not hasattr(coordinator, _METHOD_OF_SUPPORTED_RELEASES):
            raise RunError(
                f"job {job} runs a release of Trilith that is too old for this one, and was left running; "
                f"stop it with the release that started it (trilith stop {job} --cluster ADDRESS), and "
                "then start it with this release, which resumes from its store"
            )
        return coordinator
    return None


def coordinator_runs(job: str) -> list[int]:
    """Return the numbers of the job's runs that have a coordinator, the oldest first."""
    members = member_actors(job).values()
    return sorted(actor.run for actor in members if actor.member == "coordinator")


def member_actors(job: str) -> dict[str, ActorName]:
    """Return the parsed name of each actor of the job's runs, by its name in Ray. Coordinators come first."""
    parsed = {name: parse_actor_name(job, name) for name in actor_names(job)}
    return {name: actor for name, actor in parsed.items() if actor is not None}


def find_actor(name: str) -> ActorHandle | None:
    try:
        with hide_unpickling_errors():
            return ray.get_actor(name, namespace=NAMESPACE)
    except ValueError:
        return None


def local_actor_resources(needs: ResourcesSection) -> tuple[str, dict[str, float]]:
    """Return this machine's ID and `needs` as built-in types, which a caller on any Trilith release can read."""
    return ray.get_runtime_context().get_node_id(), needs.to_ray_bundle()


def actor_names(job: str) -> list[str]:
    found = ray.util.list_named_actors()
    return sorted(name for name in found if belongs_to_job(job, name))


def kill_actor(name: str) -> None:
    """Kill an actor permanently, if it exists."""
    if (actor := find_actor(name)) is not None:
        ray.kill(actor, no_restart=True)


def kill_hung_actor(actor: ActorHandle, name: str) -> None:
    """Kill an unresponsive actor's process so that Ray restarts it. Does not block.

    A task on the actor's machine sends SIGKILL, because ray.kill() takes six seconds on a suspended process.
    """
    process = live_actors().get(name)
    ray.kill(actor, no_restart=False)
    if process is not None:
        affinity = NodeAffinitySchedulingStrategy(process.node_id, soft=False)
        _kill_task().options(scheduling_strategy=affinity).remote(process.pid)


@cache
def _kill_task() -> Any:
    # A nested function is pickled by value, which saves the other process from importing this module.
    def kill(pid: int) -> None:
        os.kill(pid, signal.SIGKILL)

    return ray.remote(num_cpus=0, max_retries=0)(kill)


def _thread_environment(needs: ResourcesSection) -> dict[str, str] | None:
    """Return the thread count that Ray would set if the actor requested `needs`. Ray's default is one thread."""
    threads = int(needs.num_cpus)
    return {"OMP_NUM_THREADS": str(threads)} if threads > 1 else None


def _create_actor(
    actor: type,
    args: tuple[Any, ...],
    needs: ResourcesSection,
    name: str,
    threads: int,
    strategy: object,
    environment: Mapping[str, str] | None = None,
) -> ActorHandle:
    actor, args = inline_arguments(actor, args)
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
            num_gpus=needs.to_ray_bundle().get("GPU"),
            memory=needs.memory_bytes,
            resources=dict(needs.custom) or None,
            scheduling_strategy=strategy,
            runtime_env=None if environment is None else {"env_vars": dict(environment)},
        )
        .remote(*args)
    )


@cache
def _remote_class(actor: type) -> Any:
    """Return ray.remote(actor). The result is cached because Ray never frees actor classes."""
    return ray.remote(actor)
