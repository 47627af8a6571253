"""The result types of progressive validation."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, fields, replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True, slots=True)
class NumberErrors:
    """The weighted mean errors of predictions for numeric labels.

    `label_square` (mean label^2) and `label_entropy` (mean label * log(label)) give the errors of predicting
    the mean. `deviance` is the Poisson deviance (McCullagh and Nelder 1989, 2.3), for non-negative labels.
    """

    mean_square: float
    mean_absolute: float
    deviance: float
    label_square: float
    label_entropy: float

    @property
    def rmse(self) -> float:
        return math.sqrt(self.mean_square)

    def of_baseline(self, mean: float) -> float:
        """Return the RMSE of always predicting the mean label, which is the labels' standard deviation."""
        return math.sqrt(max(self.label_square - mean * mean, 0.0))

    def deviance_of_baseline(self, mean: float) -> float:
        """Return the Poisson deviance of always predicting the mean label."""
        return 2 * (self.label_entropy - mean * math.log(mean)) if mean > 0 else 0.0


@dataclass(frozen=True, slots=True)
class MetricSummary:
    """The metrics of a set of examples. All but the two counts are weighted. Undefined metrics are None.

    auc_error: A bound on the AUC's error: 0 if it is exact, or None if it is a mean over several workers.
    base_rate_log_loss: The log loss (natural logarithm) of always predicting `click_rate`.
    normalized_entropy: log_loss / base_rate_log_loss (He et al. 2014, section 3). Below 1 beats the baseline.
    calibration: The sum of predictions divided by the sum of labels. 1 is perfect.
    errors: Set for numeric labels. Then `click_rate` and `positive_weight` are the labels' mean and sum,
        `positives` is 0, and the classification metrics are None.
    """

    examples: int
    positives: int
    click_rate: float | None
    mean_prediction: float | None
    auc: float | None
    auc_error: float | None
    log_loss: float | None
    base_rate_log_loss: float | None
    normalized_entropy: float | None
    calibration: float | None
    weight: float
    positive_weight: float
    errors: NumberErrors | None = None

    @property
    def share_of_baseline(self) -> float | None:
        """The loss relative to the baseline's: normalized entropy, or MSE / variance for numeric labels."""
        if self.errors is None or self.click_rate is None:
            return self.normalized_entropy
        baseline = self.errors.of_baseline(self.click_rate)
        return (self.errors.rmse / baseline) ** 2 if baseline else None

    def to_dict(self) -> dict[str, int | float | None]:
        metrics = asdict(self)
        del metrics["errors"]
        if self.errors is None or self.click_rate is None:
            return metrics
        return {
            "examples": self.examples,
            "weight": self.weight,
            "mean_label": self.click_rate,
            "mean_prediction": self.mean_prediction,
            "rmse": self.errors.rmse,
            "rmse_of_guessing": self.errors.of_baseline(self.click_rate),
            "mae": self.errors.mean_absolute,
            "poisson_deviance": self.errors.deviance,
            "poisson_deviance_of_guessing": self.errors.deviance_of_baseline(self.click_rate),
        }


@dataclass(frozen=True, slots=True)
class RankingSummary:
    """The ranking metrics of a set of impressions. `others` has the GAUC of each baseline ranking.

    `clicked` counts impressions with a click, and `mixed` those with both a click and a non-click.
    """

    impressions: int
    clicked: int
    mixed: int
    gauc: float | None
    ndcg: float | None
    mrr: float | None
    k: int
    others: tuple[float | None, ...] = ()

    def to_dict(self) -> dict[str, int | float | None]:
        return {
            "impressions": self.impressions,
            "impressions_clicked": self.clicked,
            "impressions_mixed": self.mixed,
            **self.metrics(),
        }

    def metrics(self) -> dict[str, float | None]:
        return {"gauc": self.gauc, f"ndcg@{self.k}": self.ndcg, "mrr": self.mrr}


@dataclass(frozen=True, slots=True)
class PopularityBaseline:
    """The metrics of a baseline that ranks items by popularity. `rule` describes that ranking in words.

    `latest` is the GAUC of the model and of the baseline over the latest half of the stream, if known.
    """

    rule: str
    auc: float | None
    gauc: float | None
    latest: tuple[float, float] | None = None

    def metrics(self) -> dict[str, float | None]:
        return {"auc_by_recent_clicks": self.auc, "gauc_by_recent_clicks": self.gauc}


