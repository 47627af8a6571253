"""The sentences, JSON values and table rows that accompany a job's verdict in the terminal and in reports."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.base import formatting
from trilith.base.units import format_duration
from trilith.worker.metrics.assessment import assess_model_quality
from trilith.worker.metrics.heads import metrics_by_label
from trilith.worker.metrics.verdict import LEAST_COMPARED, has_copied_rows

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.worker.metrics.freshness import Freshness
    from trilith.worker.metrics.progressive import ProgressiveMetrics

# The headings and the caption of the table with a row for each label.
HEADINGS = ("examples", "mean label", "mean prediction", "error", "baseline", "AUC")
CAPTION = "The error is the log loss for binary labels, and the root mean squared error for numeric labels."


def describe_freshness(freshness: Freshness | None) -> str | None:
    """Describe the gain from online training in a sentence, or return None if there are too few examples."""
    if freshness is None or freshness.live.examples < LEAST_COMPARED or freshness.gain is None:
        return None

    age = format_duration(freshness.frozen_s)
    gain = freshness.gain
    worth = f"worth {gain:.4f} of log loss" if gain > 0 else "worth nothing here"
    return (
        f"Freshness is {worth}: log loss is {freshness.frozen.log_loss:.4f} for a model frozen {age} "
        f"earlier and {freshness.live.log_loss:.4f} for the live model, on {freshness.live.examples:,} "
        "examples."
    )


def served_predictions_note(metrics: ProgressiveMetrics) -> str | None:
    """State that the metrics score served predictions, or return None if they score none."""
    if not metrics.served:
        return None
    text = "The metrics score the predictions that were served before the labels arrived"
    if metrics.served_share < 1:
        text += (
            f", for {metrics.served:,} of {metrics.totals().examples:,} examples. The others were "
            "predicted just before training"
        )
    others = [name for name, of_label in metrics_by_label(metrics).items() if not of_label.served]
    if others:
        text += f". The metrics of {', '.join(others)} score predictions made just before training"
    return f"{text}."


def frozen_check_results(metrics: ProgressiveMetrics) -> dict[str, float] | None:
    """Return the frozen check as JSON-compatible values, or None if the job has none."""
    check = metrics.frozen_sums.summary()
    return None if check is None else check._asdict()


def per_label_quality(metrics: ProgressiveMetrics) -> dict[str, dict[str, Any]]:
    """Return each label's metrics and quality assessment, or an empty dict for a single-label model."""
    quality: dict[str, dict[str, Any]] = {}
    for name, label_metrics in metrics_by_label(metrics).items():
        # Only the first label's metrics count copies of rows, but the copies affect all labels.
        has_copies = has_copied_rows(metrics)
        verdict = assess_model_quality(metrics if has_copies else label_metrics)
        quality[name] = {
            "verdict": verdict.text,
            "verdict_good": verdict.good,
            "frozen_check": frozen_check_results(label_metrics),
            **label_metrics.totals().to_dict(),
            **user_auc_results(label_metrics),
        }
        if metrics.spec.group_by:
            quality[name]["groups"] = group_results(label_metrics)
    return quality


def user_auc_results(metrics: ProgressiveMetrics) -> dict[str, float | None]:
    """Return a label's AUC within each user as JSON-compatible values, or nothing if it is not measured."""
    if not metrics.spec.measures_users:
        return {}
    auc, error, users = metrics.user_auc() or (None, None, 0)
    return {"user_auc": auc, "user_auc_error": error, "user_auc_users": users}


def group_results(metrics: ProgressiveMetrics) -> dict[str, dict[str, Any]]:
    """Return a label's metrics by column and value, as JSON-compatible values."""
    return {
        column: {value: summary.to_dict() for value, summary in metrics.groups(column).items()}
        for column in metrics.spec.group_by
    }


def format_label_row(quality: Mapping[str, Any]) -> tuple[str, ...]:
    """Format one label's quality metrics as a table row, with the columns in HEADINGS."""
    count = f"{quality['examples']:,}"
    if "rmse" in quality:
        names = ("mean_label", "mean_prediction", "rmse", "rmse_of_guessing")
        return (
            count,
            *(formatting.format_amount(quality[name]) for name in names),
            formatting.UNKNOWN,
        )
    names = ("click_rate", "mean_prediction", "log_loss", "base_rate_log_loss")
    return (
        count,
        *(formatting.format_metric(quality[name]) for name in names),
        formatting.format_metric(quality["auc"]),
    )
