"""Extract the settings from a spec that the diagnosis of a weak model needs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.worker.learning.grain import trains_per_example
from trilith.worker.metrics.diagnosis import TrainingSetup

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec


def training_setup(spec: ModelSpec, *, in_one_process: bool, staleness: int = 0) -> TrainingSetup:
    per_example = trains_per_example(spec.train.grain, len(spec.shards), is_local=in_one_process)
    return TrainingSetup(
        batch_size=spec.train.batch_size,
        limits_drift=bool(spec.train.max_drift_s),
        is_pipelined=not in_one_process and staleness > 1,
        per_example_without_statistics=per_example and spec.examples.features.statistics is None,
    )
