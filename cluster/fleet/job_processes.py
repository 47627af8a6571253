"""The worker and the replica of a job, made from its plan: the same on either fleet."""

from __future__ import annotations

import threading
import uuid
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.fingerprint import code_fingerprint
from trilith.cluster.coordinator.pace import beat_s
from trilith.ingest.stream.events import Unread
from trilith.job.stream import open_stream as stream_of_plan
from trilith.serving.replica_process import ReplicaProcess
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.sharded.part import Part
from trilith.worker.batch_loop import WorkerSettings
from trilith.worker.heartbeat_thread import WorkerIdentity
from trilith.worker.loop import WorkerLoop
from trilith.worker.stream.batching import batches_at_once

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.base.rpc.http_calls import HttpService
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.job.plan import Plan
    from trilith.ps.net.access import DataAccess
    from trilith.ps.net.feed import Connect as ConnectReader
    from trilith.ps.store.location import Location
    from trilith.serving.config import ServingConfig
    from trilith.serving.heartbeat import Coordination as ReplicaCoordination
    from trilith.worker.batch_loop import OpenStream
    from trilith.worker.connections import Connect as ConnectWorker
    from trilith.worker.heartbeat import Coordination as WorkerCoordination
    from trilith.worker.ledger import BatchObserver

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
    on_batch: BatchObserver | None = None,
    open_stream: OpenStream | None = None,
) -> WorkerLoop:
    """Worker `number` of so many. plan.source: opened. on_batch: sees every batch it learned from.
    open_stream: instead of the plan's own (job.stream).
    """
    train, unread = plan.train, Unread(plan.source)
    return WorkerLoop(
        WorkerIdentity(number, uuid.uuid4().hex, node, code_fingerprint()),
        WorkerSettings(
            metrics=train.metrics,
            quarantine=_own_file(train.quarantine, number, workers),
            grain=train.grain or "batch",
            prefetch_batches=train.prefetch_batches * batches_at_once(train.batch_size),
            staleness=staleness,
            passes=train.passes,
            beat_s=beat_s(workers),
            max_unusable=train.max_unusable,
            # Where nobody is served, there is nobody to guard.
            guard=plan.guard if plan.serve.replicas else None,
            lateness_us=None if train.lateness_s is None else round(train.lateness_s * 1e6),
            learns_once=train.unique is not None,
            enrichers=plan.examples.features.enrichers,
            compensates=train.predicts,
            batch_size=train.batch_size,
            max_drift_s=train.max_drift_s,
            max_wait_s=train.max_wait_s,
        ),
        connect=connect,
        open_stream=open_stream or partial(stream_of_plan, plan, clock, unread=unread),
        make_model=plan.make_model,
        layout=plan.examples.features.layout,
        coordination=coordination,
        clock=clock,
        on_batch=on_batch,
        unread=unread,
    )


def make_replica(
    plan: Plan,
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
    """Replica `number`, not started. store: where bases come from first; None: from the leaders. access: what the
    job's processes show each other; needed where replicas hold parts.

    checkpoints: where they come from while publishing is held; None: there is no store. any_port: see
    ReplicaProcess. impressions: appends to the stream of impressions, if the job has one. events_at: see with_events.
    config: of its server, in place of the plan's.
    """
    settings, parts = plan.serve.impressions, plan.serve.parts
    return ReplicaProcess(
        number,
        shards=len(plan.shards),
        specs=plan.shard_specs,
        features=plan.examples.features,
        make_model=plan.make_model,
        config=with_events(config or plan.serve.servers[number], plan, events_at),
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
        impressions=None
        if settings is None or impressions is None
        else ImpressionSink(settings, impressions),
        checkpoints=checkpoints,
    )


def stop_together(replicas: Sequence[ReplicaProcess], notice_s: float = 0.0) -> None:
    """End replicas of this process, within their grace. notice_s: how long they go on answering, and say that they are not ready."""
    for replica in replicas:
        replica.withdraw()
    if any(replica.replica.ready for replica in replicas):
        threading.Event().wait(notice_s)
    threads = [threading.Thread(target=replica.stop) for replica in replicas]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def with_events(config: ServingConfig, plan: Plan, events_at: str | None = None) -> ServingConfig:
    """The settings of a server whose port of HTTP takes the job's events too. events_at: host:port of the events service; None: where
    the folder of the streams says.
    """
    if config.http_port is None:
        return config
    return replace(config, beside_http=partial(_events, plan.events, plan.actions, events_at))


def _events(
    section: EventsServiceSection | None, actions: str, target: str | None, config: ServingConfig
) -> HttpService:
    from trilith.ingest.events_service.over_http import events_over_http

    return events_over_http(section, actions, target, config.http_host, config.tls)


def _own_file(file: Path | None, number: int, workers: int) -> Path | None:
    """A worker's own quarantine file: quarantine-3.jsonl for quarantine.jsonl, where it is not alone."""
    if file is None or workers == 1:
        return file
    return file.with_stem(f"{file.stem}-{number}")
