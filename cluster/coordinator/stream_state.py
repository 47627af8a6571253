"""Read the workers' stream state and metrics from checkpoints, and summarize them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.sources.ordering.passes import strip_pass_suffix
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.heads import new_metrics

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.spec import MetricsSpec


def misaligned_in_checkpoint(manifest: Manifest) -> frozenset[str]:
    """Return the partitions for which a checkpoint's shards are at different stream offsets."""
    return misaligned_partitions([chain.positions for chain in manifest.shards])


def misaligned_partitions(reached: Sequence[Positions]) -> frozenset[str]:
    """Return the partitions in which these shards' offsets differ. A missing offset is 0."""
    misaligned = set()
    for other in reached[1:]:
        # These are the (name, offset) pairs that only one of the two shards has.
        for name, offset in reached[0].items() ^ other.items():
            # An offset of 0 equals a missing one. If the other shard has a higher offset, its own pair shows that.
            if offset != 0:
                misaligned.add(strip_pass_suffix(name))
    return frozenset(misaligned)


def describe_metric_resets(state: WorkerState | None, spec: MetricsSpec) -> list[str]:
    """Describe the metrics that are reset when a job resumes from this state."""
    if state is None:
        return ["all metrics, because the saved worker state is lost"]
    try:
        return new_metrics(spec).restore(state.metrics)
    except MetricsError as error:
        return [f"all metrics ({error})"]


def restore_metrics(state: WorkerState | None, spec: MetricsSpec) -> ProgressiveMetrics:
    """Return the progressive validation metrics in a worker state, or empty metrics if it is unusable."""
    metrics = new_metrics(spec)
    if state is not None:
        try:
            metrics.restore(state.metrics)
        except MetricsError:
            return new_metrics(spec)
    return metrics


def summarize_metrics(metrics: ProgressiveMetrics) -> dict[str, float | None]:
    """Return the metrics in total and for the last closed window. Unknown values are None.

    Ranking metrics, top-k metrics and their baselines are included if they are measured.
    """
    summary: dict[str, float | None] = {}
    if metrics.earnings is not None:
        summary |= metrics.earnings.metrics()
    if metrics.spec.has_labels:
        summary |= _label_summary(metrics)
    summary |= _retrieval_summary(metrics)
    if metrics.served:
        summary["served_share"] = metrics.served_share
    return summary


def _retrieval_summary(metrics: ProgressiveMetrics) -> dict[str, float | None]:
    if metrics.retrieval is None:
        return {}
    since_s = float("-inf") if metrics.earnings is None else metrics.earnings.reach.live_since_s
    total = metrics.retrieval.total()
    recent = metrics.retrieval.recent(since_s).metrics(coverage=False)
    return {
        **total.metrics(),
        f"hr@{total.k}_margin": total.margin,
        **{f"window_{name}": value for name, value in recent.items()},
    }


def _label_summary(metrics: ProgressiveMetrics) -> dict[str, float | None]:
    total = metrics.totals()
    ranking = metrics.ranking()
    latest = metrics.latest_window()
    plain = metrics.plain_order()
    window = None if latest is None else latest.metrics

    if total.errors is not None:  # a numeric label
        errors = None if window is None else window.errors
        return {
            "rmse": total.errors.rmse,
            "mean_prediction": total.mean_prediction,
            "mean_label": total.click_rate,
            "window_rmse": None if errors is None else errors.rmse,
        }

    ranks = {} if ranking is None else ranking.metrics()
    window_ranks = {} if latest is None or latest.ranking is None else latest.ranking.metrics()
    return {
        "auc": total.auc,
        "log_loss": total.log_loss,
        "normalized_entropy": total.normalized_entropy,
        "calibration": total.calibration,
        "window_auc": window.auc if window else None,
        "window_log_loss": window.log_loss if window else None,
        "window_calibration": window.calibration if window else None,
        **ranks,
        **{f"window_{name}": window_ranks.get(name) for name in ranks},
        **({} if plain is None else plain.metrics()),
    }
