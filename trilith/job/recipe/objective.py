"""Decide by which metrics a model is judged (docs/design/models.md#objective)."""

from dataclasses import replace
from typing import TYPE_CHECKING, cast

from trilith.model.pipeline import Pipeline
from trilith.worker.metrics.spec import MetricsSpec

if TYPE_CHECKING:
    from trilith.model.model import Model
    from trilith.model.models.pytorch.model import ModuleModel


def with_objectives(metrics: MetricsSpec, model: Model) -> MetricsSpec:
    """Return the metrics settings that suit the model's own loss, if it has one. Raises ModelOptionsError."""
    core = Pipeline.from_model(model).own_loss
    if core is None:
        return metrics

    from trilith.model.models.pytorch.loss import warn_once
    from trilith.model.models.pytorch.objective import find_objective

    spec = cast("ModuleModel", core).variables.spec
    are_numeric = [is_numeric for _, is_numeric in metrics.heads] or [metrics.of_numbers]
    objectives = [
        find_objective(spec, label, of_numbers=is_numeric)
        for label, is_numeric in enumerate(are_numeric)
    ]

    if objectives == ["retrieval"] and metrics.top_k and not metrics.heads:
        if metrics.group_by:
            warn_once("train.metrics.group_by is ignored: a retrieval loss has only top-k metrics")
        metrics = metrics.without_labels()

    if objectives[0] != "prediction":
        if metrics.frozen_s not in (None, MetricsSpec().frozen_s):
            warn_once(
                "the age in train.metrics.frozen is ignored, because loss() is not calibrated"
            )
        metrics = replace(metrics, frozen_s=None)  # the value of freshness is a log loss

    ranked = tuple(label for label, objective in enumerate(objectives) if objective != "prediction")
    return replace(metrics, ranked=ranked)
