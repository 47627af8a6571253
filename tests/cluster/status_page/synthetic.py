"""Made-up jobs for the tests of the status page: half an hour of one that is well, and one in trouble."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from numpy.random import default_rng

from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.reports import GuardStatus, JobStatus
from trilith.cluster.status_page.history import EVERY_S, StatusHistory
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.cluster.status_page.snapshot import DesiredProcesses, JobSnapshot
from trilith.ingest.joiner.records import JoinCounts
from trilith.ps.status import ReplicaStatus, ShardStatus, StoreStatus, TableStatus
from trilith.serving.heartbeat import ReplicaCounts, ReplicaHeartbeat
from trilith.serving.server.request_counts import LATENCY_BUCKETS_S, RequestCounts
from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics
from trilith.worker.reporting.heartbeat import WorkerHeartbeat

if TYPE_CHECKING:
    from numpy.random import Generator

BEGAN_US = 1_798_106_400_000_000
SAMPLES = 900
WINDOW_US = 300_000_000
# The staleness of one sample in the middle of the history.
SPIKE_S = 2.0
SHARDS, REPLICAS, WORKERS = 2, 3, 2


def job_at(second: float, dice: Generator) -> JobSnapshot:
    """A job on a cluster, so many seconds after its start."""
    per_s = 41_000 + 4_000 * math.sin(second / 160) + dice.normal(0, 900)
    examples = int(41_000 * second)
    epoch = int(second * 4)
    auc = 0.781 - 0.05 * math.exp(-second / 240) + dice.normal(0, 0.0012)
    metrics = {
        "auc": 0.7764,
        "log_loss": 0.3871,
        "normalized_entropy": 0.8123,
        "calibration": 1.002,
        "window_auc": auc,
        "window_log_loss": 0.385 + dice.normal(0, 0.001),
        "window_calibration": 1 + 0.2 * math.exp(-second / 90) + dice.normal(0, 0.012),
    }
    now_us = BEGAN_US + int(second * 1e6)
    status = JobStatus(
        job="recipes",
        model="recipes@30068e73",
        version="0.1.0",
        pid=11_049,
        host="ml-1",
        started_us=BEGAN_US,
        now_us=now_us,
        state="training",
        paused=(),
        generation=1,
        epoch=epoch,
        examples=examples,
        examples_per_s=per_s,
        event_ts_us=now_us - 800_000,
        metrics=metrics,
        labels=[_label(now_us, metrics)],
        quarantined={"label is neither 0 nor 1": 112, "cannot be read": 9},
        skips={},
        shards=[_shard(shard, epoch, examples) for shard in range(SHARDS)],
        replicas=[],
        store=StoreStatus(
            "s3://models/recipes", "ok", epoch - 2, now_us - 700_000, 412, 3 << 30, False, None
        ),
        guard=GuardStatus("watching"),
    )
    return JobSnapshot(
        status=status,
        wanted=DesiredProcesses(SHARDS, 1, WORKERS, REPLICAS),
        tables={shard: [_table(examples)] for shard in range(SHARDS)},
        workers=[_worker(number, per_s, second) for number in range(WORKERS)],
        replicas=[_replica(number, epoch, second, dice) for number in range(REPLICAS)],
        leaders={shard: f"shard-{shard}.0" for shard in range(SHARDS)},
        joined=JoinCounts(impressions=examples + 31_000, examples=examples, actions=examples // 9),
    )


def with_staleness(job: JobSnapshot, age_s: float) -> JobSnapshot:
    replicas = [
        replace(replica, status=replace(replica.status, age_s=age_s)) for replica in job.replicas
    ]
    return replace(job, replicas=replicas)


@cache
def healthy_job() -> tuple[JobSnapshot, StatusHistory, IncidentLog]:
    """A job that is well. All tests share it."""
    return _build_healthy_job()


def _build_healthy_job() -> tuple[JobSnapshot, StatusHistory, IncidentLog]:
    dice, history, clock = default_rng(7), StatusHistory(), ManualClock(BEGAN_US)
    job = job_at(0.0, dice)
    for number in range(1, SAMPLES + 1):
        job = job_at(number * EVERY_S, dice)
        history.record(with_staleness(job, SPIKE_S) if number == SAMPLES // 2 else job)
    incidents = IncidentLog(clock)
    for seconds, text in (
        (0, "resumed at epoch 8,112, 1,914,880 examples, from s3://models/recipes"),
        (701, "replica-1 has ended: its machine is gone; it is started again"),
        (712, "replica-1 is up again"),
        (1_493, "operator: snapshot before-launch: epoch 5,972, 812,411 rows (0.04 s)"),
    ):
        clock.time_us = BEGAN_US + int(seconds * 1e6)
        incidents.record(text)
    return job, history, incidents


def unhealthy_job() -> tuple[JobSnapshot, StatusHistory, IncidentLog]:
    """The same job once its data have gone bad, and a disk is full."""
    job, history, incidents = _build_healthy_job()
    dice = default_rng(8)
    for number in range(1, 49):
        job = with_staleness(job_at((SAMPLES + number) * EVERY_S, dice), number * EVERY_S)
        history.record(job)
    reasons = ("category is missing in 41 % of records, as a rule in 2 %",)
    since_us = job.status.now_us - 95_000_000
    store = job.status.store
    assert store is not None
    status = replace(
        job.status,
        guard=GuardStatus("holding", reasons, since_us, 6_810),
        store=replace(store, state="failing", last_error="No space left on device"),
        shards=[replace(job.status.shards[0], standby_epoch=None), job.status.shards[1]],
    )
    silent = replace(job.replicas[2], status=replace(job.replicas[2].status, ready=False))
    job = replace(job, status=status, replicas=[*job.replicas[:2], silent])
    incidents.record(f"guard: publishing is held: {reasons[0]}")
    return job, history, incidents


def _label(now_us: int, metrics: dict[str, float]) -> LabelMetrics:
    end_us = (now_us // WINDOW_US + 1) * WINDOW_US
    recent = PeriodMetrics(
        begin_us=end_us - 2 * WINDOW_US,
        end_us=end_us,
        examples=90_000,
        positives=9_000,
        auc=metrics["window_auc"],
        calibration=metrics["window_calibration"],
    )
    total = PeriodMetrics(examples=900_000, auc=metrics["auc"], calibration=metrics["calibration"])
    return LabelMetrics("cooked", recent, total=total)


def _shard(shard: int, epoch: int, examples: int) -> ShardStatus:
    rows = 400_000 + shard * 1_200
    return ShardStatus(
        shard,
        1,
        epoch,
        0,
        {"a": examples},
        rows,
        58 << 20,
        examples // 512,
        3,
        epoch,
        memory_limit_bytes=1 << 30,
    )


def _table(examples: int) -> TableStatus:
    return TableStatus(
        name="default",
        width=9,
        state_width=9,
        optimizer="adagrad",
        initializer="normal 0.01",
        row_bytes=88,
        rows=401_000,
        rows_by_shard=(401_000,),
        capacity_rows=None,
        rows_admitted=401_000 + examples // 900,
        rows_expired=examples // 900,
        rows_evicted=0,
        occurrences_refused=examples // 40,
        allocated_bytes=58 << 20,
        slots={},
    )


def _worker(number: int, per_s: float, second: float) -> WorkerHeartbeat:
    stages = {"read": 0.18, "pull": 0.12, "compute": 0.52, "push": 0.11, "wait": 0.07}
    return WorkerHeartbeat(
        worker=number,
        process=f"worker-{number}",
        node=f"ml-{number + 1}",
        fingerprint="",
        phase="learning",
        examples_per_s=per_s / WORKERS,
        stages={stage: share * second for stage, share in stages.items()},
    )


def _replica(number: int, epoch: int, second: float, dice: Generator) -> ReplicaHeartbeat:
    calls = int(second * 310)
    middle_s = 1.6e-3
    latency = [0] * (len(LATENCY_BUCKETS_S) + 1)
    for place, bound in enumerate(LATENCY_BUCKETS_S):
        below = LATENCY_BUCKETS_S[place - 1] if place else 1e-9
        latency[place] = int(
            calls * (_latency_cdf(bound / middle_s) - _latency_cdf(below / middle_s))
        )
    # Now and then some take longer.
    latency[12] += int(6 * (second + 90 * math.sin(second / 90)))
    return ReplicaHeartbeat(
        replica=number,
        process=f"replica-{number}",
        node=f"ml-{number + 1}",
        fingerprint="",
        shards=SHARDS,
        status=ReplicaStatus(
            address=f"10.0.0.1{number}:8500",
            ready=True,
            epochs=[epoch, epoch],
            generations=[1, 1],
            rows=801_200,
            staleness_p50_s=0.24,
            staleness_p99_s=0.31,
            last_error=None,
            age_s=0.1,
            newest_event_ts_us=BEGAN_US,
        ),
        counts=ReplicaCounts(
            RequestCounts({"OK": calls}, tuple(latency), calls * middle_s),
            epoch,
            {shard: 0.26 + abs(dice.normal(0, 0.02)) for shard in range(SHARDS)},
        ),
    )


@cache
def _latency_cdf(times: float) -> float:
    """Of requests that take at most so many times the median."""
    return 0.5 * (1 + math.erf(math.log(times) / 0.62 / math.sqrt(2)))
