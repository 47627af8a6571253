"""Create the first actors of a run: its events service, and its coordinator, which starts everything else."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache
from typing import TYPE_CHECKING

import ray

from trilith.base.errors import ShardUnavailableError
from trilith.base.fingerprint import code_fingerprint
from trilith.cluster.admin.start_notice import StartNotice
from trilith.cluster.errors import ProcessStartError
from trilith.cluster.fleet.ray.actors import find_coordinator, make_coordinator, make_events_actor
from trilith.cluster.fleet.ray.calls import call_actor, submit_call
from trilith.cluster.fleet.ray.capacity import (
    can_place,
    count_fitting_bundles,
    free_if_groups_released,
)
from trilith.cluster.fleet.ray.connect import uses_tls
from trilith.cluster.fleet.ray.coordinator import CoordinatorActor
from trilith.cluster.fleet.ray.ending import (
    is_earlier_run_in_charge,
    kill_run,
    kill_witnesses,
    release_unused_groups,
)
from trilith.cluster.fleet.ray.events_actor import EventsActor
from trilith.cluster.fleet.ray.handover import Replacement
from trilith.cluster.fleet.ray.inheritance import added_requests
from trilith.cluster.fleet.ray.internals import free_resources_by_node, usable_nodes
from trilith.cluster.fleet.ray.placement import (
    bundle_nodes,
    coordinator_placement,
    group_node_id,
    job_groups,
    job_placements,
    matches_existing_group,
    reserve_groups,
)
from trilith.cluster.fleet.ray.sharing import SharedPaths
from trilith.cluster.fleet.ray.spreading import Spreader
from trilith.cluster.fleet.ray.startup import COMPILE_S, STOPPING_OLD_RUN
from trilith.ps.net.access import DataAccess

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.coordinator import HandoverPoll
    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.placement import PlacementRequest
    from trilith.cluster.fleet.ray.replacing import ReplacementCheck
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.plan import JobConfig
    from trilith.ps.store.resume import ResumeSpec

_CALL_TIMEOUT_S = 10.0
_POLL_S = 0.25
_RESOURCES_POLL_S = 0.05
# The coordinator limits its wait for processes, but not its calls of the user's module. Its own error is more precise,
# so the command waits this much longer.
_STALL_MARGIN_S = 60.0


@dataclass(frozen=True, slots=True)
class RunStarter:
    """Starts one run of a job on the connected Ray cluster.

    nodes: The IDs of the machines, which have passed the check. events: The location of the events service, if any.
    """

    job: JobText
    plan: JobConfig
    wanted: ResumeSpec
    nodes: Sequence[str]
    events: EventsPlace | None
    notify: Callable[[str], None]
    step: Callable[[str], None]
    clock: Clock

    @contextmanager
    def announced(self, *, is_deploy: bool) -> Iterator[RunStarter]:
        """Yield a starter whose steps ps-admin can read from the store, while the run has no coordinator to do that."""
        steps = ["starting"]

        def show_step(step: str) -> None:
            steps.append(step)
            self.step(step)

        url = self.plan.store_url or ""
        with StartNotice(
            url, self.plan.name, is_deploy=is_deploy, clock=self.clock, step=lambda: steps[-1]
        ):
            yield replace(self, step=show_step)

    def start_first_run(self) -> ActorHandle:
        """Start a job that has no process, and return its coordinator. Leave nothing running on failure.

        1. Start the events service, if the job has one, on the machine that holds its streams.
        2. Reserve resources for the coordinator before the other processes, which could fill this machine.
        3. Start the coordinator, which starts and supervises the rest.
        """
        name = self.plan.name
        cluster = self.plan.cluster
        others = job_placements(name, cluster)
        # The job's total appears in the error if the cluster is too small.
        num_cpus = cluster.resources.coordinator.num_cpus + sum(
            request.needs.num_cpus * request.processes for request in others
        )

        try:
            if self.events is not None:
                self._start_first_events(self.events)  # 1
                num_cpus += cluster.resources.events.num_cpus

            self.step(f"reserving resources on {len(self.nodes)} machine(s)")
            own = coordinator_placement(name, cluster)
            timeout_s = cluster.start_timeout_s
            reserve_groups([own], timeout_s, self.notify, self.clock, num_cpus=num_cpus)  # 2
            self._reserve(others, num_cpus)

            return self._start_coordinator(0, Replacement())  # 3
        except BaseException:
            self.step("stopping the job's processes")
            kill_run(name, 0, self.notify, self.clock)
            raise

    def start_replacing_run(self, run: int, check: ReplacementCheck) -> ActorHandle:
        """Start a run beside the job's current one, and return its coordinator once that has stopped the old run.

        1. Reserve resources for added processes, unless they must wait for those of the old run.
        2. Start the events service and the coordinator, which loads the other processes and then takes over.
        3. Wait for that. If this process is killed meanwhile, the coordinator continues.

        If the new run fails to load, this removes it, and the old run keeps training.
        """
        name = self.plan.name
        groups_before = set(job_groups(name))
        added_groups: tuple[str, ...] = ()
        coordinator: ActorHandle | None = None
        try:
            self.step(f"reserving resources on {len(self.nodes)} machine(s)")
            added = added_requests(self.plan)
            if check.needs_machines or can_place(added, free_if_groups_released(())):
                self._reserve(added)  # 1
            added_groups = tuple(set(job_groups(name)) - groups_before)

            kill_witnesses(name)
            if self.events is not None:
                self._create_events(self.events, run)  # 2
            replacement = Replacement(
                added_groups, check.awaits_catch_up, check.earlier_inputs, check.earlier_stores
            )
            coordinator = self._start_coordinator(run, replacement)
            self._wait_for_handover(coordinator, run)  # 3
        except BaseException as error:
            is_interrupted = not isinstance(error, Exception)
            if (
                is_interrupted
                and coordinator is not None
                and not is_earlier_run_in_charge(name, run)
            ):
                self.notify(f"the old run has stopped, so the deploy of {name} continues by itself")
                raise
            kill_run(name, run, self.notify, self.clock)
            if is_earlier_run_in_charge(name, run):
                release_unused_groups(name, added_groups)
            raise
        return coordinator

    def _reserve(self, requests: Sequence[PlacementRequest], num_cpus: float | None = None) -> None:
        Spreader(self.plan.name, self.plan.serve.parts).reserve(
            requests,
            self.plan.cluster.start_timeout_s,
            self.notify,
            self.clock,
            num_cpus=num_cpus,
            machines_before=len(self.nodes),
        )

    def _create_events(self, place: EventsPlace, run: int) -> ActorHandle:
        self.step(f"starting the events service on {place.machine}")
        needs = self.plan.cluster.resources.events
        is_first = True
        arguments = (self.job, place.token, is_first, run)
        node_id = place.node_id()
        return make_events_actor(self.plan.name, EventsActor, arguments, needs, node_id, run)

    def _start_first_events(self, place: EventsPlace) -> None:
        """Start the events service, and wait only until it holds its resources, so that no group takes them."""
        node_id = place.node_id()
        needs = self.plan.cluster.resources.events.to_ray_bundle()
        free_before = free_resources_by_node().get(node_id, {})
        hello = submit_call("the events service", self._create_events(place, 0), "hello")

        def holds_resources() -> bool:
            free = free_resources_by_node().get(node_id, {})
            taken = {name: free_before.get(name, 0.0) - free.get(name, 0.0) for name in needs}
            return not needs or count_fitting_bundles(taken, needs) >= 1

        # The coordinator reports a service that does not start.
        until_s = self.clock.monotonic_s() + self.plan.cluster.start_timeout_s
        while not holds_resources() and self.clock.monotonic_s() < until_s:
            has_responded, _ = ray.wait([hello], timeout=_RESOURCES_POLL_S)
            if has_responded:
                return

    def _start_coordinator(self, run: int, replacement: Replacement) -> ActorHandle:
        self.step("starting the coordinator")
        name = self.plan.name
        cluster = self.plan.cluster
        other_node = self._coordinator_node_without_group() if run else None
        node_id = other_node or group_node_id(coordinator_placement(name, cluster).name)

        # Other machines compare their files with those of the first live machine, so the coordinator's sorts first.
        machines = tuple(sorted(self.nodes, key=lambda node: node != node_id))
        # A joiner without an events service writes the job's source, so inputs are compared with those on its machine.
        events = self.events
        readers = (events.node_id(),) if events and events.address is None else ()
        paths = SharedPaths(name, self.plan.store_url or "", machines, readers)

        encrypt = uses_tls() if cluster.encrypt is None else cluster.encrypt
        access = DataAccess.generate(self.clock, encrypt=encrypt)
        arguments = (self.job, paths, access, self.wanted, events, run, replacement)
        needs = cluster.resources.coordinator
        actor = _coordinator_class(code_fingerprint())
        return make_coordinator(name, actor, arguments, needs, run=run, node_id=other_node)

    def _coordinator_node_without_group(self) -> str | None:
        """Return a machine for the coordinator if it cannot inherit its predecessor's group, or else None."""
        request = coordinator_placement(self.plan.name, self.plan.cluster)
        held = [node for group, _, node in bundle_nodes(self.plan.name) if group == request.name]
        if held and matches_existing_group(request):
            return None

        large_enough = [
            node["NodeID"]
            for node in usable_nodes()
            if count_fitting_bundles(node["Resources"], request.bundles[0]) >= 1
        ]
        here: str = ray.get_runtime_context().get_node_id()
        suitable = [node for node in (*held, here, *large_enough) if node in large_enough]
        return suitable[0] if suitable else here

    def _wait_for_handover(self, coordinator: ActorHandle, run: int) -> None:
        """Show the new coordinator's steps until it has stopped the old run.

        Raises the error of its start, or ProcessStartError if it stops responding or stalls while the old run trains.
        """
        limit_s = self.plan.cluster.start_timeout_s + COMPILE_S
        stall_s = limit_s + _STALL_MARGIN_S
        responded_s = self.clock.monotonic_s()
        progressed_s = responded_s
        shown_step = None
        pause = threading.Event()
        while True:
            try:
                poll: HandoverPoll = call_actor(
                    "the coordinator", coordinator, "poll_handover", _CALL_TIMEOUT_S
                )
            except ShardUnavailableError as error:
                is_overdue = self.clock.monotonic_s() - responded_s >= limit_s
                if is_overdue or find_coordinator(self.plan.name, run) is None:
                    raise ProcessStartError("the coordinator", error.why) from error
            else:
                responded_s = self.clock.monotonic_s()
                if poll.is_in_charge:
                    return
                if poll.failure is not None:
                    raise poll.failure
                if poll.step is not None and poll.step != shown_step:
                    shown_step = poll.step
                    progressed_s = responded_s
                    self.step(poll.step)

                # The stop of the old run has its own deadlines, and cannot be undone.
                has_stalled = responded_s - progressed_s >= stall_s
                if has_stalled and poll.step != STOPPING_OLD_RUN:
                    why = f"it has made no progress for {stall_s:g} s ({shown_step})"
                    raise ProcessStartError("the coordinator", why)
            pause.wait(_POLL_S)


@cache
def _coordinator_class(fingerprint: str) -> type:
    """Return CoordinatorActor under a name that no other release uses.

    A new coordinator gets a handle of the old one. Ray then loads the old class, and registers its methods under the
    class's name. With equal names, they would replace the new coordinator's own methods. If the old class cannot be
    loaded, all of those methods raise an error.
    """
    sources_hash = fingerprint.rpartition(" ")[2]
    return type(f"CoordinatorActor_{sources_hash}", (CoordinatorActor,), {})
