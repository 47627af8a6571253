"""A simulated cluster: it starts the product's coordinator, shard servers, workers and replicas, as Ray does."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from tests.simulation.challenger import Challenger
from tests.simulation.clients import CoordinatorClient, FramePort, ShardClient, ShardPortClient
from tests.simulation.environment import simulation
from tests.simulation.fleet import Fleet
from tests.simulation.guard import ScriptedGuard, settings_of
from tests.simulation.network import Network
from tests.simulation.scheduler import Process
from tests.simulation.store import URL, MemoryStore
from tests.simulation.stream import Stream, plan_for
from tests.simulation.threads import Event, Future, WaitQueue
from trilith.base.errors import JobBusyError, PsError, SpecError, StoreInUseError
from trilith.cluster.admin.job_target import JobTarget
from trilith.cluster.coordinator.coordinator import Coordinator
from trilith.cluster.coordinator.operations import live_model, retirement
from trilith.cluster.coordinator.partitions import ownership
from trilith.cluster.coordinator.partitions.parallelism import WorkerLimit
from trilith.cluster.coordinator.publishing import holds, removal_checks, removals, trainers
from trilith.cluster.coordinator.start import start_coordinator
from trilith.cluster.fleet.job_processes import make_replica, make_worker
from trilith.engine import checkpoint_store
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.server.unattended import UnattendedEpochs
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle import size_limit
from trilith.ps.store.lifecycle.maintenance import MaintenancePolicy
from trilith.ps.store.records.lease import LEASE_S
from trilith.ps.store.settings import CompactSection, KeepSection, StoreSection
from trilith.ps.table import memory
from trilith.serving import model_set, replica_process
from trilith.serving.config import ServingConfig
from trilith.serving.server.request_counts import RequestCounts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tests.simulation.drains import Drains
    from tests.simulation.scheduler import Scheduler
    from tests.simulation.settings import Setup
    from trilith.ps.net.routing_table import Leader
    from trilith.ps.store.resume import ResumeSpec
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.server.traffic_split import TrafficSplit

_RETRY_S = 2.0


class Instance:
    """A named place for one process, which is a ShardInstance if the process is a shard server.

    running: the process in it. program: its ShardServer, WorkerLoop, ReplicaProcess or Coordinator, once that is built.
    process: its ID as the fleet knows it. The fleet notices a death late.
    """

    def __init__(self, cluster: Cluster, name: str, main: Callable[[Instance], None]) -> None:
        self.name = name
        self.running: Process | None = None
        self.program: Any = None
        self.process: str | None = None
        self.port: Any = ShardPortClient(cluster, self)
        self.is_retired = False
        self._cluster = cluster
        self._main = main

    def start(self) -> None:
        """Start a new process. One that still runs here is left running, unknown to the fleet."""
        cluster = self._cluster
        if not self.is_retired:
            self.running, self.program = Process(f"{self.name}#{len(cluster.processes)}"), None
            cluster.processes.append(self.running)
            cluster.scheduler.spawn("main", partial(self._main, self), self.running)

    def kill(self, *, is_noticed: bool = True) -> None:
        if is_noticed:
            self.announce(None)
        if self.running is not None:
            self._cluster.scheduler.kill(self.running)

    def announce(self, process: str | None) -> None:
        """Let the fleet know which process is here."""
        self.process = process
        self._cluster.changes += 1
        self._cluster.changed.wake_all()

    def fill(self, program: object, process: str) -> None:
        """Register the program of the calling process, unless that has been replaced."""
        if self.running is self._cluster.scheduler.current.process:
            self.program = program
            self.announce(process)


class Cluster:
    """The processes of one job, their network and their store.

    messages: what coordinators told the user.
    size: the committed numbers of workers and replicas, which outlive a coordinator.
    drains: the machines that are being drained, or None if processes never move in this run.
    has_room: whether more shards and workers can be added.
    has_bad_data: whether the guard, if there is one, raises an alarm.
    has_replaced_live_worker: whether a worker was replaced although it still ran, so that it may push during a pause.
    is_ending: whether the coordinator has told the fleet to restart no more processes.
    """

    def __init__(self, scheduler: Scheduler, setup: Setup) -> None:
        self.scheduler = scheduler
        self.setup = setup
        self.network = Network(scheduler, setup.push_s)
        self.store = MemoryStore(scheduler)
        self.stream = Stream(scheduler, setup.lengths, setup.pace_s)
        self.stream.has_backlog = setup.max_workers is not None
        store = StoreSection(
            URL,
            setup.checkpoint_every_s,
            KeepSection(
                setup.keep_checkpoints, history_s=setup.keep_history_s, copies=setup.keep_copies
            ),
            CompactSection(setup.compact_share, blocks=setup.compact_after_blocks),
        )
        self.challenger = Challenger(self)
        self.plan = replace(plan_for(self.stream, setup, store), follow_model=self.challenger.model)
        self.messages: list[str] = []
        self.processes: list[Process] = []
        self.servers: dict[str, tuple[Process, ShardServer]] = {}
        self.frame_ports: dict[str, FramePort] = {}
        self.drains: Drains | None = None
        self.has_room = True
        self.has_bad_data = False
        self.has_replaced_live_worker = False
        self.size = setup.workers, setup.replicas
        self.is_ending = False
        self.changes, self.changed = 0, WaitQueue()
        self.coordinator_instance = Instance(self, "coordinator", self._run_coordinator)
        self.shard_instances: list[list[Instance]] = []
        self.worker_instances: list[Instance] = []
        self.replica_instances: list[Instance] = []
        self.target: JobTarget | None = None
        self._is_running = False
        self._resume: ResumeSpec | None = None

    @property
    def coordinator(self) -> Coordinator | None:
        """The coordinator, if one has started and is alive."""
        instance = self.coordinator_instance
        return (
            instance.program if instance.running is not None and instance.running.is_alive else None
        )

    @property
    def instances(self) -> list[Instance]:
        shards = [instance for instances in self.shard_instances for instance in instances]
        return [self.coordinator_instance, *shards, *self.worker_instances, *self.replica_instances]

    def start(self, resume: ResumeSpec | None = None) -> None:
        """Start the job, as `trilith train --cluster` does. The coordinator starts the other processes."""
        self._resume = resume
        self.coordinator_instance = Instance(self, "coordinator", self._run_coordinator)
        self.coordinator_instance.start()

    def shut_down(self) -> None:
        """Kill all processes. Only the store remains."""
        for instance in self.instances:
            instance.is_retired = True
        for process in self.processes:
            self.scheduler.kill(process)
        self.shard_instances, self.worker_instances, self.replica_instances = [], [], []
        self._is_running = self.is_ending = False
        self.size = self.setup.workers, self.setup.replicas

    def in_coordinator(self, name: str, do: Callable[[], object]) -> Future:
        """Run a function in the coordinator's process. The future fails with JobBusyError if the process dies."""
        future, process = Future(), self.coordinator_instance.running
        assert process is not None
        assert process.is_alive

        def run() -> None:
            try:
                future.finish(do())
            except PsError as error:
                future.finish(error=error)

        process.on_death[future] = lambda: future.finish(error=JobBusyError("the coordinator died"))
        self.scheduler.spawn(name, run, process)
        return future

    def add_shards(self, shards: int) -> list[Instance]:
        """Have seats for this many shards. Returns the new ones."""
        before = len(self.shard_instances)
        self.shard_instances += [
            [
                Instance(self, f"shard-{shard}.{number}", self._run_shard)
                for number in range(1 + self.setup.standbys)
            ]
            for shard in range(before, shards)
        ]
        added = [instance for instances in self.shard_instances[before:] for instance in instances]
        for instance in added:
            instance.start()
        return added

    def add_members(self, workers: int, replicas: int) -> list[Instance]:
        """Start the workers and replicas that are missing from these numbers, and return them."""
        added = []
        for role, instances, count, main in (
            ("worker", self.worker_instances, workers, self._run_worker),
            ("replica", self.replica_instances, replicas, self._run_replica),
        ):
            for number in range(len(instances), count):
                instances.append(Instance(self, f"{role}-{number}", partial(main, number)))
                added.append(instances[-1])
        for instance in added:
            instance.start()
        return added

    def end_surplus(self) -> None:
        """Kill the workers and replicas beyond the committed numbers."""
        workers, replicas = self.size
        surplus = self.worker_instances[workers:] + self.replica_instances[replicas:]
        del self.worker_instances[workers:], self.replica_instances[replicas:]
        for instance in surplus:
            instance.is_retired = True
            instance.kill()

    def new_coordinator(
        self, *, successor: bool, is_current: Callable[[], bool] | None = None, **plan_changes: Any
    ) -> Coordinator:
        """Build a coordinator in the calling process, without starting it."""
        coordinator = Coordinator(
            replace(self.plan, guard=settings_of(self.setup), **plan_changes),
            Fleet(self),
            clock=self.scheduler,
            notify=self._notify,
            resume_from=self._resume,
            successor=successor,
            is_replaced=not self.setup.is_local,
            is_current=is_current,
        )
        if self.setup.active_limits:
            coordinator.job.ownership._parallelism.worker_limit = self._active_limit
        return coordinator

    def _active_limit(self, workers: int, **_: object) -> WorkerLimit:
        limits = self.setup.active_limits
        step = min(int(self.scheduler.monotonic_s() / 2), len(limits) - 1)
        return WorkerLimit(min(workers, limits[step]), "simulated")

    def _run_coordinator(self, instance: Instance) -> None:
        """Start the job or take it over, and retry until that succeeds."""
        scheduler, own = self.scheduler, self.scheduler.current.process
        successor, shards = self._is_running, self.plan.shards
        while instance.running is own:
            try:
                coordinator = self.new_coordinator(
                    successor=successor, is_current=lambda: instance.running is own, shards=shards
                )
            except SpecError:
                # Shards at different positions cannot be resharded. Start with as many as there are, as the error advises.
                with scheduler.atomic():
                    stored = CheckpointCatalog(self.store).newest_intact()
                if stored is None or stored.aligned or len(stored.shards) == len(shards):
                    raise
                shards = self.plan.shard_specs(len(stored.shards))
                continue
            except PsError as error:
                scheduler.log(f"cannot start: {error}")
                scheduler.sleep(LEASE_S / 2 if isinstance(error, StoreInUseError) else _RETRY_S)
                continue
            with scheduler.atomic():
                guard = ScriptedGuard(self, coordinator) if self.setup.has_guard else None
            if instance.running is own:
                self._is_running = True
                self.add_members(*self.size)
                self.end_surplus()
            start_coordinator(coordinator)
            if guard is not None:
                scheduler.spawn("guard", guard.run, own)
            if instance.running is own:
                self.target = JobTarget(coordinator, guard)
            instance.fill(coordinator, own.name)
            return

    def _run_shard(self, instance: Instance) -> None:
        process = self.scheduler.current.process
        limits = ShardServerLimits(
            log_blocks=self.setup.log_blocks, rollback_bytes=self.setup.rollback_bytes
        )
        if self.setup.memory_rows and self.setup.saves_early:
            limits = replace(limits, log_bytes=1)
        server = ShardServer(
            instance.name,
            open_store=lambda: self.store,
            connect=partial(ShardClient, self),
            clock=self.scheduler,
            node=f"node of {instance.name}",
            limits=limits,
            prepare=lambda _: None,
        )
        server.address = process.name
        self.servers[server.address] = process, server
        self.frame_ports[server.address] = FramePort(server, self)
        if not self.setup.is_local:
            UnattendedEpochs(server, self.setup.sync_interval_s)
        instance.fill(server, server.process)

    def _run_worker(self, number: int, instance: Instance) -> None:
        loop = make_worker(
            self.plan,
            number,
            workers=self.setup.workers,
            staleness=self.setup.staleness,
            connect=self._connect,
            coordination=CoordinatorClient(self),
            clock=self.scheduler,
            node=f"node of {instance.name}",
            open_stream=partial(self.stream.open, self.plan),
        )
        instance.fill(loop, loop.identity.process)
        loop.run(Event())
        if instance.program is loop:
            instance.announce(None)

    def _run_replica(self, number: int, instance: Instance) -> None:
        replica = make_replica(
            self.plan,
            number,
            connect=self._connect,
            coordination=CoordinatorClient(self),
            store=self.store,
            checkpoints=self.store,
            clock=self.scheduler,
            node=f"node of {instance.name}",
        )
        replica.start()
        instance.fill(replica, replica.process)

    def _connect(self, leader: Leader, shards: int) -> ShardClient:
        return ShardClient(self, leader.address, leader.shard, shards, leader.generation)

    def _notify(self, message: str) -> None:
        self.messages.append(message)
        self.scheduler.log(message)


