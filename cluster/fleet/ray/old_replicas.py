"""Manage the replicas of a job's earlier runs, which keep serving until the new replicas are ready."""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from trilith.cluster.coordinator.status import replica_heartbeats
from trilith.cluster.fleet.ray.actors import actor_names, find_actor, kill_actor
from trilith.cluster.fleet.ray.calls import ray_error_reason
from trilith.cluster.fleet.ray.names import parse_replica_name
from trilith.cluster.fleet.ray.placement import release_groups, replica_groups

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ray import ObjectRef
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.context import CoordinatorContext

logger = logging.getLogger(__name__)

# Even a busy replica responds within this time, because it has spare threads.
_CALL_TIMEOUT_S = 10.0
_POLL_S = 0.25


@dataclass(frozen=True, slots=True)
class FoundReplica:
    """A replica's Ray actor and its reported state, which is None if the replica could not be queried.

    The state is the result of the actor's method standing(), which actors of older releases lack. Its key
    "is_answering" says whether the replica serves, and "stop_s" how long a graceful stop may take.
    """

    name: str
    number: int
    run: int
    handle: ActorHandle
    state: Mapping[str, Any] | None

    @property
    def may_be_serving(self) -> bool:
        """Whether this replica may be serving requests."""
        # Assume that a silent replica serves, unless its release is too old to report its state.
        if self.state is None:
            return hasattr(self.handle, "standing")
        return bool(self.state["is_answering"])


def find_replicas(job: str, *, but_run: int | None = None) -> list[FoundReplica]:
    """Return a job's replicas and their current state, optionally excluding one run."""
    replicas = []
    for name in actor_names(job):
        parsed = parse_replica_name(job, name)
        if parsed is None:
            continue
        number, run = parsed
        handle = None if run == but_run else find_actor(name)
        if handle is not None:
            replicas.append(FoundReplica(name, number, run, handle, state=None))

    calls = {
        replica.name: replica.handle.standing.remote()
        for replica in replicas
        if hasattr(replica.handle, "standing")
    }
    states = _collect_actor_results(calls, _CALL_TIMEOUT_S)
    return [replace(replica, state=states.get(replica.name)) for replica in replicas]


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


class ReplicaTakeover:
    """The coordinator's task that stops the replicas of earlier runs once all replicas of `run` serve."""

    def __init__(self, job: str, run: int, clock: Clock, notify: Callable[[str], None]) -> None:
        self._name = job
        self._run = run
        self._clock = clock
        self._notify = notify
        self._closed = threading.Event()
        self._retire_lock = threading.Lock()

    def start(self, job: CoordinatorContext) -> None:
        """Start a background task that stops the old replicas once all new replicas are serving."""
        # Run 0 has replaced no earlier run.
        if self._run:
            threading.Thread(
                target=self._take_over, args=(job,), name="take-over", daemon=True
            ).start()

    def close(self) -> None:
        """Cancel the replacement of old replicas, and wait for those that are already stopping."""
        with self._retire_lock:
            self._closed.set()

    def _take_over(self, job: CoordinatorContext) -> None:
        if not find_replicas(self._name, but_run=self._run):
            return  # an earlier coordinator has already done it
        self._wait_until_serving(job)

        with self._retire_lock:
            if self._closed.is_set():
                return
            old = find_replicas(self._name, but_run=self._run)
            retire_replicas(old)
            # The new replicas run in the old replicas' groups, so release only the groups beyond their number.
            unused_groups = [
                name
                for name, numbers in replica_groups(self._name).items()
                if numbers.start >= job.fleet.replicas
            ]
            release_groups(self._name, unused_groups)
        self._notify(
            f"the new replicas have taken over, and {len(old)} old replica(s) have stopped"
        )

    def _wait_until_serving(self, job: CoordinatorContext) -> None:
        """Wait until all new replicas serve or close() is called. Log each late or failing replica once."""
        late_s = self._clock.monotonic_s() + job.plan.cluster.start_timeout_s
        reported: set[int] = set()
        while not self._closed.wait(_POLL_S):
            statuses = {
                heartbeat.replica: heartbeat.status for heartbeat in replica_heartbeats(job)
            }
            serving = {
                number for number, status in statuses.items() if status.ready and status.address
            }
            missing = set(range(job.fleet.replicas)) - serving
            if not missing:
                return

            for number in sorted(missing - reported):
                status = statuses.get(number)
                fault = None if status is None else status.last_error
                # A replica that is ready but still missing has its weights and no address, so it does not listen.
                is_failing = status is not None and status.ready and bool(fault)
                if is_failing or self._clock.monotonic_s() >= late_s:
                    reported.add(number)
                    why = f" ({fault})" if fault else ""
                    self._notify(
                        f"replica-{number} is not ready{why}; the old replicas keep serving"
                    )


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
