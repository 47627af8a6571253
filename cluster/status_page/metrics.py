"""The figures of a job for Prometheus: every part of it, from one address."""

from __future__ import annotations

from typing import TYPE_CHECKING, get_args

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)

from trilith.cluster.coordinator.reports import CATCHING_UP, LEVELS, TrainerState
from trilith.cluster.status_page.health import problems_of
from trilith.cluster.worker_skew import WorkerSkew
from trilith.serving.server.request_counts import LATENCY_BUCKETS_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from prometheus_client import Metric

    from trilith.cluster.coordinator.reports import Problem, ServedModel
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.ps.status import TableStatus

# Labels and the value that has them.
_Sample = tuple[tuple[object, ...], float | None]

_BOUNDS = (*(f"{bound:g}" for bound in LATENCY_BUCKETS_S), "+Inf")
_GUARD_STATES = ("learning", "watching", "holding")
_STATES = (
    *("starting", "training", "paused", "finished", "stopped", "failed"),
    *("failing over", "rolling back", "resharding", CATCHING_UP),
)


class JobMetrics:
    """A collector of prometheus_client. take: the job as it is now."""

    def __init__(self, take: Callable[[], JobSnapshot]) -> None:
        self._take = take

    def describe(self) -> tuple[()]:
        """Nothing is asked of the job at registration."""
        return ()

    def collect(self) -> Iterator[Metric]:
        job = self._take()
        yield from _job(job)
        yield from _training(job)
        yield from _shards(job)
        yield from _tables(job.tables)
        yield from _serving(job)
        yield from _models(job.status.models)
        yield from _store(job)
        yield from _guard(job)
        yield from _joining(job)


def _gauge(name: str, text: str, samples: Iterable[_Sample], labels: Sequence[str] = ()) -> Metric:
    """Without what is not known."""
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
        "1, with what runs: the job's name, its model, the version of Trilith and the coordinator's host.",
        [((status.job, status.model, status.version, status.host), 1)],
        ("name", "model", "version", "host"),
    )
    yield _gauge(
        "job_state",
        "1 for what the job is at now.",
        [((state,), float(status.phase == state)) for state in _STATES],
        ("state",),
    )
    found = problems_of(job)
    yield _gauge(
        "job_problems",
        "What is wrong now, as the status page tells it, by level.",
        [((level,), sum(one.level == level for one in found)) for level in LEVELS],
        ("level",),
    )
    yield _gauge(
        "job_problem",
        "1 for each kind of thing that is wrong now; cause: no, where it follows from another one.",
        [((kind, level, cause), 1) for kind, level, cause in _kinds(found)],
        ("kind", "level", "cause"),
    )
    yield _gauge(
        "job_process_up",
        "0 for a process of the job that has ended or hangs.",
        [((name,), float(name not in job.absent)) for name in _processes(job)],
        ("process",),
    )
    yield _gauge(
        "job_start_timestamp_seconds",
        "When the coordinator started, since the Unix epoch.",
        _one(status.started_us / 1e6),
    )


def _kinds(found: Sequence[Problem]) -> Iterable[tuple[str, str, str]]:
    return dict.fromkeys((one.kind, one.level, "no" if one.cause else "yes") for one in found)


def _processes(job: JobSnapshot) -> list[str]:
    """Those that should be up."""
    wanted = job.wanted
    names = [
        f"shard-{s}.{seat}" for s in range(wanted.shards) for seat in range(1 + wanted.standbys)
    ]
    names += [f"worker-{number}" for number in range(wanted.workers)]
    names += [f"replica-{number}" for number in range(wanted.replicas)]
    return [*names, *(name for name in job.absent if name not in names)]


