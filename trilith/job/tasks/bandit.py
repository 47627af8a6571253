"""The task of a job with a `bandit` section."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.model_recipe import NO_FLOOR, Decision
from trilith.job.tasks.task import IN_ORDER, Keys, Presets, Task
from trilith.ps.optimizers import Sgd

if TYPE_CHECKING:
    from trilith.worker.metrics.spec import MetricsSpec


class Bandit(Task):
    """Choose among the candidates of a request.

    The model's weights are running sums. A push holds increments, not gradients, so shards must add it unchanged.
    """

    default_kind = "logistic"
    compensates = False
    shuffles_updates = False  # a server trains on feedback in the order of arrival

    @classmethod
    def complete_keys(cls, keys: Keys, context: list[Keys]) -> Keys:
        if any(feature.get("attribute_of") for feature in keys.get("features", ())):
            keys.setdefault("event_time", dict(IN_ORDER))
        return super().complete_keys(keys, context)

    @property
    def candidate(self) -> str:
        return str(self.job.document.value_at(("bandit", "item")))

    @property
    def presets(self) -> Presets:
        return Presets(
            stacking=Decision(False, "a bandit model does not support it", "model.kind"),
            floor=NO_FLOOR,
            # Keep the bias constant. The model's running sums depend on the bias, so changing it would invalidate them.
            initial_bias=Decision(0.0),
            row_optimizer=Sgd(learning_rate=1.0),
            decay=0.0,
            batch_size=256,  # small, because the prior variances are updated only once per batch
            grain="example",
        )

    def metrics(self, spec: MetricsSpec, *, is_timed: bool) -> MetricsSpec:
        return replace(spec, expects_repeats=not is_timed)
