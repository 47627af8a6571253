"""The progress of a training run."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from trilith.worker.counters import TrainingCounters
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.loop_diagnosis import LoopProblem
    from trilith.worker.metrics.retrieval import RetrievalSummary

# The phase of a job that has not reached its live stream yet.
CATCHING_UP = "catching up with history"
# The fields of RunProgress that hold one metric of the label's predictions.
LABEL_METRICS = (
    "auc",
    "log_loss",
    "normalized_entropy",
    "calibration",
    "window_auc",
    "window_log_loss",
    "rmse",
)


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
            text += f", live in about {_approximate_duration(self.left_s)}"
        return text


@dataclass(slots=True, kw_only=True)
class RunProgress(TrainingCounters):
    """The progress of a run at one moment. Rates and metrics are None until they are known.

    examples: Examples trained on so far, including `examples_before` from earlier runs.
    rows, state_rows: The number of embeddings, and that of the rows in all other tables, such as pair counts.
    expiry_gap: A warning about the latest gap in the stream that expired most embeddings of a feature, or "".
    quarantined: Rejected records, by reason.
    passes: See PassProgress.pass_count_summary().
    window_*: Metrics of the last closed event-time window.
    ranking: Metrics within impressions.
    staleness_s: The live model's current staleness on the worst replica.
    staleness_p50_s, staleness_p99_s: Percentiles of the staleness just before recent updates of the job's own model.
    saved_epoch: The model version of this run's newest checkpoint.
    state: As in `ps-admin status`.
    history: The progress through the historical data, until training reaches the live stream.
    held: Why the anomaly guard blocks publishing.
    stall: Why training is stalled although data is waiting.
    retrieval: The top-k metrics of a job that recommends.
    has_labels: False if the job has only top-k metrics.
    loop: The metrics of what a closed loop earns, by name.
    recipe: See job.model_recipe.explained_decisions().
    active_workers: How many of the job's `workers` train.
    idle_workers_reason: Why the others do not.
    drifting_columns: The columns whose drift is hidden because the source shuffles its records.
    steps: In a job of tables alone, the steps of the user's own loop that all shards have applied. Otherwise None.
    """

    elapsed_s: float = 0.0
    examples: int = 0
    examples_per_s: float | None = None
    event_ts_us: int = 0
    auc: float | None = None
    log_loss: float | None = None
    normalized_entropy: float | None = None
    calibration: float | None = None
    window_auc: float | None = None
    window_log_loss: float | None = None
    rows: int = 0
    rows_admitted: int = 0
    rows_expired: int = 0
    state_rows: int = 0
    expiry_gap: str = ""
    epoch: int = 0
    staleness_s: float | None = None
    staleness_p50_s: float | None = None
    staleness_p99_s: float | None = None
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
    loop: Mapping[str, float | None] = field(default_factory=dict)
    loop_problem: LoopProblem | None = None
    recipe: Mapping[str, object] = field(default_factory=dict)
    passes: Mapping[str, object] | None = None
    workers: int = 1
    active_workers: int = 1
    idle_workers_reason: str = ""
    drifting_columns: Sequence[str] = ()
    steps: int | None = None

    def __setstate__(self, state: Any) -> None:
        """Restore the progress that a job sends to a command of a later release. Missing fields get their defaults."""
        RunProgress.__init__(self)
        _, values = state  # an object with slots is pickled as (None, slots)
        for name, value in values.items():
            if hasattr(self, name):
                setattr(self, name, value)

    @property
    def finished(self) -> bool:
        """Whether training has reached the end of the stream or was stopped."""
        return self.state in ("finished", "stopped")

    @property
    def stopped(self) -> bool:
        """Whether training was stopped before the end of the stream."""
        return self.state == "stopped"


def _approximate_duration(seconds: float) -> str:
    for unit, length_s in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= length_s:
            return f"{math.ceil(seconds / length_s)} {unit}"
    return f"{math.ceil(seconds)} s"
