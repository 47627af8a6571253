"""The steps by which a coordinator's actor starts its run, replaces an earlier run, or takes over after a restart."""

from __future__ import annotations

import logging
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import ray
from ray.exceptions import RayError

from trilith.base.errors import (
    NotSharedError,
    PsError,
    ShardUnavailableError,
    StoreError,
    StoreInUseError,
    StoreUnavailableError,
    TrilithError,
)
from trilith.base.redaction import redact_url
from trilith.cluster.admin.start_notice import StartNotice
from trilith.cluster.coordinator.checkpointing.recovery import prepared_recovery
from trilith.cluster.coordinator.coordinator import Coordinator
from trilith.cluster.coordinator.retry_deadline import RetryDeadline
from trilith.cluster.coordinator.start import start_coordinator
from trilith.cluster.errors import ProcessStartError
from trilith.cluster.fleet.job_ports import JobPorts
from trilith.cluster.fleet.ray.actor_factory import reachable_events_address
from trilith.cluster.fleet.ray.actors import find_actor
from trilith.cluster.fleet.ray.calls import call_actor
from trilith.cluster.fleet.ray.ending import release_unused_groups
from trilith.cluster.fleet.ray.exits import exit_causes
from trilith.cluster.fleet.ray.handover import Handover
from trilith.cluster.fleet.ray.inheritance import Inheritance
from trilith.cluster.fleet.ray.internals import (
    has_recorded_handover,
    is_current_process,
    record_handover,
    swap_recorded_process,
)
from trilith.cluster.fleet.ray.names import events_name
from trilith.cluster.fleet.ray.preload import Preloader
from trilith.cluster.fleet.ray.ray_fleet import RayFleet
from trilith.cluster.fleet.ray.reservations import current_reservations
from trilith.cluster.fleet.ray.spreading import Spreader
from trilith.cluster.fleet.running_job import RunningJob
from trilith.ingest.errors import SourceError
from trilith.job.model_spec import TrainedModel
from trilith.job.recipe.removed_inputs import with_earlier_inputs
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe_model
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import LEASE_S

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.actor_factory import JobActorFactory
    from trilith.cluster.fleet.ray.handover import Replacement
    from trilith.cluster.status_page.incidents import IncidentLog
    from trilith.ps.store.resume import ResumeSpec

logger = logging.getLogger(__name__)

# Time for each process to compile its kernels, which is slow the first time on a machine.
COMPILE_S = 240.0
# From this step on, a deploy cannot be undone.
STOPPING_OLD_RUN = "stopping the old run, except for its replicas"
# Running processes respond within this time. A successor waits for the others in the background.
_ADOPT_S = 3.0
# How often to update the displayed step and renew the lease while the processes start.
_STARTUP_POLL_S = 1.0
# A successor's pause between attempts to start.
_AGAIN_S = 2.0
# How long a successor retries errors other than outages. This leaves time for another holder's lease to expire.
_GIVE_UP_S = 600.0
# How long a replacing run waits for the lease of an old coordinator that has died without releasing it.
_OLD_LEASE_S = 1.5 * LEASE_S
# How long to wait for Ray to list this actor as alive.
_LISTED_S = 60.0
_LISTED_POLL_S = 0.02


