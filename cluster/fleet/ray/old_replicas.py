"""Manage the replicas of a job's earlier runs, which keep serving until the new replicas are ready."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from trilith.cluster.fleet.ray.actors import actor_names, find_actor, kill_actor
from trilith.cluster.fleet.ray.calls import ray_error_reason
from trilith.cluster.fleet.ray.names import parse_replica_name

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from ray import ObjectRef
    from ray.actor import ActorHandle


logger = logging.getLogger(__name__)

# Even a busy replica responds within this time, because it has spare threads.
_CALL_TIMEOUT_S = 10.0
_POLL_S = 0.25


@dataclass(frozen=True, slots=True)
class FoundReplica:
    """A replica's Ray actor and its reported state, which is None if the replica could not be queried.

    The state is the result of the actor's method standing(). Its key "is_answering" says whether the replica serves,
    and "stop_s" how long a graceful stop may take.
    """

    name: str
    number: int
    run: int
    handle: ActorHandle
    state: Mapping[str, Any] | None

    @property
    def may_be_serving(self) -> bool:
        """Whether this replica may be serving requests, as a silent one may."""
        return self.state is None or bool(self.state["is_answering"])


def find_replicas(
    job: str, *, but_run: int | None = None, before_run: int | None = None
) -> list[FoundReplica]:
    """Return a job's replicas and their current state. A replica that is still loading delays this by 10 s.

    but_run: A run to exclude. before_run: If given, exclude that run and all later ones.
    """
    replicas = []
    for name in actor_names(job):
        parsed = parse_replica_name(job, name)
        if parsed is None:
            continue
        number, run = parsed
        is_excluded = run == but_run or (before_run is not None and run >= before_run)
        handle = None if is_excluded else find_actor(name)
        if handle is not None:
            replicas.append(FoundReplica(name, number, run, handle, state=None))

    calls = {replica.name: replica.handle.standing.remote() for replica in replicas}
    states = _collect_actor_results(calls, _CALL_TIMEOUT_S)
    return [replace(replica, state=states.get(replica.name)) for replica in replicas]


def find_serving_replicas(job: str, *, before_run: int | None = None) -> list[FoundReplica]:
    """Return those replicas of find_replicas() that may be serving requests."""
    replicas = find_replicas(job, before_run=before_run)
    return [replica for replica in replicas if replica.may_be_serving]


def detach_replicas(replicas: Sequence[FoundReplica]) -> None:
    """Tell replicas to stop sending heartbeats and keep their current weights."""
    _collect_actor_results(
        {replica.name: replica.handle.stay_behind.remote() for replica in replicas}, _CALL_TIMEOUT_S
    )


def retire_replicas(replicas: Sequence[FoundReplica]) -> None:
    """Stop replicas gracefully and in parallel, then kill their actors."""
    # A replica that has not reported its state is only killed.
    limits_s = [replica.state["stop_s"] for replica in replicas if replica.state is not None]
    stopping = {
        replica.name: replica.handle.stop.remote()
        for replica in replicas
        if replica.state is not None
    }
    _collect_actor_results(stopping, max(limits_s, default=0.0))
    for replica in replicas:
        kill_actor(replica.name)


def _collect_actor_results(requested: Mapping[str, ObjectRef], deadline_s: float) -> dict[str, Any]:
    """Return the results that arrive in time, by actor name, and log the other calls."""
    if requested:
        ray.wait([*requested.values()], num_returns=len(requested), timeout=deadline_s)
    results = {}
    for name, call in requested.items():
        try:
            results[name] = ray.get(call, timeout=_POLL_S)
        except RayError as error:
            logger.warning("%s does not respond: %s", name, ray_error_reason(error))
    return results
