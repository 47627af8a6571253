"""Rebuild the features of a stored model, without importing any code that the model names."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.job.model_recipe import RecipeInputs
from trilith.job.model_spec import TrainedModel
from trilith.job.recipe.examples import build_feature_spec
from trilith.job.recipe.feature_slots import assign_slots
from trilith.job.recipe.provenance import Provenance
from trilith.job.recipe.resolve import resolve_recipe, stored_recipe
from trilith.job.recipe.state import with_enrichers
from trilith.job.schema.document import Document
from trilith.job.schema.job_file import validate_job

if TYPE_CHECKING:
    from trilith.model.features import FeatureSpec
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.records.definition import Definition


def rebuild_features(model: ModelDescription, definition: Definition) -> FeatureSpec:
    """Return a checkpoint's features, which suffice to derive the keys of its rows. Raises TrilithError.

    definition: The store's definition. Its keys are used only if the checkpoint does not record its own.
    """
    if model.definition:
        keys = Provenance.decode(model.definition).keys
    else:
        keys = json.loads(definition.text)
    keys.pop("computed", None)  # a row's key does not depend on how its column was computed
    job = validate_job(Document("the stored job", Path(definition.folder), keys, {}), {})

    slots = assign_slots(job.settings.features, model.features)
    features = build_feature_spec(job, slots, TrainedModel(model, is_loaded=True), model.features)
    inputs = RecipeInputs(
        job,
        data=None,
        stored=stored_recipe(model, job),
        base=None,
        is_loaded=True,
        is_new=False,
        stored_features=model.features,
    )
    _, features = resolve_recipe(inputs, features)
    return with_enrichers(job, features)
