"""Export the metrics of all of a job's processes to Prometheus from one endpoint."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, get_args

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)

from trilith.cluster.coordinator.reports import LEVELS, TrainerState
from trilith.cluster.status_page.health import problems_of
from trilith.cluster.status_page.rising_counters import RisingCounters
from trilith.serving.server.request_counts import DROP_REASONS, LATENCY_BUCKETS_S
from trilith.worker.metrics.loop_figures import source_counts
from trilith.worker.metrics.progress import CATCHING_UP
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from prometheus_client import Metric

    from trilith.cluster.coordinator.reports import Problem, ServedModel
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.ps.status import TableStatus

# A sample's label values and its value.
_Sample = tuple[tuple[object, ...], float | None]

_BOUNDS = (*(f"{bound:g}" for bound in LATENCY_BUCKETS_S), "+Inf")
_GUARD_STATES = ("learning", "watching", "holding")
_STATES = (
    *("starting", "training", "paused", "finished", "stopped", "failed"),
    *("failing over", "rolling back", "resharding", CATCHING_UP),
)


class JobMetrics:
    """A Prometheus collector for a job's metrics. `take` returns the job's current state."""

    def __init__(self, take: Callable[[], JobSnapshot]) -> None:
        self._take = take
        self._counters = RisingCounters()

    def describe(self) -> tuple[()]:
        """Return no descriptors, which stops prometheus_client from calling collect() at registration."""
        return ()

    def collect(self) -> Iterator[Metric]:
        job = self._take()
        yield from _job(job)
        saved = (_loop(job.status.metrics), _training(job), _shards(job), _tables(job.tables))
        for family in chain(*saved, _joining(job)):
            yield self._counters.of(family, job)
        yield from _serving(job)
        yield from _models(job.status.models)
        yield from _store(job)
        yield from _guard(job)


def _gauge(name: str, text: str, samples: Iterable[_Sample], labels: Sequence[str] = ()) -> Metric:
    """Return a gauge family without the samples whose value is None."""
    family = GaugeMetricFamily(f"trilith_{name}", text, labels=labels)
    for values, value in samples:
        if value is not None:
            family.add_metric([str(one) for one in values], value)
    return family


def _counter(
    name: str, text: str, samples: Iterable[_Sample], labels: Sequence[str] = ()
) -> Metric:
    family = CounterMetricFamily(f"trilith_{name}", text, labels=labels)
    for values, value in samples:
        if value is not None:
            family.add_metric([str(one) for one in values], value)
    return family


def _one(value: float | None) -> list[_Sample]:
    return [((), value)]


def _job(job: JobSnapshot) -> Iterator[Metric]:
    status = job.status
    yield _gauge(
        "job_info",
        "Always 1. The labels give the job name, the model, the Trilith version and the coordinator's "
        "host.",
        [((status.job, status.model, status.version, status.host), 1)],
        ("name", "model", "version", "host"),
    )
    yield _gauge(
        "job_state",
        "1 for the job's current state, 0 for the other states.",
        [((state,), float(status.phase == state)) for state in _STATES],
        ("state",),
    )
    found = problems_of(job)
    yield _gauge(
        "job_problems",
        "Number of current problems on the status page, by level.",
        [((level,), sum(one.level == level for one in found)) for level in LEVELS],
        ("level",),
    )
    yield _gauge(
        "job_problem",
        "1 for each kind of current problem. The label cause is yes for a root cause and no for an "
        "effect.",
        [((kind, level, cause), 1) for kind, level, cause in _kinds(found)],
        ("kind", "level", "cause"),
    )
    yield _gauge(
        "job_process_up",
        "1 if a process of the job is up, 0 if it has exited or hangs.",
        [((name,), float(name not in job.absent)) for name in _processes(job)],
        ("process",),
    )
    yield _gauge(
        "job_start_timestamp_seconds",
        "Start time of the coordinator, in Unix seconds.",
        _one(status.started_us / 1e6),
    )


def _kinds(found: Sequence[Problem]) -> Iterable[tuple[str, str, str]]:
    return dict.fromkeys((one.kind, one.level, "no" if one.cause else "yes") for one in found)


def _processes(job: JobSnapshot) -> list[str]:
    wanted = job.wanted
    names = [
        f"shard-{s}.{instance}"
        for s in range(wanted.shards)
        for instance in range(1 + wanted.standbys)
    ]
    names += [f"worker-{number}" for number in range(wanted.workers)]
    names += [f"replica-{number}" for number in range(wanted.replicas)]
    return [*names, *(name for name in job.absent if name not in names)]


def _loop(metrics: Mapping[str, float | None]) -> Iterator[Metric]:
    for name in ("requests", "clicks"):
        text = f"The closed loop's {name}, counted when training reads their examples."
        yield _counter(f"loop_{name}", text, _one(metrics.get(f"loop_{name}")))
    for name, text in (
        ("clicks_per_request", "Clicks per request of the closed loop."),
        ("top_item_share", "Share of the most frequent item in the first position."),
        ("effective_items", "Effective number of items in the first position."),
        ("lift", "Relative gain in clicks per request over random slates. 0 is no gain."),
        ("lift_low", "Lower end of the 95% interval of the lift."),
        ("lift_high", "Upper end of the 95% interval of the lift."),
    ):
        total, recent = metrics.get(f"loop_{name}"), metrics.get(f"loop_recent_{name}")
        yield _gauge(f"loop_{name}", text, [(("all",), total), (("recent",), recent)], ("over",))
    for name, text in (
        ("catalog_items", "Items in the catalog at the latest impression."),
        ("coverage", "Share of the catalog that has been shown."),
    ):
        yield _gauge(f"loop_{name}", text, _one(metrics.get(f"loop_{name}")))
    yield _gauge(
        "loop_new_item_wait_seconds",
        "Time from entering the catalog to the first impression, for the latest new items.",
        [((p / 100,), metrics.get(f"loop_new_item_wait_p{p}_s")) for p in (50, 90)],
        ("quantile",),
    )
    for at, name in enumerate(("impressions", "clicks")):
        samples = [((source,), counts[at]) for source, *counts in source_counts(metrics)]
        text = f"The closed loop's {name}, by the candidate source of the item."
        yield _counter(f"loop_source_{name}", text, samples, ("source",))


def _training(job: JobSnapshot) -> Iterator[Metric]:
    status = job.status
    yield _counter("training_examples", "Examples trained on.", _one(status.examples))
    yield _gauge(
        "training_event_timestamp_seconds",
        "Event time of the newest example read, in Unix seconds.",
        _one(status.event_ts_us / 1e6),
    )
    yield _gauge(
        "training_quality",
        "Progressive validation metrics, over all examples and over the latest closed event-time window.",
        [
            ((name.removeprefix("window_"), "window" if "window_" in name else "all"), value)
            for name, value in status.metrics.items()
            if not name.startswith("loop_")
        ],
        ("metric", "over"),
    )
    yield _counter(
        "training_quarantined",
        "Invalid records that were not trained on, by reason.",
        [((reason,), count) for reason, count in status.quarantined.items()],
        ("reason",),
    )
    yield _counter(
        "training_late", "Examples that arrived later than source.lateness allows.", _one(job.late)
    )
    yield _counter(
        "training_repeated",
        "Records skipped as duplicates of earlier events (source.unique).",
        _one(job.repeated),
    )
    yield _counter(
        "training_catalog_updates",
        "Records without a label that only changed the attributes of an ID.",
        _one(job.catalog_updates),
    )
    yield _counter(
        "training_batches_dropped",
        "Batches dropped because their gradient was not finite.",
        _one(job.batches_dropped),
    )
    yield _gauge("workers_active", "Workers that own partitions.", _one(status.active_workers))
    skew = WorkerSkew.of(status.shards)
    yield _gauge(
        "training_gradient_delay_batches",
        "Recent mean of the batches applied between a batch's pull and its push.",
        _one(skew.gradient_delay),
    )
    yield _gauge(
        "training_event_time_spread_seconds",
        "Recent mean of the event-time gap between the slowest and the fastest worker.",
        _one(skew.event_time_spread_s),
    )
    yield _counter(
        "training_batches_behind",
        "Batches that got no statistics or histories, because their worker was behind the others.",
        _one(skew.batches_behind),
    )
    yield _gauge(
        "worker_stalled_seconds",
        "How long a worker has been stalled although records are waiting. 0 if the stream is idle.",
        [((one.worker,), one.stalled_s) for one in job.workers],
        ("worker",),
    )
    yield _counter(
        "worker_stage_seconds",
        "Time that each worker has spent in each stage.",
        [
            ((worker.worker, stage), seconds)
            for worker in job.workers
            for stage, seconds in worker.stages.items()
        ],
        ("worker", "stage"),
    )


def _shards(job: JobSnapshot) -> Iterator[Metric]:
    shards, by = job.status.shards, ("shard",)
    yield _gauge(
        "shard_epoch",
        "The newest model version (epoch) that a shard has completed.",
        [((one.shard,), one.epoch) for one in shards],
        by,
    )
    yield _gauge(
        "shard_standby_lag_epochs",
        "Number of model versions by which a shard's standby lags its leader.",
        [
            ((one.shard,), max(0, one.epoch - one.standby_epoch))
            for one in shards
            if one.standby_epoch is not None
        ],
        by,
    )
    yield _gauge(
        "shard_rows", "Embedding rows in a shard.", [((one.shard,), one.rows) for one in shards], by
    )
    for name, field, text in (
        ("bytes", "allocated_bytes", "Memory allocated for a shard's tables."),
        ("limit_bytes", "memory_limit_bytes", "The memory limit for a shard's rows."),
        ("fill_ratio", "memory_fill", "The share of its memory limit that a shard uses."),
        ("full_in_seconds", "memory_full_in_s", "Time until a growing shard reaches its limit."),
    ):
        samples = [((one.shard,), getattr(one, field)) for one in shards]
        yield _gauge(f"shard_memory_{name}", text, samples, by)
    yield _counter(
        "shard_pushes",
        "Gradient pushes that a shard received: applied, or ignored as repeats.",
        [
            ((one.shard, outcome), count)
            for one in shards
            for outcome, count in (
                ("applied", one.pushes_applied),
                ("repeated", one.pushes_repeated),
            )
        ],
        ("shard", "outcome"),
    )


def _tables(tables: Mapping[int, Sequence[TableStatus]]) -> Iterator[Metric]:
    found = [(shard, table) for shard, some in tables.items() for table in some]
    by = ("shard", "table")

    def of(name: str) -> list[_Sample]:
        return [((shard, table.name), getattr(table, name)) for shard, table in found]

    yield _gauge("table_rows", "Embedding rows in a table.", of("rows"), by)
    for name, text in (
        ("rows_admitted", "Rows created for new IDs."),
        ("rows_expired", "Rows removed because their ID was not seen within its TTL."),
        ("rows_evicted", "Rows evicted because the table was full."),
        ("occurrences_refused", "Occurrences of IDs rejected by admission or the memory limit."),
    ):
        yield _counter(f"table_{name}", text, of(name), by)


def _serving(job: JobSnapshot) -> Iterator[Metric]:
    replicas, by = job.replicas, ("replica",)

    def of(name: str) -> list[_Sample]:
        return [((one.replica,), getattr(one.status, name)) for one in replicas]

    yield _gauge("serving_ready", "1 if a replica has loaded a complete model.", of("ready"), by)
    yield _gauge("serving_rows", "Embedding rows in a replica.", of("rows"), by)
    yield _gauge(
        "serving_age_seconds",
        "Age of a replica's weights for the job's own model.",
        of("age_s"),
        by,
    )
    yield _gauge(
        "serving_event_timestamp_seconds",
        "Event time of the newest event that a replica's weights were trained on, in Unix seconds.",
        [
            ((one.replica,), None if event is None else event / 1e6)
            for one in replicas
            for event in (one.status.newest_event_ts_us,)
        ],
        by,
    )
    yield _gauge(
        "serving_staleness_seconds",
        "Time from reading an example to serving its update, for each shard's newest update.",
        [
            ((one.replica, shard), seconds)
            for one in replicas
            for shard, seconds in one.counts.staleness_by_shard_s.items()
        ],
        ("replica", "shard"),
    )
    yield _counter(
        "serving_blocks_applied",
        "Incremental model updates that a replica has applied.",
        [((one.replica,), one.counts.blocks_applied) for one in replicas],
        by,
    )
    yield _counter(
        "serving_predictions",
        "Predict requests, by gRPC status.",
        [
            ((one.replica, code), count)
            for one in replicas
            for code, count in one.counts.requests.by_code.items()
        ],
        ("replica", "code"),
    )
    yield _counter(
        "serving_unused_impressions",
        "Impressions that a replica discarded because the client did not use the response.",
        [((one.replica,), one.counts.requests.unused_impressions) for one in replicas],
        by,
    )
    yield _counter(
        "serving_written_impressions",
        "Impressions that a replica wrote to the impression stream.",
        [((replica.replica,), replica.counts.requests.written_impressions) for replica in replicas],
        by,
    )
    yield _counter(
        "serving_dropped_impressions",
        "Impressions that a replica could not write, by reason.",
        [
            ((replica.replica, reason), replica.counts.requests.dropped_impressions.get(reason, 0))
            for replica in replicas
            for reason in DROP_REASONS  # rate() misses the first value of a new series
        ],
        ("replica", "reason"),
    )
    latency = HistogramMetricFamily(
        "trilith_serving_prediction_seconds", "Latency of Predict requests.", labels=by
    )
    for one in replicas:
        total, buckets = 0, []
        for bound, count in zip(_BOUNDS, one.counts.requests.by_latency, strict=False):
            total += count
            buckets.append((bound, float(total)))
        if buckets:
            latency.add_metric([str(one.replica)], buckets, one.counts.requests.total_s)
    yield latency


def _models(models: Sequence[ServedModel]) -> Iterator[Metric]:
    by = ("model",)

    def of(name: str) -> list[_Sample]:
        return [((one.name,), getattr(one, name)) for one in models]

    yield _gauge(
        "model_live",
        "1 for the live model, 0 for challengers.",
        [((one.name,), float(one.label == "live")) for one in models],
        by,
    )
    yield _gauge(
        "model_share", "A model's share of the requests that name no model.", of("share"), by
    )
    yield _gauge("model_ready", "Number of replicas that can serve a model.", of("ready"), by)
    yield _gauge(
        "model_age_seconds",
        "Age of a model's weights. It grows while the model's stream is idle.",
        of("age_s"),
        by,
    )
    trainers = [(one.name, one.trainer) for one in models if one.trainer is not None]
    yield _gauge(
        "model_trainer_silent_seconds",
        "Time since the job that trains a model last renewed its lease.",
        [((name,), trainer.silent_s) for name, trainer in trainers],
        by,
    )
    yield _gauge(
        "model_trainer_state",
        "1 for the current state of the job that trains a model.",
        [
            ((name, state), float(trainer.state == state))
            for name, trainer in trainers
            for state in get_args(TrainerState)
        ],
        ("model", "state"),
    )


def _store(job: JobSnapshot) -> Iterator[Metric]:
    store = job.status.store
    if store is None:
        return
    yield _gauge(
        "store_ok",
        "1 if the checkpoint store works, 0 while it is failing.",
        _one(store.state == "ok"),
    )
    yield _gauge(
        "store_checkpoint_timestamp_seconds",
        "Creation time of the newest checkpoint, in Unix seconds.",
        _one(None if store.committed_us is None else store.committed_us / 1e6),
    )
    yield _gauge(
        "store_checkpoint_epoch",
        "The model version (epoch) of the newest checkpoint.",
        _one(store.committed_epoch),
    )
    yield _gauge("store_checkpoints", "Checkpoints in the store.", _one(store.checkpoints))
    yield _gauge("store_bytes", "Size of the checkpoint store.", _one(store.stored_bytes))


def _guard(job: JobSnapshot) -> Iterator[Metric]:
    guard = job.status.guard
    if guard is not None:
        yield _gauge(
            "guard_state",
            "1 for the guard's current state: learning its baseline, watching, or holding back updates.",
            [((state,), float(guard.state == state)) for state in _GUARD_STATES],
            ("state",),
        )


def _joining(job: JobSnapshot) -> Iterator[Metric]:
    joined = job.joined
    if joined is None:
        return
    yield _counter(
        "join_impressions", "Impressions that the joiner has read.", _one(joined.impressions)
    )
    yield _gauge(
        "join_waiting", "Impressions that are waiting for their labels.", _one(joined.waiting)
    )
    yield _counter("join_examples", "Examples that the joiner has written.", _one(joined.examples))
    yield _counter(
        "join_corrections",
        "Examples that the joiner wrote again because a label arrived late.",
        _one(joined.corrections),
    )
    yield _counter(
        "join_unused",
        "Impressions and actions that the joiner dropped, by reason.",
        [
            (("duplicate",), joined.duplicates),
            (("too late",), joined.too_late),
            (("unusable impression",), joined.unusable_impressions),
            (("response not used",), joined.discarded),
            (("action too late",), joined.actions_late),
            (("action without impression",), joined.actions_alone),
            (("unusable action",), joined.unusable_actions),
            (("report missing",), joined.reports_missing),
            (("report unmatched",), joined.reports_unmatched),
        ],
        ("reason",),
    )
    yield _counter("join_actions", "Actions that the joiner has read.", _one(joined.actions))
