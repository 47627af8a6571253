"""Export the metrics of all of a job's processes to Prometheus from one endpoint.

Measured values are declared on the records that hold them (base.metrics). This module adds derived values.
"""

from __future__ import annotations

from functools import partial
from itertools import accumulate, chain
from typing import TYPE_CHECKING, get_args

from prometheus_client.core import HistogramMetricFamily, Metric

from trilith.base.metrics import declared_metrics
from trilith.cluster.coordinator.reports import (
    LEVELS,
    JobStatus,
    ServedModel,
    Trainer,
    TrainerState,
)
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.label_series import label_samples, period_samples, slice_samples
from trilith.cluster.status_page.rising_counters import MonotonicCounters
from trilith.ingest.joiner.balance import join_balances
from trilith.ingest.joiner.records import JoinCounts
from trilith.ps.status import ReplicaStatus, ShardStatus, StoreStatus, TableStats
from trilith.serving.heartbeat import ReplicaCounts
from trilith.serving.server.request_counts import LATENCY_BUCKETS_S, RequestCounts
from trilith.worker.counters import TrainingCounters
from trilith.worker.metrics.loop_figures import candidate_source_counts
from trilith.worker.metrics.progress import CATCHING_UP
from trilith.worker.metrics.worker_skew import WorkerSkew
from trilith.worker.reporting.heartbeat import WorkerHeartbeat

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.serving.heartbeat import ReplicaHeartbeat

    _Labels = Mapping[str, object]
    _Sample = tuple[_Labels, float | None]

_LATENCY_BOUNDS = (*(f"{bound:g}" for bound in LATENCY_BUCKETS_S), "+Inf")
_GUARD_STATES = ("learning", "watching", "holding")
_JOB_STATES = (
    *("starting", "training", "paused", "finished", "stopped", "failed"),
    *("failing over", "rolling back", "resharding", CATCHING_UP),
)


class JobMetrics:
    """A Prometheus collector for a job's metrics. `take` returns the job's current state."""

    def __init__(self, take: Callable[[], JobSnapshot]) -> None:
        self._take = take
        self._counters = MonotonicCounters()

    def describe(self) -> tuple[()]:
        """Return no descriptors, which stops prometheus_client from calling collect() at registration."""
        return ()

    def collect(self) -> Iterator[Metric]:
        job = self._take()
        yield from _job_metrics(job)

        # These counters can fall when the job returns to a checkpoint, which Prometheus would take for a reset.
        checkpointed = (
            _closed_loop_metrics(job.status.metrics),
            _training_metrics(job),
            _shard_metrics(job),
            _joiner_metrics(job.joined),
        )
        for family in chain(*checkpointed):
            yield self._counters.make_monotonic(family, job)

        yield from _label_metrics(job.status)
        yield from _serving_metrics(job.replicas)
        yield from _model_metrics(job.status.models)
        yield from _store_and_guard_metrics(job.status)


def _metric_family(kind: str, name: str, text: str, samples: Iterable[_Sample]) -> Metric:
    """Return the Prometheus family trilith_NAME, without the samples whose value is None. `text` is its help."""
    family = Metric(f"trilith_{name}", text, kind)
    sample_name = f"{family.name}_total" if kind == "counter" else family.name
    for labels, value in samples:
        if value is not None:
            family.add_sample(sample_name, {key: str(labels[key]) for key in labels}, value)
    return family


_gauge = partial(_metric_family, "gauge")
_counter = partial(_metric_family, "counter")


def _declared_metrics(
    record_type: type, records: Sequence[tuple[_Labels, object]]
) -> Iterator[Metric]:
    """Return the families that the fields of `record_type` declare, with the samples of these labelled records.

    A field gives one sample per record. If it is declared with `by`, it holds a mapping, and gives one sample per key.
    """
    # Fields with the same kind, series name and description share a family.
    families: dict[tuple[str, str, str], list[_Sample]] = {}
    for name, spec in declared_metrics(record_type).items():
        if spec.series is None:  # the field is not exported
            continue
        samples = families.setdefault((spec.kind, spec.series, spec.description), [])
        for record_labels, record in records:
            labels = {**record_labels, **spec.labels}
            value = getattr(record, name)
            if spec.by is None:
                if value and name.endswith("_us"):
                    value = value / 1e6  # Prometheus uses seconds
                samples.append((labels, value))
            else:
                # The keys become the label `spec.by`. Those in `spec.keys` are exported even if they are absent.
                values = {**dict.fromkeys(spec.keys, 0), **value}
                samples += [({**labels, spec.by: key}, values[key]) for key in values]
    return (_metric_family(*declaration, samples) for declaration, samples in families.items())


def _state_samples(current: str, states: Iterable[str], **labels: object) -> list[_Sample]:
    """Return one sample per state, which is 1 for the current state and 0 for the others."""
    return [({**labels, "state": state}, state == current) for state in states]


