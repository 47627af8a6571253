"""Judge whether a model's predictions beat the base rate or a random order, and whether that gain is real.

The model is compared with these references:

- The *constant* always predicts the mean of all labels.
- The *running base rate* predicts an average of earlier labels, so it profits from the order of the rows.
- The *frozen model* predicts a sample of examples in advance, before the model trains on their neighbors.

A *gain* is a reference's loss minus the model's, so a positive gain is good. A *margin* is its sampling error.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

from trilith.worker.metrics.summary import combine_summaries

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.spec import MetricsSpec
    from trilith.worker.metrics.summary import MetricSummary, WindowSummary

# Report a larger calibration error even if the log loss is good.
_CALIBRATED_WITHIN = 0.1
# A calibration error within this many standard errors is noise.
_CALIBRATION_ERRORS = 3
# A gain is small below this share of the baseline's loss.
_SMALL_GAIN = 0.01
# Suggest train.initial_bias if predictions are this many times too high and positives are this rare.
_FAR_TOO_MANY = 2.0
_RARE = 0.01
# With fewer examples, the difference between two models is noise.
LEAST_COMPARED = 500
# Labels count as sorted, or as coming in blocks, if the row order explains more than this share of their variance.
_SORTED = 0.95
_IN_BLOCKS = 0.5
# Mention train.floor only if it shrank more than this share of the predictions, because a healthy model may lose to the
# base rate at its start.
_OFTEN_SHRUNK = 0.5
# Freshness may explain this share of a model's gain without further evidence.
_FRESH_SHARE = 0.5
# The rows right after a freeze still have known neighbors, so even a pure leak may keep this share of its gain.
_LEAST_KEPT = 0.1
# A model is bad if the whole interval of its AUC is below this value, and includes that of a random order.
_USEFUL_AUC = 0.6
_LAST_ROWS = (
    "THE SAVED MODEL MAY FIT ONLY THE LAST ROWS, whose labels differ from the others. Sort the rows by "
    "time (source.order_by), or shuffle them (source.shuffle, without event_time). During training: "
)


class _Leak(Enum):
    """A way in which earlier rows reveal later labels. The value describes it, with the remedy."""

    ROW_ORDER = (
        "the order of the rows predicts their labels without any feature; if the rows are "
        "sorted or grouped by label, shuffle them (source.shuffle)"
    )
    COPIES = (
        "many rows repeat rows that the model has already trained on; remove the copies, and use "
        "`passes` for epochs or `weight` for oversampling"
    )


@dataclass(frozen=True, slots=True)
class Verdict:
    """A one-line assessment of model quality. `good` is None if the result is mixed or cannot be judged.

    lacks_gain: Set by judge_vs_base_rate() if the model loses to the baseline, or is not clearly better.
    """

    good: bool | None
    text: str
    lacks_gain: bool = False


def recent_metrics(windows: Sequence[WindowSummary]) -> MetricSummary | None:
    """Return the combined metrics of the most recent time windows that cover half of the examples.

    Returns None if that needs all windows. Recent metrics matter because a new model predicts poorly at
    first.
    """
    wanted = sum(window.metrics.examples for window in windows) / 2
    first = len(windows)
    covered = 0
    while first > 0 and (covered < wanted or covered == 0):
        first -= 1
        covered += windows[first].metrics.examples
    return combine_summaries([window.metrics for window in windows[first:]]) if first > 0 else None


def judge_vs_base_rate(metrics: ProgressiveMetrics) -> Verdict:
    """Judge whether a model beats the constant and the running base rate by more than the sampling error."""
    total = metrics.totals()
    latest = recent_metrics(metrics.windows())
    if not total.examples:
        return Verdict(None, "No examples were trained on.")
    if total.share_of_baseline is None:
        label = "positive" if total.positives else "negative"
        if total.errors is not None:
            label = f"{total.click_rate:g}"
        return Verdict(None, f"All examples are {label}, so the model cannot be evaluated.")

    recent = latest if latest is not None and latest.share_of_baseline is not None else total
    notes = _calibration_warning(recent, total, metrics.spec)
    shrunk_share = min(metrics.shrunk / total.examples, 1)
    if shrunk_share > _OFTEN_SHRUNK:
        notes += f" The model was losing to the base rate, so train.floor shrank {shrunk_share:.0%} of its predictions."

    wins_recently = _gain_over_constant(recent) > 0
    wins_in_total = _gain_over_constant(total) > 0
    if wins_recently == wins_in_total:
        return _judge_total_gain(metrics, total, notes)

    # The latest half and the total disagree. A late win is a mixed result, and a late loss is a bad one.
    baseline = _baseline_name(total)
    if wins_recently:
        margin = metrics.running.losses().margin
        is_clear_loss = -_gain_over_constant(total) > margin
        rating = "Worse than" if is_clear_loss else "No clear gain over"
        text = (
            f"{rating} {baseline} in total ({_loss_comparison(total)}), better over the latest half "
            f"({_loss_comparison(recent)})."
        )
        # The first errors can inflate the margin, so a late win counts as chance only if it is also small.
        is_small = (recent.share_of_baseline or 0) > 1 - _SMALL_GAIN
        is_chance = is_small and _gain_over_constant(recent) <= margin
        return Verdict(None, text + notes, lacks_gain=is_chance)

    text = (
        f"WORSE THAN {baseline.upper()} over the latest half ({_loss_comparison(recent)}), better in total "
        f"({_loss_comparison(total)})."
    )
    return Verdict(False, text + notes, lacks_gain=True)


def _judge_total_gain(metrics: ProgressiveMetrics, total: MetricSummary, notes: str) -> Verdict:
    """Judge a model by its gain on all examples, given that the latest half agrees on the sign of that gain."""
    baseline = _baseline_name(total)
    gain = _gain_over_constant(total)
    beats_constant = gain > 0
    compared = _loss_comparison(total)

    # The running base rate replaces the constant if it reduces a win, or turns a clear loss into a tie.
    running = metrics.running.losses()
    running_gain = running.baseline - running.model
    if beats_constant:
        is_running_closer = running_gain < gain
    else:
        ties_with_running_rate = abs(running_gain) <= running.margin
        clearly_loses_to_constant = -gain > running.margin
        is_running_closer = ties_with_running_rate and clearly_loses_to_constant

    # Older checkpoints have no running base rate, and served predictions could not use the latest labels.
    has_running_rate = running.examples >= min(total.examples, LEAST_COMPARED)
    if is_running_closer and has_running_rate and not metrics.served:
        gain = running_gain
        losses = (running.model, running.baseline)
        compared = f"{_loss_comparison(total, losses)} for a running average"

    if has_running_rate:
        unit = "" if total.errors is None else " in squared error"
        compared += f" (gain{unit} {gain:.3g} ± {running.margin:.2g})"
        # `lead` is the advantage of the side that won against the constant. It may be negative for the running rate.
        lead = gain if beats_constant else -gain
        if lead <= running.margin:
            return Verdict(
                None, f"No clear gain over {baseline}: {compared}.{notes}", lacks_gain=True
            )

    if beats_constant:
        verdict = _check_frozen(metrics, gain, f"{baseline}: {compared}.{notes}")
        if verdict.good and _loss_from_last_rows(metrics) > _FRESH_SHARE * gain:
            return Verdict(None, f"{_LAST_ROWS}{compared}.{notes}")
        return verdict

    rate = total.click_rate or 0.0
    constant = f"{100 * rate:.3g} %" if total.errors is None else f"{rate:.4g}"
    text = f"WORSE THAN {baseline.upper()}, which always predicts {constant}: {compared}."
    return Verdict(False, text + notes, lacks_gain=True)


def follows_mean_label(metrics: ProgressiveMetrics) -> bool:
    """Return whether the running base rate clearly beats the constant, and the model does too."""
    running = metrics.running.losses()
    _, constant_loss = _model_and_base_loss(metrics.totals())
    has_drift = running.examples > 0 and constant_loss - running.baseline > running.margin
    return has_drift and running.model < constant_loss


def _baseline_name(metrics: MetricSummary) -> str:
    return "the base-rate baseline" if metrics.errors is None else "the mean baseline"


def _gain_over_constant(metrics: MetricSummary) -> float:
    model_loss, base_loss = _model_and_base_loss(metrics)
    return base_loss - model_loss


def _loss_from_last_rows(metrics: ProgressiveMetrics) -> float:
    """Estimate, to second order, the loss that a model adds by following the mean of its last labels.

    The result is 0 in a closed loop, and if the rows are in time order. The last labels are then the newest, and
    following them is right.
    """
    total = metrics.totals()
    windows = metrics.windows()
    is_mostly_late = 2 * metrics.late > total.examples
    is_in_time_order = not (metrics.spec.unordered or is_mostly_late)
    if metrics.spec.loop or is_in_time_order:
        return 0.0

    # If only rows with equal times are unordered, compare the last labels with those of their own window.
    peers = windows[-1].metrics if windows and metrics.spec.unordered == "ties" else total
    shift = metrics.running.final_shift(peers.click_rate or 0.0)
    if metrics.spec.of_numbers:
        return shift**2
    mean = total.click_rate or 0.0
    # The log loss has the second derivative 1 / (mean * (1 - mean)) at its minimum.
    return shift**2 / (2 * mean * (1 - mean))


def judge_vs_random_order(metrics: ProgressiveMetrics) -> Verdict:
    """Judge a model whose scores are not calibrated by its GAUC, or by its AUC if it has no slates."""
    total = metrics.totals()
    ranking = metrics.ranking()

    # Prefer GAUC to AUC, and the latest half to the total. `count` is the sample size behind the margin.
    name = "AUC"
    auc = total.auc
    count = min(total.positives, total.examples - total.positives)
    if ranking is not None and ranking.mixed:
        name = "GAUC"
        auc = ranking.gauc
        count = ranking.mixed
        if (half := metrics.recent_ranking()) is not None:
            name = "over the latest half, GAUC"
            auc = half.gauc
            count = half.mixed
    elif (latest := recent_metrics(metrics.windows())) is not None and latest.auc is not None:
        name = "over the latest half, AUC"
        auc = latest.auc
        count = min(latest.positives, latest.examples - latest.positives)

    note = "The module's loss() does not calibrate its scores, so only their order is judged."
    if auc is None:
        return Verdict(None, f"{note} That needs slates with different labels, or serve.recommend.")

    margin = auc_margin(count)
    compared = f"{name} {auc:.4f} ± {margin:.2g} against 0.5. {note}"
    if auc - margin > 0.5:
        return _check_frozen(metrics, auc - 0.5, f"a random order: {compared}")
    if auc + margin < _USEFUL_AUC:
        return Verdict(False, f"RANKS NO BETTER THAN A RANDOM ORDER: {compared}")
    return Verdict(None, f"No clear gain over a random order: {compared}")


def auc_margin(count: int) -> float:
    """Return the margin of a mean of `count` AUCs, each of which has a standard deviation of at most 0.5."""
    return 1.96 * 0.5 / math.sqrt(count)


def _check_frozen(metrics: ProgressiveMetrics, gain: float, comparison: str) -> Verdict:
    """Confirm a progressive gain, unless the frozen model loses it. `comparison` describes that gain.

    The verdict is good if no check applies, or if the frozen model keeps a clear part of the gain. It is bad if the
    frozen model is worse than a constant on a sample on which the live model is clearly better. Otherwise it is mixed.
    """
    total = metrics.totals()
    better = f"Better than {comparison}"
    if metrics.served_share > 0.5:  # served predictions could not see their neighbors' labels
        return Verdict(True, better)
    if (check := metrics.frozen_sums.summary()) is None:
        note = " No frozen model has checked this gain, so test the model on later rows."
        return Verdict(True, better + note if metrics.spec.checks_frozen else better)

    # On the sample, the live model's gain over a constant has two parts: the frozen model keeps one, and loses the other.
    kept = check.constant_loss - check.frozen_loss
    lost = check.frozen_loss - check.live_loss
    sample_gain = kept + lost
    loses_most = lost > max(check.live_margin, _FRESH_SHARE * max(gain, sample_gain))
    is_worse_than_constant = kept < -check.constant_margin
    if not (loses_most or is_worse_than_constant):
        return Verdict(True, better)

    losses = _loss_comparison(total, (check.frozen_loss, check.constant_loss))
    if metrics.spec.is_ranked:
        losses = f"{metrics.spec.loss_name} = {check.frozen_loss:.4f} against 0.5"
    evidence = f"{losses} for a constant, on {check.examples:,} later examples. {_frozen_cause(metrics.spec)}"

    if kept > check.constant_margin + _LEAST_KEPT * gain:
        return Verdict(True, f"{better} A frozen model loses most of that gain: {evidence}")
    # If the live model also lacks its gain on the sample, the sample is not typical of the stream.
    if loses_most and is_worse_than_constant and sample_gain > check.constant_margin:
        return Verdict(False, f"THE METRICS ARE UNRELIABLE: a frozen model has {evidence}")
    return Verdict(None, f"No clear gain once frozen, so the metrics may be unreliable: {evidence}")


def _frozen_cause(spec: MetricsSpec) -> str:
    """Explain why a frozen model loses the gain, with the remedy that applies to the job."""
    remedy = "If labels arrive late in production, set label.delay to measure the gain that remains"
    if spec.unordered:
        remedy = "Shuffle grouped rows (source.shuffle)"
    if not spec.impressions:
        remedy += ". If several rows form one request, set train.metrics.impression to its ID"
    return f"Likely cause: neighboring rows reveal each other's labels, or the data drifts quickly. {remedy}."


def unreliable_reason(metrics: ProgressiveMetrics) -> str | None:
    """Return the cause and its fix if the metrics come from the order of the rows or from copies of rows."""
    leak = _find_leak(metrics)
    return None if leak is None else leak.value


def has_copied_rows(metrics: ProgressiveMetrics) -> bool:
    """Return whether copies of rows are the reason that unreliable_reason() gives."""
    return _find_leak(metrics) is _Leak.COPIES


def _find_leak(metrics: ProgressiveMetrics) -> _Leak | None:
    if metrics.spec.loop is not None:
        return None  # a joiner emits positives and negatives in bursts

    if metrics.spec.is_ranked and metrics.spec.impressions:
        beats_row_order = bool(judge_vs_random_order(metrics).good)
    else:
        running = metrics.running.losses()
        beats_row_order = running.baseline - running.model > running.margin

    explained = metrics.running.explained_variance()
    # A numeric label may follow its predecessors that closely in a time series, which is fine if the model adds to that.
    is_useful_forecast = metrics.spec.of_numbers and beats_row_order
    is_sorted = explained > _SORTED and not is_useful_forecast
    is_in_blocks = explained > _IN_BLOCKS and not beats_row_order and not metrics.served
    if is_sorted or is_in_blocks:
        return _Leak.ROW_ORDER
    if metrics.repeats.has_duplicates(of_all_rows=metrics.spec.expects_repeats):
        return _Leak.COPIES
    return None


def _model_and_base_loss(metrics: MetricSummary) -> tuple[float, float]:
    """Return the mean log loss or squared error of the model, and that of a constant prediction."""
    if metrics.errors is None:
        return metrics.log_loss or 0.0, metrics.base_rate_log_loss or 0.0
    return metrics.errors.mean_square, metrics.errors.of_baseline(metrics.click_rate or 0.0) ** 2


def _loss_comparison(metrics: MetricSummary, losses: tuple[float, float] | None = None) -> str:
    """Format a model's and a baseline's loss. By default, `losses` are those of `metrics` and of the constant."""
    model, baseline = losses or _model_and_base_loss(metrics)
    if metrics.errors is not None:
        return f"root mean squared error {model**0.5:.4g} against {baseline**0.5:.4g}"
    return f"log loss {model:.4f} against {baseline:.4f}"


def is_miscalibrated(metrics: MetricSummary, tolerance: float) -> bool:
    """Return whether the mean prediction is off by more than a share of the mean label, and by more than chance."""
    if metrics.calibration is None or not metrics.click_rate:
        return False

    if metrics.errors is None:
        # A count has the variance of its expected value.
        standard_error = math.sqrt(metrics.calibration / max(metrics.positives, 1))
    else:
        standard_error = metrics.errors.rmse / math.sqrt(metrics.examples) / abs(metrics.click_rate)
    return abs(metrics.calibration - 1) > max(tolerance, _CALIBRATION_ERRORS * standard_error)


def _calibration_warning(metrics: MetricSummary, total: MetricSummary, spec: MetricsSpec) -> str:
    """Return a sentence that warns of a miscalibrated model, or "" if the model is calibrated.

    metrics: The examples to judge, which are the latest half, or else the very object `total`.
    """
    if metrics.errors is not None and metrics.click_rate is not None:
        mean = metrics.mean_prediction or 0.0
        label = metrics.click_rate
        if abs(mean - label) <= _CALIBRATED_WITHIN * metrics.errors.of_baseline(label):
            return ""
        return f" The mean prediction is {mean:.4g}, but the mean label is {label:.4g}."

    calibration = metrics.calibration or 0.0
    if not is_miscalibrated(metrics, _CALIBRATED_WITHIN):
        return ""
    when = " It predicts" if metrics is total else " Over the latest half it predicts"
    text = f"{when} {calibration:.3g} times as many positives as there were."

    rate = total.click_rate or 0.0
    is_rare_and_overpredicted = calibration >= _FAR_TOO_MANY and 0 < rate < _RARE
    if not (is_rare_and_overpredicted and spec.takes_initial_bias):
        return text
    return (
        f"{text} Set train.initial_bias: {math.log(rate / (1 - rate)):.1f} to start a new model at the "
        "observed rate."
    )
