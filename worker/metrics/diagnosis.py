"""Detect a model that is worse than the base-rate baseline, and name the likely cause."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from trilith.base import formatting
from trilith.worker.metrics.heads import HeadMetrics
from trilith.worker.metrics.summary import combine_summaries
from trilith.worker.metrics.verdict import (
    follows_mean_label,
    is_miscalibrated,
    judge_vs_base_rate,
    judge_vs_random_order,
    recent_metrics,
    unreliable_reason,
)

if TYPE_CHECKING:
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.summary import MetricSummary
    from trilith.worker.metrics.worker_skew import WorkerSkew

# A model must be worse for this long. A new one is often worse at first, and a single window may be unlucky.
_LEAST_EXAMPLES = 50_000
_LEAST_WINDOWS = 3
_MOST_WINDOWS = 256
# Workers that are further apart than this train on different days.
_LARGE_SPREAD_S = 6 * 3_600.0
# The delay is large if the examples in flight exceed this share of all examples so far.
_LARGE_DELAY_SHARE = 0.01
# A model is miscalibrated if its mean prediction differs from the mean label by more than this fraction.
_MISCALIBRATED = 0.25
# A wrong mean is the cause only if it accounts for this share of the loss above the baseline's.
_LEAST_BIAS_SHARE = 0.25
# Below this AUC, the features carry little signal.
_WEAK_AUC = 0.6
# With fewer examples, or fewer of the rarer label, a useful model is often within the sampling error of a constant.
_ENOUGH_EXAMPLES = 1_000
_ENOUGH_OF_CLASS = 100
# A model that only fits noise stays below this multiple of the baseline's loss.
_DIVERGED = 1.5
# A model that only fits noise stays above this multiple of the baseline's loss.
_CLEAR_GAIN = 0.99
# The standard deviation of normal labels is 1.25 times a constant's mean absolute error. Outliers raise it above this.
_HEAVY_TAILED = 3.0
# IDs hardly recur if the model has more than this many for each example.
_IDS_PER_EXAMPLE = 0.8

_LOST_GAIN = (
    "the features predicted the earlier labels, but not the latest ones; check whether a feature or the "
    "label has changed"
)
_LARGE_STEPS = "the learning rate is too high for this stream; search for better settings (see `trilith tune --help`)"


class Underperformance(NamedTuple):
    """A description of the recent loss, and its likely cause with what to do about it."""

    text: str
    cause: str


class TrainingSetup(NamedTuple):
    """The settings of a run that can explain a high loss.

    limits_drift: Whether the job sets train.max_drift to more than 0.
    is_pipelined: Whether the job runs in several processes with a staleness above 1.
    """

    batch_size: int
    limits_drift: bool
    is_pipelined: bool
    per_example_without_statistics: bool


def diagnose_underperformance(
    metrics: ProgressiveMetrics, skew: WorkerSkew, setup: TrainingSetup
) -> Underperformance | None:
    """Return a report if the model's loss has stayed above the base-rate baseline, else None."""
    total = metrics.totals()
    if metrics.spec.is_ranked:
        if total.examples < _LEAST_EXAMPLES or judge_vs_random_order(metrics).good is not False:
            return None
        cause = "the features carry little signal, or loss() is wrong; check its sign and its pairs"
        return Underperformance("The model's ranking is no better than a random order", cause)

    recent = _recent_summary(metrics, total)
    relative_loss = recent.share_of_baseline
    if recent.examples < _LEAST_EXAMPLES or relative_loss is None:
        return None

    # The floor hides a bad model by shrinking its predictions toward the base rate, so the loss may look fine.
    is_floored = metrics.shrunk > total.examples / 2
    if is_floored:
        text = "The model was losing to the base-rate baseline, so train.floor shrank most of its predictions"
    elif relative_loss <= 1:
        return None
    else:
        text = f"The model's loss is {relative_loss - 1:.1%} above the base-rate baseline over the last {recent.examples:,} examples"
    return Underperformance(text, _likely_cause(recent, metrics, skew, setup))


