"""Run a job in one process: shard servers are called directly, and workers and replicas are threads."""

from __future__ import annotations

import os
import socket
import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from trilith.base.errors import ShardUnavailableError, SpecError
from trilith.base.machine import available_cpus, memory_limit_bytes
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.fleet.job_processes import make_replica, make_worker, stop_replicas
from trilith.ps.net.access import DataAccess
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.server.local_shard import LocalShard
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.store.merging.tasks import run_tasks_serially
from trilith.ps.store.opening import open_location
from trilith.ps.table.memory import PEAK_FACTOR, row_memory_budget

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.cluster.fleet.job_processes import AppendRecords
    from trilith.job.plan import Plan
    from trilith.ps.net.data_server import ShardDataServer
    from trilith.ps.net.receiver import Connect
    from trilith.ps.net.routing_table import Leader
    from trilith.ps.store.merging.tasks import RunTasks
    from trilith.ps.stream import Positions
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaCoordination, ReplicaHeartbeat
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.worker.accounting.ledger import BatchObserver, ScoreObserver
    from trilith.worker.batch_loop import OpenStream
    from trilith.worker.loop import WorkerLoop


# How long to wait for a replica's first base snapshot. Loading it after training starts would stall training.
_FIRST_BASE_S = 60.0
_JOIN_S = 30.0


class LocalInstance:
    """A shard instance whose server runs in this process, and stops only if kill() is called."""

    def __init__(self, name: str, server: ShardServer) -> None:
        self.name = name
        self.port = server
        self._killed: ShardServer | None = None

    @property
    def process(self) -> str | None:
        port = self.port
        return None if port is self._killed else port.process

    def kill(self) -> Positions:
        """Stop the server without saving or publishing anything, and return the offsets that it had applied."""
        self._killed = self.port
        self.port.close()
        return self.port.hello().positions


class LocalWorker:
    """A training worker that runs in a thread of this process."""

    def __init__(self, loop: WorkerLoop) -> None:
        self.loop = loop
        self.error: BaseException | None = None
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def process(self) -> str | None:
        """The worker's process ID while its thread runs, else None."""
        thread = self._thread
        return self.loop.identity.process if thread is not None and thread.is_alive() else None

    def start(self, stop: threading.Event, on_end: threading.Condition) -> None:
        """Train until the coordinator says to exit or `stop` is set, then notify `on_end`."""
        self._stop = stop
        self._thread = threading.Thread(
            target=self._run,
            args=(on_end,),
            name=f"worker-{self.loop.identity.worker}",
            daemon=True,
        )
        self._thread.start()

    def join(self, timeout_s: float) -> bool:
        """Wait for the thread to exit. Return False on timeout."""
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self.process is None

    def _run(self, on_end: threading.Condition) -> None:
        try:
            self.loop.run(self._stop)
        except BaseException as error:  # noqa: BLE001  # re-raised in the waiting thread
            self.error = error
        finally:
            with on_end:
                on_end.notify_all()


def _peak_factor(plan: Plan, replicas: int) -> float:
    """Return this process's peak memory for each byte of rows, of which leaders, standbys and replicas have a copy."""
    in_shards = PEAK_FACTOR * (1 + plan.train.standbys)
    if not replicas:
        return in_shards

    from trilith.job.replica_memory import replica_peak_factor

    # The job can be resharded to one shard, with which a replica has its highest peak.
    return in_shards + replicas * replica_peak_factor(plan, shards=1)


