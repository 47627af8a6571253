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
    from trilith.tools.compare.findings import Findings
    from trilith.tools.compare.paired import Difference

# The number of colors in the report palette, one per line.
_LINES = 4
# Blocks of the stream per plotted point.
_BLOCKS_A_POINT = 4


def comparison_page(title: str, contenders: Sequence[TrialResult], found: Findings) -> Page:
    """Build the report page. `title` describes the trials and the data."""
    best = found.best
    loss = found.loss_name
    return Page(
        title="Comparison",
        subtitle=title,
        verdict=Verdict(None, found.verdict),
        tiles=(
            Tile("Best", best.name),
            Tile(loss[0].upper() + loss[1:], formatting.format_metric(best.loss)),
            Tile("AUC", formatting.format_metric(best.auc)),
            Tile("Examples", f"{best.examples:,}"),
        ),
        plots=(_interval_plot(found), *_loss_over_time_plot(contenders, found)),
        metrics=(),
        tables=(comparison_table(found), period_table(contenders, found)),
    )


def comparison_table(found: Findings) -> DataTable:
    headings = ["trial", found.loss_name]
    headings += [] if found.of_numbers else ["AUC"]
    headings += ["calibration", "µs to train", "memory"]
    rows = []
    for trial in found.contenders:
        apart = trial.against_best
        marks = f" (stopped at {trial.examples:,})" if trial.stopped else ""
        marks += " (failed)" if trial.error is not None else ""
        figures_of: list[tuple[float | None, Difference | None, int]] = [
            (trial.loss, apart.loss, 4)
        ]
        figures_of += [] if found.of_numbers else [(trial.auc, apart.auc, 4)]
        figures_of.append((trial.calibration, apart.calibration, 3))
        rows.append(
            (
                trial.name + marks,
                *(
                    formatting.format_metric(value, digits)
                    if trial is found.best
                    else f"{formatting.format_metric(value, digits)} {format_difference(difference, digits)}"
                    for value, difference, digits in figures_of
                ),
                formatting.format_metric(1e6 * trial.processor_s, 2),
                formatting.format_bytes(trial.allocated_bytes),
            )
        )
    share = f"{100 * found.level:.0f}"
    return DataTable(
        "Trials",
        f"+ and -: difference from the first row on the same examples. ±: {share} % confidence "
        "interval, joint for a column. µs to train: CPU time per example, plus "
        f"{1e6 * found.reading_s:.1f} µs of reading shared by all trials.",
        tuple(headings),
        tuple(rows),
    )


def period_table(contenders: Sequence[TrialResult], found: Findings) -> DataTable:
    """Return a table of how far each trial's loss is above the best trial's, per time period."""
    clock = contenders[found.best.number].plan.examples.event_time
    timed = not isinstance(clock, OffsetClock)
    until = [formatting.format_timestamp(period.end_us) for period in found.best.periods]
    # Show only as much of the timestamps as distinguishes them.
    days, minutes = ({timestamp[:end] for timestamp in until} for end in (10, 16))
    shown = slice(11, None) if len(days) == 1 else slice(16 if len(minutes) == len(until) else None)
    headings = tuple(
        f"until {timestamp[shown]}" if timed else f"quarter {number}"
        for number, timestamp in enumerate(until, start=1)
    )
    rows = tuple(
        (
            trial.name,
            *(
                formatting.format_metric(period.loss)
                if trial is found.best
                else format_difference(period.above)
                for period in trial.periods
            ),
        )
        for trial in found.contenders
        if trial.periods
    )
    return DataTable(
        f"{found.loss_name[0].upper() + found.loss_name[1:]} over time",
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


def _interval_plot(found: Findings) -> Plot:
    rows = [
        ConfidenceInterval(
            trial.name,
            trial.against_best.loss.value,
            trial.against_best.loss.margin,
            1 if trial.stopped else 0 if trial.against_best.loss.is_significant else 2,
        )
        for trial in found.contenders
        if trial is not found.best and trial.against_best.loss is not None
    ]
    loss = found.loss_name
    left_out = len(rows) - MOST_INTERVALS
    more = f" The {left_out} worst trials appear only in the table." if left_out > 0 else ""
    return Plot(
        f"{loss[0].upper() + loss[1:]} above the best",
        f"Compared with {found.best.name}. A difference is not significant if its interval reaches the "
        f"dashed line.{more}",
        interval_chart(rows, f"{loss} above the best", f"{loss} above the best"),
        (("higher", 0), ("not significantly worse", 2), ("stopped early", 1)),
    )


def _loss_over_time_plot(contenders: Sequence[TrialResult], found: Findings) -> list[Plot]:
    """Plot the runners-up against the best trial over time, unless the stream is too short."""
    shown = [trial for trial in found.contenders if not trial.stopped][: _LINES + 1]
    blocks = align_blocks([contenders[trial.number].blocks for trial in shown])
    n = len(blocks[0]) // _BLOCKS_A_POINT * _BLOCKS_A_POINT
    if len(shown) < 2 or n < 3 * _BLOCKS_A_POINT:
        return []
    losses = [
        trial_blocks.losses[:n].reshape(-1, _BLOCKS_A_POINT).sum(axis=1)
        / np.maximum(trial_blocks.weights[:n].reshape(-1, _BLOCKS_A_POINT).sum(axis=1), 1e-300)
        for trial_blocks in blocks
    ]
    # Plot by records rather than time, because a stream may have most records in its first weeks.
    xs = np.arange(1, n // _BLOCKS_A_POINT + 1) * float(_BLOCKS_A_POINT * blocks[0].records)
    series = tuple(
        Series(trial.name, xs.tolist(), (own - losses[0]).tolist(), color)
        for color, (trial, own) in enumerate(zip(shown[1:], losses[1:], strict=True))
    )
    loss = found.loss_name
    chart = LineChart(
        f"{loss} above the best over time",
        "records of the stream",
        f"{loss} above the best",
        series,
        "{:+.5f}",
        levels=(ReferenceLine(0.0, found.best.name),),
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
