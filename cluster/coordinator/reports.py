"""The status of a job, and the reports of operator commands."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from trilith.base.metrics import counter, gauge, status_record

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ingest.joiner.balance import Balance
    from trilith.ps.status import ReplicaStatus, ShardStatus, StoreStatus
    from trilith.ps.store.catalog import CheckpointInfo
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions
    from trilith.worker.metrics.label_metrics import LabelMetrics

Pausable = Literal["training", "publishing"]

# bad: users or data are affected now. warning: needs attention soon.
Level = Literal["bad", "warning"]
LEVELS: tuple[Level, ...] = ("bad", "warning")

# The subject of a problem. shard (its leader), worker, replica, events: the process is down. leader, standby:
# a shard lacks one. source: it is unreadable. learning, joining: it is stalled. trainer: the job that trains
# a served model. following: a replica serves but gets no updates. weights: the served weights are stale.
# quality: the model is worse than the base-rate baseline. loop: a closed loop has collapsed, earns no more
# than random slates, or trains on candidates that were not shown. expiry: a gap in the stream has
# expired most embeddings of a feature. drain: a process cannot leave a machine that will end.
# predictions: a label is miscalibrated. slice: the metrics of one slice of the traffic have changed sharply.
Kind = Literal[
    "job",
    "paused",
    "guard",
    "store",
    "shard",
    "worker",
    "replica",
    "events",
    "leader",
    "standby",
    "source",
    "joining",
    "learning",
    "quarantine",
    "trainer",
    "serving",
    "following",
    "weights",
    "requests",
    "predictions",
    "slice",
    "quality",
    "loop",
    "memory",
    "expiry",
    "drain",
]


class Unresponsive(str):
    """The reason why a process is unusable, if it still exists but does not respond."""

    __slots__ = ()


# The admin protocol sends a diagnosis as one string of advice, in the form "likely cause: CAUSE; REMEDY".
LIKELY_CAUSE = "likely cause:"


@dataclass(frozen=True, slots=True)
class Problem:
    """A health problem of a running job, with advice on what to do.

    `cause` is the text of the problem that most likely caused this one, or "".
    """

    level: Level
    text: str
    advice: str = ""
    kind: Kind = "job"
    cause: str = ""


@dataclass(frozen=True, slots=True)
class GuardStatus:
    """The state of the anomaly guard: learning its baseline, watching the data, or blocking model updates.

    While updates are blocked, `epoch` is the checkpoint of the job's own model that all replicas report serving.
    It is 0 until they have reverted that model and the live one. `since_us` is wall-clock time.
    """

    state: Literal["learning", "watching", "holding"]
    reasons: Sequence[str] = ()
    since_us: int = 0
    epoch: int = 0


@dataclass(frozen=True, slots=True)
class Operation:
    """An operator command in flight, such as "reshard to 3". `since_us` is wall time.

    `waits_for` is None unless the operation is waiting. It is `cancellable` until it changes something.
    """

    name: str
    waits_for: str | None
    since_us: int
    cancellable: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """A summary of a running job.

    state: training, paused, rolling back, resharding, failing over, finished (end of stream), stopped,
        failed, or catching up with history. An operator command that is still waiting does not affect it.
    paused: The activities that an operator has paused. operations: The operator commands in flight.
    metrics: Progressive validation, in total (auc, ...) and for the last closed window (window_auc, ...).
    labels: The metrics of each label and slice, in the order of the job's labels.
    code_hash: The hash of the job's own Python files, or "" if it has none.
    balances: The records that the joiners have accepted and that training has read, by kind, with their outcomes.
    steps: The steps of the user's own loop that all shards have applied, or None if the job has a model.
    `models` lists the live model first. `problems` lists the worst first, and causes before their effects.
    """

    job: str
    model: str
    version: str
    pid: int
    host: str
    started_us: int = gauge(
        "job_start_timestamp_seconds", "Start time of the coordinator, in Unix seconds."
    )
    now_us: int
    state: str
    paused: Sequence[Pausable]
    generation: int
    epoch: int
    examples: int = counter("training_examples", "Examples trained on.")
    examples_per_s: float
    event_ts_us: int = gauge(
        "training_event_timestamp_seconds",
        "Event time of the newest example read, in Unix seconds.",
    )
    metrics: Mapping[str, float | None]
    quarantined: Mapping[str, int] = counter(
        "training_quarantined", "Invalid records that were not trained on, by reason.", by="reason"
    )
    skips: Skips
    shards: Sequence[ShardStatus]
    replicas: Sequence[ReplicaStatus]
    store: StoreStatus | None
    guard: GuardStatus | None = None
    models: Sequence[ServedModel] = ()
    problems: Sequence[Problem] = ()
    operations: Sequence[Operation] = ()
    active_workers: int = gauge("workers_active", "Workers that own partitions.", default=0)
    idle_workers_reason: str = ""
    code_hash: str = ""
    balances: Sequence[Balance] = ()
    steps: int | None = gauge(
        "training_step",
        "The step of your own training loop that all shards have reached.",
        default=None,
    )
    labels: Sequence[LabelMetrics] = ()

    @property
    def phase(self) -> str:
        """The job's state without progress details, such as "catching up with history"."""
        return self.state.partition(":")[0]


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A summary of one checkpoint. `pinned_by` names the snapshots that protect it from pruning."""

    epoch: int
    generation: int
    created_us: int
    event_ts_us: int
    shards: int
    positions: Positions
    rows: int
    bytes_to_read: int
    aligned: bool
    pinned_by: str | None = None


@dataclass(frozen=True, slots=True)
class PruneReport:
    """The checkpoints and files that pruning deleted, or would delete in a dry run.

    `doubtful` counts expired checkpoints that are kept because the clock was changed or the job was idle.
    """

    dry_run: bool
    checkpoints: Sequence[int]
    files: int
    bytes: int
    doubtful: int = 0


@dataclass(frozen=True, slots=True)
class RemainingData:
    """A place that may still hold data of deleted IDs, the event that ends this, and its time if known."""

    kind: str
    what: str
    until: str
    retention_s: float | None = None


@dataclass(frozen=True, slots=True)
class ForgetReport:
    """The result of deleting IDs. Unless it `is_complete`, a shard or replica may still have their rows."""

    dry_run: bool
    feature: str
    ids: int
    is_complete: bool
    remaining: Sequence[RemainingData]


@dataclass(frozen=True, slots=True)
class RollbackReport:
    """The effect of a rollback, or its expected effect in a dry run.

    The model goes from version `from_epoch` back to the weights of version `to_epoch`, and continues as
    version `epoch` with leadership number `generation`. Replicas are sent `rows_changed` updates and
    `rows_removed` removals. Reading resumes at the offsets `positions` and skips the ranges `skips`, while
    the ranges `learned_again` are no longer skipped. Training was paused for `seconds`.
    """

    dry_run: bool
    from_epoch: int
    to_epoch: int
    epoch: int
    generation: int
    positions: Positions
    skips: Skips
    rows_changed: int
    rows_removed: int
    seconds: float
    learned_again: Skips = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LiftReport:
    """The ranges `learned_again` that a stopped job no longer skips, so that it can start from `to_epoch`."""

    dry_run: bool
    to_epoch: int
    learned_again: Skips


@dataclass(frozen=True, slots=True)
class ReshardReport:
    """The effect of resharding. `seconds` is how long training was paused.

    In a dry run, `room` describes whether the cluster has capacity for the new shards.
    """

    dry_run: bool
    shards_before: int
    shards_after: int
    epoch: int
    generation: int
    rows: int
    seconds: float
    room: str | None = None


@dataclass(frozen=True, slots=True)
class ScaleReport:
    """A job's size after scaling. `replicas` is per part of the model, and `partitions` are the stream's."""

    workers: int
    replicas: int
    partitions: int

    def __str__(self) -> str:
        text = f"the job has {self.workers} worker(s) and {self.replicas} replica(s)"
        if 0 < self.partitions < self.workers:
            text += f"; at most {self.partitions} worker(s) can train on a live stream, unless it gets more partitions"
        return text


@dataclass(frozen=True, slots=True)
class FailoverReport:
    """The result of replacing a shard's leader. Training resumes from the stream offsets `positions`."""

    shard: int
    source: Literal["standby", "store"]
    generation: int
    epoch: int
    positions: Positions
    seconds: float


