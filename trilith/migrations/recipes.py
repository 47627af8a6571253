"""Migrate model recipes. Each is the JSON object of a job.model_recipe.ModelRecipe."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

type Recipe = dict[str, Any]

VERSION = 2

# Version 1 is that of the checkpoints without a recipe. It stood for these values of job.model_recipe.Rules.
_FIRST_RULES = {
    "keeps_adapting": False,
    "updates_shards_per_example": False,
    "samples_empty_loop": True,
    "confirms_slates": False,
    "inherits_slates": False,
    "counts_shared_features": False,
    "full_statistics_need_stacking": True,
    "most_full_statistics": 256,
    "limits_stacking": False,
}
_NO_SLATES = {"value": None, "reason": "the model was defined without them", "key": "slates"}


def migrate_recipe(recipe: Recipe) -> Recipe:
    """Return a recipe in which named rules replace an earlier version."""
    if recipe.get("version") == 1:
        return recipe | {"version": VERSION, "rules": _FIRST_RULES}
    return recipe


def infer_recipe(
    statistics: Mapping[str, Mapping[str, str]], variables: Collection[str], slates: object
) -> Recipe:
    """Return the recipe, of version 1, that a checkpoint without one was trained with.

    statistics: The settings of each of the checkpoint's statistics, by name.
    variables: The names of its dense variables.
    slates: The decision on slates that the job file implies, because only the job knows the slate column.
    """
    # For each statistic, `ids` names the features by whose IDs it is counted: one, a pair, or [""] for none.
    ids = [settings.get("ids", "").split(", ") for settings in statistics.values()]
    # A statistic's name ends with its measure or context. Only the full set has an "age", and only slates a "size".
    suffixes = {name.rpartition(" ")[2] for name in statistics}
    roles = _slate_roles(ids, suffixes)
    summary = {"count": len(ids), "roles": roles, "is_reduced": "age" not in suffixes}

    return {
        "version": 1,
        "slates": slates if "size" in suffixes else _NO_SLATES,
        "statistics": {"value": summary if statistics else None},
        "stacking": {"value": "stacking" in variables, "reason": "the store was created this way"},
        "initial_bias": {"value": None if "base_rate" in variables else 0.0},
    }


def _slate_roles(ids: list[list[str]], suffixes: set[str]) -> dict[str, object]:
    """Infer the roles of features from the IDs by which each statistic is counted."""
    singles = tuple(dict.fromkeys(names[0] for names in ids if len(names) == 1 and names[0]))
    pairs = [names for names in ids if len(names) > 1]
    if pairs:
        # A pair is a feature that a slate's examples share, followed by a feature of its items.
        shared = tuple(dict.fromkeys(pair[0] for pair in pairs))
        items = tuple(dict.fromkeys(pair[1] for pair in pairs))
        # The user is the only shared feature that is also counted on its own.
        user = next((name for name in singles if name in shared), None)
        return {"items": items, "shared": shared, "who": user}

    # In slates, items have ranks. A feature without ranks is the user.
    if "size" in suffixes and "rank" not in suffixes:
        return {"items": (), "shared": singles, "who": next(iter(singles), None)}
    return {"items": singles}
