"""Decide whether a job's examples form slates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.joiner.spec import REQUEST
from trilith.job.model_recipe import Decision, Slates
from trilith.job.recipe.examples import draws_negatives
from trilith.model.slates import DRAWN_SLATE

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob

_KEY = "train.metrics.impression"
NO_SLATES = Decision[Slates | None](None, "the model was defined without them", _KEY)


def decide_slates(given: RecipeInputs) -> Decision[Slates | None]:
    """Return the slates of a job's model. Stored statistics depend on them, so only the model's keys change them."""
    own, stored = slates_of(given.job), given.stored
    if stored is None or stored.statistics.value is None or (own.value and stored.slates.value):
        return own
    is_deliberate = are_declared(own) or are_declared(stored.slates)
    return own if is_deliberate and not given.is_loaded else stored.slates


def slates_of(job: LoadedJob) -> Decision[Slates | None]:
    """Return the slates that the job file alone implies."""
    settings = job.settings
    named = settings.train.metrics.impression_column
    column = named or (REQUEST if settings.join and not settings.explode else None)
    keys = tuple(filter(None, [column, DRAWN_SLATE if draws_negatives(job) else None]))
    if settings.explode:
        return Decision(Slates(None, keys), "each record lists its items", "explode")
    slates = Slates(column, keys)
    if named:
        return Decision(slates, "the job names this column", _KEY)
    if DRAWN_SLATE in keys:
        return Decision(slates, "negatives are drawn for each record", "negatives.draw")
    return Decision(slates, "each request is a slate", "join") if column else NO_SLATES


def are_declared(slates: Decision[Slates | None]) -> bool:
    """Return whether a key of the model asks for slates. `join` belongs to the deployment."""
    return slates.value is not None and slates.key != "join"
