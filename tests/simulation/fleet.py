"""The Fleet through which a coordinator reaches the processes of a simulated cluster."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.simulation.scheduler import Process
from trilith.base.errors import PsError
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.ps.store.merging.tasks import run_tasks_serially

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.simulation.cluster import Cluster, Instance
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.store.location import Location
    from trilith.ps.store.merging.tasks import StoreTask

# How long to wait for new processes to start.
_START_S = 2.0
_POLL_S = 0.1
_DRAIN_S = 0.3
_LATE_TASK_S = 1.5


class Fleet:
    """The cluster as one coordinator sees it. A coordinator that has been replaced cannot add or end processes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._process = cluster.scheduler.current.process
        self._seen = cluster.changes
        self.workers, self.replicas = cluster.size
        self.shared_cpu_count = None
        self.data_access = None
        self.mover = None if cluster.drains is None else cluster.drains.mover()
        self.stops_at_checkpoints = cluster.setup.is_local

    def instances(self, shard: int) -> list[Instance]:
        instances = self._cluster.shard_instances
        return instances[shard] if shard < len(instances) else []

    def describe_capacity(self, shards: int) -> str:
        return f"there is room for {shards} shards"

    def resize(self, shards: int, deadline_s: float, requested: WaitReporter = NO_REPORTER) -> None:
        del deadline_s
        cluster = self._cluster
        requested.end_wait()
        while shards > len(cluster.shard_instances) and not cluster.has_room:
            requested.report_waiting("room", "free: nothing")
            cluster.scheduler.sleep(_POLL_S)
        if self._is_current:
            added = cluster.add_shards(shards)
            cluster.changed.wait_for(lambda: all(instance.process for instance in added), _START_S)

    def retire(self, shards: int) -> None:
        if self._is_current:
            gone = self._cluster.shard_instances[shards:]
            del self._cluster.shard_instances[shards:]
            for instance in (instance for instances in gone for instance in instances):
                instance.is_retired = True
                instance.kill()

    @contextmanager
    def scaling(self, workers, replicas, deadline_s, requested):
        del deadline_s
        cluster = self._cluster

        def commit() -> None:
            self.workers, self.replicas = workers, replicas
            if self._is_current:
                cluster.size = workers, replicas

        def end_surplus() -> None:
            cluster.scheduler.sleep(_DRAIN_S)
            if self._is_current:
                cluster.end_surplus()

        while workers > self.workers and not cluster.has_room:
            requested.report_waiting("room", "free: nothing")
            cluster.scheduler.sleep(_POLL_S)
        added = cluster.add_members(workers, replicas) if self._is_current else []
        cluster.changed.wait_for(lambda: all(instance.process for instance in added), _START_S)
        try:
            requested.end_wait()
            yield commit
        except PsError:  # not `finally`, because a killed coordinator cleans nothing up
            end_surplus()
            raise
        end_surplus()

    def stop_restarting(self) -> None:
        if self._is_current:
            self._cluster.is_ending = True

    def worker_process(self, worker: int) -> str | None:
        instances = self._cluster.worker_instances[: self.workers]
        return instances[worker].process if worker < len(instances) else None

    def run_store_tasks(
        self, location: Location, tasks: Sequence[StoreTask[Any]], on_written: Any = None
    ) -> list[Any]:
        """Run the tasks in place. In a cluster, a copy of each also runs later, as a lost task may, whoever leads by then."""
        scheduler = self._cluster.scheduler

        def run_late(task: StoreTask[Any]) -> None:
            scheduler.sleep(_LATE_TASK_S)
            with suppress(PsError):
                run_tasks_serially(location, [task])

        for task in () if self._cluster.setup.is_local else tasks:
            scheduler.spawn(str(task), partial(run_late, task), Process(f"late task: {task}"))
        return run_tasks_serially(location, tasks, on_written)

    def down_reasons(self) -> dict[str, str]:
        return {
            instance.name: "killed"
            for instance in self._cluster.instances
            if instance.process is None
        }

    def request_heartbeat(self) -> None:
        cluster = self._cluster
        if cluster.setup.is_local:
            for instance in (*cluster.worker_instances, *cluster.replica_instances):
                if instance.program is not None:
                    instance.program.request_heartbeat()

    def wait_for_change(self, timeout_s: float) -> bool:
        cluster = self._cluster
        has_changed = cluster.changed.wait_for(lambda: cluster.changes != self._seen, timeout_s)
        self._seen = cluster.changes
        return has_changed

    @property
    def _is_current(self) -> bool:
        return self._cluster.coordinator_instance.running is self._process
