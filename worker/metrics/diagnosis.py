"""Detect a model that is worse than the base-rate baseline, and name the likely cause."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.base import formatting
from trilith.worker.metrics.summary import combine_summaries
from trilith.worker.metrics.verdict import judge_vs_random_order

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
# Below this AUC, the features carry little signal.
_WEAK_AUC = 0.6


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
    if recent.calibration is not None and abs(recent.calibration - 1) > _MISCALIBRATED:
        bias = ", and check train.initial_bias" if metrics.spec.takes_initial_bias else ""
        return (
            f"the mean prediction is {recent.calibration:.2f} times the mean label; check whether the "
            f"label rate has changed{bias}"
        )

    if setup.per_example_without_statistics:
        # See "Training example by example" in docs/concepts/parallel-training.md.
        return (
            "training example by example lets the weights of known IDs drift away from zero, where new IDs start; "
            "set train.grain: batch, or add `statistics: auto`"
        )

    if recent.auc is not None and recent.auc < _WEAK_AUC:
        return (
            f"the features carry little signal (AUC {recent.auc:.2f}), so the model fits noise; add "
            "`statistics: auto` or more features"
        )
    return "the learning rate is too high for this stream; search for better settings with `trilith tune`"