@dataclass(frozen=True, slots=True)
class ModelScore:
    """Progressive validation over the event-time windows that a model shares with the live model.

    difference: The model's loss minus the live model's. Negative is better.
    margin: Half the width of its 95 % confidence interval, or None if there are too few windows.
    loss_name, loss: The compared loss if it is not the log loss, such as "1 - GAUC".
    begin_us, end_us: The range of event time from the first to the last of these windows.
    """

    examples: int
    log_loss: float | None
    auc: float | None
    calibration: float | None
    difference: float | None = None
    margin: float | None = None
    loss_name: str | None = None
    loss: float | None = None
    begin_us: int | None = None
    end_us: int | None = None


@dataclass(frozen=True, slots=True)
class ModelValue:
    """The value that a model has earned in a closed loop while it shared the traffic with the live model.

    difference: Its value per request minus the live model's. Positive is better.
    margin: Half the width of its 95 % confidence interval, or None if there is too little traffic.
    labels: The sum of each label per request.
    """

    requests: int
    per_request: float
    difference: float
    margin: float | None
    labels: Mapping[str, float]


TrainerState = Literal["alive", "silent", "replacing", "ended", "vanished", "unknown"]


@dataclass(frozen=True, slots=True)
class Trainer:
    """The status of the job that trains a served model, read from that job's checkpoint store lock.

    state: alive; silent (missed lock renewals); replacing (its cluster is restarting a dead coordinator);
        ended (exited normally at ended_us); vanished (died); unknown (its store is unreadable).
    Fields that are not known keep their defaults.
    """

    job: str
    store: str
    state: TrainerState
    host: str = ""
    pid: int = 0
    silent_s: float | None = gauge(
        "model_trainer_silent_seconds",
        "Time since the job that trains a model last renewed its lease.",
        default=None,
    )
    ended_us: int | None = None


