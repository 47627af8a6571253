"""Assess a job by combining the verdicts on its predictions, its slates, its recommendations and its closed loop.

`verdict` judges the predictions. This module adds the comparisons with the popularity baselines.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.worker.metrics.verdict import (
    Verdict,
    auc_margin,
    judge_vs_base_rate,
    judge_vs_random_order,
    unreliable_reason,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.retrieval import RetrievalMetrics

# With fewer sampled events, the interval of the hit rate is unreliable.
_LEAST_REQUESTS = 100
# With fewer slates that have both a positive and a negative, the difference between two GAUCs is noise.
_LEAST_SLATES = 100
# Warn of overfitting if unchecked extra passes exceed this share of the examples. A deep model can overfit within a
# fraction of its second pass.
_OFTEN_REPEATED = 0.25
# The values of Verdict.good, from worst to best.
_RATINGS = (False, None, True)
_DRIFT = (
    "THIS GAIN MAY NOT HOLD ON LATER RECORDS: it was measured on shuffled rows, but the data changes "
    "from its first rows to its last (in {}). Unless the rows are merely sorted, test the model on later "
    "rows, or set source.shuffle: false."
)
OVERFITTED = (
    "it trained on the same rows again, and no held-out rows checked these passes; use `passes` with "
    "early stopping on enough new rows, or test the model on new rows"
)


def assess_job_quality(metrics: ProgressiveMetrics, drifting: Sequence[str] = ()) -> Verdict:
    """Assess a job. A closed loop chooses its own examples, so good predictions alone do not make it good.

    drifting: The columns whose drift is hidden by a shuffle, so that no metric describes later records.
    """
    model = assess_model_quality(metrics)
    if model.good and drifting and metrics.spec.has_labels:
        model = Verdict(True, f"{model.text} {_DRIFT.format(', '.join(drifting[:3]))}")
    if metrics.earnings is None or not metrics.earnings.periods():
        return model

    from trilith.worker.metrics.loop_diagnosis import assess_closed_loop

    # `good` rates the loop, and `model.good` its predictions. Either is None if it is mixed or unknown.
    good, text = assess_closed_loop(metrics.earnings)
    if good is False and model.good:
        return Verdict(False, text)
    if model.good is False and metrics.earnings.spec.pending_s:
        note = "The loss includes negatives that later clicks corrected, so it does not decide the rating."
        return Verdict(good, f"{text} Predictions: {model.text} {note}")
    # Bad predictions make a good loop's result mixed, and any other loop's result bad.
    if model.good is False:
        good = None if good else False
    return Verdict(good, f"{text} Predictions: {model.text}")


def assess_model_quality(metrics: ProgressiveMetrics) -> Verdict:
    """Assess model quality. A good model must beat the base-rate baseline and each popularity baseline."""
    if cause := unreliable_reason(metrics):
        return Verdict(False, f"THE METRICS ARE UNRELIABLE: {cause}.")

    # This is set only for a model without labels, which is judged by its recommendations alone.
    top_k = None if metrics.spec.has_labels else metrics.retrieval
    examples = top_k.total().events if top_k else metrics.totals().examples
    if metrics.unchecked > _OFTEN_REPEATED * examples:
        first = _judge_recommendations(top_k) if top_k else _judge_predictions(metrics)
        text = f"The model may be overfitted: {OVERFITTED}. In the first pass: {first.text}"
        return Verdict(False if first.good is False else None, text)

    if metrics.retrieval is None:
        return _judge_predictions(metrics)
    recommendations = _judge_recommendations(metrics.retrieval)
    # A feed may have had only outside events.
    has_only_events = metrics.retrieval.total().requests and not metrics.totals().examples
    if not metrics.spec.has_labels or has_only_events:
        return recommendations

    predictions = _judge_predictions(metrics)
    if metrics.retrieval.total().requests < _LEAST_REQUESTS or metrics.spec.ranks_by_value:
        return predictions
    if recommendations.good is False:
        return Verdict(False, f"{recommendations.text} {predictions.text}")
    # Good predictions get the rating of the recommendations. Bad or mixed ones keep their own.
    good = recommendations.good if predictions.good else predictions.good
    return Verdict(good, f"{predictions.text} {recommendations.text}")


def _judge_recommendations(metrics: RetrievalMetrics) -> Verdict:
    """Judge recommendations against popular items, and against each user's own items if users repeat items."""
    popular = _judge_hit_rate(metrics, "recently popular items")
    if metrics.against_own is None or metrics.against_own.total().requests < _LEAST_REQUESTS:
        return popular

    own = _judge_hit_rate(metrics.against_own, "each user's own most frequent items")
    # The worse result comes first, and gives the rating.
    first, second = sorted([popular, own], key=lambda verdict: _RATINGS.index(verdict.good))
    return Verdict(first.good, f"{first.text} {second.text}")


