"""The replicas of a job's earlier runs, which keep serving their weights until the new replicas are ready."""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from trilith.cluster.coordinator.status import replica_heartbeats
from trilith.cluster.fleet.ray.actors import end, find_actor, names_of
from trilith.cluster.fleet.ray.calls import said
from trilith.cluster.fleet.ray.names import replica_named
from trilith.cluster.fleet.ray.placement import release, replica_rooms

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ray import ObjectRef
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.job import Job

logger = logging.getLogger(__name__)

# Even a busy replica responds within this time, because it has spare threads.
_ASK_S = 10.0
_LOOK_S = 0.25


@dataclass(frozen=True, slots=True)
class FoundReplica:
    """A replica's actor and its ServingReplica.standing, which is None if it is unresponsive or too old."""

    name: str
    number: int
    run: int
    handle: ActorHandle
    standing: Mapping[str, Any] | None

    @property
    def may_answer(self) -> bool:
        """Whether clients may depend on this replica."""
        if self.standing is None:
            return hasattr(self.handle, "standing")
        return bool(self.standing["is_answering"])


def find_replicas(job: str, *, but_run: int | None = None) -> list[FoundReplica]:
    """Return a job's replicas and their current state, optionally excluding one run."""
    actors = [
        (name, *found, handle)
        for name in names_of(job)
        if (found := replica_named(job, name)) is not None and found[1] != but_run
        if (handle := find_actor(name)) is not None
    ]
    asked = {
        name: handle.standing.remote() for name, *_, handle in actors if hasattr(handle, "standing")
    }
    answers = _answers(asked, _ASK_S)
    return [FoundReplica(*actor, answers.get(actor[0])) for actor in actors]


def leave_behind(replicas: Sequence[FoundReplica]) -> None:
    """Tell replicas to stop sending heartbeats and keep their current weights."""
    _answers({one.name: one.handle.stay_behind.remote() for one in replicas}, _ASK_S)


def retire(replicas: Sequence[FoundReplica]) -> None:
    """Kill replicas, after the responsive ones have given notice and finished their requests in parallel."""
    limits_s = [one.standing["stop_s"] for one in replicas if one.standing is not None]
    stopping = {one.name: one.handle.stop.remote() for one in replicas if one.standing is not None}
    _answers(stopping, max(limits_s, default=0.0))
    for one in replicas:
        end(one.name)


class TakeOver:
    """The coordinator's task that stops the replicas of earlier runs once all replicas of `run` serve."""

    def __init__(self, job: str, run: int, clock: Clock, say: Callable[[str], None]) -> None:
        self._name = job
        self._run = run
        self._clock = clock
        self._say = say
        self._closed = threading.Event()
        self._retiring = threading.Lock()

    def start(self, job: Job) -> None:
        """Start the takeover in the background."""
        if self._run:
            threading.Thread(
                target=self._take_over, args=(job,), name="take-over", daemon=True
            ).start()

    def close(self) -> None:
        """Cancel the takeover, waiting for old replicas that are already stopping."""
        with self._retiring:
            self._closed.set()

    def _take_over(self, job: Job) -> None:
        if not find_replicas(self._name, but_run=self._run):
            return  # an earlier coordinator has already done it
        self._wait_answering(job)
        with self._retiring:
            if self._closed.is_set():
                return
            old = find_replicas(self._name, but_run=self._run)
            retire(old)
            rooms = replica_rooms(self._name).items()
            release(self._name, [name for name, of in rooms if of.start >= job.fleet.replicas])
        self._say(f"the new replicas have taken over, and {len(old)} old replica(s) have stopped")

    def _wait_answering(self, job: Job) -> None:
        """Wait until all new replicas serve or close() is called. Log each late or failing replica once."""
        late_s = self._clock.monotonic_s() + job.plan.cluster.start_timeout_s
        told: set[int] = set()
        while not self._closed.wait(_LOOK_S):
            heard = {one.replica: one.status for one in replica_heartbeats(job)}
            answering = {number for number, one in heard.items() if one.ready and one.address}
            missing = set(range(job.fleet.replicas)) - answering
            if not missing:
                return
            for number in sorted(missing - told):
                status = heard.get(number)
                fault = None if status is None else status.last_error
                if (status and status.ready and fault) or self._clock.monotonic_s() >= late_s:
                    told.add(number)
                    why = f" ({fault})" if fault else ""
                    self._say(f"replica-{number} is not ready{why}; the old replicas keep serving")


def _answers(asked: Mapping[str, ObjectRef], deadline_s: float) -> dict[str, Any]:
    """Return the results that arrive in time, by actor name, and log the other calls."""
    if asked:
        ray.wait([*asked.values()], num_returns=len(asked), timeout=deadline_s)
    answers = {}
    for name, call in asked.items():
        try:
            answers[name] = ray.get(call, timeout=_LOOK_S)
        except RayError as error:
            logger.warning("%s does not respond: %s", name, said(error))
    return answers
