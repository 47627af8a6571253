"""The metrics of each label and slice in a job's status."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.coordinator.stream_state import restore_metrics
from trilith.worker.metrics.label_report import report_labels

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.deletions import Deletions
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.metrics.label_metrics import LabelMetrics

# A report is reused for this many times as long as it took, so that many slices cannot slow down training.
_REUSE_FACTOR = 100
_LONGEST_REUSE_S = 10.0


class _Report(NamedTuple):
    """The labels' metrics, the inputs that they were computed from, and the time at which they are due again."""

    labels: tuple[LabelMetrics, ...]
    state: WorkerState | None
    deletions: Deletions
    due_s: float


class LabelStatus:
    """Computes the metrics of a job's labels and slices from its workers' reports. Thread-safe."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._lock = threading.Lock()
        self._latest: _Report | None = None

    def labels(self) -> tuple[LabelMetrics, ...]:
        """Return each label's metrics, without the slices and examples of deleted IDs."""
        job = self._job
        is_stopped = job.lifecycle.stopped.is_set()
        state = job.members.merged_state() if is_stopped else job.members.cached_merged_state()
        deletions = job.deletions.current

        with self._lock:
            latest = self._latest
            begin_s = job.clock.monotonic_s()
            if latest is not None and latest.deletions is deletions:
                is_recent = begin_s < latest.due_s and not is_stopped
                if is_recent or latest.state is state:
                    return latest.labels

            metrics = restore_metrics(state, job.plan.train.metrics)
            metrics.forget(deletions.ids)
            labels = tuple(report_labels(metrics, job.clock.now_us()))
            reuse_s = min(_REUSE_FACTOR * (job.clock.monotonic_s() - begin_s), _LONGEST_REUSE_S)
            self._latest = _Report(labels, state, deletions, begin_s + reuse_s)
            return labels
