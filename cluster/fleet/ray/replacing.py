"""Prepare to replace a running job while its replicas keep serving (docs/design/control-plane.md#handover)."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilith.base.errors import ShardUnavailableError
from trilith.base.module_calls import delegating_module_calls
from trilith.base.redaction import redact_url
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.cluster.errors import NotReplacedError
from trilith.cluster.fleet.ray.actors import (
    coordinator_runs,
    find_actor,
    find_coordinator,
    member_actors,
)
from trilith.cluster.fleet.ray.calls import call_actor, wait_for_result
from trilith.cluster.fleet.ray.capacity import (
    can_autoscale,
    describe_requests,
    free_resources_after_stop,
    unplaceable_groups,
)
from trilith.cluster.fleet.ray.ending import discard_run
from trilith.cluster.fleet.ray.internals import draining_nodes
from trilith.cluster.fleet.ray.names import replacement_lock_name
from trilith.cluster.fleet.ray.old_replicas import find_serving_replicas
from trilith.cluster.fleet.ray.placement import (
    format_resources,
    has_group,
    job_placements,
    matches_existing_group,
    replica_groups,
    replica_placements,
)
from trilith.cluster.fleet.ray.reservations import current_reservations
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.plan import JobConfig
    from trilith.job.schema.operator_sections import ResourcesSection
    from trilith.ps.store.resume import ResumeSpec

_CALL_TIMEOUT_S = 10.0
# Opening a source may list a bucket, or wait for a broker.
_CHECK_STORE_S = 300.0
# A deploy may take this much longer than cluster.start_timeout, if its machines must compile kernels.
_EARLIER_DEPLOY_S = 240.0
_POLL_S = 0.25
_RESTART_ADVICE = "stop it (trilith stop) and start it again, which interrupts serving"
# Why a job cannot be replaced, by the phase of its coordinator.
BLOCKING_PHASES = {
    "starting": "it is still starting; try again once it is training, or abort that start with Ctrl-C",
    "ended": "it is being stopped; try again, or run trilith stop to remove what is left of it",
}


class ReplacementCheck(NamedTuple):
    """The findings of check_replaceable().

    needs_machines: Whether the new run fits only after the cluster's autoscaler has added machines.
    awaits_catch_up: Whether the old replicas must serve until the new model has caught up with its stream.
    earlier_inputs: The request columns that the old replicas accept, if the new run has another store.
    earlier_stores: The stores of the old replicas, if they are not the new run's.
    """

    needs_machines: bool
    awaits_catch_up: bool = False
    earlier_inputs: tuple[str, ...] = ()
    earlier_stores: tuple[str, ...] = ()


@contextmanager
def replacement_lock(job: str) -> Iterator[None]:
    """Hold the cluster-wide lock for replacing a job. Raises NotReplacedError.

    The lock is a named placement group, which Ray removes if this process dies.
    """
    try:
        group = placement_group([{"memory": 1}], name=replacement_lock_name(job))
    except ray.exceptions.RayError as error:
        if not is_lock_held(job):
            raise
        raise NotReplacedError(
            job, "another command is replacing the job; wait for that command to finish"
        ) from error
    try:
        yield
    finally:
        remove_placement_group(group)


def is_being_replaced(job: str) -> bool:
    """Return whether a command holds the lock for replacing the job, or has left a new run that is loading."""
    return is_lock_held(job) or len(coordinator_runs(job)) > 1


def is_lock_held(job: str) -> bool:
    return has_group(replacement_lock_name(job))


def settle_earlier_deploy(plan: JobConfig, step: Callable[[str], None], clock: Clock) -> None:
    """Wait for a deploy that a killed command has begun, and remove its run if that could not load."""
    job = plan.name
    runs = coordinator_runs(job)
    if not runs or not runs[-1]:  # run 0 is no deploy
        return

    until_s = clock.monotonic_s() + plan.cluster.start_timeout_s + _EARLIER_DEPLOY_S
    phase = _phase_of_run(job, runs[-1])
    if phase == "starting":
        step("waiting for the deploy that an earlier command has begun")
    pause = threading.Event()
    while phase == "starting" and clock.monotonic_s() < until_s:
        pause.wait(_POLL_S)
        phase = _phase_of_run(job, runs[-1])

    if phase == "failed" and len(coordinator_runs(job)) > 1:
        discard_run(job, runs[-1], clock)


def check_replaceable(
    job: JobText,
    plan: JobConfig,
    wanted: ResumeSpec,
    events: EventsPlace | None,
    notify: Callable[[str], None],
) -> ReplacementCheck:
    """Check, without changing anything, that a new run with this configuration can replace the job.

    Raises NotReplacedError, or the startup error for an incompatible source or store.
    """
    call_s = max(_CALL_TIMEOUT_S, plan.cluster.hang_timeout_s)
    for run in coordinator_runs(job.name):
        _check_coordinator(job.name, run, call_s)
    old_replicas = find_serving_replicas(job.name)
    why = _takeover_blocker(plan) if old_replicas else None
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
    needs_machines = _check_free_capacity(plan, events, kept_groups, notify)
    if not old_replicas:
        return ReplacementCheck(needs_machines)

    _warn_of_kept_replica_resources(plan, notify)
    states = [replica.state for replica in old_replicas if replica.state]
    other_stores = {state["store"] for state in states} - {plan.store_url}
    store_change = _describe_store_change(plan.store_url or "", other_stores)
    if store_change is None:
        return ReplacementCheck(needs_machines)
    if not plan.task.has_model:
        raise NotReplacedError(
            job.name,
            f"{store_change}, and a job of tables alone has no stream that shows when its replicas "
            "can switch; restore store.url, or run trilith stop first",
        )

    notify(
        WarningMessage(
            f"{store_change}. The old replicas serve until that model has caught up "
            "with its stream. If you did not intend this, restore store.url and replace the job again",
            WarningLevel.JOB,
        )
    )
    inputs = {name for state in states for name in state["inputs"]}
    return ReplacementCheck(
        needs_machines,
        awaits_catch_up=True,
        earlier_inputs=tuple(inputs),
        earlier_stores=tuple(other_stores),
    )


def _describe_store_change(url: str, other_stores: Collection[str]) -> str | None:
    """Describe the new run's store if the old replicas do not serve its model, or else return None.

    other_stores: The stores of the old replicas, if they are not the new run's.
    """
    location = open_location(url)
    # The lease of a running job gives its store a generation, even before the first checkpoint.
    if CheckpointCatalog(location).newest_cursor() == Cursor(0, 0):
        return f"the store {redact_url(url)} is empty, so the job starts a new model"
    if other_stores:
        return f"the job moves to the model in another store, {redact_url(url)}"
    return None


def _warn_of_kept_replica_resources(plan: JobConfig, notify: Callable[[str], None]) -> None:
    # The new run has replicas, or _takeover_blocker() would have rejected it.
    first_request = replica_placements(plan.name, plan.cluster, kept={})[0]
    # A replica that has moved has a group of another name.
    requests = (replace(first_request, name=name) for name in replica_groups(plan.name))
    if not all(map(matches_existing_group, requests)):
        notify(
            "the new replicas reuse the old replicas' resources, so changes to "
            "cluster.resources.replica and cluster.replicas_apart apply only after a stop and start"
        )


def _phase_of_run(job: str, run: int) -> str | None:
    """Return the phase of a run's coordinator, or None if it has none. A silent one counts as starting."""
    handle = find_coordinator(job, run)
    if handle is None:
        return None
    try:
        phase: str = call_actor("the coordinator", handle, "phase", _CALL_TIMEOUT_S)
    except ShardUnavailableError:
        return "starting"
    return phase


