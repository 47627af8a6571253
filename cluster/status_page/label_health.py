"""Detect miscalibrated labels, and slices of the traffic that have broken."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from trilith.base.formatting import format_count
from trilith.cluster.coordinator.reports import Problem
from trilith.cluster.status_page.slice_changes import find_slice_changes
from trilith.worker.guard.window_metrics import label_prefix
from trilith.worker.metrics.label_metrics import format_period

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.status_page.slice_changes import SliceChange
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.worker.metrics.label_metrics import LabelMetrics

# The tolerated relative difference between the predicted and the observed number of positives.
_MISCALIBRATED = 0.1
# Report the miscalibration of a single label only beyond this many standard errors.
_STANDARD_ERRORS = 4.0
# One fault often shows in several labels and columns, so only the clearest changes are listed.
_LISTED_SLICES = 3
_METRIC_NAMES = {"mean_label": "mean label", "calibration": "calibration", "auc": "AUC"}


def label_problems(job: JobSnapshot) -> Iterator[Problem]:
    changes = broken_slices(job)
    for change in changes[:_LISTED_SLICES]:
        yield _slice_problem(change)
    if unlisted := changes[_LISTED_SLICES:]:
        text = f"Metrics have changed sharply in {format_count(len(unlisted), 'further slice')}"
        yield Problem("warning", text, "the status page marks all of them", "slice")

    for label in miscalibrated_labels(job):
        yield _calibration_problem(label)


def broken_slices(job: JobSnapshot) -> list[SliceChange]:
    """Return all significant changes of slices, the clearest first."""
    return find_slice_changes(job.status.labels, job.ranked_labels)


def alarmed_labels(job: JobSnapshot) -> list[str]:
    """Return the names of the labels that the reasons for the guard's current hold mention."""
    reasons = [problem.text for problem in job.guard_problems]
    if job.status.guard is not None:
        reasons += job.status.guard.reasons
    names = (label.label for label in job.status.labels)
    return [name for name in names if any(label_prefix(name) in reason for reason in reasons)]


def miscalibrated_labels(job: JobSnapshot) -> list[LabelMetrics]:
    """Return the binary labels whose recent predictions are too high or too low, once a metrics window has closed."""
    labels = job.status.labels
    # This Bonferroni correction divides the normal tail beyond the limit by the number of labels.
    standard_errors = math.sqrt(_STANDARD_ERRORS**2 + 2 * math.log(max(len(labels), 1)))

    miscalibrated = []
    for head, label in enumerate(labels):
        recent = label.recent
        is_judged = label.window is not None and head not in job.ranked_labels
        if is_judged and recent is not None and recent.positives and recent.calibration is not None:
            # The relative standard error of a count of n positives is about 1 / sqrt(n).
            limit = max(_MISCALIBRATED, standard_errors / math.sqrt(recent.positives))
            if abs(recent.calibration - 1) > limit:
                miscalibrated.append(label)
    return miscalibrated


def _calibration_problem(label: LabelMetrics) -> Problem:
    assert label.recent is not None  # noqa: S101  # it was judged by that period
    error = (label.recent.calibration or 0.0) - 1
    way = "more" if error > 0 else "less"
    text = (
        f"Label {label.label}: the model predicted {abs(error):.0%} {way} than was observed "
        f"({format_period(label.recent)})"
    )
    return Problem("warning", text, "the data has changed, or the model is new", "predictions")


def _slice_problem(change: SliceChange) -> Problem:
    part = change.slice
    earlier, recent = (getattr(period, change.metric) for period in (part.earlier, part.recent))
    text = (
        f"Label {change.label} has changed sharply where {part.column} is {part.value!r}: its "
        f"{_METRIC_NAMES[change.metric]} went from {_format(earlier)} to {_format(recent)} "
        f"({part.recent.examples:,} examples, {format_period(part.recent)})"
    )
    advice = "check how the labels and features of these records are logged; the guard does not hold updates for a slice"
    return Problem("warning", text, advice, "slice")


def _format(value: float | None) -> str:
    # A period without positives has no calibration, because it would divide by 0.
    return "infinity" if value is None else f"{value:.3g}"
