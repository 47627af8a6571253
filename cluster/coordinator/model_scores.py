"""Compare served models by progressive validation, and by the value that they earn in a closed loop."""

from __future__ import annotations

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

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.serving.server.served_models import FollowedModel
    from trilith.worker.metrics.summary import WindowSummary

    Windows = Mapping[tuple[int, int], WindowSummary]

# With fewer windows, the variance of the differences is too unreliable.
_LEAST_WINDOWS = 20
_LEVEL = 0.95


def model_scores(coordinator: Coordinator) -> dict[str, ModelScore]:
    """Compare each served model with the live model over their common time windows. Reads other jobs' stores."""
    choice, job = coordinator.models, coordinator.job
    own = restore_metrics(job.members.merged_state(), job.plan.train.metrics)
    windows: dict[str, Windows] = {job.plan.name: _closed_windows(own)}
    for name in choice.names:
        followed = choice.followed_model(name)
        if followed is not None:
            windows[name] = (
                windows[job.plan.name]
                if followed.shares_replica
                else _read_stored_windows(followed)
            )
    live = windows.get(choice.live_model, {})
    return {
        name: score
        for name, found in windows.items()
        if (score := compare_with_live(found, live)) is not None
    }


def model_values(coordinator: Coordinator) -> tuple[dict[str, ModelValue], dict[str, int]]:
    """Return each model's value against the live model since both were added, and its pending requests."""
    choice, job = coordinator.models, coordinator.job
    earnings = restore_metrics(job.members.merged_state(), job.plan.train.metrics).earnings
    if earnings is None:
        return {}, {}
    pending = {}
    added, values = {source.name: source.added for source in choice.record.sources}, {}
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
    difference, margin = float(np.average(apart, weights=weights)), None
    if len(common) >= _LEAST_WINDOWS:
        found = leave_one_out_sums(np.array(apart) * weights) / leave_one_out_sums(weights)
        margin = jackknife_margin(found[1:], level=_LEVEL)
    return ModelScore(
        total.examples, total.log_loss, total.auc, total.calibration, difference, margin
    )


def _closed_windows(metrics: ProgressiveMetrics) -> Windows:
    """Return the closed windows. A challenger has no served predictions, so all models are scored at training."""
    return {
        (window.begin_us, window.end_us): window
        for window in metrics.windows_at_training()
        if window.closed
    }


def _read_stored_windows(model: FollowedModel) -> Windows:
    """Return the per-window metrics in another job's newest checkpoint, or an empty dict if it is unreadable."""
    try:
        manifest = CheckpointCatalog(open_location(model.store)).newest_intact()
        state = None if manifest is None else read_worker_state(manifest)
        if state is None:
            return {}
        spec = MetricsSpec.from_dict(state.metrics["spec"])
        return _closed_windows(ProgressiveMetrics.from_dict(state.metrics, spec))
    except (PsError, MetricsError, KeyError, TypeError):
        return {}