def _check_coordinator(job: str, run: int, call_s: float) -> None:
    """Raise NotReplacedError if a run has a coordinator that cannot hand over now."""
    handle = find_coordinator(job, run)
    if handle is None:
        return
    try:
        phase = call_actor("the coordinator", handle, "phase", call_s)
    except ShardUnavailableError as error:
        raise NotReplacedError(job, f"{error}; try again, or {_RESTART_ADVICE}") from error
    if phase in BLOCKING_PHASES:
        raise NotReplacedError(job, BLOCKING_PHASES[phase])


def _takeover_blocker(plan: JobConfig) -> str | None:
    """Return why the new run's replicas cannot take over from the old ones, or None if they can."""
    replicas = plan.cluster.replicas or 0
    if not replicas:
        return (
            f"the old run has replicas but the new run has none; add replicas, or {_RESTART_ADVICE}"
        )

    # A new replica starts in its predecessor's bundle, and Ray starts nothing on a draining machine.
    draining = draining_nodes()
    for member, reservation in current_reservations(plan.name).items():
        if member.startswith("replica-") and reservation.node in draining:
            return f"{member} is on a draining machine; try again when it has moved (see ps-admin status)"
    return None


def _check_store(job: JobText, wanted: ResumeSpec) -> None:
    with delegating_module_calls(job.module_results):
        check_plan(job.plan(), wanted)


def _check_free_capacity(
    plan: JobConfig,
    events: EventsPlace | None,
    kept: Mapping[str, int],
    notify: Callable[[str], None],
) -> bool:
    """Return whether the new run needs more machines, even if the old one frees all but the replica groups in `kept`.

    Raises NotReplacedError if it does, and the cluster cannot grow.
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
        return False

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
    notify(f"{why}; waiting for the cluster's autoscaler to add machines")
    return True


def _ungrouped_resources(job: str, call_s: float) -> list[Any]:
    """Return the node and resources of each of the job's events actors, which run outside placement groups."""
    names = [name for name, actor in member_actors(job).items() if actor.member == "events"]
    handles = {name: find_actor(name) for name in names}
    return [
        call_actor(name, handle, "held", call_s)
        for name, handle in handles.items()
        if handle is not None
    ]
