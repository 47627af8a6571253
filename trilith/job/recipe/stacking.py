"""Decide whether a stacked regression learns the weights of a job's statistics (docs/design/optimizers.md#stacking)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.model_recipe import Decision
from trilith.job.recipe.defaults import RAW_LOGITS, Defaults
from trilith.job.tasks import task_of
from trilith.model.features.statistics import StatisticsSection

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs

_KEY = "statistics.stacking"


def decide_stacking(inputs: RecipeInputs) -> Decision[bool]:
    """Return whether a job with statistics or pair counts has a stacked regression."""
    settings = inputs.job.settings
    loss = Defaults(inputs.job).loss
    if (preset := task_of(inputs.job).presets.stacking) is not None:
        return preset
    if settings.pairs is not None and loss.stacked_labels:
        return Decision(True, "a regression on the counts corrects the model", "pairs")

    if not loss.logistic_labels:
        if loss.of_numbers:
            reason = "it needs the logistic loss or pair counts"
        else:
            # A positive follows its own fake negative, so the time since the last view reveals the label.
            reason = "it overfits fake negatives"
        return Decision(False, reason, "labels" if loss.heads else "label.loss")

    section = settings.statistics
    wanted = section.stacking if isinstance(section, StatisticsSection) else None
    if wanted is not None and not inputs.is_loaded:
        return Decision(wanted, "the job sets it", _KEY)
    if not wanted and Defaults(inputs.job).initial_bias(inputs.stored) == RAW_LOGITS:
        return Decision(False, RAW_LOGITS.reason, RAW_LOGITS.key)
    if inputs.stored is not None and inputs.stored.statistics.value is not None:
        return inputs.stored.stacking

    corrected = ", ".join(loss.logistic_labels) or "the model"
    return Decision(True, f"a regression on the statistics corrects {corrected}", _KEY)
