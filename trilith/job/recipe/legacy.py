"""Infer the recipe of a checkpoint that stores none, from the names of its features and variables."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.model_recipe import (
    LEGACY_VERSION,
    NO_SLATES,
    Decision,
    ModelRecipe,
    SlateRoles,
    StatisticsSet,
)
from trilith.job.recipe.slates import configured_slates
from trilith.model.features.statistic import Statistic
from trilith.model.stages.stacking import STACKING
from trilith.ps.optimizers import BASE_RATE

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.store.description import ModelDescription


def legacy_recipe(stored: ModelDescription, job: LoadedJob) -> ModelRecipe:
    """Return the recipe that a checkpoint was trained with. Only the job knows the slate column."""
    statistics = [feature for feature in stored.features or () if feature.kind == Statistic.kind]
    # For each statistic, `ids` names the features by whose IDs it is counted: one, a pair, or [""] for none.
    ids = [dict(feature.settings).get("ids", "").split(", ") for feature in statistics]
    # A statistic's name ends with its measure or context. Only the full set has an "age", and only slates a "size".
    suffixes = {feature.name.rpartition(" ")[2] for feature in statistics}
    summary = StatisticsSet(len(ids), _slate_roles(ids, suffixes), is_reduced="age" not in suffixes)

    return ModelRecipe(
        LEGACY_VERSION,
        slates=configured_slates(job) if "size" in suffixes else NO_SLATES,
        statistics=Decision(summary if statistics else None),
        stacking=Decision(STACKING in stored.dense, "the store was created this way"),
        initial_bias=Decision(None if BASE_RATE in stored.dense else 0.0),
    )


def _slate_roles(ids: list[list[str]], suffixes: set[str]) -> SlateRoles:
    """Infer the roles of features from the IDs by which each statistic is counted."""
    singles = tuple(dict.fromkeys(names[0] for names in ids if len(names) == 1 and names[0]))
    pairs = [names for names in ids if len(names) > 1]
    if pairs:
        # A pair is a feature that a slate's examples share, followed by a feature of its items.
        shared = tuple(dict.fromkeys(pair[0] for pair in pairs))
        items = tuple(dict.fromkeys(pair[1] for pair in pairs))
        # The user is the only shared feature that is also counted on its own.
        user = next((name for name in singles if name in shared), None)
        return SlateRoles(items, shared, user)

    # In slates, items have ranks. A feature without ranks is the user.
    if "size" in suffixes and "rank" not in suffixes:
        return SlateRoles((), singles, next(iter(singles), None))
    return SlateRoles(singles)
