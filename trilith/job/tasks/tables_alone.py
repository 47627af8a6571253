"""The task of a job of tables alone, which the user's own loop trains (docs/design/models.md#tables-alone)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.model_recipe import Decision
from trilith.job.schema.features import FidFeatureSection
from trilith.job.tasks.task import Presets, Task
from trilith.model.assembly.explode import LABEL
from trilith.model.labeling.labels import LabelSpec
from trilith.model.models.external import External
from trilith.ps.optimizers import AdaGrad

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.tasks.task import Keys
    from trilith.model.model import Model
    from trilith.model.stages.stage import PipelineSpec
    from trilith.worker.metrics.spec import MetricsSpec


class TablesAlone(Task):
    """Hold embeddings for a loop outside the job. The job has no workers, labels, dense variables or predictions."""

    calls = ()
    has_model = False
    has_stages = False
    compensates = False
    may_stop_early = False

    def check(self) -> None:
        settings = self.job.settings
        if settings.admin is None:
            problem = "your loop reaches a job of tables alone through its admin service; leave this key out"
            self.job.reject(("admin",), problem)

        used = {
            feature.table for feature in settings.features if isinstance(feature, FidFeatureSection)
        }
        # A table that `tables` lacks, other than the default one, gets the error that any job gets.
        for name in sorted(used & {"default", *settings.tables}):
            if name not in settings.tables or settings.tables[name].dim is None:
                self.job.reject(
                    ("tables", name, "dim"),
                    "is missing; a job without source and model consists of tables alone, and each "
                    f"table needs the size of its embeddings: add {name}: {{dim: 64}} to tables, or "
                    "add source and model",
                )

    def implied_keys(self) -> Keys:
        return {}

    def target(self) -> LabelSpec:
        """Return a label that nothing reads, because the job has no records."""
        return LabelSpec(LABEL)

    @property
    def presets(self) -> Presets:
        # These decisions have no reason, so that they are not shown. Without decay, AdaGrad is PyTorch's.
        return Presets(
            slates=Decision(None),
            stacking=Decision(False),
            floor=Decision(False),
            initial_bias=Decision(None),
            row_optimizer=AdaGrad(),
            decay=0.0,
            grain="batch",
            fast_layers=False,
        )

    def model_factory(
        self, general: Callable[[], Model], spec: PipelineSpec
    ) -> Callable[[], Model]:
        return External

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        return spec.without_labels()
