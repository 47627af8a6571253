"""Derive from worker heartbeats whether training has finished, failed, or hit too many invalid records."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.errors import UnusableDataError
from trilith.ps.stream import max_positions

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.net.routing_table import RoutingTable
    from trilith.ps.stream import Positions
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# If a stream starts with too many invalid records, checkpoints are withheld for up to this long.
_DOUBT_S = 60.0


class TrainingState:
    """Determines from the workers' latest heartbeats whether training has finished or failed."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        # Whether `finished_version` has returned a version since the start, or since a rollback to earlier offsets.
        self.had_finished = False
        # The offsets at which the workers last reached the end of the stream, or None if they never have.
        self.end_offsets: Positions | None = None
        self._began_s = job.clock.monotonic_s()
        self._initial_counts = self._example_counts()

    @property
    def is_finished(self) -> bool:
        """Whether training has reached the end of all its data, both historical and live."""
        return self.finished_version is not None

    @property
    def finished_version(self) -> tuple[int, int] | None:
        """The routing table version at which training reached the end of the stream, or None if it has not."""
        routing = self._job.leaders.routing_table
        has_ended = not self._job.ownership.is_in_history and self._is_finished_for_routing(routing)
        if not has_ended:
            return None
        self.had_finished = True
        heartbeats = self._job.members.worker_heartbeats().values()
        self.end_offsets = max_positions(heartbeat.counted for heartbeat in heartbeats)
        return routing.version

    @property
    def has_read_all(self) -> bool:
        """Whether the workers have read every partition to its end and pushed it to the current shards."""
        return self._is_finished_for_routing(self._job.leaders.routing_table)

    def _is_finished_for_routing(self, routing: RoutingTable) -> bool:
        """Return whether every worker with partitions has finished them on the leaders in `routing`."""
        job = self._job
        owned = job.ownership.partition_owners()
        live = job.ownership.live_workers()
        # `returned` lists input files that have reappeared, and that no worker may read yet.
        is_all_assigned = not job.ownership.returned and (owned or job.ownership.is_source_empty)
        if not routing.has_all_leaders or not is_all_assigned:
            return False

        # `owned` names only one of the workers that take turns at a partition.
        for worker in {*owned.values(), *job.ownership.taking_turns()}:
            heartbeat = job.members.last_heartbeat(worker)
            # A worker that is not live has no assignment, because no process has the ID "".
            assignment = job.ownership.assignment_for(worker, live.get(worker, ""))
            if heartbeat is None or assignment is None or heartbeat.phase != "finished":
                return False
            # The worker must have finished its current assignment, on the current leaders.
            if (
                heartbeat.generation != assignment.generation
                or heartbeat.routing_version != routing.version
            ):
                return False
        return True

    @property
    def failed_heartbeat(self) -> WorkerHeartbeat | None:
        """The heartbeat of a worker that failed on its currently assigned partitions, or None."""
        job = self._job
        for worker, heartbeat in job.members.worker_heartbeats().items():
            assignment = job.ownership.assignment_for(worker, heartbeat.process)
            generation = None if assignment is None else assignment.generation
            if heartbeat.phase == "failed" and heartbeat.generation == generation:
                return heartbeat
        return None

    @property
    def has_unusable_data(self) -> bool:
        """Whether training has ended because too many records were invalid."""
        failure = self.failed_heartbeat
        return failure is not None and isinstance(failure.error, UnusableDataError)

    def has_enough_valid_records(self, has_metrics: bool) -> bool:
        """Return False if too many of the records read so far were invalid.

        Progress is then not saved, so that a corrected job trains from the first record. The share of invalid records
        counts only in the first _DOUBT_S of a run. After that, only a worker that fails on them prevents saving.

        has_metrics: Whether the workers' metrics are up to date. If they are late and show no record yet, the share
            is unknown, and the result is False.
        """
        max_unusable = self._job.plan.train.max_unusable
        is_young = self._job.clock.monotonic_s() - self._began_s < _DOUBT_S
        if self.has_unusable_data:
            return False
        if max_unusable is None or not is_young:
            return True

        # Count only the records of this run.
        total_trained, total_unusable = self._example_counts()
        initial_trained, initial_unusable = self._initial_counts
        trained = total_trained - initial_trained
        unusable = total_unusable - initial_unusable
        read = trained + unusable
        if read == 0 and not has_metrics:
            return False
        return bool(unusable <= max_unusable * read)

    def _example_counts(self) -> tuple[int, int]:
        """Return the numbers of trained examples and of quarantined records."""
        states = self._job.members.states()
        trained = sum(state.examples for state in states)
        unusable = sum(state.quarantine.records for state in states)
        return trained, unusable
