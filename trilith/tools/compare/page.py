"""The HTML report of a comparison: how far each trial is behind the best, overall and over time."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base import formatting
from trilith.model.assembly.event_time import OffsetClock
from trilith.tools.compare.blocks import align_blocks
from trilith.tools.report.charts import LineChart, ReferenceLine, Series
from trilith.tools.report.intervals import MOST_INTERVALS, ConfidenceInterval, interval_chart
from trilith.tools.report.page import DataTable, Page, Plot, Tile
from trilith.worker.metrics.verdict import Verdict

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.compare.comparison import TrialResult
    from trilith.tools.compare.findings import Findings, TrialFinding
    from trilith.tools.compare.paired import Difference

# The number of colors in the report palette, one per line.
_LINES = 4
# Blocks of the stream per plotted point.
_BLOCKS_A_POINT = 4
# The colors of the intervals, as indexes into the palette.
_WORSE_COLOR = 0
_STOPPED_COLOR = 1
_TIED_COLOR = 2


def comparison_page(title: str, contenders: Sequence[TrialResult], findings: Findings) -> Page:
    """Build the report page. `title` describes the trials and the data."""
    best = findings.best
    loss = findings.loss_name
    return Page(
        title="Comparison",
        subtitle=title,
        verdict=Verdict(None, findings.verdict),
        tiles=(
            Tile("Best", best.name),
            Tile(loss[0].upper() + loss[1:], formatting.format_metric(best.loss)),
            Tile("AUC", formatting.format_metric(best.auc)),
            Tile("Examples", f"{best.examples:,}"),
        ),
        plots=(_interval_plot(findings), *_loss_over_time_plot(contenders, findings)),
        metrics=(),
        tables=(comparison_table(findings), period_table(contenders, findings)),
    )


def comparison_table(findings: Findings) -> DataTable:
    headings = ["trial", findings.loss_name]
    if not findings.of_numbers:
        headings.append("AUC")
    headings += ["calibration", "µs to train", "memory"]
    rows = [_trial_row(trial, findings) for trial in findings.contenders]

    share = f"{100 * findings.level:.0f}"
    return DataTable(
        "Trials",
        f"+ and -: difference from the first row on the same examples. ±: {share} % confidence "
        "interval, joint for a column. µs to train: CPU time per example, plus "
        f"{1e6 * findings.reading_s:.1f} µs of reading shared by all trials.",
        tuple(headings),
        tuple(rows),
    )


def _trial_row(trial: TrialFinding, findings: Findings) -> tuple[str, ...]:
    def metric_cell(value: float | None, difference: Difference | None, digits: int) -> str:
        text = formatting.format_metric(value, digits)
        return text if trial is findings.best else f"{text} {format_difference(difference, digits)}"

    name = trial.name
    if trial.stopped:
        name += f" (stopped at {trial.examples:,})"
    if trial.error is not None:
        name += " (failed)"

    cells = [name, metric_cell(trial.loss, trial.against_best.loss, digits=4)]
    if not findings.of_numbers:
        cells.append(metric_cell(trial.auc, trial.against_best.auc, digits=4))
    cells.append(metric_cell(trial.calibration, trial.against_best.calibration, digits=3))
    cells.append(formatting.format_metric(1e6 * trial.processor_s, 2))
    cells.append(formatting.format_bytes(trial.allocated_bytes))
    return tuple(cells)


def _shorten_timestamps(timestamps: list[str]) -> list[str]:
    """Drop the date if it is always the same, or else the seconds if the minutes differ."""
    days = {timestamp[: len("YYYY-MM-DD")] for timestamp in timestamps}
    if len(days) == 1:
        return [timestamp[len("YYYY-MM-DD ") :] for timestamp in timestamps]
    minutes = [timestamp[: len("YYYY-MM-DD hh:mm")] for timestamp in timestamps]
    return minutes if len(set(minutes)) == len(timestamps) else timestamps


def period_table(contenders: Sequence[TrialResult], findings: Findings) -> DataTable:
    """Return a table of how far each trial's loss is above the best trial's, per time period."""
    clock = contenders[findings.best.number].plan.examples.event_time
    timed = not isinstance(clock, OffsetClock)
    until = [formatting.format_timestamp(period.end_us) for period in findings.best.periods]
    headings = tuple(
        f"until {timestamp}" if timed else f"quarter {number}"
        for number, timestamp in enumerate(_shorten_timestamps(until), start=1)
    )

    rows = tuple(
        (
            trial.name,
            *(
                formatting.format_metric(period.loss)
                if trial is findings.best
                else format_difference(period.above)
                for period in trial.periods
            ),
        )
        for trial in findings.contenders
        if trial.periods
    )
    return DataTable(
        f"{findings.loss_name[0].upper() + findings.loss_name[1:]} over time",
        "The best trial's loss, and how far the other trials are above it.",
        ("trial", *headings),
        rows,
    )


def format_difference(difference: Difference | None, digits: int = 4) -> str:
    if difference is None:
        return formatting.UNKNOWN
    if difference.margin is None:
        return f"{difference.value:+.{digits}f}"
    return f"{difference.value:+.{digits}f} ±{difference.margin:.{digits}f}"


def _interval_plot(findings: Findings) -> Plot:
    rows = []
    for trial in findings.contenders:
        gap = trial.against_best.loss
        if trial is findings.best or gap is None:
            continue
        color = _WORSE_COLOR if gap.is_significant else _TIED_COLOR
        if trial.stopped:
            color = _STOPPED_COLOR
        rows.append(ConfidenceInterval(trial.name, gap.value, gap.margin, color))

    loss = findings.loss_name
    left_out = len(rows) - MOST_INTERVALS
    more = f" The {left_out} worst trials appear only in the table." if left_out > 0 else ""
    return Plot(
        f"{loss[0].upper() + loss[1:]} above the best",
        f"Compared with {findings.best.name}. A difference is not significant if its interval reaches the "
        f"dashed line.{more}",
        interval_chart(rows, f"{loss} above the best", f"{loss} above the best"),
        (
            ("higher", _WORSE_COLOR),
            ("not significantly worse", _TIED_COLOR),
            ("stopped early", _STOPPED_COLOR),
        ),
    )


def _loss_over_time_plot(contenders: Sequence[TrialResult], findings: Findings) -> list[Plot]:
    """Plot the runners-up against the best trial over time, unless the stream is too short."""
    shown = [trial for trial in findings.contenders if not trial.stopped][: _LINES + 1]
    blocks = align_blocks([contenders[trial.number].blocks for trial in shown])
    points = len(blocks[0]) // _BLOCKS_A_POINT
    n = points * _BLOCKS_A_POINT  # the blocks that fill whole points
    if len(shown) < 2 or points < 3:
        return []

    # Each trial's mean loss at each point. The best trial is first.
    losses = [
        trial_blocks.losses[:n].reshape(-1, _BLOCKS_A_POINT).sum(axis=1)
        / np.maximum(trial_blocks.weights[:n].reshape(-1, _BLOCKS_A_POINT).sum(axis=1), 1e-300)
        for trial_blocks in blocks
    ]

    # Plot by records rather than time, because a stream may have most records in its first weeks.
    xs = np.arange(1, points + 1) * float(_BLOCKS_A_POINT * blocks[0].records)
    series = tuple(
        Series(trial.name, xs.tolist(), (trial_losses - losses[0]).tolist(), color)
        for color, (trial, trial_losses) in enumerate(zip(shown[1:], losses[1:], strict=True))
    )
    loss = findings.loss_name
    chart = LineChart(
        f"{loss} above the best over time",
        "records of the stream",
        f"{loss} above the best",
        series,
        "{:+.5f}",
        levels=(ReferenceLine(0.0, findings.best.name),),
        x_unit="records",
    )
    return [
        Plot.from_chart(
            "Runners-up over time",
            "Below the dotted line, a trial was better than the overall best trial.",
            chart,
            legend=series,
        )
    ]
