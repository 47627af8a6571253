"""Decide whether a stacked regression learns the weights of a job's statistics (docs/design/optimizers.md#stacking)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.model_recipe import Decision
from trilith.job.recipe.defaults import RAW_LOGITS, Defaults
from trilith.job.tasks import task_of

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs

_KEY = "statistics.stacking"


def decide_stacking(given: RecipeInputs) -> Decision[bool]:
    """Return whether a job with statistics or pair counts has a stacked regression."""
    settings = given.job.settings
    loss = Defaults(given.job).loss
    if (preset := task_of(given.job).presets.stacking) is not None:
        return preset
    if settings.pairs is not None and loss.stacked_labels:
        return Decision(True, "a regression on the counts corrects the model", "pairs")
    if not loss.logistic_labels:
        # A positive follows its own fake negative, so the time since the last view reveals the label.
        reason = (
            "it needs the logistic loss or pair counts"
            if loss.of_numbers
            else "it overfits fake negatives"
        )
        return Decision(False, reason, "labels" if loss.heads else "label.loss")
    wanted = getattr(settings.statistics, "stacking", None)
    if wanted is not None and not given.is_loaded:
        return Decision(wanted, "the job sets it", _KEY)
    if not wanted and Defaults(given.job).initial_bias(given.stored) == RAW_LOGITS:
        return Decision(False, RAW_LOGITS.reason, RAW_LOGITS.key)
    if given.stored is not None and given.stored.statistics.value is not None:
        return given.stored.stacking
    corrected = ", ".join(loss.logistic_labels) or "the model"
    return Decision(True, f"a regression on the statistics corrects {corrected}", _KEY)
