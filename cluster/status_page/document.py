"""The JSON document that a job's status page displays."""

from __future__ import annotations

import json
import math
from dataclasses import asdict
from itertools import chain
from typing import TYPE_CHECKING, Any

from trilith.base.metrics import metric_values, sum_records
from trilith.cluster.status_page.advice import split_advice
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.history import PEAKS, Sample
from trilith.cluster.status_page.label_rows import labels_to_json
from trilith.ps.status import TableStats
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.reports import Problem
    from trilith.cluster.status_page.history import SampleSeries, StatusHistory
    from trilith.cluster.status_page.incidents import IncidentLog
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.serving.heartbeat import ReplicaHeartbeat

# Significant digits to keep, which is enough for display.
_DIGITS = 5
# Large values, such as timestamps, keep all their digits.
_UNROUNDED_FROM = 1e6


def status_json(
    job: JobSnapshot,
    history: StatusHistory,
    incidents: IncidentLog,
    after_s: float,
    *,
    coarse: bool,
) -> bytes:
    """Encode the job's state and its metrics after `after_s` as JSON. `coarse` selects the one-day history."""
    status = job.status
    recent = history.lately
    document: dict[str, Any] = {
        "job": status.job,
        "model": status.model,
        "version": status.version,
        "host": status.host,
        "pid": status.pid,
        "started_us": status.started_us,
        "now_us": status.now_us,
        "state": status.state,
        "operations": [asdict(operation) for operation in status.operations],
        "problems": [_problem_to_json(problem, job) for problem in find_problems(job)],
        "examples": status.examples,
        "steps": status.steps,
        "event_ts_us": status.event_ts_us,
        "epoch": status.epoch,
        "generation": status.generation,
        "metrics": status.metrics,
        "labels": labels_to_json(job),
        "quarantined": status.quarantined,
        **job.counters.counts(),
        **WorkerSkew.from_shards(status.shards)._asdict(),
        "active_workers": status.active_workers,
        "idle_workers_reason": status.idle_workers_reason,
        "wanted": asdict(job.wanted),
        "shards": [
            {
                "shard": shard.shard,
                "epoch": shard.epoch,
                "generation": shard.generation,
                "rows": shard.rows,
                "bytes": shard.allocated_bytes,
                "standby_epoch": shard.standby_epoch,
            }
            for shard in status.shards
        ],
        "replicas": [_replica_to_json(replica) for replica in job.replicas],
        "workers": [
            {
                "worker": worker.worker,
                "node": worker.node,
                "phase": worker.phase,
                "examples_per_s": worker.examples_per_s,
                "stages": worker.stages,
            }
            for worker in job.workers
        ],
        "models": [asdict(model) for model in status.models],
        "absent": job.absent,
        "leaders": job.leaders,
        "is_replaced": job.is_replaced,
        "tables": _tables_to_json(job),
        "store": None if status.store is None else asdict(status.store),
        "guard": None if status.guard is None else asdict(status.guard),
        "joined": _join_counts_to_json(job),
        "balances": [asdict(balance) for balance in job.balances],
        "lately": {"by_code": recent.by_code},
        "incidents": [asdict(incident) for incident in incidents.latest()],
        "latest": history.latest._asdict(),
        "peaks": PEAKS,
        "history": _history_to_json(history.series(after_s, coarse=coarse)),
    }
    return json.dumps(_json_safe(document), separators=(",", ":")).encode()


def _problem_to_json(problem: Problem, job: JobSnapshot) -> dict[str, Any]:
    parts = split_advice(problem.advice, job)
    return {**asdict(problem), "advice_parts": [part._asdict() for part in parts]}


def _replica_to_json(replica: ReplicaHeartbeat) -> dict[str, Any]:
    status = replica.status
    requests = replica.counts.requests
    return {
        "replica": replica.replica,
        "address": status.address,
        "node": replica.node,
        "ready": status.ready,
        "epochs": status.epochs,
        "rows": status.rows,
        "age_s": status.age_s,
        "layers_age_s": status.layers_age_s,
        "staleness_s": status.age_s,
        "staleness_p99_s": status.staleness_p99_s,
        "answered": requests.success_count,
        "failed": requests.calls - requests.success_count,
        "unused_impressions": requests.unused_impressions,
        "dropped_impressions": dict(requests.dropped_impressions),
        "removed_features": dict(requests.removed_features),
        "rejected": dict(requests.rejected),
        "error": status.last_error,
        "serving_pid": status.serving_pid,
        "why_in_threads": status.why_in_threads,
    }


def _join_counts_to_json(job: JobSnapshot) -> dict[str, Any] | None:
    if job.joined is None:
        return None
    return {**asdict(job.joined), "waiting": job.joined.waiting_count}


def _tables_to_json(job: JobSnapshot) -> list[dict[str, Any]]:
    by_name: dict[str, list[TableStats]] = {}
    for table in chain.from_iterable(job.tables.values()):
        by_name.setdefault(table.name, []).append(table)
    return [
        {"table": name, **metric_values(TableStats, sum_records(TableStats, parts))}
        for name, parts in by_name.items()
    ]


def _history_to_json(series: SampleSeries) -> dict[str, Any]:
    columns: Sequence[Sequence[float]] = series.columns.T.tolist()
    return {
        "every_s": series.every_s,
        "at_s": series.at_s,
        **dict(zip(Sample._fields, columns, strict=True)),
    }


def _json_safe(value: Any) -> Any:
    """Prepare a value for JSON: replace non-finite floats with None, and round the others."""
    if isinstance(value, float):
        if not math.isfinite(value):
            return None
        return value if abs(value) >= _UNROUNDED_FROM else float(f"{value:.{_DIGITS}g}")
    if isinstance(value, dict):
        return {str(key): _json_safe(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_json_safe(item) for item in value]
    return value
