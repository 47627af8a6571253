"""Respond to the heartbeats of workers and replicas with the coordinator's current instructions."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.pace import heartbeat_interval_s, replica_heartbeat_interval_s
from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S
from trilith.ps.net.routing_table import RoutingTable
from trilith.serving.heartbeat import DesiredReplicaState, addresses_by_partition
from trilith.worker.reporting.heartbeat import DesiredWorkerState

if TYPE_CHECKING:
    from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.publishing.model_choice import ServedModelSet
    from trilith.cluster.coordinator.publishing.withdrawals import WithdrawalList
    from trilith.cluster.coordinator.supervisor import Supervisor
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# A worker resumes this long after it has paused for a cut, because the coordinator may have died in between.
_LONGEST_CUT_S = 30.0


class HeartbeatHandler:
    """A thread-safe heartbeat handler. A process that gets no response keeps its last instructions."""

    def __init__(
        self,
        job: CoordinatorContext,
        supervisor: Supervisor,
        checkpoints: Checkpoints,
        models: ServedModelSet,
        withdrawals: WithdrawalList,
    ) -> None:
        # Whether workers and replicas are told to exit.
        self.ending = False
        self._job = job
        self._supervisor = supervisor
        self._checkpoints = checkpoints
        self._models = models
        self._withdrawals = withdrawals

    def request_exit(self) -> None:
        """Tell all workers and replicas to exit, in the response to their next heartbeat."""
        self._job.fleet.stop_restarting()
        self.ending = True

    def on_worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        """Record a worker's heartbeat and return its desired state. Raises JobBusyError."""
        job = self._job
        self._check_not_replaced()
        if not self._accepts_worker(heartbeat):
            return DesiredWorkerState(job.leaders.routing_table, stop=self.ending)

        previous = job.members.last_heartbeat(heartbeat.worker)
        # Record the examples first, because members.record() may wake a checkpoint that saves them.
        job.sample.record(heartbeat)
        job.version_clock.record(heartbeat)
        job.members.record(heartbeat)
        if heartbeat.suspects:
            self._supervisor.report_unresponsive(
                shard for shard in heartbeat.suspects if job.leaders.leader_of(shard) is not None
            )
        if previous is None or previous.process != heartbeat.process:
            job.lifecycle.woken.set()

        # The order matters: a rollback revokes assignments before it publishes its leaders. Otherwise a worker could get
        # the new leaders with its old assignment, which lacks the ranges to skip.
        routing_table = job.leaders.routing_table
        assignment = job.ownership.assignment_for(heartbeat.worker, heartbeat.process)
        if assignment is not None and assignment.generation == heartbeat.generation:
            # The worker already has these, and they may be large.
            assignment = replace(assignment, state=None, retired={})

        barrier = job.barrier.request_id
        # A barrier stops training too, and a waiting worker could not confirm it.
        # A save that waits for a replay needs the workers. The replay only repeats changes that had room before.
        may_wait = barrier is None and not self._checkpoints.awaits_layers
        waits_for_save = self._supervisor.unsaved.pauses_training and may_wait

        # Read the request first. A cut sets its flag first, so its request never arrives without the order to wait.
        state_request = self._checkpoints.cutter.state_request
        is_cutting = self._checkpoints.cutter.is_cutting

        return DesiredWorkerState(
            routing_table,
            assignment=assignment,
            barrier=barrier,
            # Read these after the barrier. A worker that leaves the pause of a purge then knows the purged IDs.
            deletions=job.deletions.current,
            state_request=state_request,
            wait=is_cutting or waits_for_save,
            wait_limit_s=_LONGEST_CUT_S if is_cutting and not waits_for_save else None,
            beat_s=heartbeat_interval_s(job.fleet.workers),
            stop=self.ending,
        )

    def on_replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        """Record a replica's heartbeat and return its desired state. Raises JobBusyError."""
        job = self._job
        self._check_not_replaced()
        routing_table = job.leaders.routing_table
        # While a replica moves, its other process gets instructions too, but must not hide the current one's reports.
        mover = job.fleet.mover
        is_spare = mover is not None and mover.is_spare_replica(
            heartbeat.replica, heartbeat.process
        )
        title = f"{'spare ' if is_spare else ''}replica {heartbeat.replica}"
        if not job.compatibility.check_process(title, heartbeat):
            # Without leaders to follow, the replica never becomes ready.
            empty = RoutingTable(routing_table.version, (None,) * routing_table.shard_count)
            return DesiredReplicaState(empty, stop=self.ending)

        if not is_spare:
            job.members.record_replica(heartbeat)
        # Withdrawals, models and deletions are sent as None if the replica already has them. A replica that holds
        # only a part of the rows also gets the addresses of all parts, in `rows_at`.
        deletions = job.deletions.current
        return DesiredReplicaState(
            routing_table,
            publishing=job.publishing.is_enabled,
            stop=self.ending,
            rows_at=addresses_by_partition(job.members.replica_heartbeats(HEARD_WITHIN_S))
            if heartbeat.part
            else {},
            withdrawals=self._withdrawals.newer_than(heartbeat.withdrawals_version),
            models=self._models.models_for_replica(heartbeat.models),
            checkpoint=job.publishing.checkpoint,
            other_checkpoints=job.publishing.others,
            deletions=deletions if deletions.version > heartbeat.deletions_version else None,
            beat_s=replica_heartbeat_interval_s(job.fleet.replicas),
        )

    def _accepts_worker(self, heartbeat: WorkerHeartbeat) -> bool:
        """Return whether a heartbeat comes from a current worker that runs the job's code."""
        job = self._job
        # A process that was replaced may still run. Its heartbeat must not hide that of its successor.
        # The fleet gives None while the worker is down or starting, and any process is then accepted.
        is_current = job.fleet.worker_process(heartbeat.worker) in (None, heartbeat.process)
        is_member = heartbeat.worker < job.fleet.workers  # else it is being added or removed
        if not (is_current and is_member):
            return False
        return job.compatibility.check_process(f"worker {heartbeat.worker}", heartbeat)

    def _check_not_replaced(self) -> None:
        if self._job.lifecycle.replaced is not None:
            raise JobBusyError(
                "this coordinator has been replaced; send the request to the new coordinator"
            )
