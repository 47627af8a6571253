"""Prepare to replace a running job while its replicas keep serving (docs/design/control-plane.md#handover)."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilith.base.errors import PsError, ShardUnavailableError
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.cluster.errors import NotReplacedError
from trilith.cluster.fleet.ray.actors import find_actor, find_coordinator
from trilith.cluster.fleet.ray.calls import call_actor, wait_for_result
from trilith.cluster.fleet.ray.capacity import (
    can_autoscale,
    describe_requests,
    free_resources_after_stop,
    unplaceable_groups,
)
from trilith.cluster.fleet.ray.names import coordinator_name, events_name, replacement_lock_name
from trilith.cluster.fleet.ray.old_replicas import detach_replicas, find_replicas
from trilith.cluster.fleet.ray.placement import (
    format_resources,
    has_group,
    job_placements,
    matches_existing_group,
    replica_groups,
    replica_placements,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.old_replicas import FoundReplica
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.plan import JobConfig
    from trilith.job.schema.operator_sections import ResourcesSection
    from trilith.ps.store.resume import ResumeSpec

_CALL_TIMEOUT_S = 10.0
# Opening a source may list a bucket, or wait for a broker.
_CHECK_STORE_S = 300.0
# Time for the workers to pause and for the last checkpoint.
_HAND_OVER_S = 600.0
_RESTART_ADVICE = "stop it (trilith stop) and start it again, which interrupts serving"
# Why a job cannot be replaced, by the phase of its coordinator.
_BLOCKING_PHASES = {
    "starting": "it is still starting; try again once it is training, or abort that start with Ctrl-C",
    "ended": "it is being stopped; try again, or run trilith stop to remove what is left of it",
}


@contextmanager
def replacement_lock(job: str) -> Iterator[None]:
    """Hold the cluster-wide lock for replacing a job. Raises NotReplacedError.

    The lock is a named placement group, which Ray removes if this process dies.
    """
    try:
        group = placement_group([{"memory": 1}], name=replacement_lock_name(job))
    except ray.exceptions.RayError as error:
        if not is_being_replaced(job):
            raise
        raise NotReplacedError(
            job, "another command is replacing the job; wait for that command to finish"
        ) from error
    try:
        yield
    finally:
        remove_placement_group(group)


def is_being_replaced(job: str) -> bool:
    """Return whether a command holds the lock for replacing the job."""
    return has_group(replacement_lock_name(job))


def check_replaceable(
    job: JobText,
    plan: JobConfig,
    wanted: ResumeSpec,
    events: EventsPlace | None,
    notify: Callable[[str], None],
) -> None:
    """Check, without changing anything, that a new run with this configuration can replace the job.

    Raises NotReplacedError, or the startup error for an incompatible source or store.
    """
    call_s = max(_CALL_TIMEOUT_S, plan.cluster.hang_timeout_s)
    _check_coordinator(job.name, call_s)
    old_replicas = [replica for replica in find_replicas(job.name) if replica.may_be_serving]
    why = _takeover_blocker(plan, old_replicas) if old_replicas else None
    if why is not None:
        raise NotReplacedError(job.name, why)

    # Run the check where the source is read, because this machine may not have it.
    node_id = ray.get_runtime_context().get_node_id() if events is None else events.node_id()
    affinity = NodeAffinitySchedulingStrategy(node_id, soft=events is None)
    task = ray.remote(num_cpus=0, max_retries=0)(_check_store).options(scheduling_strategy=affinity)
    check_timeout_s = max(_CHECK_STORE_S, plan.cluster.start_timeout_s)
    wait_for_result(
        "the cluster",
        "the check of the source and the store",
        task.remote(job, wanted),
        check_timeout_s,
    )

    kept_groups = replica_groups(plan.name) if old_replicas else {}
    _check_free_capacity(plan, events, kept_groups, notify)
    if not old_replicas:
        return

    # The new run has replicas, or _takeover_blocker() would have rejected it.
    first_request = replica_placements(plan.name, plan.cluster, kept={})[0]
    if not matches_existing_group(first_request):
        notify(
            "the new replicas reuse the old replicas' resources, so changes to "
            "cluster.resources.replica and cluster.replicas_apart apply only after a stop and start"
        )


def stop_keeping_replicas(job: str, notify: Callable[[str], None]) -> list[FoundReplica]:
    """Stop a job's training gracefully, and return its replicas, which keep serving.

    The caller must kill the job's other actors. Raises NotReplacedError.
    """
    handle = find_coordinator(job)
    if handle is not None:
        try:
            outcome = call_actor("the coordinator", handle, "hand_over", _HAND_OVER_S)
        except PsError as error:
            outcome = {"unsaved": str(error)}

        # The outcome is None if the whole job was already being stopped, and {} if it had failed to start. Otherwise
        # "unsaved" is the error of the last save, or None.
        if outcome is None:
            raise NotReplacedError(job, _BLOCKING_PHASES["ended"])
        if outcome.get("unsaved") is not None:
            notify(
                "the new run resumes from the newest checkpoint and retrains on later records: "
                f"{outcome['unsaved']}"
            )
        elif outcome:
            notify(f"the old run has ended after {outcome['examples']:,} examples, all saved")

    old_replicas = [replica for replica in find_replicas(job) if replica.may_be_serving]
    detach_replicas(old_replicas)
    return old_replicas


def _check_coordinator(job: str, call_s: float) -> None:
    """Raise NotReplacedError if the job has a coordinator that cannot hand over now."""
    handle = find_coordinator(job)
    if handle is None:
        return
    if not hasattr(handle, "hand_over"):
        raise NotReplacedError(
            job,
            f"the running job uses an older release that cannot hand over to a new run; {_RESTART_ADVICE}",
        )
    try:
        phase = call_actor("the coordinator", handle, "phase", call_s)
    except ShardUnavailableError as error:
        raise NotReplacedError(job, f"{error}; try again, or {_RESTART_ADVICE}") from error
    if phase in _BLOCKING_PHASES:
        raise NotReplacedError(job, _BLOCKING_PHASES[phase])


def _takeover_blocker(plan: JobConfig, old_replicas: Sequence[FoundReplica]) -> str | None:
    """Return why the new run's replicas cannot take over from the old ones, or None if they can."""
    replicas = plan.cluster.replicas or 0
    if not replicas:
        return (
            f"the old run has replicas but the new run has none; add replicas, or {_RESTART_ADVICE}"
        )

    old_states = [replica.state for replica in old_replicas if replica.state is not None]
    new_settings = {"parts": plan.serve.parts, "processes": plan.serve.processes or 1}
    for key, new_value in new_settings.items():
        old_values = [state[key] for state in old_states]
        if max([new_value, *old_values]) > 1:
            return f"replicas cannot be replaced if either run sets serve.{key} above 1; {_RESTART_ADVICE}"

    reserved_replicas = max(
        (numbers.stop for numbers in replica_groups(plan.name).values()), default=0
    )
    if plan.cluster.replicas_apart == "required" and replicas > reserved_replicas:
        return (
            "added replicas cannot be guaranteed separate machines; set cluster.replicas_apart to "
            f"preferred, or {_RESTART_ADVICE}"
        )
    return None


