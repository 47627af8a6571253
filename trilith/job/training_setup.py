"""Extract the settings from a plan that the diagnosis of a weak model needs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.worker.grain import trains_per_example
from trilith.worker.metrics.diagnosis import TrainingSetup

if TYPE_CHECKING:
    from trilith.job.plan import Plan


def training_setup(plan: Plan, *, in_one_process: bool) -> TrainingSetup:
    per_example = trains_per_example(plan.train.grain, len(plan.shards), is_local=in_one_process)
    return TrainingSetup(
        batch_size=plan.train.batch_size,
        limits_drift=bool(plan.train.max_drift_s),
        is_pipelined=not in_one_process and plan.cluster.staleness > 1,
        per_example_without_statistics=per_example and plan.examples.features.statistics is None,
    )
