"""Resolve a job's recipe, and read the recipe of a checkpoint.

`inputs.stored` is the recipe of the checkpoint that the job resumes or starts from, or None. `inputs.is_new` is False
only if the job resumes or loads its own model, so a warm start is new and also has a stored recipe.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgspec

from trilith.base.errors import SpecError
from trilith.job.model_recipe import Decision, ModelRecipe
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.label_encodings import decide_label_encodings
from trilith.job.recipe.negatives import decide_trained_keep, recover_trained_keep
from trilith.job.recipe.pairs import with_cross_counts
from trilith.job.recipe.row_order.grouping import find_grouping
from trilith.job.recipe.row_order.inferred_slates import infer_slates
from trilith.job.recipe.row_order.sorted_items import decide_ignores_order
from trilith.job.recipe.slates import configured_slates, decide_slates
from trilith.job.recipe.stacking import decide_stacking
from trilith.job.recipe.statistics import with_statistics
from trilith.migrations.recipes import VERSION, infer_recipe, migrate_recipe
from trilith.model.bandit.generations import assign_generations
from trilith.model.features import describe_features
from trilith.model.features.statistic import Statistic

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.features.slates import InferredSlates
    from trilith.ps.store.description import ModelDescription


def resolve_recipe(inputs: RecipeInputs, features: FeatureSpec) -> tuple[ModelRecipe, FeatureSpec]:
    """Return a job's recipe, and its features with the slates and statistics. Raises JobFileError."""
    stored = inputs.stored
    earlier = stored or inputs.base
    rounds_fractions = earlier is None or earlier.rounds_fractions
    features = replace(
        features, missing=replace(features.missing, rounds_fractions=rounds_fractions)
    )

    slates = decide_slates(inputs, features.missing)
    # Even without slates, an example must not see the labels of its own request.
    # `request_groups` has the columns that group examples into requests. If there are none, one may be inferred.
    request_groups = slates.value or configured_slates(inputs.job).value
    grouping = find_grouping(inputs, features)
    if request_groups:
        inferred: Decision[InferredSlates | None] = Decision(None)
        slate_columns = request_groups.keys
    else:
        inferred = infer_slates(inputs, features, has_ties=grouping.has_grouped_ties)
        slate_columns = (inferred.value.column,) if inferred.value else ()
    item = _item_feature(inputs, features)
    features = replace(features, slate_columns=slate_columns, item=item)

    state_follows_ids = _state_follows_ids(earlier)
    features, pairs = with_cross_counts(inputs, features, follows_ids=state_follows_ids)
    features, statistics = with_statistics(inputs, features, slates.value)
    has_counts = statistics.value or features.pair_counts
    stacking = decide_stacking(inputs) if has_counts else Decision(False)

    trained_keep = decide_trained_keep(inputs)
    defaults = Defaults(inputs.job, recipe=ModelRecipe(trained_keep=trained_keep))
    initial_bias = defaults.initial_bias(stored)
    _check_bias_key_is_kept(inputs, initial_bias)

    recipe = ModelRecipe(
        slates=slates,
        statistics=statistics,
        stacking=stacking,
        initial_bias=initial_bias,
        pairs=pairs,
        floor=defaults.shrinks_to_base_rate(stored),
        labels=decide_label_encodings(inputs, features),
        inferred_slates=inferred,
        ignores_order=Decision(False) if request_groups else decide_ignores_order(inputs, features),
        rules=inputs.rules,
        lacks_base_rate=defaults.lacks_base_rate(stored),
        has_grouped_ties=grouping.has_grouped_ties,
        is_grouped=grouping.is_grouped,
        # These flags turn on newer behavior. A stored model keeps its flags, so an upgrade does not change it.
        shuffles=inputs.is_new or (stored is not None and stored.shuffles),
        rates_vectors=stored is None or stored.rates_vectors,
        compresses_numbers=stored is None or stored.compresses_numbers,
        checks_towers=stored is None or stored.checks_towers,
        replaces_zeros=stored is None or stored.replaces_zeros,
        evicts=inputs.is_new or (stored is not None and stored.evicts),
        state_follows_ids=state_follows_ids,
        keeps_habits=defaults.keeps_habits(stored),
        settling_layers=defaults.has_settling_layers(stored),
        fast_layers=defaults.has_fast_layers(stored),
        item=item,
        rounds_fractions=rounds_fractions,
        generations=_bandit_generations(inputs, features),
        trained_keep=trained_keep,
        trained_before=None if stored is None else stored.trained_before,
        inherited_ranges=None if stored is None else stored.inherited_ranges,
    )
    return recipe, features


def _state_follows_ids(earlier: ModelRecipe | None) -> bool:
    return earlier is None or earlier.state_follows_ids


def _check_bias_key_is_kept(inputs: RecipeInputs, initial_bias: Decision[float | None]) -> None:
    """Reject the job of a trained PyTorch module if it drops the key that fixed the initial bias."""
    if inputs.stored is None or inputs.is_new:
        return
    was_set_by = inputs.stored.initial_bias.key
    if was_set_by and initial_bias.value is None and inputs.job.settings.model.dependencies:
        problem = f"the stored model was trained with {was_set_by}, and its predictions need it"
        inputs.job.reject(("model",), f"{problem}; restore that key, or use another store")


def _bandit_generations(inputs: RecipeInputs, features: FeatureSpec) -> dict[str, int] | None:
    """Return the recipe's `generations`. Only a bandit that has a stored model can have any."""
    if inputs.job.settings.bandit is None:
        return None
    if inputs.stored is None or inputs.stored_features is None:
        return None
    known = inputs.stored.generations or {}
    return assign_generations(inputs.stored_features, describe_features(features), known) or None


def _item_feature(inputs: RecipeInputs, features: FeatureSpec) -> str | None:
    """Return the feature that identifies a request's candidates. A loaded model keeps the one of its training job."""
    impressions = inputs.job.settings.serve.impressions
    if inputs.stored is None or not inputs.is_loaded or (impressions and impressions.item):
        return features.item
    stored_item = inputs.stored.item
    return stored_item if stored_item in features.layout.field_names else features.item


def stored_recipe(stored: ModelDescription, job: LoadedJob) -> ModelRecipe:
    """Return the recipe of a checkpoint. Raises SpecError if this release cannot build its model."""
    problem = "a newer release wrote the checkpoint's model recipe; upgrade Trilith"
    try:
        migrated = migrate_recipe(_recipe_fields(stored, job))
        recipe = msgspec.json.decode(msgspec.json.encode(migrated), type=ModelRecipe)
    except msgspec.DecodeError as error:
        raise SpecError(f"{problem} ({error})") from error
    if recipe.version > VERSION:
        raise SpecError(problem)
    if recipe.trained_keep is None:
        return msgspec.structs.replace(recipe, trained_keep=recover_trained_keep(stored))
    return recipe


def _recipe_fields(stored: ModelDescription, job: LoadedJob) -> dict[str, Any]:
    """Return a checkpoint's recipe as it is stored, or else as its features and variables imply it."""
    if stored.recipe is not None:
        return msgspec.json.decode(stored.recipe, type=dict[str, Any])

    statistics = {
        feature.name: dict(feature.settings)
        for feature in stored.features or ()
        if feature.kind == Statistic.kind
    }
    return infer_recipe(statistics, stored.dense, msgspec.to_builtins(configured_slates(job)))
