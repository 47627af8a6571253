"""The task of the test model `counting`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.tasks.task import Presets, Task

if TYPE_CHECKING:
    from trilith.job.schema.train_section import TrainSection
    from trilith.model.stages.stage import PipelineSpec
    from trilith.worker.metrics.diagnosis import Underperformance


class CountingProbe(Task):
    """Count the occurrences of IDs exactly. The loss means nothing."""

    @property
    def presets(self) -> Presets:
        return Presets.for_counts("counting")

    def pipeline(self, spec: PipelineSpec) -> None:
        return None

    def train_settings(self, train: TrainSection) -> TrainSection:
        return replace(train, compensates=False, early_stopping=False)

    def base_rate_warning(self, general: Underperformance) -> None:
        return None
