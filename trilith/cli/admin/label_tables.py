"""Render the metrics of labels and slices, for `ps-admin status` and `trilith models list`."""

from __future__ import annotations

from itertools import batched
from typing import TYPE_CHECKING

from rich.text import Text

from trilith.base.formatting import UNKNOWN, format_amount, format_metric
from trilith.cli.admin.screen import make_table
from trilith.worker.metrics.label_metrics import format_period, printable_value

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from rich.console import RenderableType
    from rich.table import Table

    from trilith.cluster.coordinator.reports import ServedModel
    from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics

# A table of slices with this many labels or models side by side fits into 80 columns.
_SIDE_BY_SIDE = 4


def labels_table(labels: Sequence[LabelMetrics]) -> Table:
    """Render each label's recent and earlier period, and its whole run."""
    rows: list[tuple[str, str, PeriodMetrics | None]] = []
    for label in labels:
        if label.recent is None:
            rows.append((label.label, "no recent examples", None))
        # Without windows, the recent period is the whole run.
        timed = [period for period in (label.recent, label.earlier) if period and period.end_us]
        periods = filter(None, [*timed, label.total])
        rows += [(label.label, format_period(period), period) for period in periods]
    return _metrics_table(("label", "period"), rows)


def slice_tables(labels: Sequence[LabelMetrics]) -> list[RenderableType]:
    """Render the recent slices of each column, with the labels side by side."""
    return [*_slice_tables({label.label: label for label in labels})]


def comparison_tables(models: Sequence[ServedModel]) -> list[RenderableType]:
    """Render each label with its slices, over the period that the models have in common."""
    by_label: dict[str, dict[str, LabelMetrics]] = {}
    for model in models:
        for label in model.labels:
            by_label.setdefault(label.label, {})[model.name] = label

    parts: list[RenderableType] = []
    for name, by_model in by_label.items():
        rows = [
            (model, format_period(label.recent), label.recent)
            for model, label in by_model.items()
            if label.recent is not None
        ]
        parts += Text(f"metrics of {name}", "bold"), _metrics_table(("model", "period"), rows)
        parts += _slice_tables(by_model)
    return parts


def _metrics_table(
    titles: tuple[str, str], rows: Sequence[tuple[str, str, PeriodMetrics | None]]
) -> Table:
    """Render rows of two titles and their metrics. A metric has a column only if some row has it."""
    cells = [{} if period is None else _metric_cells(period) for _, _, period in rows]
    headings = ("examples", "log loss", "RMSE", "AUC", "user AUC", "calibration")
    shown = [name for name in headings if any(row.get(name, UNKNOWN) != UNKNOWN for row in cells)]

    table = make_table(*titles, *shown, text=titles)
    for (first, second, _), row in zip(rows, cells, strict=True):
        table.add_row(first, second, *(row.get(name, UNKNOWN) for name in shown))
    return table


def _metric_cells(period: PeriodMetrics) -> dict[str, str]:
    return {
        "examples": f"{period.examples:,}",
        "log loss": format_metric(period.log_loss),
        "RMSE": format_amount(period.rmse),
        "AUC": format_metric(period.auc),
        "user AUC": format_metric(period.user_auc),
        "calibration": format_metric(period.calibration, 3),
    }


def _slice_tables(labels: Mapping[str, LabelMetrics]) -> Iterator[RenderableType]:
    """Yield a caption and tables for each column. The keys of `labels` are the headings of the tables."""
    # By column, value and heading.
    cells: dict[str, dict[str, dict[str, PeriodMetrics]]] = {}
    for heading, label in labels.items():
        for entry in label.slices:
            cells.setdefault(entry.column, {}).setdefault(entry.value, {})[heading] = entry.recent

    for column, by_value in cells.items():
        periods = [period for row in by_value.values() for period in row.values()]
        metrics = sorted({"AUC" if period.rmse is None else "RMSE" for period in periods})
        latest = max(periods, key=lambda period: period.end_us or 0)
        caption = f"{' or '.join(metrics)} and calibration by {column}, {format_period(latest)}"
        yield Text(caption, "dim")

        for headings in batched(labels, _SIDE_BY_SIDE, strict=False):
            table = make_table(column, "examples", *headings, text=(column,))
            for value, row in by_value.items():
                examples = max(period.examples for period in row.values())
                pairs = (_slice_cell(row.get(heading)) for heading in headings)
                table.add_row(printable_value(value), f"{examples:,}", *pairs)
            yield table


def _slice_cell(period: PeriodMetrics | None) -> str:
    if period is None:
        return UNKNOWN
    error = format_metric(period.auc, 3) if period.rmse is None else format_amount(period.rmse)
    return f"{error} {format_metric(period.calibration, 2):>5}"