class _NoServer:
    """Takes the place of a replica's gRPC server. Checks read the replica's weights directly."""

    port, http_port = 1, None
    config = ServingConfig()

    def __init__(self, predictor: Predictor, *_: object) -> None:
        self.live = predictor.name

    def prepare(self, predictor: Predictor, _recommend: object) -> Predictor:
        return predictor

    def serve(self, _: object, split: TrafficSplit) -> None:
        self.live = split.live

    def release(self, _: object) -> None:
        pass

    def request_counts(self) -> RequestCounts:
        return RequestCounts()

    def predictions_by_model(self) -> dict[str, int]:
        return {}

    def mark_not_ready(self) -> None:
        pass

    def stop(self) -> None:
        pass


@contextmanager
def simulated_cluster(setup: Setup, seed: int) -> Iterator[Cluster]:
    """Start a simulation with a cluster on which no job runs yet."""
    with simulation(seed) as scheduler, pytest.MonkeyPatch.context() as patch:
        cluster = Cluster(scheduler, setup)
        policy = partial(
            MaintenancePolicy,
            prune_checkpoints=setup.prune_after_checkpoints,
            in_place_bytes=0,
            compact_least_bytes=setup.compact_least_bytes,
        )
        patch.setattr(checkpoint_store, "open_location", lambda _: cluster.store)
        patch.setattr(checkpoint_store, "MaintenancePolicy", policy)
        patch.setattr(replica_process, "start_with_port_fallback", _NoServer)
        patch.setattr(replica_process, "PredictServer", _NoServer)
        patch.setattr(size_limit, "LEAST_BYTES", 0)
        for module in (holds, live_model, trainers, model_set, removal_checks, removals):
            patch.setattr(module, "open_location", lambda _: cluster.challenger.store)
        if setup.saves_early:
            patch.setattr(memory, "_BASE_CHANGE_BYTES", 0)
        if setup.has_files:
            patch.setattr(retirement, "_FEWEST", 1)
            patch.setattr(ownership, "_POLL_S", 0.5)
        yield cluster
