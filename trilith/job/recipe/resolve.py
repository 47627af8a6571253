"""Resolve a job's recipe, and read the recipe of a checkpoint."""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from trilith.base.errors import SpecError
from trilith.job.errors import JobFileError
from trilith.job.model_recipe import VERSION, Decision, ModelRecipe
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.pairs import with_cross_counts
from trilith.job.recipe.row_order import decide_ignores_order, find_grouping, infer_slates
from trilith.job.recipe.slates import configured_slates, decide_slates
from trilith.job.recipe.stacking import decide_stacking
from trilith.job.recipe.statistics import with_statistics
from trilith.job.schema.event_source import FilesSource
from trilith.model.bandit.generations import assign_generations
from trilith.model.features import describe_features
from trilith.model.features.rows import InputRows
from trilith.model.labeling.labels import FROM_ONE, STANDARD, USUAL_ENCODING, infer_label_encoding
from trilith.model.loss import LOSSES

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.features.slates import InferredSlates
    from trilith.ps.store.description import ModelDescription

# The most chunks that are read to confirm the encoding 1/2. A chunk has about 8,000 records.
_CHUNKS, _CHUNKS_PER_FILE = 128, 32


def resolve_recipe(given: RecipeInputs, features: FeatureSpec) -> tuple[ModelRecipe, FeatureSpec]:
    """Return a job's recipe, and its features with the slates and statistics. Raises JobFileError."""
    rounds = (earlier := given.stored or given.base) is None or earlier.rounds_fractions
    features = replace(features, missing=replace(features.missing, rounds_fractions=rounds))
    slates = decide_slates(given, features.missing)
    # Even without slates, an example must not see the labels of its own request.
    groups = slates.value or configured_slates(given.job).value
    inferred: Decision[InferredSlates | None]
    has_ties, is_grouped = find_grouping(given, features)
    inferred = Decision(None) if groups else infer_slates(given, features, has_ties=has_ties)
    keys = (inferred.value.column,) if inferred.value else ()
    item = _item_feature(given, features)
    features = replace(features, slate_columns=groups.keys if groups else keys, item=item)
    features, pairs = with_cross_counts(given, features)
    features, statistics = with_statistics(given, features, slates.value)
    stacking = (
        decide_stacking(given) if statistics.value or features.pair_counts else Decision(False)
    )
    defaults = Defaults(given.job)
    stored = given.stored
    initial_bias = defaults.initial_bias(stored)
    was_set_by = stored.initial_bias.key if stored and not given.is_new else None
    if was_set_by and initial_bias.value is None and given.job.settings.model.dependencies:
        problem = f"the stored model was trained with {was_set_by}, and its predictions need it"
        given.job.reject(("model",), f"{problem}; restore that key, or use another store")
    recipe = ModelRecipe(
        given.version,
        slates,
        statistics,
        stacking,
        initial_bias,
        pairs,
        floor=defaults.shrinks_to_base_rate(stored),
        labels=_label_encodings(given, features),
        inferred_slates=inferred,
        ignores_order=Decision(False) if groups else decide_ignores_order(given, features),
        has_grouped_ties=has_ties,
        is_grouped=is_grouped,
        shuffles=given.is_new or (stored is not None and stored.shuffles),
        rates_vectors=stored is None or stored.rates_vectors,
        compresses_numbers=stored is None or stored.compresses_numbers,
        batches_if_wide=stored is None or stored.batches_if_wide,
        scales_batches=stored is None or stored.scales_batches,
        checks_towers=stored is None or stored.checks_towers,
        settling_layers=defaults.has_settling_layers(stored),
        fast_layers=defaults.has_fast_layers(stored),
        item=item,
        rounds_fractions=rounds,
        generations=_bandit_generations(given, features),
    )
    return recipe, features


def _bandit_generations(given: RecipeInputs, features: FeatureSpec) -> dict[str, int] | None:
    if given.job.settings.bandit is None or given.stored is None or given.stored_features is None:
        return None
    known = given.stored.generations or {}
    return assign_generations(given.stored_features, describe_features(features), known) or None


def _item_feature(given: RecipeInputs, features: FeatureSpec) -> str | None:
    """Return the feature that identifies a request's candidates. A loaded model keeps the one of its training job."""
    impressions = given.job.settings.serve.impressions
    if given.stored is None or not given.is_loaded or (impressions and impressions.item):
        return features.item
    return given.stored.item if given.stored.item in features.layout.field_names else features.item


def _label_encodings(given: RecipeInputs, features: FeatureSpec) -> Decision[dict[str, str] | None]:
    """Return the stored encodings of the binary labels, or for a new model those of its first records."""
    settings = given.job.settings
    found = dict[str, str]()
    data = given.data
    stored = (given.stored and given.stored.labels.value) or {}
    # Reading the first records of a remote stream would delay every start.
    is_cheap = isinstance(settings.source, FilesSource) and not settings.stages
    for label in settings.label_sections:
        name = label.column
        joined = settings.join and settings.join.labels.get(label.column)
        if label.positive_if or LOSSES[label.loss].of_numbers:
            continue
        # A warm start has its own data. If that shows no encoding, it may use either standard one.
        if name in stored and (not given.is_new or stored[name] not in STANDARD):
            found[name] = stored[name]
        if not given.is_new:
            continue
        if joined and joined.value in ("occurred", "ignored") and not settings.stages:
            found[name] = USUAL_ENCODING
        elif data and is_cheap and not settings.explode and name not in (settings.computed or ()):
            chunks = data.first_chunks([name], _CHUNKS_PER_FILE, is_unsorted=True)
            with suppress(JobFileError), closing(chunks):  # a feed's label is optional
                for records in islice(chunks, _CHUNKS):
                    rows = InputRows(records, np.empty(0, np.int64), features.missing)
                    found |= (own := infer_label_encoding(rows, name))
                    # Clicks that come first, with some double clicks, look like 1/2 until a 0 follows.
                    # A file that is sorted by label shows no encoding until its second class begins.
                    if own.get(name, FROM_ONE) != FROM_ONE:
                        break
    reason = "" if {*found.values()} <= {USUAL_ENCODING} else "negative/positive, as first read"
    return Decision(found or None, reason, "label.positive_if")


def stored_recipe(stored: ModelDescription, job: LoadedJob) -> ModelRecipe:
    """Return the recipe of a checkpoint. Raises SpecError if this release cannot build its model."""
    if stored.recipe is None:
        from trilith.job.recipe.legacy import legacy_recipe

        return legacy_recipe(stored, job)
    problem = "a newer release wrote the checkpoint's model recipe; upgrade Trilith"
    try:
        recipe = msgspec.json.decode(stored.recipe, type=ModelRecipe)
    except msgspec.DecodeError as error:
        raise SpecError(f"{problem} ({error})") from error
    if recipe.version > VERSION:
        raise SpecError(problem)
    return recipe