@dataclass(frozen=True, slots=True)
class WindowSummary:
    """The metrics of the examples with begin_us <= event time < end_us."""

    begin_us: int
    end_us: int
    closed: bool
    metrics: MetricSummary
    ranking: RankingSummary | None = None


def summarize(
    examples: int,
    positives: int,
    loss_sum: float,
    prediction_sum: float,
    auc: float | None,
    auc_error: float | None,
    weights: tuple[float, float] | None = None,
) -> MetricSummary:
    """Compute the metrics of a set of examples from its sums.

    `weights` holds the total weight (above 0) and the positives' weight. By default, each example weighs 1.
    """
    if examples == 0:
        return MetricSummary(
            examples=0,
            positives=0,
            click_rate=None,
            mean_prediction=None,
            auc=None,
            auc_error=None,
            log_loss=None,
            base_rate_log_loss=None,
            normalized_entropy=None,
            calibration=None,
            weight=0.0,
            positive_weight=0.0,
        )

    weight, positive_weight = weights or (float(examples), float(positives))
    rate = positive_weight / weight
    log_loss = loss_sum / weight
    entropy = 0.0
    if 0 < positive_weight < weight:
        entropy = -(rate * math.log(rate) + (1.0 - rate) * math.log1p(-rate))

    return MetricSummary(
        examples=examples,
        positives=positives,
        click_rate=rate,
        mean_prediction=prediction_sum / weight,
        auc=auc,
        auc_error=auc_error,
        log_loss=log_loss,
        base_rate_log_loss=entropy,
        normalized_entropy=log_loss / entropy if entropy > 0.0 else None,
        calibration=prediction_sum / positive_weight if positive_weight else None,
        weight=weight,
        positive_weight=positive_weight,
    )


def summarize_numbers(
    examples: int, weight: float, labels: float, predictions: float, errors: NumberErrors
) -> MetricSummary:
    """Compute the metrics of numeric labels from weighted sums."""
    nothing = summarize(
        examples=0, positives=0, loss_sum=0.0, prediction_sum=0.0, auc=None, auc_error=None
    )
    if not examples:
        return nothing

    return replace(
        nothing,
        examples=examples,
        click_rate=labels / weight,
        mean_prediction=predictions / weight,
        calibration=predictions / labels if labels else None,
        weight=weight,
        positive_weight=labels,
        errors=errors,
    )


def combine_summaries(parts: Sequence[MetricSummary]) -> MetricSummary:
    """Combine the metrics of several sets of examples.

    The AUC is the mean of the parts, weighted by their positive-negative pairs. It ignores pairs across
    parts, so its error is unknown.
    """
    if any(part.errors is not None for part in parts):
        return _combine_regression_summaries(parts)

    return summarize(
        examples=sum(part.examples for part in parts),
        positives=sum(part.positives for part in parts),
        loss_sum=math.fsum((part.log_loss or 0.0) * part.weight for part in parts),
        prediction_sum=_prediction_sum(parts),
        auc=_mean_auc(parts),
        auc_error=None,
        weights=(sum(part.weight for part in parts), sum(part.positive_weight for part in parts)),
    )


def _combine_regression_summaries(parts: Sequence[MetricSummary]) -> MetricSummary:
    measured = [part for part in parts if part.errors is not None]
    weight = math.fsum(part.weight for part in measured)
    mean_errors = {}
    for field in fields(NumberErrors):
        total = math.fsum(part.weight * getattr(part.errors, field.name) for part in measured)
        mean_errors[field.name] = total / weight

    return summarize_numbers(
        examples=sum(part.examples for part in parts),
        weight=weight,
        labels=math.fsum(part.positive_weight for part in parts),
        predictions=_prediction_sum(parts),
        errors=NumberErrors(**mean_errors),
    )


def _prediction_sum(parts: Sequence[MetricSummary]) -> float:
    return math.fsum((part.mean_prediction or 0.0) * part.weight for part in parts)


def _mean_auc(parts: Sequence[MetricSummary]) -> float | None:
    aucs_and_pairs = [
        (part.auc, part.positive_weight * (part.weight - part.positive_weight))
        for part in parts
        if part.auc is not None
    ]
    all_pairs = sum(pairs for _, pairs in aucs_and_pairs)
    return sum(auc * pairs for auc, pairs in aucs_and_pairs) / all_pairs if all_pairs else None
