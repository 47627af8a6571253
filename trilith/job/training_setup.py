"""Diagnose a weak model, given its job's settings and task."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.worker.learning.grain import trains_per_example
from trilith.worker.metrics.diagnosis import (
    TrainingSetup,
    Underperformance,
    diagnose_underperformance,
)

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.worker_skew import WorkerSkew


def training_setup(spec: ModelSpec, *, in_one_process: bool, staleness: int = 0) -> TrainingSetup:
    per_example = trains_per_example(spec.train.grain, len(spec.shards), is_local=in_one_process)
    return TrainingSetup(
        batch_size=spec.train.batch_size,
        limits_drift=bool(spec.train.max_drift_s),
        is_pipelined=not in_one_process and staleness > 1,
        per_example_without_statistics=per_example and spec.examples.features.statistics is None,
    )


def diagnose(
    spec: ModelSpec, metrics: ProgressiveMetrics, skew: WorkerSkew, setup: TrainingSetup
) -> Underperformance | None:
    """Return the task's warning if the model's loss has stayed above the base-rate baseline."""
    general = diagnose_underperformance(metrics, skew, setup)
    return general and spec.task.base_rate_warning(general)
