"""Decide whether a job's examples form slates."""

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


def decide_slates(given: RecipeInputs, missing: MissingStrings) -> Decision[Slates | None]:
    """Return the slates of a job's model. Stored statistics depend on them, so only the model's keys change them."""
    settings = given.job.settings
    own = configured_slates(given.job)
    if (preset := task_of(given.job).presets.slates) is not None:
        return preset
    is_new = given.version > LEGACY_VERSION
    trained = given.stored or (given.base if is_new else None)
    kept = trained.slates if trained and trained.statistics.value else None
    if settings.slates is not None and not (kept and given.is_loaded):
        if settings.slates != "off" and own.value is None:
            given.job.reject((_KEY,), "no column identifies the slates; set slates.column")
        return NO_SLATES if settings.slates == "off" else own
    if kept is not None:
        if own.value and kept.value:
            return own
        if (
            given.is_loaded
            or kept == _SINGLE_ROWS
            or not (_model_declares_slates(own) or _model_declares_slates(kept))
        ):
            return kept
    if not is_new or own.value is None or own.value.column is None:
        return own
    sample = given.sample if settings.statistics else None
    records = None if sample is None else sample.first_records([own.value.column])
    if records is not None and len(records) >= _LEAST_RECORDS:
        keys = slate_keys(records, own.value.keys, missing)
        if is_in_slate(keys).any():
            return own if len(keys) >= LEAST_MEAN_SIZE * len(np.unique(keys)) else _SINGLE_ROWS
    return own if _model_declares_slates(own) or _ranks_candidates(given.job) else NO_SLATES


def configured_slates(job: LoadedJob) -> Decision[Slates | None]:
    """Return how the job file groups examples, whether or not the model compares them."""
    settings = job.settings
    named = settings.slate_column
    column = named or (
        REQUEST if settings.join and not settings.explode else task_of(job).presets.slate_column
    )
    draw = settings.drawn_negatives
    keys = tuple(filter(None, [column, DRAWN_SLATE if draw and draw.per_record else None]))
    if settings.explode:
        return Decision(Slates(None, keys), "each record lists its items", "explode")
    slates = Slates(column, keys)
    if named:
        return Decision(slates, "the job names this column", _KEY)
    if DRAWN_SLATE in keys:
        return Decision(slates, "negatives are drawn for each record", "negatives.draw")
    return Decision(slates, "each request is a slate", "join") if column else NO_SLATES


def has_ranking_metrics(job: LoadedJob) -> bool:
    """Return whether a job measures the order within its slates."""
    join = job.settings.join
    # The other policies write a slate before its clicks are known.
    is_whole = join is not None and join.policy in ("wait", "drop")
    return _model_declares_slates(configured_slates(job)) or (is_whole and _ranks_candidates(job))


def _ranks_candidates(job: LoadedJob) -> bool:
    """Return whether the job file of a closed loop implies that a request has several candidates."""
    settings = job.settings
    logged = job.settings.serve.impressions
    if settings.slates is not None:
        return settings.slates != "off"
    if task_of(job).candidate or (logged and logged.top):
        return True
    item = ITEM if logged is None else logged.item
    return any({item, POSITION} & {*section.to_feature().columns} for section in settings.features)


def _model_declares_slates(slates: Decision[Slates | None]) -> bool:
    """Return whether a key of the model asks for slates. `join` belongs to the deployment."""
    return slates.value is not None and slates.key != "join"
