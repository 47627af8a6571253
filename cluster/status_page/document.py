"""The JSON document that a job's status page displays."""

from __future__ import annotations

import json
import math
from dataclasses import asdict
from itertools import chain
from typing import TYPE_CHECKING, Any

from trilith.base.metrics import summed, values_of
from trilith.cluster.status_page.health import problems_of
from trilith.cluster.status_page.history import Sample
from trilith.ps.status import TableStats
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.status_page.history import SampleSeries, StatusHistory
    from trilith.cluster.status_page.incidents import Incidents
    from trilith.cluster.status_page.snapshot import JobSnapshot

# Significant digits to keep, which is enough for display.
_DIGITS = 5


def document(
    job: JobSnapshot, history: StatusHistory, incidents: Incidents, after_s: float, *, coarse: bool
) -> bytes:
    """Encode the job's state and its metrics after `after_s` as JSON. `coarse` selects the one-day history."""
    status, lately = job.status, history.lately
    found: dict[str, Any] = {
        "job": status.job,
        "model": status.model,
        "version": status.version,
        "host": status.host,
        "pid": status.pid,
        "started_us": status.started_us,
        "now_us": status.now_us,
        "state": status.state,
        "operations": [asdict(one) for one in status.operations],
        "problems": [asdict(one) for one in problems_of(job)],
        "examples": status.examples,
        "event_ts_us": status.event_ts_us,
        "epoch": status.epoch,
        "generation": status.generation,
        "metrics": status.metrics,
        "quarantined": status.quarantined,
        **job.counters.counts(),
        **WorkerSkew.of(status.shards)._asdict(),
        "active_workers": status.active_workers,
        "idle_workers_reason": status.idle_workers_reason,
        "wanted": asdict(job.wanted),
        "shards": [
            {
                "shard": one.shard,
                "epoch": one.epoch,
                "generation": one.generation,
                "rows": one.rows,
                "bytes": one.allocated_bytes,
                "standby_epoch": one.standby_epoch,
            }
            for one in status.shards
        ],
        "replicas": [
            {
                "replica": one.replica,
                "address": one.status.address,
                "node": one.node,
                "ready": one.status.ready,
                "epochs": one.status.epochs,
                "rows": one.status.rows,
                "age_s": one.status.age_s,
                "staleness_s": max(one.counts.staleness_by_shard_s.values(), default=None),
                "staleness_p99_s": one.status.staleness_p99_s,
                "answered": one.counts.requests.responded,
                "failed": one.counts.requests.calls - one.counts.requests.responded,
                "unused_impressions": one.counts.requests.unused_impressions,
                "dropped_impressions": dict(one.counts.requests.dropped_impressions),
                "error": one.status.last_error,
                "serving_pid": one.status.serving_pid,
                "why_in_threads": one.status.why_in_threads,
            }
            for one in job.replicas
        ],
        "workers": [
            {
                "worker": one.worker,
                "node": one.node,
                "phase": one.phase,
                "examples_per_s": one.examples_per_s,
                "stages": one.stages,
            }
            for one in job.workers
        ],
        "models": [asdict(one) for one in status.models],
        "absent": job.absent,
        "leaders": job.leaders,
        "is_replaced": job.is_replaced,
        "tables": _tables(job),
        "store": None if status.store is None else asdict(status.store),
        "guard": None if status.guard is None else asdict(status.guard),
        "joined": None
        if job.joined is None
        else {**asdict(job.joined), "waiting": job.joined.waiting},
        "lately": {"by_code": lately.by_code},
        "incidents": [asdict(one) for one in incidents.latest()],
        "latest": history.latest._asdict(),
        "history": _history(history.series(after_s, coarse=coarse)),
    }
    return json.dumps(_finite(found), separators=(",", ":")).encode()


def _tables(job: JobSnapshot) -> list[dict[str, Any]]:
    by_name: dict[str, list[TableStats]] = {}
    for table in chain.from_iterable(job.tables.values()):
        by_name.setdefault(table.name, []).append(table)
    return [
        {"table": name, **values_of(TableStats, summed(TableStats, parts))}
        for name, parts in by_name.items()
    ]


def _history(series: SampleSeries) -> dict[str, Any]:
    columns: Sequence[Sequence[float]] = series.columns.T.tolist()
    return {
        "every_s": series.every_s,
        "at_s": series.at_s,
        **dict(zip(Sample._fields, columns, strict=True)),
    }


def _finite(value: Any) -> Any:
    """Prepare a value for JSON: replace non-finite floats with None, and round the others."""
    if isinstance(value, float):
        if not math.isfinite(value):
            return None
        return value if abs(value) >= 1e6 else float(f"{value:.{_DIGITS}g}")
    if isinstance(value, dict):
        return {str(key): _finite(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(one) for one in value]
    return value
