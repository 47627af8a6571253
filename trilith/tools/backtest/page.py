"""The table and the HTML report of a backtest."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.base.units import format_duration
from trilith.tools.backtest.methods import BaseRate
from trilith.tools.compare.page import format_difference
from trilith.tools.report.charts import LineChart, ReferenceLine, Series
from trilith.tools.report.intervals import ConfidenceInterval, interval_chart
from trilith.tools.report.page import DataTable, Page, Plot, Tile
from trilith.worker.metrics.verdict import Verdict

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.backtest.findings import BacktestFindings, MethodFinding


def backtest_title(job: str, findings: BacktestFindings) -> str:
    """Describe the job and the scored examples in one line."""
    periods = formatting.format_count(len(findings.periods_us), "period")
    return (
        f"{job}: {findings.examples:,} examples in {periods} of {format_duration(findings.every_s)}"
    )


def backtest_table(findings: BacktestFindings) -> DataTable:
    """Return the table of each method's metrics and CPU time."""
    has_auc = findings.methods[0].auc is not None
    rows = []
    for method in findings.methods:
        loss = formatting.format_metric(method.loss)
        auc = formatting.format_metric(method.auc)
        if (differences := method.against_online) is not None:
            loss = f"{loss} {format_difference(differences.loss)}"
            auc = f"{auc} {format_difference(differences.auc)}"
        cpu = formatting.format_seconds(method.cpu_s_per_period)
        cells = (loss, auc) if has_auc else (loss,)
        rows.append((method.name, *cells, cpu))

    metric_names = (findings.loss_name, "AUC") if has_auc else (findings.loss_name,)
    return DataTable(
        "Methods",
        f"+ and -: difference from online training on the same examples. ±: {100 * findings.level:.0f} % "
        "confidence interval, joint for a column. CPU: time to train and predict. The first row also "
        "includes the replay's work: statistics, which all models use, and delayed labels.",
        ("method", *metric_names, "CPU/period"),
        tuple(rows),
    )


def backtest_page(title: str, findings: BacktestFindings) -> Page:
    """Build the report page. `title` describes the job and the examples."""
    best = min(findings.methods, key=lambda method: method.loss)
    models = [method for method in findings.methods[1:] if method.name != BaseRate.name]
    tables = [backtest_table(findings)]
    if findings.notes:
        sentences = tuple((note[0].upper() + note[1:] + ".",) for note in findings.notes)
        tables.append(DataTable("Notes", caption="", headings=(), rows=sentences))

    return Page(
        title="Should we train online?",
        subtitle=title,
        verdict=Verdict({"yes": True, "no": False}.get(findings.answer), findings.verdict),
        tiles=(
            Tile(f"Lowest {findings.loss_name}", best.name, formatting.format_metric(best.loss)),
            Tile("Retraining period", format_duration(findings.every_s)),
            Tile("Scored examples", f"{findings.examples:,}"),
            Tile("Label delay", "replayed")
            if findings.has_label_delay
            else Tile("Label delay", "none", "results are optimistic", good=False),
        ),
        plots=(_interval_plot(findings, models), *_period_plots(findings, models)),
        metrics=(),
        tables=tuple(tables),
    )


def _interval_plot(findings: BacktestFindings, models: Sequence[MethodFinding]) -> Plot:
    rows = []
    for color, method in enumerate(models):
        if method.against_online is not None and method.against_online.loss is not None:
            gap = method.against_online.loss
            rows.append(ConfidenceInterval(method.name, gap.value, gap.margin, color))

    label = f"{findings.loss_name} above online training"
    return Plot(
        label.capitalize(),
        "Online training is better than a method whose whole interval is right of the dashed line.",
        interval_chart(rows, label, label),
    )


def _period_plots(findings: BacktestFindings, models: Sequence[MethodFinding]) -> list[Plot]:
    """Plot each method against online training over time, unless there is only one period."""
    if len(findings.periods_us) < 2:
        return []

    xs = [begin_us / 1e6 for begin_us in findings.periods_us]
    online = findings.methods[0]
    series = []
    for color, method in enumerate(models):
        pairs = zip(method.loss_by_period, online.loss_by_period, strict=True)
        above = [
            None if loss is None or online_loss is None else loss - online_loss
            for loss, online_loss in pairs
        ]
        series.append(Series(method.name, xs, above, color))
    label = f"{findings.loss_name} above online training"
    chart = LineChart(
        f"{label} by period",
        "start of the period (UTC)",
        label,
        tuple(series),
        "{:+.4f}",
        levels=(ReferenceLine(0.0, online.name),),
        x_is_time=True,
    )
    caption = "Below the dotted line, a method was better than online training."
    return [Plot.from_chart("By period", caption, chart, legend=series)]
