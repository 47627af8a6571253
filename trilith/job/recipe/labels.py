"""Describe the labels that a job's model predicts, for its checkpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.tasks import task_of
from trilith.ps.labels import LabelTarget

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob


def predicted_labels(job: LoadedJob) -> dict[str, LabelTarget]:
    """Return each label of the model, or of a feed's scorer, by name and in output order."""
    task = task_of(job)
    if sections := job.settings.labels:
        # A feed whose scorer has no heads predicts only the click with weights.
        predicted = sections if task.heads() else sections[:1]
        return {
            label.name or label.column: LabelTarget(
                label.column, label.positive_if, label.loss, label.given
            )
            for label in predicted
        }

    if label := job.settings.label:
        return {label.column: LabelTarget(label.column, label.positive_if, label.loss, None)}

    if task.target().has_events:  # a recommender predicts no label
        return {}

    implied = task.counted_labels()
    return {column: LabelTarget(column, None, "logistic", None) for column in implied}
