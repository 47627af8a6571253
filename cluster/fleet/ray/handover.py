"""The steps by which a new run's coordinator takes a job over from the old run (docs/design/control-plane.md#handover)."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from trilith.base.errors import PsError, ShardUnavailableError
from trilith.cluster.errors import NotReplacedError, ProcessStartError
from trilith.cluster.fleet.ray.actors import find_actor, find_coordinator, member_actors
from trilith.cluster.fleet.ray.calls import call_actor, submit_call, wait_for_result
from trilith.cluster.fleet.ray.ending import kill_actors, release_and_wait
from trilith.cluster.fleet.ray.inheritance import plan_inheritance
from trilith.cluster.fleet.ray.names import actor_name, events_name
from trilith.cluster.fleet.ray.old_replicas import detach_replicas, find_serving_replicas
from trilith.cluster.fleet.ray.placement import (
    coordinator_placement,
    has_group,
    job_placements,
    matches_existing_group,
    reserve_groups,
)
from trilith.cluster.fleet.ray.replacing import BLOCKING_PHASES
from trilith.cluster.fleet.ray.reservations import current_reservations
from trilith.cluster.fleet.ray.spreading import Spreader

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from ray import ObjectRef
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.inheritance import Inheritance
    from trilith.cluster.fleet.ray.preload import Preloader
    from trilith.job.plan import JobConfig

# Time for the workers to pause and for the last checkpoint.
_HAND_OVER_S = 600.0
# Time for the events service to finish its requests in flight, and for the joiner to commit.
_STOP_EVENTS_S = 20.0


@dataclass(frozen=True, slots=True)
class Replacement:
    """The facts that the replacing command passes to the new run's coordinator.

    added_groups: The placement groups that the command has reserved for the new run.
    awaits_catch_up: Whether the old replicas serve until the new model has caught up with its stream.
    earlier_inputs: The request columns that the old replicas accept, if the new run has another store.
    earlier_stores: The stores of the old replicas, if they are not the new run's.
    """

    added_groups: tuple[str, ...] = ()
    awaits_catch_up: bool = False
    earlier_inputs: tuple[str, ...] = ()
    earlier_stores: tuple[str, ...] = ()


class Handover:
    """Replaces the earlier runs of a job with the run of the calling coordinator. Call the methods in their order here.

    A restarted coordinator repeats all steps, so each must accept that it has already been done.
    """

    def __init__(
        self, plan: JobConfig, run: int, clock: Clock, notify: Callable[[str], None]
    ) -> None:
        self._plan = plan
        self._job = plan.name
        self._run = run
        self._clock = clock
        self._notify = notify

    def start_loading(self, preloader: Preloader) -> Inheritance:
        """Start the new run's processes beside the old ones, and return their places."""
        # A previous process of this coordinator may have chosen other places.
        self.kill_own_members(but=("coordinator", "events"))

        has_old_replicas = bool(find_serving_replicas(self._job, before_run=self._run))
        places = plan_inheritance(self._plan, keeps_replica_groups=has_old_replicas)
        unplaced = preloader.start_members(places)
        if unplaced:
            self._notify(
                f"{', '.join(unplaced)} cannot load until resources are reserved, so training pauses "
                "for a whole start"
            )

        events = find_actor(events_name(self._job, self._run))
        if events is not None:
            preloader.expect("the events service", events)
        return places

    def stop_old_run(self) -> None:
        """Stop the old run gracefully, except for its replicas. Raises NotReplacedError, EventsStartError or RunError.

        1. Make the old coordinator save the model and stop.
        2. Open the new events service as soon as the old one has stopped, because clients wait in between.
        3. Kill the old processes, except for the replicas that serve.
        """
        old_events = self._old_actors("events")
        coordinator = find_coordinator(self._job)
        if coordinator is not None and self._old_actors("coordinator"):
            call = submit_call("the coordinator", coordinator, "hand_over")  # 1
            if old_events and _has_stopped_before(old_events[0], call):
                with suppress(PsError):  # the last call below reports the error
                    self._open_events()  # 2
            self._report_outcome(call)

        # A coordinator that has failed to stop would restart the other processes, so it goes first.
        self._kill_old(lambda member: member == "coordinator")
        for events in old_events:
            with suppress(PsError):
                call_actor("the events service", events, "stop", _STOP_EVENTS_S)

        old_replicas = find_serving_replicas(self._job, before_run=self._run)
        detach_replicas(old_replicas)
        spared = {replica.name for replica in old_replicas}
        self._kill_old(lambda _: True, but=spared)  # 3
        self._open_events()

    def reserve_resources(self, places: Inheritance) -> None:
        """Release the groups that the new run does not need, and reserve those that it lacks.

        Raises ClusterTooSmallError or RunError.
        """
        job = self._job
        cluster = self._plan.cluster
        timeout_s = cluster.start_timeout_s
        own_request = coordinator_placement(job, cluster)
        outdated = [] if matches_existing_group(own_request) else [own_request.name]
        release_and_wait(job, [*places.unused_groups(job), *outdated], self._clock)

        if not has_group(own_request.name):
            reserve_groups([own_request], timeout_s, self._notify, self._clock)
        reserve_groups(places.steered, timeout_s, self._notify, self._clock)
        requests = job_placements(job, cluster)
        Spreader(job, self._plan.serve.parts).reserve(
            requests, timeout_s, self._notify, self._clock
        )

        # The fleet recreates these members in their bundles.
        reserved = current_reservations(job)
        misplaced = {
            actor_name(job, member, self._run)
            for member, node in places.expected_nodes.items()
            if reserved[member].node != node
        }
        kill_actors(job, misplaced, self._clock)

    def kill_own_members(self, *, but: Sequence[str]) -> None:
        """Kill the new run's actors, except the members named in `but`."""
        names = {
            name
            for name, actor in member_actors(self._job).items()
            if actor.run == self._run and actor.member not in but
        }
        kill_actors(self._job, names, self._clock)

    def _old_actors(self, member: str) -> list[ActorHandle]:
        handles = (
            find_actor(name)
            for name, actor in member_actors(self._job).items()
            if actor.run < self._run and actor.member == member
        )
        return [handle for handle in handles if handle is not None]

    def _kill_old(self, is_chosen: Callable[[str], bool], but: Collection[str] = ()) -> None:
        names = {
            name
            for name, actor in member_actors(self._job).items()
            if actor.run < self._run and is_chosen(actor.member) and name not in but
        }
        kill_actors(self._job, names, self._clock)

    def _open_events(self) -> None:
        if not self._plan.needs_ingest_process:
            return
        events = find_actor(events_name(self._job, self._run))
        try:
            call_actor("the events service", events, "open", self._plan.cluster.start_timeout_s)
        except ShardUnavailableError as error:
            raise ProcessStartError("the events service", error.why) from error

    def _report_outcome(self, call: ObjectRef) -> None:
        """Wait for the old coordinator's hand_over(), and log its result. Raises NotReplacedError."""
        outcome: dict[str, Any] | None
        try:
            outcome = wait_for_result("the coordinator", "hand_over", call, _HAND_OVER_S)
        except PsError as error:
            outcome = {"unsaved": str(error)}

        # The outcome is None if the whole job was already being stopped, and {} if it had failed to start. Otherwise
        # "unsaved" is the error of the last save, or None.
        if outcome is None:
            raise NotReplacedError(self._job, BLOCKING_PHASES["ended"])
        if outcome.get("unsaved") is not None:
            self._notify(
                "the new run resumes from the newest checkpoint and retrains on later records: "
                f"{outcome['unsaved']}"
            )
        elif outcome:
            self._notify(f"the old run has ended after {outcome['examples']:,} examples, all saved")


def _has_stopped_before(events: ActorHandle, other_call: ObjectRef) -> bool:
    """Wait until an events service stops or another call ends. Return whether the service has stopped gracefully."""
    try:
        stay = events.stay.remote()
        ray.wait([stay, other_call], timeout=_HAND_OVER_S)
        ray.get(stay, timeout=0)
    except RayError:
        return False
    return True
