"""Start a run's shards, workers and replicas before it has the store, so that they load their code meanwhile.

A shard has loaded when it responds. A worker or replica reports that it has loaded by asking the coordinator for the
model to resume from. The fleet later finds these actors by their names, and supervises them.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from trilith.cluster.errors import ProcessStartError
from trilith.cluster.fleet.ray.actors import make_member_actor, make_pinned_actor
from trilith.cluster.fleet.ray.calls import ray_error_reason
from trilith.cluster.fleet.ray.inheritance import wanted_members
from trilith.cluster.fleet.ray.names import actor_name, moved_name
from trilith.cluster.fleet.ray.reservations import member_number

if TYPE_CHECKING:
    from collections.abc import Callable

    from ray import ObjectRef
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.actor_factory import JobActorFactory
    from trilith.cluster.fleet.ray.inheritance import Inheritance

_POLL_S = 0.1


class Preloader:
    """Creates the actors of a run, and waits until they have loaded. Only record_loaded() is thread-safe."""

    def __init__(self, factory: JobActorFactory, clock: Clock) -> None:
        self._plan = factory.plan
        self._factory = factory
        self._clock = clock
        # The first hello() call of each member. It fails if the member's process does.
        self._hellos: dict[str, ObjectRef] = {}
        self._loaded: set[str] = set()

    def start_members(self, places: Inheritance) -> list[str]:
        """Create the actor of each member that has a place, and return the members that have none."""
        job = self._plan.name
        unplaced = []
        for member, request in wanted_members(self._plan).items():
            reservation = places.kept.get(member)
            move = 0 if reservation is None else reservation.move
            name = actor_name(job, member, self._factory.run, move)
            actor, arguments = self._actor_spec(member, move)

            if reservation is not None and reservation.node:
                handle = make_member_actor(name, actor, arguments, request.needs, reservation.group)
                self.expect(member, handle)
            elif member in places.expected_nodes:
                node = places.expected_nodes[member]
                self.expect(member, make_pinned_actor(name, actor, arguments, request.needs, node))
            else:
                unplaced.append(member)
        return unplaced

    def expect(self, member: str, handle: ActorHandle) -> None:
        """Include an actor in wait_until_loaded()."""
        self._hellos[member] = handle.hello.remote()

    def record_loaded(self, member: str) -> None:
        self._loaded.add(member)

    def wait_until_loaded(self, limit_s: float, step: Callable[[str], None]) -> None:
        """Wait until all actors have loaded. Raises ProcessStartError if one fails or takes too long."""
        until_s = self._clock.monotonic_s() + limit_s
        total = len(self._hellos)
        pause = threading.Event()
        while True:
            self._collect_responses()
            missing = [member for member in self._hellos if member not in self._loaded]
            if not missing:
                return
            if self._clock.monotonic_s() >= until_s:
                raise ProcessStartError(missing[0], f"no response in {limit_s:g} s")
            step(
                f"starting processes beside the old run: {total - len(missing)} of {total} have loaded"
            )
            pause.wait(_POLL_S)

    def _collect_responses(self) -> None:
        """Record the members that have responded. Raises ProcessStartError for one that has failed."""
        members = {call: member for member, call in self._hellos.items()}
        ended, _ = ray.wait([*members], num_returns=len(members), timeout=0)
        for call in ended:
            try:
                ray.get(call)
            except RayError as error:
                raise ProcessStartError(members[call], ray_error_reason(error)) from error
            self._loaded.add(members[call])

    def _actor_spec(self, member: str, move: int) -> tuple[type, tuple[Any, ...]]:
        if member.startswith("shard-"):
            return self._factory.shard_actor_spec(moved_name(member, move))
        if member.startswith("worker-"):
            return self._factory.worker_spec(member_number(member))
        return self._factory.replica_spec(member_number(member))