def _job_metrics(job: JobSnapshot) -> Iterator[Metric]:
    status = job.status
    problems = find_problems(job)
    info = {"name": status.job, "model": status.model, "version": status.version}
    text = "Always 1. The labels give the job name, the model, the Trilith version and the coordinator's host."
    yield _gauge("job_info", text, [({**info, "host": status.host}, 1)])
    text = "1 for the job's current state, 0 for the other states."
    yield _gauge("job_state", text, _state_samples(status.phase, _JOB_STATES))

    levels = [problem.level for problem in problems]
    text = "Number of current problems on the status page, by level."
    yield _gauge("job_problems", text, [({"level": key}, levels.count(key)) for key in LEVELS])

    # A problem that has a cause is an effect, so its label "cause" is "no".
    kinds = dict.fromkeys(
        (problem.kind, problem.level, "no" if problem.cause else "yes") for problem in problems
    )
    yield _gauge(
        "job_problem",
        "1 for each kind of current problem. The label cause is yes for a root cause and no for an effect.",
        [({"kind": kind, "level": level, "cause": cause}, 1) for kind, level, cause in kinds],
    )

    yield _gauge(
        "job_process_up",
        "1 if a process of the job is up, 0 if it has exited or hangs.",
        [({"process": name}, name not in job.absent) for name in _process_names(job)],
    )


def _process_names(job: JobSnapshot) -> list[str]:
    wanted = job.wanted
    names = [
        f"shard-{shard}.{instance}"
        for shard in range(wanted.shards)
        for instance in range(1 + wanted.standbys)
    ]
    names += [f"worker-{number}" for number in range(wanted.workers)]
    names += [f"replica-{number}" for number in range(wanted.replicas)]
    return [*names, *(name for name in job.absent if name not in names)]


def _closed_loop_metrics(metrics: Mapping[str, float | None]) -> Iterator[Metric]:
    for name in ("requests", "clicks"):
        text = f"The closed loop's {name}, counted when training reads their examples."
        yield _counter(f"loop_{name}", text, [({}, metrics.get(f"loop_{name}"))])

    for name, text in (
        ("value_per_request", "Realized value per request, if the job ranks by value."),
        ("clicks_per_request", "Clicks per request of the closed loop."),
        ("top_item_share", "Share of the most frequent item in the first position."),
        ("effective_items", "Effective number of items in the first position."),
        ("lift", "Relative gain in value or clicks per request over random slates. 0 is no gain."),
        ("lift_low", "Lower end of the 95% interval of the lift."),
        ("lift_high", "Upper end of the 95% interval of the lift."),
    ):
        total = metrics.get(f"loop_{name}")
        recent = metrics.get(f"loop_recent_{name}")
        yield _gauge(f"loop_{name}", text, [({"over": "all"}, total), ({"over": "recent"}, recent)])

    for name, text in (
        ("pending_requests", "Requests that still await a late label."),
        ("catalog_items", "Items in the catalog at the latest impression."),
        ("coverage", "Share of the catalog that has been shown."),
    ):
        yield _gauge(f"loop_{name}", text, [({}, metrics.get(f"loop_{name}"))])
    yield _gauge(
        "loop_new_item_wait_seconds",
        "Time from entering the catalog to the first impression, for the latest new items.",
        [({"quantile": p / 100}, metrics.get(f"loop_new_item_wait_p{p}_s")) for p in (50, 90)],
    )

    sources = candidate_source_counts(metrics)
    source_samples = {
        "impressions": [({"source": source}, impressions) for source, impressions, _ in sources],
        "clicks": [({"source": source}, clicks) for source, _, clicks in sources],
    }
    for name, samples in source_samples.items():
        text = f"The closed loop's {name}, by the candidate source of the item."
        yield _counter(f"loop_source_{name}", text, samples)


def _training_metrics(job: JobSnapshot) -> Iterator[Metric]:
    yield from _declared_metrics(JobStatus, [({}, job.status)])
    yield from _declared_metrics(TrainingCounters, [({}, job.counters)])
    yield from _declared_metrics(
        WorkerHeartbeat, [({"worker": heartbeat.worker}, heartbeat) for heartbeat in job.workers]
    )
    yield _gauge(
        "training_outcomes",
        "The records that training has read in its first pass, by outcome.",
        [({"outcome": outcome}, count) for outcome, count in job.outcomes.items()],
    )
    yield _gauge(
        "training_quality",
        "Progressive validation metrics, over all examples and over the latest closed event-time window.",
        _quality_samples(job.status.metrics),
    )

    skew = WorkerSkew.from_shards(job.status.shards)
    text = "Recent mean of the batches applied between a batch's pull and its push."
    yield _gauge("training_gradient_delay_batches", text, [({}, skew.gradient_delay)])
    text = "Recent mean of the event-time gap between the slowest and the fastest worker."
    yield _gauge("training_event_time_spread_seconds", text, [({}, skew.event_time_spread_s)])
    text = (
        "Batches that got no statistics or histories, because their worker was behind the others."
    )
    yield _counter("training_batches_behind", text, [({}, skew.batches_behind)])


