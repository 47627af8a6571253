"""The Ray actor classes for a job's workers and replicas, and the factory that configures all its actors.

Each actor compiles its kernels before it responds to hello().
"""

from __future__ import annotations

import socket
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import ray

from trilith.base.clock import SystemClock
from trilith.base.rpc.tracing import start_tracing
from trilith.cluster.coordinator.pace import heartbeat_interval_s
from trilith.cluster.fleet.job_processes import make_replica, make_worker
from trilith.cluster.fleet.ray.actors import make_events_actor
from trilith.cluster.fleet.ray.addable_workers import addable_workers
from trilith.cluster.fleet.ray.coordination import ActorCoordination, wait_for_model
from trilith.cluster.fleet.ray.events_actor import EventsActor
from trilith.cluster.fleet.ray.shard_actor import JobShardActor, set_up_process
from trilith.cluster.fleet.ray.spreading import Spreader
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.sender import SenderSettings
from trilith.job.opening.events import events_address
from trilith.job.recipe.removed_inputs import accepted_inputs
from trilith.job.replica_memory import shared_rows_budget
from trilith.job.warmup import warm_up, warm_up_reading
from trilith.ps.actor import ShardActorSpec
from trilith.ps.net.remote import RemoteShard
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.store.opening import open_location
from trilith.serving.actor import ReplicaActor
from trilith.serving.server.port_claims import reserve_ports
from trilith.worker.actor import WorkerActor

if TYPE_CHECKING:
    import pyarrow as pa
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.job_processes import AppendRecords
    from trilith.cluster.fleet.ray.events_place import EventsPlace
    from trilith.cluster.fleet.ray.sharing import SharedPaths
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.model_spec import TrainedModel
    from trilith.job.plan import JobConfig, Plan
    from trilith.job.warmup import ProcessRole
    from trilith.ps.net.access import DataAccess
    from trilith.ps.net.routing_table import Leader
    from trilith.serving.config import ServingConfig
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.worker.loop import WorkerLoop

# How long to wait until impressions are durable. This exceeds the events client's retry time, so an error always
# concerns the latest records.
_FLUSH_S = 200.0


@dataclass(slots=True)
class JobActorFactory:
    """A factory that provides the class and constructor arguments of each of a job's Ray actors.

    Every actor has hello(), whose result has `process`, and stay(), which returns after a graceful stop.

    access: The job's internal credentials.
    paths: The paths that the machines share, including the store's URL.
    events: Where the events service runs.
    run: The run number, which distinguishes new processes from those they replace.
    learned: The resumed model, which fixes the feature slots. Workers and replicas that are created before it is set
        load their code, and then wait for it.
    """

    job: JobText
    paths: SharedPaths
    access: DataAccess
    events: EventsPlace | None = None
    run: int = 0
    learned: TrainedModel | None = None
    plan: JobConfig = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self.plan = self.job.config()

    def shard_memory_limit_bytes(self, shards: int) -> int | None:
        """Return the default memory limit of each of `shards` shards, whose resources must be reserved."""
        plan = self.plan
        return shared_rows_budget(plan, shards, _machine_memory_and_roles(plan, shards))

    def shard_actor_spec(self, instance: str) -> tuple[type, tuple[Any, ...]]:
        plan = self.plan
        # A job that does not serve cannot get replicas later.
        has_readers = bool(plan.cluster.replicas or plan.cluster.standbys)
        spec = ShardActorSpec(
            instance,
            self.paths.store,
            self.access,
            limits=ShardServerLimits(has_readers=has_readers),
            tracing=plan.tracing,
            seal_every_s=plan.serve.sync_interval_s if has_readers else None,
            memory_bytes=plan.cluster.resources.shard.memory_bytes,
        )
        return JobShardActor, (spec, plan.shards[0], self.paths)

    def worker_spec(self, number: int) -> tuple[type, tuple[Any, ...]]:
        return WorkingWorker, self._member_arguments(number)

    def replica_spec(self, number: int) -> tuple[type, tuple[Any, ...]]:
        return ServingReplica, self._member_arguments(number)

    def make_events(self, place: EventsPlace) -> ActorHandle:
        """Get or create the Ray actor that runs the events service. Raises MachineGoneError."""
        needs = self.plan.cluster.resources.events
        is_first = False  # the command that launched the run has created the first events actor
        arguments = (self.job, place.token, is_first, self.run)
        node_id = place.node_id()
        return make_events_actor(self.job.name, EventsActor, arguments, needs, node_id, self.run)

    def _member_arguments(self, number: int) -> tuple[Any, ...]:
        return self.job, self.paths, self.learned, self.access, self.events, number, self.run


class WorkingWorker(WorkerActor):
    """A worker actor that starts running when it is created."""

    def __init__(
        self,
        job: JobText,
        paths: SharedPaths,
        learned: TrainedModel | None,
        access: DataAccess,
        events: EventsPlace | None,
        number: int,
        run: int,
    ) -> None:
        """Create the worker and start training. Raises job-file errors, SourceError or NotSharedError."""
        set_up_process(self)
        paths.guard_stores()
        events_at = reachable_events_address(events)
        for kind, path in job.local_inputs(events_at):
            paths.require(kind, path)
        model = _load(job.config(), "worker", number, run, learned)

        # Open the source only now, because the events service that serves it may have started in the meantime.
        plan = job.plan(events_at).with_stored_model(model)
        warm_up_reading(plan)
        super().__init__(partial(_make_worker, plan, access, number, run))
        self.run()


