"""Read a job's negatives section, and keep a trained model calibrated if it changes (docs/design/models.md#downsampling)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from trilith.job.recipe.provenance import Provenance
from trilith.job.schema.compatibility import has_traits
from trilith.model.calibration import NegativeSampling

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe, RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.store.description import ModelDescription

# These jobs cannot correct their predictions for dropped negatives.
_CANNOT_DOWNSAMPLE = "recommender, labels, regression, fake negatives, model.kind: counting"


def resolve_negative_sampling(job: LoadedJob, recipe: ModelRecipe) -> NegativeSampling | None:
    """Return the negative sampling settings, or None if all negatives are kept and need no correction."""
    section = job.settings.negatives
    if section is None:
        sampling = NegativeSampling(1.0, trained_rate=recipe.trained_keep)
    else:
        sampling = NegativeSampling(section.keep, section.correction, recipe.trained_keep)
    return None if sampling.rate == sampling.assumed_rate == 1 else sampling


def decide_trained_keep(inputs: RecipeInputs) -> float:
    """Return the recipe's `trained_keep`. A stored model keeps its value, whatever the job now samples."""
    stored = None if inputs.stored is None else inputs.stored.trained_keep
    if stored is not None and not has_traits(inputs.job.document, _CANNOT_DOWNSAMPLE):
        return stored

    section = inputs.job.settings.negatives
    if section is None:
        return 1.0
    return NegativeSampling(section.keep, section.correction).assumed_rate


def trained_keep_of(model: ModelDescription) -> float | None:
    """Return the share of negatives for which a model's predictions are corrected, or None if it is unknown."""
    return json.loads(model.recipe or "{}").get("trained_keep") or recover_trained_keep(model)


def recover_trained_keep(stored: ModelDescription) -> float | None:
    """Return `trained_keep` for a recipe of an earlier release, or None if the checkpoint has no job keys."""
    if not stored.definition:
        return None

    keys = Provenance.decode(stored.definition).keys.get("negatives", {})
    return NegativeSampling(keys.get("keep", 1.0), keys.get("correction", "log_odds")).assumed_rate
