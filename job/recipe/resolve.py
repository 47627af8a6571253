"""Resolve a job's recipe, and read the recipe of a checkpoint."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from trilith.base.errors import SpecError
from trilith.job.model_recipe import VERSION, Decision, ModelRecipe
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.legacy import legacy_recipe
from trilith.job.recipe.pairs import with_pairs
from trilith.job.recipe.slates import decide_slates, slates_of
from trilith.job.recipe.stacking import decide_stacking
from trilith.job.recipe.statistics import with_statistics

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.heads import HeadLabels
    from trilith.model.labels import LabelSpec
    from trilith.ps.store.description import ModelDescription


def resolve_recipe(
    given: RecipeInputs, features: FeatureSpec, label: LabelSpec | HeadLabels
) -> tuple[ModelRecipe, FeatureSpec]:
    """Return a job's recipe, and its features with the slates and statistics. Raises JobFileError."""
    slates = decide_slates(given, features.missing)
    # Even without slates, an example must not see the labels of its own request.
    groups = slates.value or slates_of(given.job).value
    features = replace(features, slate_columns=groups.keys if groups else ())
    features, pairs = with_pairs(given, features)
    features, statistics = with_statistics(given, features, label, slates.value)
    stacking = decide_stacking(given) if statistics.value or features.pairs else Decision(False)
    initial_bias = Defaults(given.job).initial_bias(given.stored)
    floor = Defaults(given.job).floor(given.stored)
    recipe = ModelRecipe(given.version, slates, statistics, stacking, initial_bias, pairs, floor)
    return recipe, features


def stored_recipe(stored: ModelDescription, job: LoadedJob) -> ModelRecipe:
    """Return the recipe of a checkpoint. Raises SpecError if this release cannot build its model."""
    if stored.recipe is None:
        return legacy_recipe(stored, job)
    problem = "a newer release wrote the checkpoint's model recipe; upgrade Trilith"
    try:
        recipe = msgspec.json.decode(stored.recipe, type=ModelRecipe)
    except msgspec.DecodeError as error:
        raise SpecError(f"{problem} ({error})") from error
    if recipe.version > VERSION:
        raise SpecError(problem)
    return recipe
