"""Find the request columns that earlier versions of a model accepted, and that its job no longer reads.

Clients are updated later than the job, so servers keep accepting these columns (docs/design/replicas.md#removed-features).
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import json, structs

from trilith.job.errors import JobFileError
from trilith.job.model_spec import TrainedModel
from trilith.job.recipe.provenance import Provenance
from trilith.job.schema.document import Document
from trilith.job.schema.job_file import validate_job
from trilith.model.errors import ModelError
from trilith.model.features.history import History
from trilith.ps.store.description import describe_model

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.job.model_recipe import ModelRecipe, RecipeInputs
    from trilith.job.model_spec import ModelSpec
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.ps.features import Features
    from trilith.ps.store.description import ModelDescription


def with_removed_inputs(
    inputs: RecipeInputs,
    stored: ModelDescription | None,
    recipe: ModelRecipe,
    features: FeatureSpec,
) -> tuple[ModelRecipe, FeatureSpec]:
    """Return the recipe and the features with the inputs that the job has removed, now or in any earlier run."""
    if stored is None or inputs.stored is None:
        return recipe, features

    earlier = {*inputs.stored.removed_inputs, *_stored_inputs(stored, inputs.job, features)}
    removed = tuple(sorted(earlier - _current_inputs(features)))
    if not removed:
        return recipe, features
    return structs.replace(recipe, removed_inputs=removed), replace(
        features, removed_inputs=removed
    )


def accepted_inputs(spec: ModelSpec) -> list[str]:
    """Return all names that a request to this model may have, for with_earlier_inputs()."""
    features = spec.examples.features
    return sorted(_current_inputs(features).union(features.removed_inputs))


def with_earlier_inputs[AnySpec: ModelSpec](spec: AnySpec, names: Collection[str]) -> AnySpec:
    """Return the spec of a new model that also accepts the inputs of the model whose clients it takes over."""
    missing = set(names).difference(accepted_inputs(spec))
    if not missing:
        return spec
    recipe = structs.replace(spec.recipe, removed_inputs=(*spec.recipe.removed_inputs, *missing))
    description = replace(describe_model(spec.shards), recipe=json.encode(recipe).decode())
    return spec.with_stored_model(TrainedModel(description))


def _current_inputs(features: FeatureSpec) -> set[str]:
    histories = (feature.name for feature in features.features if isinstance(feature, History))
    return {*features.columns, *features.counted_feature_names, *histories}


def _stored_inputs(stored: ModelDescription, job: LoadedJob, features: FeatureSpec) -> set[str]:
    """Return the names that a request to the stored model could have."""
    described = stored.features or ()
    if not stored.definition:
        return _guess_removed_inputs(described, features)

    keys = Provenance.decode(stored.definition).keys
    try:
        # This imports none of the stored job's code.
        settings = validate_job(Document("the stored job", job.code_folder, keys, {}), {}).settings
        listed = [section.to_feature() for section in settings.features]
    except JobFileError, ModelError:  # another release may have had other keys
        return _guess_removed_inputs(described, features)

    computed = settings.computed or {}
    names = {feature.name for feature in listed if isinstance(feature, History)}
    for feature in listed:
        for column in feature.columns:
            names.update(computed[column].of if column in computed else (column,))

    # The job file does not list statistics and pair counts, which a request may also give.
    listed_names = {feature.name for feature in listed}
    counted = (feature.name for feature in described if feature.slot is None)
    return names | (set(counted) - listed_names)


def _guess_removed_inputs(described: Features, features: FeatureSpec) -> set[str]:
    """Return the likely column of each removed feature, for a checkpoint that does not record its job file."""
    kept = {feature.name for feature in features.features}
    return {
        dict(feature.settings).get("column", feature.name)
        for feature in described
        if feature.name not in kept and feature.kind != "cross"
    }
