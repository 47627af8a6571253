"""The fleet in this process: shard servers that are called directly, workers and replicas in threads."""

from __future__ import annotations

import logging
import os
import socket
import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import ShardUnavailableError
from trilith.cluster.coordinator.under_way import NOBODY
from trilith.cluster.fleet.job_processes import make_replica, make_worker, stop_together
from trilith.ps.net.access import DataAccess
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.server.local_shard import LocalShard
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.store.opening import open_location
from trilith.ps.store.tasks import run_in_place

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.cluster.fleet.job_processes import AppendRecords
    from trilith.job.plan import Plan
    from trilith.ps.net.feed import Connect
    from trilith.ps.routing_table import Leader
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.tasks import RunTasks
    from trilith.serving.heartbeat import Coordination, DesiredReplicaState, ReplicaHeartbeat
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.worker.batch_loop import OpenStream
    from trilith.worker.ledger import BatchObserver
    from trilith.worker.loop import WorkerLoop

logger = logging.getLogger(__name__)

# A replica reads its first base before training begins: one that is read later holds training up.
_FIRST_BASE_S = 60.0
_JOIN_S = 30.0


class LocalSeat:
    """See cluster.coordinator.fleet.ShardSeat. Its server lives as long as the process."""

    def __init__(self, name: str, server: ShardServer) -> None:
        self.name = name
        self.port = server

    @property
    def process(self) -> str | None:
        return self.port.process


class LocalWorker:
    """A worker in a thread of this process."""

    def __init__(self, loop: WorkerLoop) -> None:
        self.loop = loop
        self.error: BaseException | None = None
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def process(self) -> str | None:
        """As a fleet says it: None before the thread runs, and after."""
        thread = self._thread
        return self.loop.identity.process if thread is not None and thread.is_alive() else None

    def start(self, stop: threading.Event, on_end: threading.Condition) -> None:
        """Learn until the coordinator says so, or stop is set. on_end: notified at the end."""
        self._stop = stop
        self._thread = threading.Thread(
            target=self._run,
            args=(on_end,),
            name=f"worker-{self.loop.identity.worker}",
            daemon=True,
        )
        self._thread.start()

    def join(self, timeout_s: float) -> bool:
        """Wait until it has ended; False where it still is at something."""
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self.process is None

    def _run(self, on_end: threading.Condition) -> None:
        try:
            self.loop.run(self._stop)
        except BaseException as error:  # noqa: BLE001  # raised to whoever waits for the job
            self.error = error
        finally:
            with on_end:
                on_end.notify_all()


