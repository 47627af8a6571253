"""The `train` section of a job file, and the training settings that are derived from it."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from trilith.base.section import Count, Duration, Size, Text, bounded, key, section, written_as
from trilith.worker.metrics.spec import MetricsSection, MetricsSpec
from trilith.worker.stream.known_records import KnownRecords
from trilith.worker.stream.replay import ReplaySpec

if TYPE_CHECKING:
    from trilith.model.assembly.label_delay import LabelDelay
    from trilith.worker.stream.batching import BatchSizeGrowth, DensityLimit
    from trilith.worker.stream.event_keys import UniqueEvents
    from trilith.worker.stream.waiting_folder import WaitingFolder

# The default of train.max_wait. It is long enough for the coordinator to reassign the partitions of an unresponsive
# worker, in all but the largest jobs. Those partitions therefore seldom fall behind the others.
_MAX_WAIT_S = 15.0


@section
class TrainSection:
    """How the model trains on the stream."""

    grain: Annotated[
        Literal["batch", "example", "auto"] | None, written_as(Literal["batch", "example"] | None)
    ] = key(
        "Whether to update the weights once per batch or after every example. Per-example updates get "
        "more from each example, and need a logistic, fm or deepfm model "
        "(deepfm's layers still update per batch). null: per example if possible, except for "
        "a deepfm with 128 or more IDs per example, no statistics and batches of at most 256.",
        "example",
        default=None,
    )
    batch_size: Annotated[int, written_as(Annotated[int, bounded(gt=0, le=1 << 20)] | None)] = key(
        "Examples per batch. With per-example updates, this is the number of examples between two "
        "writes to the shard. A record with `explode` is never split, so it may exceed this size. "
        "null: a default for the model, which may grow in long streams. Set it to keep batches from growing.",
        256,
        default=None,
    )
    precision: Literal["auto", "bfloat16", "float32"] = key(
        "Precision of the matrix products that train the layers of deepfm and dcn. bfloat16 needs a CPU with "
        "AVX-512 BF16. auto: bfloat16 only on AMD CPUs since Zen 4, and not for numeric labels.",
        "float32",
        scope="both",
        default="auto",
    )
    keep_adapting: bool | None = key(
        "Whether step sizes stop shrinking as the model ages. If false, the `forgetting` and "
        "`variance_floor` of kalman default to 0, and default adagrad optimizers have no `decay`. A new deepfm "
        "then uses adagrad instead of adam, and its layers default to [256, 128] instead of [64, 64]. null: "
        "true, except that stores of earlier releases have only `forgetting`.",
        True,
        default=None,
    )
    initial_bias: float | None = key(
        "Initial prediction, as log-odds: -6.2 for one positive in 500. null: the positive rate "
        "observed so far.",
        -6.2,
        ge=-30,
        le=30,
        default=None,
    )
    floor: bool | None = key(
        "Shrink predictions toward the base rate while the model loses to it. Recommenders, feeds, bandits "
        "and labels without the logistic loss have no floor. null: on with default optimizers.",
        False,
        default=None,
    )
    passes: int = key(
        "Maximum number of passes over the stream. Metrics cover only the first pass.",
        3,
        ge=1,
        le=10_000,
        default=1,
    )
    early_stopping: bool = key(
        "Whether extra passes end when the loss on the last records rises. These are trained on at the end.",
        False,
        default=True,
    )
    replay: Annotated[
        ReplaySpec | None, written_as(Annotated[float, bounded(gt=0, le=0.5)] | None)
    ] = key(
        "Fraction of training examples that are replayed from the whole past of the stream, to reduce "
        "forgetting. Metrics exclude replayed examples. null: no replay.",
        0.1,
        default=None,
    )
    max_examples: Count | None = key(
        "Stop after this many records of the stream. null: train to the end.",
        1_000_000,
        default=None,
    )
    shards: int = key("Number of shards that hold the embeddings.", 2, ge=1, le=1_024, default=1)
    memory_bytes: Size | None = key(
        "Memory limit for the embeddings and other per-ID state of each shard. null: derived from "
        "`cluster.resources.shard.memory`, the container or the machine.",
        "8GiB",
        name="memory",
        scope="both",
        default=None,
    )
    on_full: Literal["refuse", "evict"] | None = key(
        "What a shard does at its memory limit: refuse new IDs, or evict the IDs that have learned "
        "least and were seen longest ago. null: evict, unless an earlier release created the model.",
        "refuse",
        scope="both",
        default=None,
    )
    seed: int = key("Random seed for the initial weights.", 7, ge=0, lt=1 << 63, default=1)
    metrics: MetricsSection = key(
        "Metrics to compute during training.",
        {"window": "1d", "group_by": ["device"]},
        default=MetricsSection(),
    )
    max_jump_s: Duration | None = key(
        "How far a record's event time may be ahead of most nearby records. A record that is further "
        "ahead is counted, and trained on with the previous record's time. In an ordered log, this "
        "also applies to isolated records over 15 minutes ahead. null: do not check event times.",
        "7d",
        name="max_jump",
        default=30 * 86_400.0,
    )
    quarantine: Annotated[Path | None, written_as(Text | None)] = key(
        "File that receives invalid records, each with its position and the reason. Relative to the "
        "job file. null: only count invalid records.",
        "runs/clicks/quarantine.jsonl",
        scope="run",
        default=None,
    )
    max_unusable: float | None = key(
        "Training stops with an error if more than this fraction of records is invalid. null: no limit.",
        0.01,
        ge=0,
        le=1,
        default=0.2,
    )
    prefetch_batches: int = key(
        "Number of batches to prepare ahead of training. Small batches are grouped, and each group of "
        "8,192 records counts as one.",
        4,
        ge=1,
        le=1_000,
        scope="both",
        default=2,
    )
    standbys: int = key(
        "Number of hot standbys per shard. A standby takes over if its shard fails.",
        1,
        ge=0,
        le=1,
        scope="both",
        default=0,
    )
    workers: int = key(
        "Number of training threads when the job runs in one process. With more than one, the order of "
        "batches varies between runs.",
        2,
        ge=1,
        le=64,
        scope="both",
        default=1,
    )
    active_workers: Literal["auto", "all"] = key(
        "How many workers train. auto: as many as can train without harming the model. "
        "all: every worker, on small and slow batches while the model is young or the stream is sparse.",
        "all",
        scope="both",
        default="auto",
    )
    max_drift_s: Duration | None = key(
        "How far a worker may run ahead of the slowest worker, in event time, without having to wait. "
        "Raise it to read files of different days in parallel, or activate more workers. Recommenders and jobs with statistics, "
        "histories, attributes, pair counts or a label delay cannot set it. null: one minute.",
        "1d",
        name="max_drift",
        scope="both",
        default=None,
    )
    max_wait_s: Duration = key(
        "How long workers wait for another worker that is unresponsive or holds back a live stream.",
        "1m",
        name="max_wait",
        scope="both",
        default=_MAX_WAIT_S,
    )


@dataclass(frozen=True, slots=True)
class TrainingSettings(TrainSection):
    """The keys of `train` with their defaults resolved, and the settings that follow from the rest of the job.

    Workers, the coordinator and the engine all read this object, so a new key is available to all of them.
    """

    metrics: MetricsSpec = MetricsSpec()  # noqa: RUF009  # it is frozen
    # How far behind the event clock an example may be before it is reported as late. None means no limit.
    lateness_us: int | None = None
    # How the batch size grows with the stream. None means that it is fixed.
    growth: BatchSizeGrowth | None = None
    # Whether the task needs each user's events in order, which limits the number of workers.
    needs_user_order: bool = False
    # Whether statistics count which item follows which for a user.
    counts_transitions: bool = False
    # The stages of the job ("history", "live") whose source has Arrow messages. Each message reserves a fixed range of
    # offsets, so some offsets have no record.
    padded: tuple[str, ...] = ()
    # How many pushes may be unacknowledged when a batch is pulled. 0 disables pipelining.
    staleness: int = 0
    # Whether shards correct stale gradients (docs/design/parallel-training.md#delay).
    compensates: bool = False
    # How to recognize duplicate events. None means that the stream has no duplicates.
    unique: UniqueEvents | None = None
    # The simulated delay of the labels in a replayed log. None means that each label comes with its record.
    delay: LabelDelay | None = None
    # The records that the weights were trained on before this job read them, which the metrics leave out.
    known_records: KnownRecords = KnownRecords()  # noqa: RUF009  # it is frozen
    # The folder in which examples wait for delayed labels (docs/design/joiner.md#replay).
    waiting: WaitingFolder | None = None

    @property
    def stops_early(self) -> bool:
        """Whether the last records are held out, so that repeated passes can stop when the loss on them rises."""
        return self.early_stopping and self.passes > 1 and self.delay is None

    @property
    def full_batch_size(self) -> int:
        """The batch size after all growth. Growth that needs a dense stream may never occur, so it is left out."""
        if self.growth is None or self.density is not None:
            return self.batch_size
        return self.growth.largest_size(self.batch_size)

    @property
    def density(self) -> DensityLimit | None:
        """The rule that keeps the batches of a sparse stream small, if the job has one."""
        return None if self.growth is None else self.growth.density
