"""The task of the test model `counting`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.tasks.task import Presets, Task

if TYPE_CHECKING:
    from trilith.worker.metrics.diagnosis import Underperformance


class CountingProbe(Task):
    """Count the occurrences of IDs exactly. The loss means nothing."""

    has_stages = False
    compensates = False
    may_stop_early = False

    @property
    def presets(self) -> Presets:
        return Presets.for_counts("counting")

    def base_rate_warning(self, general: Underperformance) -> None:
        return None