def _quality_samples(metrics: Mapping[str, float | None]) -> list[_Sample]:
    samples: list[_Sample] = []
    for name, value in metrics.items():
        if name.startswith("loop_"):
            continue  # see _closed_loop_metrics()
        period = "window" if "window_" in name else "all"
        samples.append(({"metric": name.removeprefix("window_"), "over": period}, value))
    return samples


def _label_metrics(status: JobStatus) -> Iterator[Metric]:
    text = "Progressive validation of each label, over the period that trilith_label_period_seconds gives."
    yield _gauge("label_quality", text, label_samples(status.labels))
    text = "Begin and end of the period of a label's metrics, as event times in Unix seconds."
    yield _gauge("label_period_seconds", text, period_samples(status.labels))
    text = "Progressive validation of each label by the values of a group_by column, over the recent period."
    yield _gauge("slice_quality", text, slice_samples(status.labels))


def _shard_metrics(job: JobSnapshot) -> Iterator[Metric]:
    shards = [({"shard": status.shard}, status) for status in job.status.shards]
    yield from _declared_metrics(ShardStatus, shards)
    yield _gauge(
        "shard_standby_lag_epochs",
        "Number of model versions by which a shard's standby lags its leader.",
        [
            (labels, max(0, status.epoch - status.standby_epoch))
            for labels, status in shards
            if status.standby_epoch is not None
        ],
    )

    tables = [
        ({"shard": shard, "table": table.name}, table)
        for shard, statuses in job.tables.items()
        for table in statuses
    ]
    yield from _declared_metrics(TableStats, tables)


def _joiner_metrics(joined: JoinCounts | None) -> Iterator[Metric]:
    if joined is not None:
        yield from _declared_metrics(JoinCounts, [({}, joined)])
        text = "Impressions that are waiting for their labels."
        yield _gauge("join_waiting", text, [({}, joined.waiting_count)])

        balances = join_balances(joined)
        accepted = [({"kind": balance.kind}, balance.accepted) for balance in balances]
        yield _gauge("join_accepted", "Records that the joiner has accepted, by kind.", accepted)
        outcomes = [
            ({"kind": balance.kind, "outcome": outcome}, count)
            for balance in balances
            for outcome, count in balance.outcomes.items()
        ]
        text = "The joiner's records by outcome. Those of a kind add up to trilith_join_accepted."
        yield _gauge("join_outcomes", text, outcomes)


def _serving_metrics(heartbeats: Sequence[ReplicaHeartbeat]) -> Iterator[Metric]:
    replicas = [({"replica": heartbeat.replica}, heartbeat) for heartbeat in heartbeats]
    yield from _declared_metrics(
        ReplicaStatus, [(labels, heartbeat.status) for labels, heartbeat in replicas]
    )
    yield from _declared_metrics(
        ReplicaCounts, [(labels, heartbeat.counts) for labels, heartbeat in replicas]
    )
    requests = [(labels, heartbeat.counts.requests) for labels, heartbeat in replicas]
    yield from _declared_metrics(RequestCounts, requests)

    latency = HistogramMetricFamily(
        "trilith_serving_prediction_seconds",
        "Latency of Predict, Recommend and Lookup requests.",
        labels=("replica",),
    )
    for labels, counts in requests:
        buckets = list(zip(_LATENCY_BOUNDS, accumulate(counts.by_latency), strict=False))
        if buckets:
            latency.add_metric([str(labels["replica"])], buckets, counts.total_s)
    yield latency


def _model_metrics(served: Sequence[ServedModel]) -> Iterator[Metric]:
    models = [({"model": model.name}, model) for model in served]
    yield from _declared_metrics(ServedModel, models)
    text = "1 for the live model, 0 for challengers."
    yield _gauge("model_live", text, [(labels, model.label == "live") for labels, model in models])

    trainers = [(labels, model.trainer) for labels, model in models if model.trainer is not None]
    yield from _declared_metrics(Trainer, trainers)
    states = (
        _state_samples(trainer.state, get_args(TrainerState), **labels)
        for labels, trainer in trainers
    )
    text = "1 for the current state of the job that trains a model."
    yield _gauge("model_trainer_state", text, chain.from_iterable(states))


def _store_and_guard_metrics(status: JobStatus) -> Iterator[Metric]:
    if status.store is not None:
        yield from _declared_metrics(StoreStatus, [({}, status.store)])
        text = "1 if the checkpoint store works, 0 while it is failing."
        yield _gauge("store_ok", text, [({}, status.store.state == "ok")])
    if status.guard is not None:
        text = "1 for the guard's current state: learning its baseline, watching, or holding back updates."
        yield _gauge("guard_state", text, _state_samples(status.guard.state, _GUARD_STATES))
