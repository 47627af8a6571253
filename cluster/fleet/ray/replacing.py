"""Making way for a new run of a job, while the replicas of the old one go on answering (docs/adr/0066)."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilith.base.errors import PsError, ShardUnavailableError
from trilith.cluster.coordinator.recovery import check_plan
from trilith.cluster.errors import NotReplacedError
from trilith.cluster.fleet.ray.actors import find_actor, find_coordinator
from trilith.cluster.fleet.ray.calls import answer_of, call
from trilith.cluster.fleet.ray.names import coordinator_name, events_name, replacing_name
from trilith.cluster.fleet.ray.old_replicas import find_replicas, leave_behind
from trilith.cluster.fleet.ray.placement import (
    has_room,
    is_as_wanted,
    replica_rooms,
    resources_text,
    rooms_of,
)
from trilith.cluster.fleet.ray.room import free_once_ended, lacking, may_grow, wanted_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.old_replicas import FoundReplica
    from trilith.cluster.fleet.ray.shipping import Shipped
    from trilith.job.operator_sections import NeedsSection
    from trilith.job.plan import Plan
    from trilith.ps.store.resume import ResumeSpec

_ASK_S = 10.0
# Opening a source may list a bucket, or wait for a broker.
_TRY_S = 300.0
# Workers come to rest, and everything is saved.
_HAND_OVER_S = 600.0
_WITH_A_GAP = "stop it (trilith stop) and start it, which leaves users without answers meanwhile"
_NOT_NOW = {
    "starting": "it is still starting; try again once it learns, or end that start with Ctrl-C",
    "ended": "it is being stopped; try again, or have trilith stop end what is left of it",
}


@contextmanager
def alone(job: str) -> Iterator[None]:
    """Be the one command that replaces a job, until the block or this process ends. Raises NotReplacedError.

    A placement group has a name that only one can have, goes with its driver, and takes no process.
    """
    try:
        group = placement_group([{"memory": 1}], name=replacing_name(job))
    except ray.exceptions.RayError as error:
        if not is_being_replaced(job):
            raise
        raise NotReplacedError(job, "another command is replacing it; wait for that") from error
    try:
        yield
    finally:
        remove_placement_group(group)


def is_being_replaced(job: str) -> bool:
    """Whether some command is within alone()."""
    return has_room(replacing_name(job))


def check(
    job: Shipped,
    plan: Plan,
    wanted: ResumeSpec,
    events: EventsPlace | None,
    say: Callable[[str], None],
) -> None:
    """See that a new run can take over from what is there of a job; nothing is changed. plan: the new one's.

    Raises NotReplacedError, and what a start raises for a source or a store that does not fit.
    """
    _check_coordinator(job.name)
    old = [one for one in find_replicas(job.name) if one.may_answer]
    why = _obstacle(plan, old) if old else None
    if why is not None:
        raise NotReplacedError(job.name, why)
    # Where the source is read: this machine may not have it.
    node_id = ray.get_runtime_context().get_node_id() if events is None else events.node_id()
    there = NodeAffinitySchedulingStrategy(node_id, soft=events is None)
    task = ray.remote(num_cpus=0, max_retries=0)(_try_out).options(scheduling_strategy=there)
    answer_of("the cluster", "a look at source and store", task.remote(job, wanted), _TRY_S)
    _check_room(plan, events, replica_rooms(plan.name) if old else {}, say)
    if old and not is_as_wanted(rooms_of(plan.name, plan.cluster)[-1]):
        say(
            "the new replicas take the room of the old ones: cluster.resources.replica and cluster.replicas_apart "
            "hold for them from the next stop and start"
        )


def hand_over(job: str, say: Callable[[str], None]) -> list[FoundReplica]:
    """End the run of a job in order, but for its replicas; those of all runs that go on answering.

    The other actors are left to be ended. Raises NotReplacedError.
    """
    handle = find_coordinator(job)
    if handle is not None:
        try:
            ended = call("the coordinator", handle, "hand_over", _HAND_OVER_S)
        except PsError as error:
            ended = {"unsaved": str(error)}
        if ended is None:
            raise NotReplacedError(job, _NOT_NOW["ended"])
        if ended.get("unsaved") is not None:
            say(
                f"the new run goes on from the newest checkpoint, and learns again what came after: {ended['unsaved']}"
            )
        elif ended:
            say(f"the old run has ended after {ended['examples']:,} examples, all saved")
    old = [one for one in find_replicas(job) if one.may_answer]
    leave_behind(old)
    return old


def _check_coordinator(job: str) -> None:
    handle = find_coordinator(job)
    if handle is None:
        return
    if not hasattr(handle, "hand_over"):
        raise NotReplacedError(job, f"it runs a release that cannot hand over; {_WITH_A_GAP}")
    try:
        phase = call("the coordinator", handle, "phase", _ASK_S)
    except ShardUnavailableError as error:
        raise NotReplacedError(job, f"{error}; try again, or {_WITH_A_GAP}") from error
    if phase in _NOT_NOW:
        raise NotReplacedError(job, _NOT_NOW[phase])


def _obstacle(plan: Plan, old: Sequence[FoundReplica]) -> str | None:
    """Why the replicas of a plan cannot take over from these; None: they can."""
    replicas = plan.cluster.replicas or 0
    if not replicas:
        return f"the new run has no replicas, and the old one does; give it some, or {_WITH_A_GAP}"
    for key, new in (("parts", plan.serve.parts), ("processes", plan.serve.processes)):
        if max([new, *(one.standing[key] for one in old if one.standing is not None)]) > 1:
            return f"with serve.{key}, in the old run or the new one, replicas cannot take over from others; {_WITH_A_GAP}"
    placed = max((numbers.stop for numbers in replica_rooms(plan.name).values()), default=0)
    if plan.cluster.replicas_apart == "required" and replicas > placed:
        return (
            "replicas that are added cannot be kept from the machines of the others; set cluster.replicas_apart to "
            f"preferred, or {_WITH_A_GAP}"
        )
    return None


def _try_out(job: Shipped, wanted: ResumeSpec) -> None:
    check_plan(job.plan(source=True), wanted)


def _check_room(
    plan: Plan,
    events: EventsPlace | None,
    kept: Mapping[str, range],
    say: Callable[[str], None],
) -> None:
    job, resources = plan.name, plan.cluster.resources
    free = free_once_ended(job, _held_beside(job), but=kept)
    beside: list[tuple[str | None, str, NeedsSection]] = []
    if events is not None:
        beside.append((events.node_id(), "the events service", resources.events))
    beside.append((None, "the coordinator", resources.coordinator))
    missing = lacking(rooms_of(job, plan.cluster, kept), beside, free)
    if not missing:
        return
    has = "; ".join(resources_text(one) for one in free.values())
    why = f"even with the room of the old run there is none for {wanted_text(missing)} (machines would have free: {has})"
    if not may_grow():
        raise NotReplacedError(
            job,
            f"{why}; add machines, or lower cluster.resources or the numbers of shards, standbys, workers and replicas",
        )
    say(f"{why}; nothing is learned until the cluster's autoscaler has added machines")


def _held_beside(job: str) -> list[Any]:
    """Request the node and resources (actors.held_here) of each actor outside a placement group, such as an older coordinator."""
    found = [(name, find_actor(name)) for name in (coordinator_name(job), events_name(job))]
    return [call(name, handle, "held", _ASK_S) for name, handle in found if hasattr(handle, "held")]
