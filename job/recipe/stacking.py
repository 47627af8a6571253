"""Decide whether a stacked regression learns the weights of a job's statistics (ADR 0097)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.model_recipe import Decision
from trilith.job.recipe.defaults import BY_EXAMPLE, Defaults
from trilith.model.loss import LOGISTIC
from trilith.model.stacking import MOST_STATISTICS

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs, Slates

# Model kinds whose linear weights a stacked regression can take over.
_STACKED = (*BY_EXAMPLE, "dcn")


def decide_stacking(given: RecipeInputs, slates: Slates | None, statistics: int) -> Decision[bool]:
    """Return whether a job with this many statistics has a stacked regression."""
    settings, loss = given.job.settings, Defaults(given.job).loss
    if settings.model.kind not in _STACKED:
        return Decision(False, f"a {settings.model.kind} model does not support it", "model.kind")
    if settings.base is not None:
        return Decision(False, "the job has a base model", "base")
    if loss.heads:
        return Decision(False, "the job has several labels", "labels")
    if loss.name != LOGISTIC.name:
        return Decision(False, "it needs the logistic loss", "label.loss")
    if given.stored is not None and given.stored.statistics.value is not None:
        return given.stored.stacking
    if slates is not None:
        return Decision(False, "the job has slates")
    if statistics > MOST_STATISTICS:
        return Decision(False, f"there are over {MOST_STATISTICS} statistics", "statistics.of")
    return Decision(True, "a regression on the statistics corrects the model", "statistics")
