"""Compare served models by progressive validation, and by the value that they earn in a closed loop."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import PsError
from trilith.cluster.coordinator.reports import ModelScore, ModelValue
from trilith.cluster.coordinator.stream_state import restore_metrics
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.worker.accounting.state import read_worker_state
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.heads import read_metrics
from trilith.worker.metrics.jackknife import jackknife_margin, leave_one_out_sums
from trilith.worker.metrics.label_report import compare_labels
from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.metrics.summary import combine_summaries

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from trilith.base.arrays import F64
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.serving.server.served_models import FollowedModel
    from trilith.worker.metrics.label_metrics import LabelMetrics
    from trilith.worker.metrics.spec import MetricsSpec
    from trilith.worker.metrics.summary import WindowSummary

    # The (begin_us, end_us) of a window's range of event time.
    Span = tuple[int, int]
    Windows = Mapping[Span, WindowSummary]

# With fewer windows, the variance of the differences is too unreliable.
_LEAST_WINDOWS = 20
_LEVEL = 0.95


class _WindowRanking(NamedTuple):
    """A window's number of examples or requests, and its hit rate, GAUC or AUC."""

    size: int
    quality: float | None


class _RankedPair(NamedTuple):
    """A window's size, and the ranking quality of a model and of the live model in it."""

    size: int
    quality: float
    live_quality: float


class _Comparison(NamedTuple):
    """The windows in which a model can be compared with the live model, and a function that compares them in some."""

    spans: frozenset[Span]
    score: Callable[[Collection[Span]], ModelScore | None]

    @classmethod
    def of(cls, metrics: ProgressiveMetrics, live: ProgressiveMetrics) -> _Comparison:
        """Compare two models by their ranking if either optimizes only that, and otherwise by log loss."""
        if metrics.spec.is_ranked or live.spec.is_ranked:
            return _ranking_comparison(metrics, live)

        windows = _closed_windows(metrics)
        live_windows = _closed_windows(live)

        def score(spans: Collection[Span]) -> ModelScore | None:
            return compare_with_live({span: windows[span] for span in spans}, live_windows)

        return cls(frozenset(_common_spans(windows, live_windows)), score)


def _served_metrics(coordinator: Coordinator) -> dict[str, ProgressiveMetrics]:
    """Return the metrics of the job's own model and of each served one, without deleted IDs. Reads other jobs' stores."""
    served = coordinator.models
    job = coordinator.job
    job_metrics = restore_metrics(job.members.merged_state(), job.plan.train.metrics)
    models = {job.plan.name: job_metrics}
    for name in served.names:
        followed = served.followed_model(name)
        if followed is not None:
            models[name] = (
                job_metrics if followed.shares_replica else _read_stored_metrics(followed)
            )

    for metrics in models.values():
        metrics.forget(job.deletions.current.ids)
    return models


def model_scores(
    coordinator: Coordinator,
) -> tuple[dict[str, ModelScore], dict[str, list[LabelMetrics]]]:
    """Compare each served model with the live model. Return the scores, and the metrics of all labels and slices."""
    models = _served_metrics(coordinator)
    live = models.get(coordinator.models.live_model) or ProgressiveMetrics()
    return score_models(models, live), compare_labels(models, live)


def score_models(
    models: Mapping[str, ProgressiveMetrics], live: ProgressiveMetrics
) -> dict[str, ModelScore]:
    """Compare each model with the live one, all on the same windows.

    If no window is common to all, the models that share the fewest windows with the live one get no score.
    """
    comparisons = {name: _Comparison.of(metrics, live) for name, metrics in models.items()}
    most_first = sorted(comparisons.values(), key=lambda entry: len(entry.spans), reverse=True)

    spans: frozenset[Span] = frozenset()
    for comparison in most_first:
        shared = spans & comparison.spans if spans else comparison.spans
        spans = shared or spans

    scores = {
        name: comparison.score(spans)
        for name, comparison in comparisons.items()
        if spans and spans <= comparison.spans
    }
    return {
        name: replace(score, begin_us=min(spans)[0], end_us=max(spans)[1])
        for name, score in scores.items()
        if score is not None
    }


def model_values(coordinator: Coordinator) -> tuple[dict[str, ModelValue], dict[str, int]]:
    """Return each model's value against the live model since both were added, and its pending requests."""
    served = coordinator.models
    job = coordinator.job
    earnings = restore_metrics(job.members.merged_state(), job.plan.train.metrics).earnings
    if earnings is None:
        return {}, {}

    # The version of the serving record at which each model was added.
    added = {source.name: source.added for source in served.record.sources}
    earliest = min(added.values(), default=0)

    values = {}
    pending = {}
    for name in served.names:
        # Compare from the version at which the later of the two was added. The job's own model has no entry.
        first = max(added.get(name, earliest), added.get(served.live_model, earliest))
        versions = range(first, served.record.version + 1)
        pending[name] = earnings.arms.pending_requests(name, earnings.spec.value_weights, versions)

        compare = partial(earnings.arms.compare, name, served.live_model, versions=versions)
        outcome = compare(earnings.spec.value_weights)
        if outcome is not None:
            by_label = {
                label.name: compare({label.name: 1.0}) for label in earnings.spec.summed_labels
            }
            labels = {
                label: result.value for label, result in by_label.items() if result is not None
            }
            values[name] = ModelValue(
                requests=outcome.requests,
                per_request=outcome.value,
                difference=outcome.difference,
                margin=outcome.margin,
                labels=labels,
            )
    return values, pending