class RunStartup:
    """Starts a run in the thread that calls start(). Other threads read its public fields without a lock.

    fleet: The run's processes, once its resources are reserved.
    running: Set as soon as heartbeats can be handled, and reset if that attempt to start fails.
    step: The current step, for display. It becomes None last, once the whole job is up.
    failure: The error with which the start has failed for good.
    is_in_charge: Whether the job's earlier runs have stopped training.
    """

    def __init__(
        self,
        factory: JobActorFactory,
        wanted: ResumeSpec,
        replacement: Replacement,
        *,
        incidents: IncidentLog,
        clock: Clock,
        notify: Callable[[str], None],
        on_started: Callable[[RunningJob], None],
        ended: threading.Event,
    ) -> None:
        """Prepare the start. `on_started` runs as its last step, and `ended` stops a successor's retries."""
        self._plan = factory.plan
        self._factory = factory
        self._wanted = wanted
        self._replacement = replacement
        self._incidents = incidents
        self._clock = clock
        self._notify = notify
        self._on_started = on_started
        self._ended = ended
        self._is_successor = bool(ray.get_runtime_context().was_current_actor_reconstructed)
        self.preloader = Preloader(factory, clock)
        # Holds the contexts that last until the start has succeeded or failed.
        self._during_start = ExitStack()
        self._has_notice = False

        self.fleet: RayFleet | None = None
        self.running: RunningJob | None = None
        self.step: str | None = "starting"
        self.failure: Exception | None = None
        self.is_in_charge = not factory.run

    def start(self) -> None:
        """Start the run, or set `failure`."""
        with suppress(RayError):  # the job must start even if the head cannot report the cause
            predecessor = swap_recorded_process()
            if predecessor is not None:
                for cause in exit_causes([predecessor]).values():
                    self._notify(f"the previous coordinator exited: {cause}")

        try:
            with self._during_start:
                self._replace_earlier_runs()
                self._start_with_retries()
        except Exception as error:
            logger.exception("the coordinator could not start")
            self.failure = _to_picklable_error(error)

    def require_fleet(self) -> RayFleet:
        """Return the fleet, and create it at the first call. The run's resources must be reserved."""
        if self.fleet is None:
            plan = self._plan
            spreader = Spreader(plan.name, plan.serve.parts)
            self.fleet = RayFleet(
                plan.name, plan.cluster, self._factory, spreader, self._clock, self._notify
            )
        return self.fleet

    def _replace_earlier_runs(self) -> None:
        """Load this run's processes, and then stop the earlier runs. If loading fails, the earlier runs continue."""
        if self.is_in_charge or (self._is_successor and has_recorded_handover()):
            self.is_in_charge = True
            return
        # No process of this coordinator has committed the run's starting point, so this one must start like the first.
        # A successor would ignore --from, --reset and the new number of shards.
        self._is_successor = False

        plan = self._plan
        handover = Handover(plan, self._factory.run, self._clock, self._notify)
        try:
            self._check_paths()
            places = handover.start_loading(self.preloader)
            self._show_step("starting processes beside the old run")
            self._during_start.enter_context(prepared_recovery(plan, self._wanted))
            self.preloader.wait_until_loaded(
                plan.cluster.start_timeout_s + COMPILE_S, self._show_step
            )
            self.step = STOPPING_OLD_RUN
            handover.stop_old_run()
        except Exception:
            handover.kill_own_members(but=("coordinator",))
            release_unused_groups(plan.name, self._replacement.added_groups)
            raise

        self.is_in_charge = True
        self.step = "reserving resources"
        handover.reserve_resources(places)

    def _start_with_retries(self) -> None:
        """Start the job. A successor retries until its RetryDeadline, and a replacing run waits for the old lease."""
        deadline = RetryDeadline(self._clock, _GIVE_UP_S, self._is_store_down)
        old_lease_ends_s = self._clock.monotonic_s() + (_OLD_LEASE_S if self._factory.run else 0.0)
        while not self._ended.is_set():
            try:
                self._start_once()
            except Exception as error:
                may_have_old_lease = self._clock.monotonic_s() < old_lease_ends_s
                awaits_old_lease = isinstance(error, StoreInUseError) and may_have_old_lease
                if not awaits_old_lease and not self._may_retry_start(error, deadline):
                    raise
                logger.exception("the coordinator could not start")
                self._notify(f"{error}; retrying")
                self._ended.wait(_AGAIN_S)
            else:
                return

    def _may_retry_start(self, error: Exception, deadline: RetryDeadline) -> bool:
        """Return whether to try again after a failed start. Only a successor does, because its job is running."""
        is_expected = isinstance(error, PsError | SourceError)
        if not self._is_successor or not is_expected or isinstance(error, NotSharedError):
            return False
        is_source_outage = isinstance(error, SourceError) and error.is_outage
        return is_source_outage or not deadline.has_passed(error)

    def _is_store_down(self) -> bool:
        """Return whether this machine cannot even list the store's checkpoints."""
        try:
            CheckpointCatalog(open_location(self._factory.paths.store)).newest_cursor()
        except StoreUnavailableError:
            return True
        except StoreError:
            pass  # the store has responded
        return False

    def _check_paths(self) -> None:
        """Check that this machine sees the job's store and inputs, and announce the start in the store.

        Raises NotSharedError or RunError.
        """
        factory = self._factory
        factory.paths.guard_stores()
        factory.paths.require("store", factory.paths.store)
        for kind, path in factory.job.local_inputs(reachable_events_address(factory.events)):
            factory.paths.require(kind, path)

        if not self._has_notice:
            self._has_notice = True
            notice = StartNotice(
                factory.paths.store,
                self._plan.name,
                is_deploy=bool(factory.run) and not self._is_successor,
                clock=self._clock,
                step=lambda: self.step,
            )
            self._during_start.enter_context(notice)

    def _start_once(self) -> None:
        """Start the job, or take it over. Reserve the admin ports first, so that a port in use starts no process."""
        ports = JobPorts(self._plan, "admin")
        try:
            self._start_with_ports(ports)
        finally:
            ports.release("admin")

    def _start_with_ports(self, ports: JobPorts) -> None:
        """Run the steps of a start, while `ports` holds the admin ports.

        1. At a first start, let all processes load during the next steps.
        2. Wait for the events service, which may serve the source, and open the source.
        3. Acquire the store's lease, and choose the model that workers and replicas are waiting for.
        4. Supervise the processes, and start those that are missing.
        5. Start coordinating. Unless this is a successor, wait until every shard has a leader.
        6. Start the admin service and the status page.
        """
        factory = self._factory
        limit_s = self._plan.cluster.start_timeout_s + COMPILE_S
        self._check_paths()
        fleet = self.require_fleet()
        if not factory.run and not self._is_successor:
            self.preloader.start_members(Inheritance(current_reservations(self._plan.name)))  # 1
            self._wait_for_events()

        fleet.start_events()  # 2
        self.step = "opening the source"
        plan = factory.job.plan(None if factory.events is None else factory.events.address)
        plan = with_earlier_inputs(plan, self._replacement.earlier_inputs)
        plan = replace(plan, replaced_stores=self._replacement.earlier_stores)
        self.step = f"opening {redact_url(factory.paths.store)}"
        coordinator = Coordinator(  # 3
            plan,
            fleet,
            clock=self._clock,
            notify=self._notify,
            resume_from=self._wanted,
            successor=self._is_successor,
            is_replaced=True,  # Ray starts a successor if this process dies
            is_current=self._is_live_coordinator,
        )
        factory.learned = TrainedModel(describe_model(coordinator.plan.shards))

        try:
            if factory.run:
                record_handover()
            running = RunningJob(coordinator, self._incidents, fleet.join_status, is_replaced=True)
            fleet.start()  # 4
            if self._is_successor:
                fleet.adopt_existing_actors(_ADOPT_S)
            else:
                self._wait_for_processes(fleet, coordinator, limit_s)

            self.step = "restoring the shards"
            start_coordinator(coordinator)  # 5
            # Otherwise no replica would appear to be serving until its next heartbeat.
            for report in fleet.replica_reports:
                coordinator.replica_heartbeat(report)
            self.running = running
            if not self._is_successor:
                coordinator.wait_for_leaders(limit_s)
                fleet.request_heartbeat()
        except BaseException:
            self.running = None
            coordinator.simulate_crash()  # stop its threads without saving a checkpoint
            coordinator.job.store.close()
            raise

        ports.release("admin")  # so that the services can bind them
        running.start_admin()  # 6
        running.mark_training_started()
        self._on_started(running)
        self.step = None

    def _wait_for_events(self) -> None:
        """Wait for the events service that the command has started. Raises EventsStartError or ProcessStartError."""
        place = self._factory.events
        if place is None:
            return
        self.step = f"starting the events service on {place.machine}"
        handle = find_actor(events_name(self._plan.name))
        try:
            call_actor("the events service", handle, "hello", self._plan.cluster.start_timeout_s)
        except ShardUnavailableError as error:
            raise ProcessStartError(f"the events service on {place.machine}", error.why) from error

    def _is_live_coordinator(self) -> bool:
        """Return whether Ray considers this process the live coordinator. May block during startup."""
        until_s = self._clock.monotonic_s() + _LISTED_S
        while True:
            is_current = is_current_process()  # None while Ray lists the actor as starting
            if is_current is not None or self._clock.monotonic_s() >= until_s:
                return bool(is_current)
            self._ended.wait(_LISTED_POLL_S)

    def _wait_for_processes(
        self, fleet: RayFleet, coordinator: Coordinator, limit_s: float
    ) -> None:
        """Wait for all processes. Raises ProcessStartError, or FencedError if the store was taken over."""
        until_s = self._clock.monotonic_s() + limit_s
        total = len(fleet.watched_actors)
        while missing := fleet.wait_up(_STARTUP_POLL_S):
            # Starting may take minutes, so renew and check the lease.
            with suppress(StoreUnavailableError):
                coordinator.job.store.renew_lease()
            up = total - len(missing)
            self.step = f"starting processes: {up} of {total} are up (a machine's first start takes minutes)"

            for member in missing:
                if member.is_broken:
                    raise ProcessStartError(member.name, member.fault or "its process exited")
            if self._clock.monotonic_s() >= until_s:
                why = missing[0].fault or f"no response in {limit_s:g} s"
                raise ProcessStartError(missing[0].name, why)

    def _show_step(self, step: str) -> None:
        self.step = step


def _to_picklable_error(error: Exception) -> Exception:
    if isinstance(error, TrilithError):
        return error
    return RuntimeError(f"{type(error).__name__}: {error}")