def explain_missing_gain(metrics: ProgressiveMetrics, ids: int) -> str | None:
    """Return the likeliest cause and its remedy if a model is no better than a constant, however short its run.

    ids: The number of IDs that have received an embedding.
    """
    # The verdicts on a closed loop and on unreliable metrics name their own causes.
    spec = metrics.spec
    if not spec.has_labels or spec.is_ranked or spec.loop or unreliable_reason(metrics):
        return None
    if not judge_vs_base_rate(metrics).lacks_gain:
        return None

    # The total includes the first predictions, which are far off if the labels are far from 0.
    total = metrics.totals()
    recent = recent_metrics(metrics.windows()) or total
    if _has_lost_gain(metrics, recent):
        return _cause_in_spread(recent) or _LOST_GAIN

    if cause := _cause_in_labels(total, metrics):
        return cause
    if ids > _IDS_PER_EXAMPLE * total.examples and not _has_diverged(recent):
        return (
            f"the model has {ids:,} IDs for {total.examples:,} examples, so most IDs hardly recur; add "
            "features whose values recur, such as categories, or train on more records"
        )
    return _cause_in_fit(recent)


def explain_other_labels(metrics: ProgressiveMetrics, ids: int) -> dict[str, str | None]:
    """Return the result of explain_missing_gain() for each label after the first, by name."""
    others = metrics.others if isinstance(metrics, HeadMetrics) else {}
    # Only the first label's metrics know of a closed loop and of copied rows, which affect all labels.
    if metrics.spec.loop or unreliable_reason(metrics):
        return dict.fromkeys(others)
    return {name: explain_missing_gain(other, ids) for name, other in others.items()}


def lack_of_examples(metrics: MetricSummary) -> str | None:
    """Describe the shortage if there are too few examples or labels of one class to show a gain, else return None."""
    if metrics.examples < _ENOUGH_EXAMPLES:
        return f"{metrics.examples:,} examples are too few"

    negatives = metrics.examples - metrics.positives
    if metrics.errors is not None or min(metrics.positives, negatives) >= _ENOUGH_OF_CLASS:
        return None
    rarer = "positive" if metrics.positives < negatives else "negative"
    return f"there are too few {rarer}s ({min(metrics.positives, negatives):,})"


def _recent_summary(metrics: ProgressiveMetrics, total: MetricSummary) -> MetricSummary:
    """Combine just enough of the latest windows. Return `total` if there are too few, as without event times."""
    windows = []
    examples = 0
    for window in reversed(metrics.latest_windows(_MOST_WINDOWS)):
        windows.append(window)
        examples += window.examples
        if len(windows) >= _LEAST_WINDOWS and examples >= _LEAST_EXAMPLES:
            return combine_summaries(windows)
    return total


def _likely_cause(
    recent: MetricSummary, metrics: ProgressiveMetrics, skew: WorkerSkew, setup: TrainingSetup
) -> str:
    if skew.event_time_spread_s > _LARGE_SPREAD_S and (setup.limits_drift or skew.batches_behind):
        return (
            f"the workers are {formatting.format_elapsed(skew.event_time_spread_s)} apart in event time; "
            "lower train.max_drift, or look for a worker that hangs"
        )

    in_flight = setup.batch_size * skew.gradient_delay
    if setup.is_pipelined and in_flight > metrics.totals().examples * _LARGE_DELAY_SHARE:
        return f"gradients are {skew.gradient_delay:.0f} batches old; lower cluster.staleness"

    has_corrections = metrics.spec.loop is not None and metrics.spec.loop.pending_s
    if has_corrections and (recent.calibration or 0) > 1 + _MISCALIBRATED:
        return (
            "the loss includes negatives that later clicks corrected, which inflates it if clicks are "
            "frequent; judge the loop by its lift (serve.random_share)"
        )
    if cause := _cause_in_labels(recent, metrics):
        return cause

    if _has_lost_gain(metrics, recent) and not _ranks_well(recent):
        return _LOST_GAIN

    cause = _cause_in_fit(recent)
    if setup.per_example_without_statistics:
        # The metrics cannot show the drift that "Training example by example" in docs/concepts/parallel-training.md
        # describes, so the advice names its condition.
        return (
            f"{cause}. If items are short-lived, set train.grain: batch, or add `statistics: auto`"
        )
    return cause


