"""The section of a job file about learning: train, and what is measured meanwhile."""

from pathlib import Path
from typing import Annotated, Literal

from trilith.base.section import Count, Duration, Text, bounded, key, section, written_as
from trilith.worker.alignment import MAX_WAIT_S
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.stream.event_keys import UniqueEvents
from trilith.worker.stream.replay import ReplaySpec


@section
class TrainSection:
    """How the model learns from the stream."""

    # How far behind the event clock an example may come without being told as late; None: any.
    lateness_s: float | None = None
    # Whether batches grow with the stream: what is known by then moves less with each example.
    grows: bool = False
    # False for the exactness probe, which counts: its gradients are not corrected, and its loss means nothing.
    predicts: bool = False
    # By what events are known that may come again; None: none does.
    unique: UniqueEvents | None = None

    grain: Annotated[
        Literal["batch", "example", "auto"] | None, written_as(Literal["batch", "example"] | None)
    ] = key(
        "What a step learns from: a batch, or one example after another, which learns more from "
        "each (logistic, fm and deepfm, with one shard in one process; the layers of deepfm learn from a batch "
        "all the same). null: by example where that is possible.",
        "example",
        default=None,
    )
    batch_size: Annotated[int, written_as(Annotated[int, bounded(gt=0, le=1 << 20)] | None)] = key(
        "Examples of a batch; where each is learned from alone, those between two pushes. A "
        "record with `explode` is never split, and may alone be more. null: what suits the model.",
        256,
        default=None,
    )
    initial_bias: float | None = key(
        "Log-odds that predictions begin at: -6.2 for one positive in 500. null: the rate "
        "observed so far.",
        -6.2,
        ge=-30,
        le=30,
        default=None,
    )
    passes: int = key(
        "How often the stream is read. Only the first pass counts in metrics.",
        3,
        ge=1,
        le=10_000,
        default=1,
    )
    replay: Annotated[
        ReplaySpec | None, written_as(Annotated[float, bounded(gt=0, le=0.5)] | None)
    ] = key(
        "Share of what is learned from that was learned from before, drawn from all of the stream's "
        "past, so that a model forgets less of it. Metrics leave it out. null: none.",
        0.1,
        default=None,
    )
    max_examples: Count | None = key(
        "Positions of the stream after which to stop. null: at its end.", 1_000_000, default=None
    )
    shards: int = key("Shards that the rows are spread over.", 2, ge=1, le=1_024, default=1)
    seed: int = key("Where initial weights are drawn from.", 7, ge=0, lt=1 << 63, default=1)
    metrics: MetricsSpec = key(
        "What is measured.", {"window": "1d", "group_by": ["device"]}, default=MetricsSpec()
    )
    max_jump_s: Duration | None = key(
        "How far a record's time may be ahead of most records around it; one that is "
        "further is trained on at the time of the record before it, and counted. In an ordered log, a few records "
        "that are over 15 minutes ahead are treated likewise. null: no event time is checked for plausibility.",
        "7d",
        name="max_jump",
        default=30 * 86_400.0,
    )
    quarantine: Annotated[Path | None, written_as(Text | None)] = key(
        "File for records that cannot be learned from, with position and reason; relative to "
        "the job file. null: they are only counted.",
        "runs/clicks/quarantine.jsonl",
        default=None,
    )
    max_unusable: float | None = key(
        "Share of records that may be quarantined; at more, training stops and says why. "
        "null: any.",
        0.01,
        ge=0,
        le=1,
        default=0.2,
    )
    prefetch_batches: int = key(
        "Batches that are prepared ahead; those of fewer than 8,192 records by as many as "
        "make up that number.",
        4,
        ge=1,
        le=1_000,
        default=2,
    )
    standbys: int = key(
        "Hot copies of each shard, ready to take its place.", 1, ge=0, le=1, default=0
    )
    workers: int = key(
        "Threads that learn, in one process. With more than one, runs differ in the order of "
        "batches.",
        2,
        ge=1,
        le=64,
        default=1,
    )
    max_drift_s: Duration | None = key(
        "With several workers: the event time by which one may always be ahead of the slowest. Raise it to read files of "
        "different days in parallel. Jobs with statistics or histories cannot set it. null: one minute.",
        "1d",
        name="max_drift",
        default=None,
    )
    max_wait_s: Duration = key(
        "With several workers: how long they wait for one that is silent, or that holds back a live stream.",
        "1m",
        name="max_wait",
        default=MAX_WAIT_S,
    )