@status_record
class ServedModel:
    """One of the models that a job's replicas serve. A field is None if it is not known.

    `label` is "live", or "candidate" for a challenger. `behind_s` is how far its training data lags that of
    the freshest model, on the worst replica. `answers` counts its predictions since multi-model serving began.
    `fault` explains why it is stale or not ready. `value` omits the `pending_requests`, which await a label.
    The `recent` period of its `labels` is the latest windows that it shares with the live model.
    """

    name: str
    label: Literal["live", "candidate"]
    share: float = gauge("model_share", "A model's share of the requests that name no model.")
    ready: int = gauge("model_ready", "Number of replicas that can serve a model.")
    replicas: int
    behind_s: float | None
    age_s: float | None = gauge(
        "model_age_seconds", "Age of a model's weights. It grows while the model's stream is idle."
    )
    answers: int
    fault: str | None = None
    score: ModelScore | None = None
    trainer: Trainer | None = None
    value: ModelValue | None = None
    pending_requests: int | None = None
    labels: Sequence[LabelMetrics] = ()


def summarize_checkpoint(point: CheckpointInfo, name: str | None = None) -> Checkpoint:
    """Summarize a checkpoint. If `name` is given, it is the only snapshot name reported."""
    return Checkpoint(
        epoch=point.at.epoch,
        generation=point.at.generation,
        created_us=point.created_us,
        event_ts_us=point.event_ts_us,
        shards=point.shards,
        positions=point.positions,
        rows=point.rows,
        bytes_to_read=point.bytes_to_read,
        aligned=point.aligned,
        pinned_by=name or ", ".join(point.pinned_by) or None,
    )