class ServingReplica(ReplicaActor):
    """A serving replica's Ray actor. If it shares a port with another replica, it listens only when ready."""

    def __init__(
        self,
        job: JobText,
        paths: SharedPaths,
        learned: TrainedModel | None,
        access: DataAccess,
        events: EventsPlace | None,
        number: int,
        run: int,
    ) -> None:
        """Create the replica and start it. Raises job-file errors, ServerStartError or NotSharedError."""
        set_up_process(self)
        paths.guard_stores()
        events_at = reachable_events_address(events)
        plan = job.config()
        plan = plan.with_stored_model(_load(plan, "replica", number, run, learned))
        self._plan = plan
        self._claims = ExitStack()

        context = ray.get_runtime_context()
        config = replace(plan.serve.for_replica(number), hang_timeout_s=plan.cluster.hang_timeout_s)
        config = reserve_ports(f"{plan.name} at {context.gcs_address}", config, self._claims)
        super().__init__(partial(_make_replica, plan, config, access, events_at, number, run))

        replaces_old_run = run > 0
        # In both cases another replica may be serving on this port, so this one must take no requests until it is ready.
        if replaces_old_run or (config.shares_port and context.was_current_actor_reconstructed):
            self._process.start_when_ready()
        else:
            self.run()

    def standing(self) -> dict[str, Any]:
        """Return the replica's state for `trilith serve --replace`, in a format that any release reads."""
        process = self._process
        return {
            "is_answering": process.is_serving,
            "is_behind": process.is_behind,
            "stop_s": process.max_stop_s,
            "inputs": accepted_inputs(self._plan),
            "store": self._plan.store_url,
        }

    def stay_behind(self) -> None:
        """Keep serving, but stop following the job, because a new run is replacing it."""
        self._process.stop_following_job()


def node_name_and_address() -> tuple[str, str]:
    """Return this machine's display name and its address in the cluster."""
    address: str = ray.util.get_node_ip_address()
    return f"{socket.gethostname()} ({address})", address


def reachable_events_address(events: EventsPlace | None) -> str | None:
    """Return the events service's host:port, if any. Raises RunError if this machine cannot reach it."""
    if events is None:
        return None
    events.check_reachable(*node_name_and_address())
    return events.address


def _machine_memory_and_roles(plan: JobConfig, shards: int) -> list[tuple[int, list[str]]]:
    """Return the memory that each machine offers to Ray, and the roles of the job's processes on it."""
    placed = Spreader(plan.name, plan.serve.parts).placed_processes()
    # Surplus shards stop soon after a resharding.
    placed = [
        process for process in placed if process.role != "shard" or int(process.number) < shards
    ]

    addable = addable_workers(plan.cluster, placed)
    machines = []
    for node in ray.nodes():
        resources = node["Resources"]
        if "memory" in resources:
            memory_bytes = int(resources["memory"] + resources.get("object_store_memory", 0))
            roles = [process.role for process in placed if process.node == node["NodeID"]]
            roles += ["worker"] * addable.get(node["NodeID"], 0)
            machines.append((memory_bytes, roles))
    return machines


def _load(
    plan: JobConfig, role: ProcessRole, number: int, run: int, learned: TrainedModel | None
) -> TrainedModel:
    """Load the code and the kernels of a role. Return `learned`, or else wait for the coordinator's choice."""
    start_tracing(plan.tracing, plan.name)
    warm_up(plan, duty=role)
    poll_s = heartbeat_interval_s(plan.cluster.workers)
    return learned or wait_for_model(plan.name, run, f"{role}-{number}", poll_s)


def _make_worker(plan: Plan, access: DataAccess, number: int, run: int) -> WorkerLoop:
    clock = SystemClock()
    return make_worker(
        plan,
        number,
        workers=max(plan.cluster.most_workers, number + 1),  # an operator may add more
        staleness=plan.cluster.staleness,
        connect=partial(_connect_to_shard, access, clock),
        coordination=ActorCoordination(plan.name, clock, plan.cluster.hang_timeout_s, run),
        clock=clock,
        node=node_name_and_address()[0],
        reserved_gpus=plan.cluster.resources.worker.num_gpus,
    )


def _make_replica(
    plan: JobConfig,
    config: ServingConfig,
    access: DataAccess,
    events_at: str | None,
    number: int,
    run: int,
) -> ReplicaProcess:
    clock = SystemClock()
    name, address = node_name_and_address()
    store = None if plan.store is None else open_location(plan.store.url)
    return make_replica(
        plan,
        number,
        connect=partial(_connect_to_shard, access, clock),
        config=config,
        coordination=ActorCoordination(plan.name, clock, plan.cluster.hang_timeout_s, run),
        store=store,
        checkpoints=store,
        clock=clock,
        node=name,
        node_ip=address,
        impressions=_make_impression_sink(plan, events_at),
        access=access,
        events_at=events_at,
    )


def _make_impression_sink(plan: JobConfig, events_at: str | None) -> AppendRecords | None:
    """Return a function that appends impressions durably, or None if the job does not log them."""
    settings = plan.serve.impressions
    if plan.open_topic is not None:
        return plan.open_topic()
    if settings is None or plan.events is None or events_at is None:
        return None
    address = events_address(plan.events, events_at)
    client = EventsClient(address, settings=SenderSettings(is_screened=False))

    def append(records: pa.RecordBatch) -> None:
        client.append(settings.stream, records)
        client.flush(_FLUSH_S)

    return append


def _connect_to_shard(access: DataAccess, clock: Clock, leader: Leader, shards: int) -> RemoteShard:
    return RemoteShard(
        leader.address,
        leader.shard,
        shards,
        token=access.token,
        tls=access.tls,
        clock=clock,
        generation=leader.generation,
    )
