"""The rows of the page's tables of labels and slices. A row's `level` is that of its problem, or None."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.cluster.status_page.label_health import (
    alarmed_labels,
    broken_slices,
    miscalibrated_labels,
)
from trilith.worker.metrics.label_metrics import format_period, printable_value

if TYPE_CHECKING:
    from collections.abc import Container

    from trilith.cluster.coordinator.reports import Level
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics

# The members of PeriodMetrics that the page shows.
_SHOWN = ("examples", "mean_label", "calibration", "relative_loss", "rmse", "auc", "user_auc")


def labels_to_json(job: JobSnapshot) -> list[dict[str, Any]]:
    """Return the row of each label, with the rows of its slices."""
    levels: dict[str, Level] = {label.label: "warning" for label in miscalibrated_labels(job)}
    levels |= dict.fromkeys(alarmed_labels(job), "bad")
    broken = {
        (change.label, change.slice.column, change.slice.value) for change in broken_slices(job)
    }
    return [
        {
            "label": label.label,
            "level": levels.get(label.label),
            "recent": _period_to_json(label.recent),
            "earlier": _period_to_json(label.earlier),
            "total": _period_to_json(label.total),
            "slices": _slices_to_json(label, broken),
        }
        for label in job.status.labels
    ]


def _slices_to_json(
    label: LabelMetrics, broken: Container[tuple[str, str, str]]
) -> list[dict[str, Any]]:
    return [
        {
            "column": part.column,
            "value": printable_value(part.value),
            "level": "warning" if (label.label, part.column, part.value) in broken else None,
            "recent": _period_to_json(part.recent),
            "earlier": _period_to_json(part.earlier),
        }
        for part in label.slices
    ]


def _period_to_json(metrics: PeriodMetrics | None) -> dict[str, Any] | None:
    if metrics is None:
        return None
    return {"period": format_period(metrics), **{name: getattr(metrics, name) for name in _SHOWN}}