class LocalFleet:
    """See cluster.coordinator.fleet.Fleet. Nothing here dies by itself, so nothing is started again.

    Workers and replicas learn and serve by the coordinator's plan. replicas: how many serve. on_batch:
    sees every batch that a worker learned from. open_stream: what workers learn from; None: the plan's stream.
    run() of the workers begins with start_workers(), once there is a coordinator. impressions: appends what replicas show, for those that are started later.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        *,
        replicas: int,
        on_batch: BatchObserver | None = None,
        open_stream: OpenStream | None = None,
    ) -> None:
        self._plan = plan
        self._clock = clock
        self._on_batch = on_batch
        self._open_stream = open_stream
        self._node = socket.gethostname()
        self._limits = ShardServerLimits(
            has_readers=bool(replicas or plan.train.standbys), has_store=plan.store is not None
        )
        self._changed = threading.Condition()
        self._seats: list[tuple[LocalSeat, ...]] = []
        self._servers: dict[str, ShardServer] = {}
        self._replica_count = replicas
        self._workers: list[LocalWorker] = []
        self._replicas: list[ReplicaProcess] = []
        self.impressions: AppendRecords | None = None

    # As the coordinator sees it.

    def seats(self, shard: int) -> Sequence[LocalSeat]:
        seats = self._seats
        return seats[shard] if shard < len(seats) else ()

    def resize(self, shards: int, deadline_s: float, asked: Waiting = NOBODY) -> None:
        del deadline_s
        asked.goes_on()
        for shard in range(len(self._seats), shards):
            names = [f"shard-{shard}.{seat}" for seat in range(1 + self._plan.train.standbys)]
            self._seats.append(tuple(self._seat(name) for name in names))

    def room_for(self, shards: int) -> str | None:
        """This process has them all."""
        del shards
        return None

    def retire(self, shards: int) -> None:
        gone = self._seats[shards:]
        del self._seats[shards:]
        for seat in (seat for seats in gone for seat in seats):
            self._servers.pop(seat.name, None)
            seat.port.close()

    def let_go(self) -> None:
        """Nothing is restarted in one process."""

    def worker_process(self, worker: int) -> str | None:
        return self._workers[worker].process if worker < len(self._workers) else None

    @property
    def workers(self) -> int:
        return self._plan.train.workers

    @property
    def replicas(self) -> int:
        return self._replica_count

    @property
    def stops_at_checkpoints(self) -> bool:
        return True

    @property
    def run_store_tasks(self) -> RunTasks:
        return run_in_place

    def absent(self) -> Mapping[str, str]:
        """Nothing dies alone in one process."""
        return {}

    def nudge(self) -> None:
        for worker in self._workers:
            worker.loop.nudge()
        for replica in self._replicas:
            replica.nudge()
        with self._changed:
            self._changed.notify_all()

    def wait_for_change(self, timeout_s: float) -> bool:
        """Processes neither come nor go here, but for workers that end with the job."""
        with self._changed:
            return self._changed.wait(timeout_s)

    # As whoever runs the job has it.

    @property
    def addresses(self) -> tuple[str, ...]:
        """host:port of every replica's server."""
        return tuple(replica.address for replica in self._replicas)

    @property
    def worker_loops(self) -> list[WorkerLoop]:
        """The workers, by number; none before they were started."""
        return [worker.loop for worker in self._workers]

    @property
    def replica_processes(self) -> list[ReplicaProcess]:
        """The replicas, by number; none before they were started."""
        return list(self._replicas)

    @property
    def worker_error(self) -> BaseException | None:
        """What a worker's thread has ended with, other than what it reported; None: nothing."""
        return next((one.error for one in self._workers if one.error is not None), None)

    def start_replicas(self, coordinator: Coordinator) -> None:
        """Listen and follow, and wait a while until each has what the shards hold now.

        Raises serving.errors.ServerStartError.
        """
        plan = coordinator.plan
        access = DataAccess.draw(self._clock, encrypt=False) if plan.serve.parts > 1 else None
        for number in range(self._replica_count):
            replica = make_replica(
                plan,
                number,
                connect=self.reach,
                coordination=_UntilClosed(coordinator),
                store=None,
                checkpoints=None if plan.store is None else open_location(plan.store.url),
                clock=self._clock,
                node=self._node,
                # Whoever ends the process gives notice, for all of them at once.
                notice_s=0.0,
                any_port=False,
                impressions=self.impressions,
                access=access,
            )
            replica.start()
            self._replicas.append(replica)
        for replica in self._replicas:
            replica.replica.wait_ready(_FIRST_BASE_S)

    def adopt_replicas(
        self,
        coordinator: Coordinator,
        hand_over: Callable[[Plan, Coordination, Connect], list[ReplicaProcess]],
    ) -> None:
        """In place of start_replicas(): those that have served while this process waited. Raises what hand_over does."""
        self._replicas = hand_over(coordinator.plan, _UntilClosed(coordinator), self.reach)

    def start_workers(self, coordinator: Coordinator, stop: threading.Event) -> None:
        """Learn, until the coordinator tells the workers to end, or stop is set."""
        self._workers = [
            LocalWorker(
                make_worker(
                    coordinator.plan,
                    number,
                    workers=self.workers,
                    staleness=0,
                    connect=self.reach,
                    coordination=coordinator,
                    clock=self._clock,
                    node=self._node,
                    on_batch=self._on_batch,
                    open_stream=self._open_stream,
                )
            )
            for number in range(self.workers)
        ]
        for worker in self._workers:
            worker.start(stop, self._changed)

    def reach(self, leader: Leader, shards: int) -> LocalShard:
        """The leader of one of so many shards. Raises ShardUnavailableError where it was retired."""
        return self._reach(leader.address, leader.shard, shards, leader.generation)

    def stop_workers(self) -> bool:
        """Wait until workers that were told to end have; False where one is still at something."""
        ended = [worker.join(_JOIN_S) for worker in self._workers]
        return all(ended)

    def stop_replicas(self) -> None:
        """End the replicas, within their grace."""
        stop_together(self._replicas)

    def close(self) -> None:
        """End everything that is left; shards can still be hashed."""
        self.stop_replicas()
        for seats in self._seats:
            for seat in seats:
                seat.port.close()

    def _seat(self, name: str) -> LocalSeat:
        store = self._plan.store
        server = ShardServer(
            name,
            open_store=None if store is None else partial(open_location, store.url),
            connect=self._reach,
            clock=self._clock,
            node=f"{self._node}, process {os.getpid()}",
            limits=self._limits,
            # Whoever runs the job compiles, and says so.
            prepare=_nothing_to_compile,
        )
        server.address = name
        self._servers[name] = server
        return LocalSeat(name, server)

    def _reach(
        self, address: str, shard: int, shards: int, generation: int | None = None
    ) -> LocalShard:
        server = self._servers.get(address)
        if server is None:
            raise ShardUnavailableError(address, "it was retired")
        return LocalShard(server, shard, shards, generation)


class _UntilClosed:
    """The coordinator as replicas of this process see it: they serve on after the end of the job, until
    the process has no more use for them.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        return replace(self._coordinator.replica_heartbeat(heartbeat), stop=False)


def _nothing_to_compile(spec: ShardSpec) -> None:
    del spec
