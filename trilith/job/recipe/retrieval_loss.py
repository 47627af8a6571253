"""Set up a job whose PyTorch module has a retrieval loss, which is a loss() that takes `items`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.schema.compatibility import require_compatible
from trilith.model.models.pytorch.options import PyTorchModel
from trilith.model.pipeline import find_module_core

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model


def with_item_sampling(job: LoadedJob, features: FeatureSpec, model: Model) -> FeatureSpec:
    """Return the features, with `stride` set if the model has a retrieval loss. Raises JobFileError."""
    core = find_module_core(model)
    options = job.settings.model
    if not (isinstance(options, PyTorchModel) and core and "items" in core.loss_arguments):
        require_compatible(job.document, "loss without items")
        return features

    require_compatible(job.document, "loss with items")
    if job.settings.drawn_negatives and features.drawn is None:
        problem = f"the module's loss() takes items; add the column of {features.recommended}"
        job.reject(("negatives", "draw", "columns"), problem)
    if job.settings.weight and "weights" not in core.loss_arguments:
        job.reject(("weight",), "a loss() that takes items must also take and apply `weights`")
    return replace(features, stride=options.stride)