def _training(job: JobSnapshot) -> Iterator[Metric]:
    status = job.status
    yield _counter("training_examples", "Examples learned from.", _one(status.examples))
    yield _gauge(
        "training_event_timestamp_seconds",
        "Event time of the newest example read, since the Unix epoch.",
        _one(status.event_ts_us / 1e6),
    )
    yield _gauge(
        "training_quality",
        "Progressive validation: over all examples, and over the latest closed window of event time.",
        [
            ((name.removeprefix("window_"), "window" if "window_" in name else "all"), value)
            for name, value in status.metrics.items()
        ],
        ("metric", "over"),
    )
    yield _counter(
        "training_quarantined",
        "Records that could not be learned from, by reason.",
        [((reason,), count) for reason, count in status.quarantined.items()],
        ("reason",),
    )
    yield _counter(
        "training_late", "Examples that came later than source.lateness allows.", _one(job.late)
    )
    yield _counter(
        "training_repeated",
        "Records left out, as their events had been learned from (source.unique).",
        _one(job.repeated),
    )
    yield _counter(
        "training_batches_dropped",
        "Batches whose gradient was not finite.",
        _one(job.batches_dropped),
    )
    skew = WorkerSkew.of(status.shards)
    yield _gauge(
        "training_gradient_delay_batches",
        "Recent mean of the batches applied between a batch's pull and its push.",
        _one(skew.gradient_delay),
    )
    yield _gauge(
        "training_event_time_spread_seconds",
        "Recent mean of the event time between the slowest worker and the foremost one.",
        _one(skew.event_time_spread_s),
    )
    yield _counter(
        "training_batches_behind",
        "Batches that got no statistics or histories, because their worker was behind the others.",
        _one(skew.batches_behind),
    )
    yield _gauge(
        "worker_stalled_seconds",
        "For how long a worker has learned nothing though there is something to learn. A quiet stream counts as 0.",
        [((one.worker,), one.stalled_s) for one in job.workers],
        ("worker",),
    )
    yield _counter(
        "worker_stage_seconds",
        "Time that workers have spent, by what on.",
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
        "The newest epoch, and so block, that a shard has sealed.",
        [((one.shard,), one.epoch) for one in shards],
        by,
    )
    yield _gauge(
        "shard_standby_lag_epochs",
        "By how many epochs a shard's standby is behind.",
        [
            ((one.shard,), max(0, one.epoch - one.standby_epoch))
            for one in shards
            if one.standby_epoch is not None
        ],
        by,
    )
    yield _gauge("shard_rows", "Rows of a shard.", [((one.shard,), one.rows) for one in shards], by)
    yield _gauge(
        "shard_memory_bytes",
        "Memory of a shard's tables.",
        [((one.shard,), one.allocated_bytes) for one in shards],
        by,
    )
    yield _counter(
        "shard_pushes",
        "Gradients that a shard was sent: applied, and repeated, which it ignores.",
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

    yield _gauge("table_rows", "Rows of a table.", of("rows"), by)
    for name, text in (
        ("rows_admitted", "Rows that were made for new ids."),
        ("rows_expired", "Rows that went, since their id was not seen for its ttl."),
        ("rows_evicted", "Rows that went, since the table was full."),
        ("occurrences_refused", "Sights of ids that admission did not let in."),
    ):
        yield _counter(f"table_{name}", text, of(name), by)


def _serving(job: JobSnapshot) -> Iterator[Metric]:
    replicas, by = job.replicas, ("replica",)

    def of(name: str) -> list[_Sample]:
        return [((one.replica,), getattr(one.status, name)) for one in replicas]

    yield _gauge("serving_ready", "1 once a replica has a whole model.", of("ready"), by)
    yield _gauge("serving_rows", "Rows of a replica.", of("rows"), by)
    yield _gauge(
        "serving_age_seconds",
        "Age of the weights that a replica has of the job's own model.",
        of("age_s"),
        by,
    )
    yield _gauge(
        "serving_event_timestamp_seconds",
        "Event time of the newest event that a replica's weights know of, since the Unix epoch.",
        [
            ((one.replica,), None if event is None else event / 1e6)
            for one in replicas
            for event in (one.status.newest_event_ts_us,)
        ],
        by,
    )
    yield _gauge(
        "serving_staleness_seconds",
        "From reading an example to serving what it taught, of the newest block of each shard.",
        [
            ((one.replica, shard), seconds)
            for one in replicas
            for shard, seconds in one.counts.staleness_by_shard_s.items()
        ],
        ("replica", "shard"),
    )
    yield _counter(
        "serving_blocks_applied",
        "Blocks that a replica has taken in.",
        [((one.replica,), one.counts.blocks_applied) for one in replicas],
        by,
    )
    yield _counter(
        "serving_predictions",
        "Calls to Predict, by gRPC status.",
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
    latency = HistogramMetricFamily(
        "trilith_serving_prediction_seconds", "How long calls to Predict took.", labels=by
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
    """What the servers answer with, and the jobs that learn it."""
    by = ("model",)

    def of(name: str) -> list[_Sample]:
        return [((one.name,), getattr(one, name)) for one in models]

    yield _gauge(
        "model_live",
        "1 for the model that answers what is no other's share.",
        [((one.name,), float(one.label == "live")) for one in models],
        by,
    )
    yield _gauge("model_share", "Of the requests that name no model.", of("share"), by)
    yield _gauge("model_ready", "On how many replicas it answers.", of("ready"), by)
    yield _gauge(
        "model_age_seconds",
        "Age of its weights, which grows while its stream is quiet.",
        of("age_s"),
        by,
    )
    trainers = [(one.name, one.trainer) for one in models if one.trainer is not None]
    yield _gauge(
        "model_trainer_silent_seconds",
        "How long ago the job that learns it last gave a sign of life.",
        [((name,), trainer.silent_s) for name, trainer in trainers],
        by,
    )
    yield _gauge(
        "model_trainer_state",
        "1 for how the job that learns it stands.",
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
    yield _gauge("store_ok", "0 while the store fails.", _one(store.state == "ok"))
    yield _gauge(
        "store_checkpoint_timestamp_seconds",
        "When the newest checkpoint was made, since the Unix epoch.",
        _one(None if store.committed_us is None else store.committed_us / 1e6),
    )
    yield _gauge(
        "store_checkpoint_epoch", "The epoch of the newest checkpoint.", _one(store.committed_epoch)
    )
    yield _gauge("store_checkpoints", "Checkpoints in the store.", _one(store.checkpoints))
    yield _gauge("store_bytes", "Bytes of the store.", _one(store.stored_bytes))


def _guard(job: JobSnapshot) -> Iterator[Metric]:
    guard = job.status.guard
    if guard is not None:
        yield _gauge(
            "guard_state",
            "1 for what the guard is at: it learns what is usual, watches, or holds publishing.",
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
        "join_waiting", "Impressions that wait for what becomes of them.", _one(joined.waiting)
    )
    yield _counter("join_examples", "Examples that it has made.", _one(joined.examples))
    yield _counter(
        "join_corrections",
        "Examples that it has made again, as labels came late.",
        _one(joined.corrections),
    )
    yield _counter(
        "join_unused",
        "Impressions and actions that came to nothing, by reason.",
        [
            (("duplicate",), joined.duplicates),
            (("too late",), joined.too_late),
            (("unusable impression",), joined.unusable_impressions),
            (("response not used",), joined.discarded),
            (("action too late",), joined.actions_late),
            (("action without impression",), joined.actions_alone),
            (("unusable action",), joined.unusable_actions),
        ],
        ("reason",),
    )
    yield _counter("join_actions", "Actions that it has read.", _one(joined.actions))
