"""Compare served models by progressive validation, and by the value that they earn in a closed loop."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import PsError
from trilith.cluster.coordinator.reports import ModelScore, ModelValue
from trilith.cluster.coordinator.stream_state import restore_metrics
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.worker.accounting.state import read_worker_state
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.jackknife import jackknife_margin, leave_one_out_sums
from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.metrics.summary import combine_summaries

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.serving.server.served_models import FollowedModel
    from trilith.worker.metrics.summary import WindowSummary

    Windows = Mapping[tuple[int, int], WindowSummary]

# With fewer windows, the variance of the differences is too unreliable.
_LEAST_WINDOWS = 20
_LEVEL = 0.95


def model_scores(coordinator: Coordinator) -> dict[str, ModelScore]:
    """Compare each served model with the live model over their common time windows. Reads other jobs' stores."""
    choice = coordinator.models
    job = coordinator.job
    own = restore_metrics(job.members.merged_state(), job.plan.train.metrics)
    models = {job.plan.name: own}
    for name in choice.names:
        followed = choice.followed_model(name)
        if followed is not None:
            models[name] = own if followed.shares_replica else _read_stored_metrics(followed)
    return score_models(models, models.get(choice.live_model) or ProgressiveMetrics())


def score_models(
    models: Mapping[str, ProgressiveMetrics], live: ProgressiveMetrics
) -> dict[str, ModelScore]:
    """Compare each model with the live one: by their ranking if either optimizes only that, or else by log loss."""
    scores = {}
    for name, own in models.items():
        if own.spec.is_ranked or live.spec.is_ranked:
            scores[name] = _compare_rankings(own, live)
        else:
            scores[name] = compare_with_live(_closed_windows(own), _closed_windows(live))
    return {name: score for name, score in scores.items() if score is not None}


def model_values(coordinator: Coordinator) -> tuple[dict[str, ModelValue], dict[str, int]]:
    """Return each model's value against the live model since both were added, and its pending requests."""
    choice = coordinator.models
    job = coordinator.job
    earnings = restore_metrics(job.members.merged_state(), job.plan.train.metrics).earnings
    if earnings is None:
        return {}, {}
    pending = {}
    added = {source.name: source.added for source in choice.record.sources}
    values = {}
    for name in choice.names:
        first = max(
            added.get(model, min(added.values(), default=0)) for model in (name, choice.live_model)
        )
        versions = range(first, choice.record.version + 1)
        pending[name] = earnings.arms.pending_requests(name, earnings.spec.value_weights, versions)
        compare = partial(earnings.arms.compare, name, choice.live_model, versions=versions)
        if (outcome := compare(earnings.spec.value_weights)) is not None:
            alone = {
                label.name: compare({label.name: 1.0}) for label in earnings.spec.summed_labels
            }
            labels = {label: result[1] for label, result in alone.items() if result is not None}
            values[name] = ModelValue(*outcome, labels)
    return values, pending


def compare_with_live(challenger: Windows, live: Windows) -> ModelScore | None:
    """Compare a model's log loss with the live model's over common time windows. Return None if there are
    none.

    The margin is a jackknife interval of the paired window differences, weighted by their examples.
    """
    common = [
        (challenger[window], live[window])
        for window in sorted(challenger.keys() & live.keys())
        if challenger[window].metrics.examples == live[window].metrics.examples > 0
    ]
    if not common:
        return None
    total = combine_summaries([mine.metrics for mine, _ in common])
    if total.log_loss is None:
        return None
    weights = np.array([mine.metrics.weight for mine, _ in common])
    apart = [(mine.metrics.log_loss or 0.0) - (its.metrics.log_loss or 0.0) for mine, its in common]
    difference = _mean_and_margin(np.array(apart), weights)
    return ModelScore(total.examples, total.log_loss, total.auc, total.calibration, *difference)


def _compare_rankings(own: ProgressiveMetrics, live: ProgressiveMetrics) -> ModelScore | None:
    spec = replace(
        own.spec,
        ranked=(0,),
        has_labels=own.spec.has_labels and live.spec.has_labels,
        impressions=own.ranking() is not None and live.ranking() is not None,
    )
    mine = _ranking_by_window(own, spec)
    its = _ranking_by_window(live, spec)
    common = [(*mine[key], its[key][1]) for key in sorted(mine.keys() & its.keys())]
    if not (common := [row for row in common if None not in row]):
        return None
    sizes, values, of_live = np.array(common).T
    loss = 1 - float(np.average(values, weights=sizes))
    difference = _mean_and_margin(of_live - values, sizes)
    return ModelScore(int(sizes.sum()), None, None, None, *difference, spec.loss_name, loss)


def _ranking_by_window(
    metrics: ProgressiveMetrics, spec: MetricsSpec
) -> dict[tuple[int, ...], tuple[int, float | None]]:
    """Return each closed window's size and its hit rate, GAUC or AUC. Comparable windows have equal keys."""
    if not spec.has_labels:
        sampled = metrics.retrieval.windows()[:-1] if metrics.retrieval else []
        return {(*span, top.k): (top.requests, top.hit_rate) for *span, top in sampled}
    return {
        (*span, window.metrics.examples): (
            window.metrics.examples,
            window.ranking.gauc if spec.impressions and window.ranking else window.metrics.auc,
        )
        for span, window in _closed_windows(metrics).items()
    }


def _mean_and_margin(differences: F64, weights: F64) -> tuple[float, float | None]:
    margin = None
    if len(weights) >= _LEAST_WINDOWS:
        means = leave_one_out_sums(differences * weights) / leave_one_out_sums(weights)
        margin = jackknife_margin(means[1:], level=_LEVEL)
    return float(np.average(differences, weights=weights)), margin


def _closed_windows(metrics: ProgressiveMetrics) -> Windows:
    """Return the closed windows. A challenger has no served predictions, so all models are scored at training."""
    return {
        (window.begin_us, window.end_us): window
        for window in metrics.windows_at_training()
        if window.closed
    }


def _read_stored_metrics(model: FollowedModel) -> ProgressiveMetrics:
    """Return the metrics in another job's newest checkpoint, or empty metrics if it is unreadable."""
    try:
        manifest = CheckpointCatalog(open_location(model.store)).newest_intact()
        state = None if manifest is None else read_worker_state(manifest)
        if state is None:
            return ProgressiveMetrics()
        spec = MetricsSpec.from_dict(state.metrics["spec"])
        return ProgressiveMetrics.from_dict(state.metrics, spec)
    except (PsError, MetricsError, KeyError, TypeError):
        return ProgressiveMetrics()