def compare_with_live(challenger: Windows, live: Windows) -> ModelScore | None:
    """Compare a model's log loss with the live model's over common windows. Return None if there are none.

    The margin is a jackknife interval of the paired window differences, weighted by their examples.
    """
    common = [(challenger[span], live[span]) for span in _common_spans(challenger, live)]
    if not common:
        return None

    total = combine_summaries([window.metrics for window, _ in common])
    if total.log_loss is None:
        return None

    weights = np.array([window.metrics.weight for window, _ in common])
    differences = [
        (window.metrics.log_loss or 0.0) - (live_window.metrics.log_loss or 0.0)
        for window, live_window in common
    ]
    difference, margin = _mean_and_margin(np.array(differences), weights)
    return ModelScore(
        total.examples, total.log_loss, total.auc, total.calibration, difference, margin
    )


def _common_spans(challenger: Windows, live: Windows) -> list[Span]:
    """Return the windows in which both models have scored the same, nonzero number of examples."""
    return [
        span
        for span in sorted(challenger.keys() & live.keys())
        if challenger[span].metrics.examples == live[span].metrics.examples > 0
    ]


def _ranking_comparison(metrics: ProgressiveMetrics, live: ProgressiveMetrics) -> _Comparison:
    # Choose a measure that both models have: hit rate without labels, GAUC with impressions, and otherwise AUC.
    spec = replace(
        metrics.spec,
        ranked=(
            0,
        ),  # this marks the first label as ranked, so that `loss_name` names a ranking loss
        has_labels=metrics.spec.has_labels and live.spec.has_labels,
        impressions=metrics.ranking() is not None and live.ranking() is not None,
    )

    windows = _ranking_by_window(metrics, spec)
    live_windows = _ranking_by_window(live, spec)
    pairs: dict[Span, _RankedPair] = {}
    for key in windows.keys() & live_windows.keys():
        size, quality = windows[key]
        live_quality = live_windows[key].quality
        if quality is not None and live_quality is not None:
            pairs[key[0], key[1]] = _RankedPair(size, quality, live_quality)
    return _Comparison(frozenset(pairs), partial(_score_rankings, pairs, spec.loss_name))


def _score_rankings(
    pairs: Mapping[Span, _RankedPair], loss_name: str, spans: Collection[Span]
) -> ModelScore:
    sizes, qualities, live_qualities = np.array([pairs[span] for span in sorted(spans)]).T
    loss = 1 - float(np.average(qualities, weights=sizes))
    # The loss is 1 - quality, so the model's loss minus the live loss is the live quality minus the model's.
    difference, margin = _mean_and_margin(live_qualities - qualities, sizes)
    return ModelScore(
        examples=int(sizes.sum()),
        log_loss=None,
        auc=None,
        calibration=None,
        difference=difference,
        margin=margin,
        loss_name=loss_name,
        loss=loss,
    )


def _ranking_by_window(
    metrics: ProgressiveMetrics, spec: MetricsSpec
) -> dict[tuple[int, ...], _WindowRanking]:
    """Return the ranking quality of each closed window. Comparable windows have equal keys.

    A key is the window's begin and end, and then its number of examples or, without labels, the k of its top-k metrics.
    """
    if not spec.has_labels:
        # The last window is still open.
        closed = metrics.retrieval.windows()[:-1] if metrics.retrieval else []
        return {
            (begin_us, end_us, top.k): _WindowRanking(top.requests, top.hit_rate)
            for begin_us, end_us, top in closed
        }

    rankings: dict[tuple[int, ...], _WindowRanking] = {}
    for (begin_us, end_us), window in _closed_windows(metrics).items():
        size = window.metrics.examples
        quality = window.ranking.gauc if spec.impressions and window.ranking else window.metrics.auc
        rankings[begin_us, end_us, size] = _WindowRanking(size, quality)
    return rankings


def _mean_and_margin(differences: F64, weights: F64) -> tuple[float, float | None]:
    """Return the weighted mean of the windows' differences, and its jackknife margin if there are enough windows."""
    margin = None
    if len(weights) >= _LEAST_WINDOWS:
        # Entry 0 is the mean of all windows, and each later entry leaves one window out.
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
        return ProgressiveMetrics() if state is None else read_metrics(state.metrics)
    except PsError, MetricsError, KeyError, TypeError:
        return ProgressiveMetrics()
