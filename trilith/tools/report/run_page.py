"""The HTML report that every training command writes.

A MetricSummary has `errors` only if the label is numeric, and its `click_rate` is then the mean label. A function that
returns a list of tiles or tables returns an empty one if the run lacks their metrics.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.base.units import format_duration
from trilith.job.model_recipe import format_recipe
from trilith.tools.report.page import DataTable, Page, Tile
from trilith.tools.report.run_plots import run_plots
from trilith.worker.metrics.diagnosis import explain_other_labels
from trilith.worker.metrics.loop_figures import (
    SOURCE_HEADINGS,
    candidate_source_rows,
    format_loop_metrics,
)
from trilith.worker.metrics.quality_report import (
    CAPTION,
    HEADINGS,
    describe_freshness,
    format_label_row,
    per_label_quality,
    served_predictions_note,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.tools.report.run import Run
    from trilith.worker.metrics.summary import MetricSummary, NumberErrors

# The report marks calibration as bad if it differs from 1 by more than this. Such errors would distort bids in an auction.
_CALIBRATED_WITHIN = 0.1
_GROUP_HEADINGS = (
    "examples",
    "rate",
    "log loss",
    "baseline",
    "norm. entropy",
    "AUC",
    "calibration",
)

_NUMBER_HEADINGS = (
    "examples",
    "mean label",
    "mean prediction",
    "RMSE",
    "baseline",
    "mean absolute error",
)


def build_run_report(run: Run, results: Mapping[str, object], *, subtitle: str = "") -> Page:
    """Build a training run's report. `results` holds the metrics to list, and `subtitle` replaces the default."""
    return Page(
        title=run.name,
        subtitle=subtitle or _subtitle(run),
        verdict=run.verdict,
        tiles=run_tiles(run),
        plots=run_plots(run),
        tables=(
            *_source_table(run),
            *_label_table(run),
            *_group_tables(run),
            *_quarantine_table(run),
        ),
        metrics=tuple(
            (name, format_by_unit(name, value))
            for name, value in results.items()
            if _is_listed(run, name, value)
        ),
        sources=(
            ("The model recipe", format_recipe(run.final.recipe)),
            ("The job file", run.job_text),
        ),
    )


def _is_listed(run: Run, name: str, value: object) -> bool:
    """Return whether the report lists a result, as it does all numbers except a simulated event time."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    is_simulated_time = name == "event_ts_us" and run.record_us is not None
    return is_number and not is_simulated_time


def run_tiles(run: Run) -> tuple[Tile, ...]:
    """Return a run's headline metrics: its quality first, and then its counts."""
    final = run.final
    tiles = [
        Tile(name.capitalize(), value, note)
        for name, value, note in format_loop_metrics(final.loop)
    ]
    tiles += _retrieval_tiles(run)
    if run.metrics.spec.has_labels:
        total = run.metrics.totals()
        if total.errors is None:
            tiles += _classification_tiles(run, total)
        else:
            tiles += _regression_tiles(total, total.errors)

    new_examples = final.examples - final.examples_before
    per_s = new_examples / final.elapsed_s if final.elapsed_s > 0 else None
    tiles += [
        Tile(
            "Examples",
            f"{final.examples:,}",
            formatting.format_rate(per_s) if per_s else "trained on",
        ),
        Tile(
            "Embeddings" if run.metrics.spec.has_labels else "Users and items",
            f"{final.rows:,}",
            f"{final.rows_admitted:,} admitted, {final.rows_expired:,} expired",
        ),
        Tile("Quarantined", f"{sum(final.quarantined.values()):,}", "invalid records"),
    ]
    tiles += [Tile(name.capitalize(), value) for name, value in final.skew.display_rows()]
    return tuple(tiles)


def _retrieval_tiles(run: Run) -> tuple[Tile, ...]:
    top = None if run.metrics.retrieval is None else run.metrics.retrieval.total()
    if top is None or top.hit_rate is None or top.popular_hit_rate is None:
        return ()

    gain = top.hit_rate - top.popular_hit_rate
    is_significant = abs(gain) > (top.difference_margin or 0.0)
    return (
        Tile(
            f"HR@{top.k}, all items",
            formatting.format_metric(top.hit_rate),
            f"± {formatting.format_metric(top.margin)}; recently popular: {formatting.format_metric(top.popular_hit_rate)}",
            good=gain > 0 if is_significant else None,
        ),
        Tile(
            f"NDCG@{top.k}, all items",
            formatting.format_metric(top.ndcg),
            f"recently popular: {formatting.format_metric(top.popular_ndcg)}",
        ),
        Tile(
            f"Coverage@{top.k}",
            formatting.format_metric(top.coverage, 3),
            f"in {top.requests:,} requests; recently popular: {formatting.format_metric(top.popular_coverage, 3)}",
        ),
    )


