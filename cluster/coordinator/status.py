"""Build a job's status from the latest reports of its processes."""

from __future__ import annotations

import os
import socket
from dataclasses import replace
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING

from trilith.cluster.coordinator.reports import JobStatus
from trilith.cluster.coordinator.stream_state import restore_metrics, summarize_metrics

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.reports import GuardStatus, Pausable, ServedModel
    from trilith.ps.status import ShardStatus
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.worker.metrics.label_metrics import LabelMetrics
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat


def job_status(
    coordinator: Coordinator,
    *,
    started_us: int,
    doing: str | None,
    paused: Sequence[Pausable],
    guard: GuardStatus | None = None,
    models: Sequence[ServedModel] = (),
    labels: Sequence[LabelMetrics] = (),
) -> JobStatus:
    """Return the job's status. If given, `doing` names a running operation and is reported as the state."""
    job = coordinator.job
    shards = shard_statuses(coordinator)
    worker_state = (
        job.members.merged_state()
        if job.lifecycle.stopped.is_set()
        else job.members.cached_merged_state()
    )
    metrics = restore_metrics(worker_state, job.plan.train.metrics)
    reports = live_worker_heartbeats(job)

    state = doing or training_state(coordinator, paused)
    # While the job trains on its history, the state describes that progress instead.
    if state == "training":
        state = str(coordinator.history or state)
    is_learning = doing is None and "training" not in paused and not job.lifecycle.stopped.is_set()

    examples = 0 if worker_state is None else worker_state.examples
    examples_per_s = sum(report.examples_per_s for report in reports)
    loop = coordinator.supervisor.loop_progress
    if loop is not None:
        examples = loop.examples
        examples_per_s = loop.examples_per_s

    return JobStatus(
        job=job.plan.name,
        model=job.layout.specs[0].model,
        version=_trilith_version(),
        pid=os.getpid(),
        host=socket.gethostname(),
        started_us=started_us,
        now_us=job.clock.now_us(),
        state=state,
        paused=tuple(paused),
        generation=job.store.generation,
        epoch=max((shard.epoch for shard in shards), default=0),
        examples=examples,
        examples_per_s=examples_per_s if is_learning else 0.0,
        steps=None if loop is None else loop.steps,
        event_ts_us=max(
            [*(shard.event_ts_us for shard in shards), *(report.event_ts_us for report in reports)],
            default=0,
        ),
        metrics=summarize_metrics(metrics),
        quarantined={} if worker_state is None else dict(worker_state.quarantine.reasons),
        skips=job.ownership.skips,
        shards=shards,
        replicas=[report.status for report in replica_heartbeats(job)],
        store=job.store.status(),
        guard=guard,
        models=models,
        labels=labels,
        operations=coordinator.operations.list_running(),
        active_workers=job.ownership.active.workers,
        idle_workers_reason=job.ownership.active.reason,
        code_hash=job.plan.code_hash,
    )


def unusable_processes(job: CoordinatorContext) -> dict[str, str]:
    """Return the reason for each unusable process: it is down, runs different code, or sends no heartbeats."""
    fleet = job.fleet
    reasons = dict(fleet.down_reasons())

    # The fleet names a process "worker-0", but the code check knows it by its title in messages, "worker 0".
    titles = {
        instance.name: instance.name
        for shard in range(job.shard_count)
        for instance in fleet.instances(shard)
    }
    titles |= {f"worker-{number}": f"worker {number}" for number in range(fleet.workers)}
    titles |= {f"replica-{number}": f"replica {number}" for number in range(fleet.replicas)}
    for name, title in titles.items():
        rejection = job.compatibility.rejection_reason(title)
        if rejection is not None:
            reasons.setdefault(
                name, f"it runs {rejection.found} on {rejection.node}, which is not the job's code"
            )

    if not job.lifecycle.stopped.is_set():  # heartbeats end when the job stops
        for name, why in job.members.silent_processes().items():
            reasons.setdefault(name, why)
    return reasons


def standby_faults(coordinator: Coordinator) -> dict[int, str]:
    """Return the error of each standby that cannot follow its leader, by shard."""
    job = coordinator.job
    seen = coordinator.supervisor.seen
    rejections = coordinator.standbys.errors.copy()
    faults = {}
    for shard in range(job.shard_count):
        for instance in job.fleet.instances(shard):
            status = seen.get(instance.name)
            if status is not None and status.last_error:
                faults[shard] = status.last_error
            elif status is not None and status.role != "leading" and instance.name in rejections:
                faults[shard] = rejections[instance.name]
    return faults


def live_worker_heartbeats(job: CoordinatorContext) -> list[WorkerHeartbeat]:
    live = job.ownership.live_workers()
    return [
        heartbeat for worker, heartbeat in job.members.worker_heartbeats().items() if worker in live
    ]


def replica_heartbeats(job: CoordinatorContext) -> list[ReplicaHeartbeat]:
    """Return each replica's latest heartbeat, with unusable replicas marked as not ready."""
    absent = unusable_processes(job)
    heartbeats = []
    for replica in job.members.replica_heartbeats():
        why = absent.get(f"replica-{replica.replica}")
        if why is None:
            heartbeats.append(replica)
        else:
            status = replace(replica.status, ready=False, last_error=f"down: {why}")
            heartbeats.append(replace(replica, status=status))
    return heartbeats


def shard_statuses(coordinator: Coordinator) -> list[ShardStatus]:
    """Return each shard's latest status, including the model version of its most up-to-date standby."""
    job = coordinator.job
    seen = coordinator.supervisor.seen
    statuses = []
    for shard, leader in sorted(job.leaders.by_shard().items()):
        server = seen.get(leader.instance.name)
        if server is None or server.status is None or server.process != leader.process:
            continue
        servers = [seen.get(instance.name) for instance in job.fleet.instances(shard)]
        standby_epochs = [
            max(other.cursor.epoch, other.waiting_epoch)
            for other in servers
            if other is not None and other.role == "following" and other.cursor is not None
        ]
        statuses.append(replace(server.status, standby_epoch=max(standby_epochs, default=None)))
    return statuses


def training_state(coordinator: Coordinator, paused: Sequence[Pausable]) -> str:
    """Return the job's training state, given what an operator has paused."""
    job = coordinator.job
    if coordinator.failed_worker_heartbeat is not None or coordinator.failure is not None:
        return "failed"
    if job.lifecycle.stopped.is_set():
        return "finished" if coordinator.is_finished else "stopped"
    if "training" in paused:
        return "paused"
    if coordinator.is_finished:
        return "finished"
    if not job.leaders.has_all_leaders:
        # `sources` is empty until this coordinator has elected its first leader.
        return "failing over" if coordinator.leadership.sources else "starting"
    return "training"


@cache
def _trilith_version() -> str:
    try:
        return version("trilith") or "unknown"
    except PackageNotFoundError:  # from a checkout
        return "unknown"
