"""Create a job's workers and serving replicas from its configuration, locally or on Ray."""

from __future__ import annotations

import threading
import uuid
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.fingerprint import code_fingerprint
from trilith.cluster.coordinator.pace import heartbeat_interval_s
from trilith.ingest.sources.staged import StagedSource
from trilith.ingest.stream.source import ReadFailures
from trilith.job.opening.stream import open_stream as stream_of_plan
from trilith.job.recipe.delay import delayed_examples_folder
from trilith.model.models.pytorch.device import Placement
from trilith.worker.loop import WorkerLoop
from trilith.worker.reporting.heartbeat_thread import WorkerIdentity

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.base.rpc.http_calls import HttpService
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.job.plan import Deployment, JobConfig, Plan
    from trilith.ps.net.access import DataAccess
    from trilith.ps.net.receiver import Connect as ConnectReader
    from trilith.ps.store.location import Location
    from trilith.serving.config import ServingConfig
    from trilith.serving.heartbeat import ReplicaCoordination
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.worker.accounting.ledger import BatchObserver, ScoreObserver
    from trilith.worker.batch_loop import OpenStream
    from trilith.worker.connections import Connect as ConnectWorker
    from trilith.worker.reporting.heartbeat import WorkerCoordination

    AppendRecords = Callable[[pa.RecordBatch], None]


def make_worker(
    plan: Plan,
    number: int,
    *,
    workers: int,
    staleness: int,
    connect: ConnectWorker,
    coordination: WorkerCoordination,
    clock: Clock,
    node: str,
    reserved_gpus: float | None = None,
    on_batch: BatchObserver | None = None,
    on_scored: ScoreObserver | None = None,
    open_stream: OpenStream | None = None,
) -> WorkerLoop:
    """Create worker `number` of `workers`.

    reserved_gpus: The GPUs that Ray has reserved for the worker, or None outside a cluster.
    on_batch, on_scored: Callbacks that observe the worker's batches and predictions (see worker.accounting.ledger).
    open_stream: Opens a stream to read instead of the plan's source.
    """
    unread = ReadFailures(plan.source)
    settings = plan.train
    # Early stopping needs data that ends. A staged source counts, because its history ends.
    is_finite = not plan.source.is_live or isinstance(plan.source, StagedSource)
    settings = replace(
        settings,
        quarantine=_worker_quarantine_file(settings.quarantine, number, workers),
        staleness=staleness,
        early_stopping=settings.early_stopping and is_finite,
        waiting=None if plan.train.delay is None else delayed_examples_folder(plan),
    )

    return WorkerLoop(
        WorkerIdentity(number, uuid.uuid4().hex, node, code_fingerprint()),
        settings,
        connect=connect,
        open_stream=open_stream or partial(stream_of_plan, plan, unread=unread),
        make_model=partial(Placement(number, reserved_gpus).make_model, plan.make_model),
        parts=plan.parts(),
        coordination=coordination,
        clock=clock,
        beat_s=heartbeat_interval_s(workers),
        guard=plan.active_guard,
        on_batch=on_batch,
        on_scored=on_scored,
        unread=unread,
        reports_examples=plan.store is not None,
    )


def make_replica(
    plan: JobConfig,
    number: int,
    *,
    connect: ConnectReader,
    coordination: ReplicaCoordination,
    store: Location | None,
    clock: Clock,
    node: str,
    node_ip: str | None = None,
    notice_s: float | None = None,
    any_port: bool = True,
    impressions: AppendRecords | None = None,
    access: DataAccess | None = None,
    checkpoints: Location | None = None,
    events_at: str | None = None,
    config: ServingConfig | None = None,
) -> ReplicaProcess:
    """Create serving replica `number` without starting it.

    notice_s: How long the replica keeps serving after it has reported that it is not ready, when it stops.
    any_port: Whether to fall back to a free port if the configured one is taken.
    store: The store from which the replica normally loads full snapshots. If None, they come from the shard leaders.
    checkpoints: The store from which it loads them instead while the publishing of model updates is paused.
    access: The job's internal credentials. Replicas that each hold a part of the model need them to call each other.
    impressions: A function that appends records to the impressions stream.
    config: Server settings to use instead of the job's.
    """
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.serving.server.impressions import ImpressionSink
    from trilith.serving.sharded.part import Part

    settings = plan.serve.impressions
    sink = None
    if settings is not None and impressions is not None:
        sink = ImpressionSink(settings, impressions)

    # The replicas hold the parts of the model in rotation. Parts are numbered from 1.
    parts = plan.serve.parts
    return ReplicaProcess(
        number,
        shards=len(plan.shards),
        specs=plan.shard_specs,
        features=plan.examples.features,
        make_model=plan.make_model,
        config=with_events_endpoint(config or plan.serve.for_replica(number), plan, events_at),
        coordination=coordination,
        connect=connect,
        store=store,
        clock=clock,
        fingerprint=code_fingerprint(),
        node=node,
        node_ip=node_ip,
        notice_s=notice_s,
        any_port=any_port,
        part=None if parts == 1 else Part(number % parts + 1, parts),
        access=access,
        name=plan.name,
        impressions=sink,
        checkpoints=checkpoints,
    )


def stop_replicas(replicas: Sequence[ReplicaProcess], notice_s: float = 0.0) -> None:
    """Stop replicas gracefully. They first report not ready and keep serving for `notice_s` seconds."""
    for replica in replicas:
        replica.mark_not_ready()
    if any(replica.replica.ready for replica in replicas):
        threading.Event().wait(notice_s)

    threads = [threading.Thread(target=replica.stop) for replica in replicas]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def with_events_endpoint(
    config: ServingConfig, plan: Deployment, events_at: str | None = None
) -> ServingConfig:
    """Return server settings whose HTTP port also accepts the job's events.

    events_at: The host:port of the events service, to which the events are forwarded. If None, the address is read
        from the event log's folder.
    """
    if config.http_port is None:
        return config
    return replace(
        config, beside_http=partial(_events_service, plan.events, plan.actions, events_at)
    )


def _events_service(
    section: EventsServiceSection | None, actions: str, target: str | None, config: ServingConfig
) -> HttpService:
    from trilith.ingest.events_service.http_endpoints import build_events_http_service

    return build_events_http_service(section, actions, target, config.http_host, config.tls)


def _worker_quarantine_file(file: Path | None, number: int, workers: int) -> Path | None:
    """Return a worker's quarantine file, such as quarantine-3.jsonl if there are several workers."""
    if file is None or workers == 1:
        return file
    return file.with_stem(f"{file.stem}-{number}")
