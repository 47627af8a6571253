"""The progress of a training run."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.loop_diagnosis import LoopProblem
    from trilith.worker.metrics.retrieval import RetrievalSummary

# The phase of a job that has not reached its live stream yet.
CATCHING_UP = "catching up with history"


@dataclass(frozen=True, slots=True)
class HistoryProgress:
    """The progress of the history stage. A field is None if it cannot be estimated yet.

    `share` is the finished fraction of all passes, and `left_s` the estimated time until the live stream.
    """

    share: float | None
    left_s: float | None

    def __str__(self) -> str:
        """Format as "catching up with history: 63 %, live in about 4 min"."""
        text = CATCHING_UP
        if self.share is not None:
            text += f": {math.floor(100 * self.share)} %"
        if self.left_s is not None:
            text += f", live in about {_about(self.left_s)}"
        return text


@dataclass(frozen=True, slots=True)
class RunProgress:
    """The progress of a run at one moment. Rates and metrics are None until they are known.

    examples: Examples trained on so far, including `examples_before` from earlier runs.
    quarantined: Rejected records, by reason.
    batches_dropped: Batches whose gradient was not finite.
    late: Examples more than source.lateness behind the latest event time. They were still trained on.
    retimed: Examples whose event time was far ahead and was replaced by their neighbors'.
    repeated: Duplicates that were skipped. passed_over: Records skipped by request or as non-events
        (deletes).
    catalog_updates: Records that only changed the attributes of an ID. passes: See PassProgress.facts().
    window_*: Metrics of the last closed event-time window. ranking: Metrics within impressions.
    staleness_*: Seconds from reading an example to serving its update, over recent model updates.
    saved_epoch: The model version of this run's newest checkpoint. state: As in `ps-admin status`.
    history: The progress through the historical data, until training reaches the live stream.
    held: Why the anomaly guard blocks publishing. stall: Why training is stalled although data is waiting.
    retrieval: The top-k metrics of a job that recommends. has_labels: False if it has no other metrics.
    loop: The metrics of what a closed loop earns, by name. recipe: See job.model_recipe.recipe_facts().
    """

    elapsed_s: float
    examples: int
    examples_per_s: float | None
    event_ts_us: int
    auc: float | None
    log_loss: float | None
    normalized_entropy: float | None
    calibration: float | None
    window_auc: float | None
    window_log_loss: float | None
    rows: int
    rows_admitted: int
    rows_expired: int
    epoch: int
    staleness_p50_s: float | None
    staleness_p99_s: float | None
    batches_dropped: int = 0
    late: int = 0
    retimed: int = 0
    repeated: int = 0
    passed_over: int = 0
    quarantined: Mapping[str, int] = field(default_factory=dict)
    store: Literal["ok", "failing"] | None = None
    saved_epoch: int | None = None
    examples_before: int = 0
    ranking: Mapping[str, float | None] = field(default_factory=dict)
    rmse: float | None = None
    state: str = "training"
    is_publishing: bool = True
    allocated_bytes: int = 0
    history: HistoryProgress | None = None
    held: Sequence[str] = ()
    stall: str = ""
    skew: WorkerSkew = field(default_factory=WorkerSkew)
    underperformance: Underperformance | None = None
    retrieval: RetrievalSummary | None = None
    has_labels: bool = True
    catalog_updates: int = 0
    loop: Mapping[str, float | None] = field(default_factory=dict)
    loop_problem: LoopProblem | None = None
    recipe: Mapping[str, object] = field(default_factory=dict)
    passes: Mapping[str, object] | None = None

    @property
    def finished(self) -> bool:
        """Whether training has reached the end of the stream or was stopped."""
        return self.state in ("finished", "stopped")

    @property
    def stopped(self) -> bool:
        """Whether training was stopped before the end of the stream."""
        return self.state == "stopped"


def _about(seconds: float) -> str:
    for unit, length_s in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= length_s:
            return f"{math.ceil(seconds / length_s)} {unit}"
    return f"{math.ceil(seconds)} s"
