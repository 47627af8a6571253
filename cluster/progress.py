"""The progress of a run, while it goes on and at its end."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from trilith.cluster.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.coordinator.history import HistoryProgress
    from trilith.cluster.diagnosis import Underperformance


@dataclass(frozen=True, slots=True)
class RunProgress:
    """A run at one moment. Rates and metrics are None until they are known.

    examples: learned by the model so far; examples_before: those of earlier runs. quarantined:
    records rejected, by reason. batches_dropped: batches whose gradient was not finite. late: examples
    that came more than source.lateness behind the event clock; they were learned from. retimed: examples
    that were learned at the event time of those around them, since their own was far ahead. repeated: records that were
    left out, as their events had been learned from. passed_over: records that are no events to learn from, as deletes in
    a stream of changes, and those that somebody ruled out. window_*: of
    the last closed window of event time. ranking: metrics within impressions, by name, where they are
    measured. rmse: in place of AUC and log loss, where labels are numbers. staleness_*: seconds from reading an example to serving what
    was learned from it, over recent blocks of all replicas. store: ok or failing; None: no
    store. saved_epoch: of the newest checkpoint of this run. state: as ps-admin status tells it; a
    rate is known while it is training. is_publishing: replicas get what is learned. allocated_bytes: memory of the
    tables in all shards. history: how far it has come in its history; None: there is none, or it has learned it.
    held: why the guard keeps what is learned from replicas. stall: why it does not get on, though there is something to
    learn; "": it does, or the stream is quiet. skew: of the workers. underperformance: None unless the model has been
    worse than the base-rate baseline for long.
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

    @property
    def finished(self) -> bool:
        """Whether it learns nothing more for now: the stream has ended, or it was told to stop."""
        return self.state in ("finished", "stopped")

    @property
    def stopped(self) -> bool:
        """Whether it was told to stop before the end of the stream."""
        return self.state == "stopped"
