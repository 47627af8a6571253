"""Decide whether a job's examples form slates.

The configured slates are those that the job file describes, and the trained slates are those of a checkpoint. A
decision whose value is None means no slates. A model is `is_loaded` if it is only used, as by `trilith score`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.joiner.spec import ITEM, POSITION, REQUEST
from trilith.job.model_recipe import LEGACY_VERSION, NO_SLATES, Decision, Slates
from trilith.job.tasks import task_of
from trilith.model.features.slates import DRAWN_SLATE, LEAST_MEAN_SIZE, is_in_slate, slate_keys

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.columns.missing import MissingStrings

_KEY = "slates"
# Stored recipes are compared with this decision, so its reason must keep its wording.
_SINGLE_ROWS = Decision[Slates | None](None, "most of the first slates have one record", _KEY)
# Fewer records may be alone in their slates by chance.
_LEAST_RECORDS = 16


def decide_slates(inputs: RecipeInputs, missing: MissingStrings) -> Decision[Slates | None]:
    """Return the slates of a job's model. Raises JobFileError.

    Stored statistics depend on the slates, so only a key of the model can change them. The decision comes from the
    first of these that applies: the task, the key `slates`, the checkpoint, and the job's other keys, which the first
    records must confirm.
    """
    settings = inputs.job.settings
    configured = configured_slates(inputs.job)
    preset = task_of(inputs.job).presets.slates
    if preset is not None:
        return preset

    trained = _trained_slates(inputs)
    if settings.slates is not None and not (trained and inputs.is_loaded):
        if settings.slates == "off":
            return NO_SLATES
        if configured.value is None:
            inputs.job.reject((_KEY,), "no column identifies the slates; set slates.column")
        return configured

    if trained is not None:
        if configured.value and trained.value:
            return configured  # the job's current column applies

        # At most one of the two has slates. If a key of the model declares them, that key was added or removed.
        has_changed_key = _model_declares_slates(configured) or _model_declares_slates(trained)
        were_too_small = trained == _SINGLE_ROWS
        if inputs.is_loaded or were_too_small or not has_changed_key:
            return trained

    if inputs.version <= LEGACY_VERSION:
        return configured
    return _confirm_slates(inputs, configured, missing)


def _trained_slates(inputs: RecipeInputs) -> Decision[Slates | None] | None:
    """Return the slates with which the stored or base model counted its statistics, if it has any.

    None means that there are no such statistics. Decision(None) means that they were counted without slates.
    """
    recipe = inputs.stored
    if recipe is None and inputs.version > LEGACY_VERSION:
        recipe = inputs.base
    return recipe.slates if recipe and recipe.statistics.value else None


def _confirm_slates(
    inputs: RecipeInputs, configured: Decision[Slates | None], missing: MissingStrings
) -> Decision[Slates | None]:
    """Return the configured slates if the first records, or else the job file, show that they hold several items."""
    slates = configured.value
    if slates is None or slates.column is None:
        return configured

    sample = inputs.sample if inputs.job.settings.statistics else None
    records = None if sample is None else sample.first_records([slates.column])
    if records is not None and len(records) >= _LEAST_RECORDS:
        keys = slate_keys(records, slates.keys, missing)
        has_slate_ids = is_in_slate(keys).any()
        if has_slate_ids:
            are_large_enough = len(keys) >= LEAST_MEAN_SIZE * len(np.unique(keys))
            return configured if are_large_enough else _SINGLE_ROWS

    if _model_declares_slates(configured) or _ranks_candidates(inputs.job):
        return configured
    return NO_SLATES


def configured_slates(job: LoadedJob) -> Decision[Slates | None]:
    """Return how the job file groups examples, whether or not the model compares them."""
    settings = job.settings
    column: str | None
    if settings.slate_column:
        column = settings.slate_column
    elif settings.join and not settings.explode:
        column = REQUEST
    else:
        column = task_of(job).presets.slate_column

    keys: tuple[str, ...] = (column,) if column else ()
    draw = settings.drawn_negatives
    if draw and draw.per_record:
        keys += (DRAWN_SLATE,)

    if settings.explode:
        return Decision(Slates(None, keys), "each record lists its items", "explode")
    slates = Slates(column, keys)
    if settings.slate_column:
        return Decision(slates, "the job names this column", _KEY)
    if DRAWN_SLATE in keys:
        return Decision(slates, "negatives are drawn for each record", "negatives.draw")
    return Decision(slates, "each request is a slate", "join") if column else NO_SLATES


def has_ranking_metrics(job: LoadedJob) -> bool:
    """Return whether a job measures the order within its slates."""
    join = job.settings.join
    # The other policies write a slate before its clicks are known.
    writes_final_labels = join is not None and join.policy in ("wait", "drop")
    is_declared = _model_declares_slates(configured_slates(job))
    return is_declared or (writes_final_labels and _ranks_candidates(job))


def _ranks_candidates(job: LoadedJob) -> bool:
    """Return whether the job file of a closed loop implies that a request has several candidates."""
    settings = job.settings
    logged = job.settings.serve.impressions
    if settings.slates is not None:
        return settings.slates != "off"
    if task_of(job).candidate or (logged and logged.top):
        return True

    # A feature that reads the logged item or its position implies several candidates.
    item = ITEM if logged is None else logged.item
    return any({item, POSITION} & {*section.to_feature().columns} for section in settings.features)


def _model_declares_slates(slates: Decision[Slates | None]) -> bool:
    """Return whether a key of the model asks for slates. `join` belongs to the deployment."""
    return slates.value is not None and slates.key != "join"