def _classification_tiles(run: Run, total: MetricSummary) -> tuple[Tile, ...]:
    return (
        Tile(
            "Log loss",
            formatting.format_metric(total.log_loss),
            f"base-rate baseline: {formatting.format_metric(total.base_rate_log_loss)}",
            good=None if total.normalized_entropy is None else total.normalized_entropy < 1,
        ),
        Tile(
            "Normalized entropy",
            formatting.format_metric(total.normalized_entropy),
            "log loss / baseline log loss",
        ),
        *freshness_tile(run),
        *_ranking_tiles(run, total),
        Tile(
            "Calibration",
            formatting.format_metric(total.calibration, 3),
            "1 is perfect",
            good=None
            if total.calibration is None
            else abs(total.calibration - 1) <= _CALIBRATED_WITHIN,
        ),
    )


def _regression_tiles(total: MetricSummary, errors: NumberErrors) -> tuple[Tile, ...]:
    mean = total.click_rate or 0.0
    share = total.share_of_baseline
    return (
        Tile(
            "Root mean squared error",
            formatting.format_amount(errors.rmse),
            f"mean baseline: {formatting.format_amount(errors.of_baseline(mean))}",
            good=None if share is None else share < 1,
        ),
        Tile(
            "Mean absolute error",
            formatting.format_amount(errors.mean_absolute),
            "in units of the label",
        ),
        Tile(
            "Mean prediction",
            formatting.format_amount(total.mean_prediction),
            f"mean label: {formatting.format_amount(mean)}",
        ),
    )


def freshness_tile(run: Run) -> list[Tile]:
    """Return a tile with the live model's gain over a frozen copy, if that was measured."""
    freshness = run.metrics.freshness()
    if freshness is None or describe_freshness(freshness) is None:
        return []
    age = format_duration(freshness.frozen_s)
    return [
        Tile(
            f"Gain from {age} freshness",
            formatting.format_metric(freshness.gain),
            f"log loss; frozen {age}: {formatting.format_metric(freshness.frozen.log_loss)}",
        )
    ]


def _ranking_tiles(run: Run, total: MetricSummary) -> list[Tile]:
    """Return report tiles for AUC and ranking metrics, with the popularity baseline if measured."""
    ranking = run.metrics.ranking()
    baseline = run.metrics.plain_order()
    if baseline is None:
        tiles = [Tile("AUC", formatting.format_metric(total.auc), "random: 0.5")]
    else:
        tiles = [_baseline_tile("AUC", total.auc, baseline.rule, baseline.auc)]
    if ranking is None:
        return tiles

    others = f"NDCG@{ranking.k} {formatting.format_metric(ranking.ndcg)}, MRR {formatting.format_metric(ranking.mrr)}"
    name = "GAUC, within impressions"
    if baseline is None:
        return [*tiles, Tile(name, formatting.format_metric(ranking.gauc), others)]
    return [
        *tiles,
        _baseline_tile(name, ranking.gauc, baseline.rule, baseline.gauc),
        Tile(
            f"NDCG@{ranking.k}",
            formatting.format_metric(ranking.ndcg),
            f"MRR {formatting.format_metric(ranking.mrr)}",
        ),
    ]


def _baseline_tile(name: str, value: float | None, rule: str, baseline: float | None) -> Tile:
    is_better = None if value is None or baseline is None else value > baseline
    return Tile(
        name,
        formatting.format_metric(value),
        f"by {rule}: {formatting.format_metric(baseline)}",
        good=is_better,
    )


def _subtitle(run: Run) -> str:
    retrieval = run.metrics.retrieval
    windows = run.metrics.windows() or ([] if retrieval is None else retrieval.windows())
    total = run.metrics.totals()
    text = f"Trained on {formatting.format_count(run.final.examples, 'example')}"
    if total.errors is None and total.click_rate is not None:
        text += f", {100 * total.click_rate:.3g} % of them positive"
    if windows and run.record_us is None:
        text += f"; events from {_format_day(windows[0].begin_us)} to {_format_day(run.final.event_ts_us)}"

    if not run.metrics.spec.has_labels:
        return f"{text}. A sample of the events was predicted before it was trained on."
    return f"{text}. {served_predictions_note(run.metrics) or _describe_validation(run)}"