def _cause_in_labels(summary: MetricSummary, metrics: ProgressiveMetrics) -> str | None:
    """Return a cause that lies in the number, the mean, the order or the spread of the labels, or None."""
    if summary.examples >= _ENOUGH_EXAMPLES and _loses_by_its_mean(summary):
        bias = ", and check train.initial_bias" if metrics.spec.takes_initial_bias else ""
        if summary.errors is not None:
            return (
                f"the mean prediction is {summary.mean_prediction:.4g}, but the mean label is "
                f"{summary.click_rate:.4g}; check whether the labels have changed{bias}"
            )
        return (
            f"the mean prediction is {summary.calibration:.2f} times the mean label; check whether the "
            f"label rate has changed{bias}"
        )
    if shortage := lack_of_examples(summary):
        return f"{shortage}; train on more records"

    if follows_mean_label(metrics):
        shuffle = ", or shuffle sorted rows (source.shuffle)" if metrics.spec.unordered else ""
        return (
            "the mean label changes along the stream, and the features add nothing to its running average; "
            f"add features that differ among simultaneous records{shuffle}"
        )
    return _cause_in_spread(summary)


def _cause_in_spread(summary: MetricSummary) -> str | None:
    """Return a cause if some labels are extreme. The model must have no gain on these examples."""
    errors = summary.errors
    if errors is None:
        return None
    deviation = errors.of_baseline(summary.click_rate or 0)
    if deviation > _HEAVY_TAILED * errors.mean_absolute:
        return (
            "a few extreme labels dominate the squared error; cap them if they are outliers, or train on "
            "more records if they are rare events"
        )
    return None


def _loses_by_its_mean(summary: MetricSummary) -> bool:
    """Return whether a wrong mean prediction explains the high loss. Steps that are too large also shift that mean."""
    if not is_miscalibrated(summary, _MISCALIBRATED):
        return False
    label = summary.click_rate or 0.0
    prediction = summary.mean_prediction or 0.0

    # `cost` is the loss that a constant adds by predicting the model's mean instead of the mean label.
    if summary.errors is not None:
        baseline = summary.errors.of_baseline(label) ** 2
        cost = (prediction - label) ** 2
    elif 0 < prediction < 1:
        baseline = summary.base_rate_log_loss or 0.0
        cost = -label * math.log(prediction) - (1 - label) * math.log1p(-prediction) - baseline
    else:
        return True

    excess = baseline * ((summary.share_of_baseline or 1) - 1)
    return cost >= _LEAST_BIAS_SHARE * excess


def _has_lost_gain(metrics: ProgressiveMetrics, recent: MetricSummary) -> bool:
    """Return whether the features gave a clear gain in total, although the model loses on the recent examples."""
    total = metrics.totals()
    running = metrics.running.losses()
    beats_constant = (total.share_of_baseline or 1) < _CLEAR_GAIN
    beats_running_rate = running.baseline - running.model > running.margin
    loses_recently = (recent.share_of_baseline or 0) >= 1
    return beats_constant and beats_running_rate and loses_recently and not lack_of_examples(total)


def _ranks_well(summary: MetricSummary) -> bool:
    return summary.auc is not None and summary.auc >= _WEAK_AUC


def _has_diverged(summary: MetricSummary) -> bool:
    return (summary.share_of_baseline or 0) > _DIVERGED


def _cause_in_fit(summary: MetricSummary) -> str:
    """Distinguish steps that are too large from features without signal, by the metrics of recent examples."""
    if _ranks_well(summary) or _has_diverged(summary):
        return _LARGE_STEPS

    auc = "" if summary.auc is None else f" (recent AUC {summary.auc:.2f})"
    return (
        f"the features carry little signal{auc}; check the label, and add features that bear on it"
    )
