"""Let a new run's replicas take over from those of earlier runs, once they serve a model that has caught up."""

from __future__ import annotations

import logging
import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.cluster.coordinator.catch_up import CatchUp
from trilith.cluster.coordinator.status import replica_heartbeats
from trilith.cluster.fleet.ray.actors import member_actors
from trilith.cluster.fleet.ray.ending import kill_actors, release_unused_groups
from trilith.cluster.fleet.ray.names import parse_group_first_replica
from trilith.cluster.fleet.ray.old_replicas import find_replicas, retire_replicas
from trilith.cluster.fleet.ray.placement import job_groups
from trilith.ingest.errors import SourceError
from trilith.ps.net.routing_table import RoutingTable
from trilith.ps.shard.layer_sync import Layers

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.serving.heartbeat import DesiredReplicaState

logger = logging.getLogger(__name__)

_POLL_S = 0.1
_CATCH_UP_POLL_S = 0.5
# How often to report how far the model is behind.
_REPORT_S = 30.0
_RETRY_S = 5.0


class ReplicaTakeover:
    """The coordinator's task that stops the replicas of earlier runs once all replicas of `run` serve.

    is_catching_up: Whether the new replicas must not serve yet, because the model has not caught up with its stream.
    """

    def __init__(
        self,
        job: str,
        run: int,
        clock: Clock,
        notify: Callable[[str], None],
        *,
        awaits_catch_up: bool = False,
    ) -> None:
        self._name = job
        self._run = run
        self._clock = clock
        self._notify = notify
        self._closed = threading.Event()
        self._retire_lock = threading.Lock()
        # A restarted coordinator may find that the takeover is already complete.
        self.is_catching_up = awaits_catch_up and self._has_old_replicas()

    def start(self, coordinator: Coordinator, before_stopping: Callable[[], object]) -> None:
        """Start the task in the background. It calls `before_stopping` once all new replicas serve."""
        # Run 0 has replaced no earlier run.
        if self._run:
            arguments = (coordinator, before_stopping)
            threading.Thread(
                target=self._take_over_with_retries, args=arguments, name="take-over", daemon=True
            ).start()

    def limit(self, desired: DesiredReplicaState) -> DesiredReplicaState:
        """Return the instructions for a new replica. While the model catches up, it gets no weights, and does not listen."""
        if not self.is_catching_up:
            return desired
        return replace(desired, routing_table=RoutingTable(desired.routing_table.version, ()))

    def close(self) -> None:
        """Cancel the replacement of old replicas, and wait for those that are already stopping."""
        with self._retire_lock:
            self._closed.set()

    def _has_old_replicas(self) -> bool:
        return any(
            actor.run < self._run and actor.member.startswith("replica-")
            for actor in member_actors(self._name).values()
        )

    def _take_over_with_retries(
        self, coordinator: Coordinator, before_stopping: Callable[[], object]
    ) -> None:
        """Retry until the job ends, because the job outlives an outage of Ray's head or of its store."""
        while not self._closed.is_set():
            try:
                self._take_over(coordinator, before_stopping)
            except Exception as error:
                logger.exception("the takeover from the old replicas failed")
                self._notify(f"the new replicas cannot take over yet: {error}; retrying")
                self._closed.wait(_RETRY_S)
            else:
                return

    def _take_over(self, coordinator: Coordinator, before_stopping: Callable[[], object]) -> None:
        job = coordinator.job
        if self.is_catching_up:
            self._wait_until_caught_up(coordinator)
        elif not self._has_old_replicas():
            # An earlier coordinator has stopped them, and may have died before it released their groups.
            self._release_surplus_groups(job)
            return
        self._wait_until_serving(job)

        with self._retire_lock:
            if self._closed.is_set():
                return
            before_stopping()
            old = find_replicas(self._name, before_run=self._run)
            retire_replicas(old)
            kill_actors(self._name, [replica.name for replica in old], self._clock)
            self._release_surplus_groups(job)
        self._notify(
            f"the new replicas have taken over, and {len(old)} old replica(s) have stopped"
        )

    def _release_surplus_groups(self, job: CoordinatorContext) -> None:
        """Release the replicas' groups beyond this run's number, except those in which a later run is loading."""
        surplus = []
        for group in job_groups(self._name):
            number = parse_group_first_replica(self._name, group)
            if number is not None and number >= job.fleet.replicas:
                surplus.append(group)
        release_unused_groups(self._name, surplus)

    def _wait_until_caught_up(self, coordinator: Coordinator) -> None:
        """Clear `is_catching_up` once the model has caught up, or no old replica is left to serve in its place."""
        catch_up = CatchUp(coordinator.plan.source.count_records, self._clock)
        began_s = self._clock.monotonic_s()
        report_s = began_s
        while self._has_old_replicas():
            if self._closed.wait(_CATCH_UP_POLL_S):
                return
            try:
                if _has_caught_up(coordinator, catch_up):
                    # The replicas load the newest model version, which must include the last records.
                    coordinator.checkpoints.seal(layers=Layers.SERVED)
                    waited_s = self._clock.monotonic_s() - began_s
                    self._notify(f"the new model has caught up after {waited_s:.0f} s")
                    break
                remark = f"{catch_up.missing:,} records are left" if catch_up.missing else None
            except (SourceError, PsError) as error:
                remark = str(error)

            if self._clock.monotonic_s() >= report_s:
                report_s = self._clock.monotonic_s() + _REPORT_S
                details = f" ({remark})" if remark else ""
                self._notify(f"the old replicas serve until the new model has caught up{details}")
        self.is_catching_up = False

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


def _has_caught_up(coordinator: Coordinator, catch_up: CatchUp) -> bool:
    """Return whether the job has trained on its history and on nearly all of its stream. Raises SourceError."""
    if coordinator.is_finished:
        return True
    job = coordinator.job
    servers = coordinator.supervisor.seen.values()
    leaders = [server.positions for server in servers if server.role == "leading"]
    if job.ownership.is_in_history or len(leaders) < job.shard_count:
        return False
    return catch_up.is_reached(job.ownership.partition_owners(), leaders)