def _describe_validation(run: Run) -> str:
    """State which of the trained examples the metrics cover."""
    scored = run.metrics.totals().examples
    if scored >= run.final.examples:
        return "Each example was predicted before it was trained on."

    has_extra_passes = bool(run.final.passes or run.metrics.unchecked)
    covered = f"the {scored:,} of the first pass" if has_extra_passes else f"{scored:,} of them"
    return f"The metrics cover {covered}, which were predicted before they were trained on."


def _format_day(ts_us: int) -> str:
    return datetime.fromtimestamp(ts_us / 1e6, UTC).strftime("%-d %b %Y")


def _label_table(run: Run) -> list[DataTable]:
    labels = per_label_quality(run.metrics)
    if not labels:
        return []
    rows = tuple((name, *format_label_row(quality)) for name, quality in labels.items())
    bad = frozenset(
        row for row, quality in enumerate(labels.values()) if quality["verdict_good"] is False
    )

    # The page's verdict already gives the cause for the first label.
    caption = CAPTION
    for name, cause in explain_other_labels(run.metrics, run.final.rows_admitted).items():
        if cause is not None:
            caption += f" The model has no gain for {name}. Likely cause: {cause}."
    return [DataTable("By label", caption, ("label", *HEADINGS), rows, bad)]


def _group_tables(run: Run) -> list[DataTable]:
    tables = []
    for column in run.metrics.spec.group_by:
        groups = run.metrics.groups(column)
        # A model that optimizes only an order is not calibrated, so its loss is not rated.
        worse = frozenset(
            number
            for number, metrics in enumerate(groups.values())
            if (metrics.share_of_baseline or 0) >= 1 and not run.metrics.spec.is_ranked
        )

        is_binary = run.metrics.totals().errors is None
        guess = "rate" if is_binary else "mean"
        headings = _GROUP_HEADINGS if is_binary else _NUMBER_HEADINGS
        caption = (
            f"Groups in red are no better than always predicting the group's {guess}."
            if worse
            else ""
        )
        tables.append(
            DataTable(
                f"By {column}",
                caption,
                (column, *headings),
                tuple((value, *_group_row(metrics)) for value, metrics in groups.items()),
                worse,
            )
        )
    return tables


def _group_row(metrics: MetricSummary) -> tuple[str, ...]:
    errors = metrics.errors
    mean = metrics.click_rate
    if errors is not None and mean is not None:
        amounts = (mean, metrics.mean_prediction, errors.rmse, errors.of_baseline(mean))
        return (
            f"{metrics.examples:,}",
            *map(formatting.format_amount, amounts),
            formatting.format_amount(errors.mean_absolute),
        )
    return (
        f"{metrics.examples:,}",
        formatting.format_metric(metrics.click_rate, 3),
        formatting.format_metric(metrics.log_loss),
        formatting.format_metric(metrics.base_rate_log_loss),
        formatting.format_metric(metrics.normalized_entropy, 3),
        formatting.format_metric(metrics.auc),
        formatting.format_metric(metrics.calibration, 3),
    )


def _source_table(run: Run) -> list[DataTable]:
    rows = tuple(candidate_source_rows(run.final.loop))
    caption = "Each shown item is credited to one candidate source."
    return [DataTable("Clicks by source", caption, SOURCE_HEADINGS, rows)] if rows else []


def _quarantine_table(run: Run) -> list[DataTable]:
    reasons = formatting.limit_reason_counts(run.final.quarantined, formatting.LINES_SHOWN)
    if not reasons:
        return []
    rows = tuple((reason, f"{count:,}") for reason, count in reasons)
    caption = "Invalid records that were not trained on. Set train.quarantine: FILE to keep them."
    return [DataTable("Quarantined", caption, ("reason", "records"), rows)]


def format_by_unit(name: str, value: object) -> str:
    """Format a value according to the unit suffix of its name."""
    if value is None:
        return formatting.UNKNOWN
    if isinstance(value, int):
        return formatting.format_timestamp(value) if name.endswith("_ts_us") else f"{value:,}"
    if not isinstance(value, float):
        return str(value)
    if name.endswith("_per_s"):
        return f"{value:,.0f}"
    if name.endswith("_ms"):
        return f"{value:.2f} ms"
    return f"{value:.2f} s" if name.endswith("_s") else f"{value:.4f}"