def _judge_hit_rate(metrics: RetrievalMetrics, baseline: str) -> Verdict:
    """Judge whether recommendations beat the baseline of `metrics` by more than the sampling error."""
    total = metrics.total()
    latest = metrics.second_half_summary()
    if total.requests < _LEAST_REQUESTS:
        sampled = formatting.format_count(total.requests, "sampled event")
        return Verdict(None, f"Too few events to evaluate the recommendations: {sampled}.")

    recent = total if latest is None or latest.requests < _LEAST_REQUESTS else latest
    hit_rate = recent.hit_rate or 0.0
    popular = recent.popular_hit_rate or 0.0
    when = ""
    if recent is not total:
        when = f"over the latest {100 * (recent.events / total.events):.0f} % of the events, "
    margin = recent.difference_margin or 0.0
    compared = (
        f"{when}HR@{recent.k} {hit_rate:.3f} against {popular:.3f} "
        f"(± {margin:.3f}, {recent.requests:,} sampled)."
    )

    if abs(hit_rate - popular) <= margin:
        return Verdict(None, f"Recommends about as well as {baseline}: {compared}")
    if hit_rate > popular:
        return Verdict(True, f"Recommends better than {baseline}: {compared}")
    return Verdict(False, f"RECOMMENDS WORSE THAN {baseline.upper()}: {compared}")


def _judge_predictions(metrics: ProgressiveMetrics) -> Verdict:
    """Judge a model against the base rate or a random order, and then against the popularity baseline, if measured."""
    is_ranked = metrics.spec.is_ranked
    verdict = judge_vs_random_order(metrics) if is_ranked else judge_vs_base_rate(metrics)
    total = metrics.totals()
    popular = metrics.plain_order()
    ranking = metrics.ranking()
    if popular is None or ranking is None or ranking.gauc is None or popular.gauc is None:
        return verdict

    if ranking.mixed < _LEAST_SLATES:
        slates = formatting.format_count(ranking.mixed, "slate")
        text = (
            f"Only {slates} had different labels, too few for a comparison with the {popular.rule}."
        )
        return Verdict(verdict.good, f"{verdict.text} {text}")

    when = ""
    model_gauc, popular_gauc = ranking.gauc, popular.gauc
    margin = auc_margin(ranking.mixed)
    half = metrics.recent_ranking()
    if popular.latest and half is not None and half.mixed >= _LEAST_SLATES:
        when = "over the latest half, "
        model_gauc, popular_gauc = popular.latest
        margin = auc_margin(half.mixed)

    compared = f"{when}GAUC {model_gauc:.4f} against {popular_gauc:.4f}"
    if model_gauc <= popular_gauc:
        text = f"RANKS SLATES NO BETTER THAN THE {popular.rule.upper()}: {compared}. {verdict.text}"
        return Verdict(False, text)

    # The margin is an upper bound, so a lead within it is not claimed, but does not lower the rating either.
    within = f"Ranks slates better than the {popular.rule}: {compared}."
    if model_gauc - popular_gauc <= margin:
        within = f"Ranks slates about as well as the {popular.rule}: {compared} (± {margin:.2g})."

    # A calibrated model must also win across slates, or a good verdict becomes mixed.
    if (
        not is_ranked
        and total.auc is not None
        and popular.auc is not None
        and total.auc <= popular.auc
    ):
        text = f"Across slates it is no better: AUC {total.auc:.4f} against {popular.auc:.4f}."
        good = None if verdict.good else verdict.good
        return Verdict(good, f"{verdict.text} {within} {text}")
    return Verdict(verdict.good, f"{verdict.text} {within}")
