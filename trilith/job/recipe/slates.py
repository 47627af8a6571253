"""Decide whether a job's examples form slates.

A *slate* is the items that one user was shown at once, such as the results of one request.

A *model key* is a key of the job file that declares slates as part of the model: `slates`, `explode` or
`negatives.draw`. The key `join` implies slates too, but it belongs to the deployment. Decision.key names the job key
behind a decision. Slates.keys is unrelated: it lists the columns that identify an example's slate.

The configured slates are those that the job file describes, and the trained slates are those of a checkpoint. A
decision whose value is None means no slates. A model is `is_loaded` if it is only used, as by `trilith score`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.joiner.spec import ITEM, POSITION, REQUEST
from trilith.job.model_recipe import NO_SLATES, Decision, Slates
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

    Stored statistics depend on the slates, so only a model key can turn a trained model's slates on or off. The first
    case that applies decides:

    1. The task presets the slates.
    2. The job sets `slates`. This case does not apply to a loaded model with stored statistics.
    3. The model has stored statistics.
       a. If both they and the job file have slates, the configured slates apply.
       b. Otherwise the trained decision stays, unless a model key was added or removed. Even then it stays if the model
          is loaded, or if the first records had shown that its slates are too small.
    4. The model's rules do not confirm slates. The configured slates apply.
    5. The configured slates apply if _confirm_slates() confirms them.
    """
    settings = inputs.job.settings
    configured = configured_slates(inputs.job)
    preset = task_of(inputs.job).presets.slates
    if preset is not None:
        return preset

    trained = _trained_slates(inputs)
    has_statistics = trained is not None
    ignores_slates_key = has_statistics and inputs.is_loaded
    if settings.slates is not None and not ignores_slates_key:
        if settings.slates == "off":
            return NO_SLATES
        if configured.value is None:
            inputs.job.reject((_KEY,), "no column identifies the slates; set slates.column")
        return configured

    if trained is not None:
        both_have_slates = configured.value and trained.value
        if both_have_slates:
            return configured  # the job's current column applies

        # At most one of the two has slates. If a model key declares them, that key was added or removed.
        has_changed_key = _model_declares_slates(configured) or _model_declares_slates(trained)
        if not has_changed_key:
            return trained
        # Slates that _confirm_slates() found too small were configured in training too, so they show no added key.
        were_too_small = trained == _SINGLE_ROWS
        if inputs.is_loaded or were_too_small:
            return trained

    if not inputs.rules.confirms_slates:
        return configured
    return _confirm_slates(inputs, configured, missing)


def _trained_slates(inputs: RecipeInputs) -> Decision[Slates | None] | None:
    """Return the slates with which the stored or base model counted its statistics, if it has any.

    None means that there are no such statistics. Decision(None) means that they were counted without slates.
    """
    recipe = inputs.stored
    if recipe is None and inputs.rules.inherits_slates:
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
        slate_hashes = slate_keys(records, slates.keys, missing)  # one for each record
        has_slate_ids = is_in_slate(slate_hashes).any()
        if has_slate_ids:
            slate_count = len(np.unique(slate_hashes))
            are_large_enough = len(slate_hashes) >= LEAST_MEAN_SIZE * slate_count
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
    """Return whether a model key, which is any key but `join`, asks for slates."""
    return slates.value is not None and slates.key != "join"