def _check_store(job: JobText, wanted: ResumeSpec) -> None:
    check_plan(job.plan(), wanted)


def _check_free_capacity(
    plan: JobConfig,
    events: EventsPlace | None,
    kept: Mapping[str, range],
    notify: Callable[[str], None],
) -> None:
    """Check that the new run fits once the old one has freed everything but the replica groups in `kept`.

    If it does not, warn if the cluster can grow, and raise NotReplacedError otherwise.
    """
    job = plan.name
    resources = plan.cluster.resources
    held = _ungrouped_resources(job, max(_CALL_TIMEOUT_S, plan.cluster.hang_timeout_s))
    free = free_resources_after_stop(job, held, but=kept)

    # The processes that job_placements() omits, as (required node ID or None, description, resources).
    ungrouped: list[tuple[str | None, str, ResourcesSection]] = []
    if events is not None:
        ungrouped.append((events.node_id(), "the events service", resources.events))
    ungrouped.append((None, "the coordinator", resources.coordinator))
    missing = unplaceable_groups(job_placements(job, plan.cluster, kept), ungrouped, free)
    if not missing:
        return

    free_text = "; ".join(format_resources(amounts) for amounts in free.values())
    why = (
        f"even after the old run stops, there are no resources for {describe_requests(missing)} (free per "
        f"machine: {free_text})"
    )
    if not can_autoscale():
        raise NotReplacedError(
            job,
            f"{why}; add machines, or lower cluster.resources or the numbers of shards, standbys, workers and replicas",
        )
    notify(f"{why}; training pauses until the cluster's autoscaler has added machines")


def _ungrouped_resources(job: str, call_s: float) -> list[Any]:
    """Return the node and resources of each of the job's actors that runs outside a placement group."""
    actors = [(name, find_actor(name)) for name in (coordinator_name(job), events_name(job))]
    return [
        call_actor(name, handle, "held", call_s)
        for name, handle in actors
        if hasattr(handle, "held")  # false if the actor is missing or does not report its resources
    ]
