"""A helper for scripted scenarios on the simulated cluster (tests/simulation)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.simulation.invariants import PROGRESS
from tests.simulation.threads import Event
from trilith.ps.store.catalog import CheckpointCatalog

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.cluster import Cluster, Instance
    from tests.simulation.invariants import Checker
    from tests.simulation.scheduler import Process
    from tests.simulation.threads import Future
    from trilith.cluster.admin.job_target import JobTarget
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.ps.store.resume import ResumeSpec

# All times are virtual seconds.
TIMEOUT_S = 60.0
NEVER_S = 3_600.0
_SCENARIO_S = 300.0
_RESTART_S = 0.1


class World:
    """Drives a simulated cluster from the test's task. The checker verifies every checkpoint as it is committed."""

    def __init__(self, cluster: Cluster, checker: Checker) -> None:
        self.cluster = cluster
        self.checker = checker
        self.scheduler = cluster.scheduler
        self.stream = cluster.stream
        self.messages = cluster.messages
        self.scheduler.spawn("watchdog", self._fail_if_stuck)

    @property
    def coordinator(self) -> Coordinator:
        assert self.cluster.coordinator is not None
        return self.cluster.coordinator

    @property
    def target(self) -> JobTarget:
        """The admin interface of the current coordinator."""
        assert self.cluster.target is not None
        return self.cluster.target

    def start(self, resume: ResumeSpec | None = None) -> Coordinator:
        """Start the job on new processes, and wait until every shard has a leader."""
        self.cluster.shut_down()
        self.cluster.start(resume)
        return self.wait_for_leaders()

    def replace_coordinator(self) -> Coordinator:
        """Kill the coordinator, start its successor, and wait until every shard has a leader."""
        self.cluster.coordinator_instance.kill()
        self.cluster.coordinator_instance.start()
        return self.wait_for_leaders()

    def wait_for_leaders(self) -> Coordinator:
        self.until(lambda: self.cluster.coordinator, "a coordinator has started")
        self.coordinator.wait_for_leaders(TIMEOUT_S)
        return self.coordinator

    def restart(self, instance: Instance) -> None:
        """Kill a process, and start another in its seat a moment later. The process itself may call this."""

        def start() -> None:
            self.scheduler.sleep(_RESTART_S)
            instance.start()

        self.scheduler.spawn("restart", start, self.scheduler.main.process)
        instance.kill()

    def suspend(self, instance: Instance) -> None:
        """Make a process hang. The fleet still reports that it is up."""
        assert instance.running is not None
        self.scheduler.suspend(instance.running)

    def before(
        self,
        command: str,
        instance: Instance,
        action: Callable[[], object],
        when: Callable[[], object] = lambda: True,
    ) -> Event:
        """Run `action` once in a seat's process, before it handles a command. Returns an event that is set then."""
        reached = Event()

        def observe(name: str, process: Process, is_handled: bool) -> None:
            is_match = name == command and process is instance.running and not is_handled
            if is_match and not reached.is_set() and when():
                reached.set()
                action()

        self.cluster.network.observers.append(observe)
        return reached

    def in_background(self, operation: Callable[[], Any]) -> Future:
        """Start an operation in the coordinator's process."""
        return self.cluster.in_coordinator("operation", operation)

    def has_barrier(self) -> bool:
        return self.coordinator.job.barrier.request_id is not None

    def leader(self, shard: int) -> Any:
        """Return the Instance of a shard's leader, or None if the shard has no leader."""
        led = self.coordinator.job.leaders.leader_of(shard)
        return None if led is None else led.instance

    def position(self, partition: str) -> int:
        """Return the furthest position of any live shard server in a partition."""
        instances = [
            instance for instances in self.cluster.shard_instances for instance in instances
        ]
        return max(_positions(instance).get(partition, 0) for instance in instances)

    def until(self, holds: Callable[[], object], what: str) -> None:
        assert self.scheduler.until(holds, TIMEOUT_S), f"timed out waiting until {what}"

    def train_past(self, offset: int) -> None:
        """Wait until some shard has reached an offset of partition p."""
        self.until(lambda: self.position("p") >= offset, f"p is at {offset}")

    def train_to(self, limit: int | None, *, saved: bool = False) -> None:
        """Let workers train up to an offset (None: to the end), and wait until all leaders are there.

        saved: also wait for a checkpoint at that offset.
        """
        self.stream.limit = limit
        ends = {
            partition: length if limit is None else min(length, limit)
            for partition, length in self.stream.lengths.items()
        }

        def is_trained() -> bool:
            leaders = map(self.leader, range(self.coordinator.job.shard_count))
            is_there = all(_positions(instance) == ends for instance in leaders)
            return is_there and (limit is not None or self.coordinator.is_finished)

        def is_saved() -> bool:
            newest = self.checker.newest
            return newest is not None and newest.aligned and newest.positions == ends

        self.until(is_trained, f"all leaders are at {ends}")
        if saved:
            self.until(is_saved, f"a checkpoint is at {ends}")

    def newest(self) -> Manifest:
        """Read the newest complete checkpoint from the store."""
        with self.scheduler.atomic():
            manifest = CheckpointCatalog(self.cluster.store).newest_intact()
        assert manifest is not None
        return manifest

    def check_checkpoint(self, manifest: Manifest, skips: Skips | None = None) -> None:
        """Check that all shards are at one position, and hold each earlier record outside `skips` exactly once."""
        assert manifest.aligned, "the shards are at different positions"
        assert manifest.skips == (skips or {}), f"the checkpoint skips {manifest.skips}"
        self.checker.check_checkpoint(manifest)
        self.scheduler.raise_failure()

    def finish_and_check(self, skips: Skips | None = None) -> Manifest:
        """Train to the end, stop the job, and check that its last checkpoint holds the whole stream."""
        self.train_to(None)
        self.coordinator.stop()
        manifest = self.newest()
        assert manifest.positions == self.stream.lengths, (
            f"the checkpoint is at {manifest.positions}"
        )
        self.check_checkpoint(manifest, skips)
        return manifest

    def _fail_if_stuck(self) -> None:
        """Fail a test that blocks forever. Periodic tasks would otherwise keep the simulation running."""
        self.scheduler.sleep(_SCENARIO_S)
        self.scheduler.fail(PROGRESS, f"the scenario has not ended after {_SCENARIO_S:g} s")


def _positions(instance: Instance | None) -> dict[str, int]:
    if instance is None or instance.process is None or instance.program is None:
        return {}
    return dict(instance.program.hello().positions)