class LocalFleet:
    """Runs a job's shard servers, workers and replicas in this process. Nothing restarts by itself.

    on_batch, on_scored: Observe batches (worker.accounting.ledger).
    open_stream: Overrides the plan's stream.
    impressions: Appends the replicas' impressions. Set it before starting them.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        *,
        replicas: int,
        on_batch: BatchObserver | None = None,
        on_scored: ScoreObserver | None = None,
        open_stream: OpenStream | None = None,
    ) -> None:
        self._plan = plan
        self._clock = clock
        self._on_batch = on_batch
        self._on_scored = on_scored
        self._open_stream = open_stream
        self._node = socket.gethostname()

        self._limits = ShardServerLimits(
            has_readers=bool(replicas or plan.train.standbys),
            has_store=plan.store is not None,
            rows_bytes=row_memory_budget(memory_limit_bytes(), _peak_factor(plan, replicas)),
            is_shared=True,
        )

        self._changed = threading.Condition()
        self._instances: list[tuple[LocalInstance, ...]] = []
        # The servers by their addresses, and the data services of those that listen.
        self._servers: dict[str, ShardServer] = {}
        self._listeners: dict[str, ShardDataServer] = {}
        # Only a training loop outside the job needs to reach the shards over the network.
        self.data_access = (
            None if plan.task.has_model else DataAccess.generate(clock, encrypt=False)
        )
        self.replicas = replicas
        self.stops_at_checkpoints = True
        self.run_store_tasks: RunTasks = run_tasks_serially
        self._workers: list[LocalWorker] = []
        self._replicas: list[ReplicaProcess] = []
        self.impressions: AppendRecords | None = None

    # The Fleet interface.

    def instances(self, shard: int) -> Sequence[LocalInstance]:
        instances = self._instances
        return instances[shard] if shard < len(instances) else ()

    def resize(self, shards: int, deadline_s: float, requested: WaitReporter = NO_REPORTER) -> None:
        del deadline_s
        requested.end_wait()
        for shard in range(len(self._instances), shards):
            names = [
                f"shard-{shard}.{instance}" for instance in range(1 + self._plan.train.standbys)
            ]
            self._instances.append(
                tuple(LocalInstance(name, self._create_server(name)) for name in names)
            )

    def describe_capacity(self, shards: int) -> str | None:
        """Return None, because local shards need no cluster capacity."""
        del shards
        return None

    def retire(self, shards: int) -> None:
        retired = self._instances[shards:]
        del self._instances[shards:]
        for instances in retired:
            for instance in instances:
                instance.port.close()
                self._remove_server(instance.port.address)

    def scaling(self, *_: object, **__: object) -> NoReturn:
        raise SpecError(
            "only a job on a Ray cluster can be scaled; change the counts in its job file and "
            "restart it, or start it with --cluster"
        )

    @property
    def mover(self) -> None:
        return None

    def stop_restarting(self) -> None:
        """Do nothing, because a single-process job never restarts its components."""

    def worker_process(self, worker: int) -> str | None:
        return self._workers[worker].process if worker < len(self._workers) else None

    @property
    def workers(self) -> int:
        return self._plan.train.workers

    @property
    def shared_cpu_count(self) -> int:
        return available_cpus()

    def down_reasons(self) -> Mapping[str, str]:
        """Return an empty mapping, because a single-process job has no separate processes that could be down."""
        return {}

    def request_heartbeat(self) -> None:
        for worker in self._workers:
            worker.loop.request_heartbeat()
        for replica in self._replicas:
            replica.request_heartbeat()
        with self._changed:
            self._changed.notify_all()

    def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until a worker exits or request_heartbeat() is called. Return False on timeout."""
        with self._changed:
            return self._changed.wait(timeout_s)

    # The interface for the code that runs the job.

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(replica.address for replica in self._replicas)

    @property
    def replica_processes(self) -> list[ReplicaProcess]:
        return list(self._replicas)

    @property
    def worker_error(self) -> BaseException | None:
        """The unreported exception that ended a worker's thread, or None."""
        return next((worker.error for worker in self._workers if worker.error is not None), None)

    def start_replicas(self, coordinator: Coordinator) -> None:
        """Start the replicas and wait a limited time for their first weights. Raises ServerStartError."""
        plan = coordinator.plan
        access = DataAccess.generate(self._clock, encrypt=False) if plan.serve.parts > 1 else None
        for number in range(self.replicas):
            replica = make_replica(
                plan,
                number,
                connect=self.connect,
                coordination=_KeepServing(coordinator),
                store=None,
                checkpoints=None if plan.store is None else open_location(plan.store.url),
                clock=self._clock,
                node=self._node,
                # The process's shutdown code gives the notice for all replicas at once.
                notice_s=0.0,
                any_port=False,
                impressions=self.impressions,
                access=access,
            )
            replica.start()
            self._replicas.append(replica)
        for replica in self._replicas:
            replica.replica.wait_ready(_FIRST_BASE_S)

    def reuse_replicas(
        self,
        coordinator: Coordinator,
        hand_over: Callable[[Plan, ReplicaCoordination, Connect], list[ReplicaProcess]],
    ) -> None:
        """Reuse the replicas that were serving while this process waited for the checkpoint store lock."""
        self._replicas = hand_over(coordinator.plan, _KeepServing(coordinator), self.connect)

    def start_workers(self, coordinator: Coordinator, stop: threading.Event) -> None:
        """Start the workers, which train until the coordinator says to exit or `stop` is set."""
        self._workers = [
            LocalWorker(
                make_worker(
                    coordinator.plan,
                    number,
                    workers=self.workers,
                    staleness=0,
                    connect=self.connect,
                    coordination=coordinator,
                    clock=self._clock,
                    node=self._node,
                    on_batch=self._on_batch,
                    on_scored=self._on_scored,
                    open_stream=self._open_stream,
                )
            )
            for number in range(self.workers)
        ]
        for worker in self._workers:
            worker.start(stop, self._changed)

    def connect(self, leader: Leader, shards: int) -> LocalShard:
        """Connect to a shard's leader. Raises ShardUnavailableError if that server has been shut down."""
        return self._connect_to_shard(leader.address, leader.shard, shards, leader.generation)

    def restart(self, instance: LocalInstance) -> None:
        """Replace a killed shard server with an empty one, which the coordinator then restores."""
        self._remove_server(instance.port.address)
        instance.port = self._create_server(instance.name)
        self.request_heartbeat()

    def stop_workers(self) -> bool:
        """Wait for the workers to exit. Return False on timeout."""
        ended = [worker.join(_JOIN_S) for worker in self._workers]
        return all(ended)

    def close(self) -> None:
        """Stop the replicas and shard servers. Digests can still be computed afterward."""
        stop_replicas(self._replicas)
        for instances in self._instances:
            for instance in instances:
                instance.port.close()
        for listener in self._listeners.values():
            listener.stop()

    def _create_server(self, name: str) -> ShardServer:
        store = self._plan.store
        server = ShardServer(
            name,
            open_store=None if store is None else partial(open_location, store.url),
            connect=self._connect_to_shard,
            clock=self._clock,
            node=f"{self._node}, process {os.getpid()}",
            limits=self._limits,
            # The code that runs the job compiles the kernels and reports that step.
            prepare=lambda _: None,
        )
        server.address = (
            name if self.data_access is None else self._listen(server, self.data_access)
        )
        self._servers[server.address] = server
        return server

    def _listen(self, server: ShardServer, access: DataAccess) -> str:
        """Start a server's data service on a free loopback port, and return its address."""
        from trilith.ps.net.data_server import ShardDataServer

        listener = ShardDataServer(server, token=access.token)
        listener.start()
        self._listeners[listener.address] = listener
        return listener.address

    def _remove_server(self, address: str) -> None:
        self._servers.pop(address, None)
        if listener := self._listeners.pop(address, None):
            listener.stop()

    def _connect_to_shard(
        self, address: str, shard: int, shards: int, generation: int | None = None
    ) -> LocalShard:
        server = self._servers.get(address)
        if server is None:
            raise ShardUnavailableError(address, "it was retired or replaced")
        return LocalShard(server, shard, shards, generation)


class _KeepServing:
    """A coordinator wrapper that never tells replicas to stop, so that they keep serving after training ends."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        return replace(self._coordinator.replica_heartbeat(heartbeat), stop=False)
