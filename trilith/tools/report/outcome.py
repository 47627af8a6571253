"""The final metrics of a run as JSON-compatible values."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.worker.metrics.loop_diagnosis import diagnose_closed_loop
from trilith.worker.metrics.verdict import (
    assess_job_quality,
    describe_freshness,
    frozen_check_results,
    per_label_quality,
    recent_metrics,
    served_predictions_note,
)

if TYPE_CHECKING:
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.summary import WindowSummary

_OF_LABELS = (
    *("click_rate", "auc", "log_loss", "base_rate_log_loss", "normalized_entropy", "calibration"),
)
_OF_WORKERS = ("workers", "active_workers", "idle_workers_reason")


def run_results(
    name: str, progress: RunProgress, metrics: ProgressiveMetrics, digest: str | None
) -> dict[str, Any]:
    """Return a run's results as JSON-compatible values, with whole-run metrics at the top level."""
    totals = metrics.totals()
    ranking = metrics.ranking()
    windows = metrics.windows()
    latest = recent_metrics(windows)
    retrieval = metrics.retrieval
    verdict = assess_job_quality(metrics, progress.drifting_columns)
    freshness = metrics.freshness()
    plain = metrics.plain_order()
    loop = metrics.earnings
    problem = diagnose_closed_loop(metrics.earnings)
    found: dict[str, Any] = {
        "job": name,
        **({} if loop is None else {**loop.metrics(), "loop_problem": problem and str(problem)}),
        "verdict": verdict.text,
        "verdict_good": verdict.good,
        "likely_cause": progress.underperformance and progress.underperformance.cause,
        "elapsed_s": progress.elapsed_s,
        "examples": progress.examples,
        "examples_before": progress.examples_before,
        "examples_per_s": (progress.examples - progress.examples_before)
        / max(progress.elapsed_s, 1e-9),
        **{name: getattr(totals, name) for name in _OF_LABELS if metrics.spec.has_labels},
        **({} if totals.errors is None else totals.to_dict()),
        **({} if ranking is None else ranking.to_dict()),
        **({} if plain is None else {**plain.metrics(), "recent_clicks": plain.rule}),
        **({} if retrieval is None else {"top_k": retrieval.k, **retrieval.total().to_dict()}),
        "rows": progress.rows,
        "rows_admitted": progress.rows_admitted,
        "rows_expired": progress.rows_expired,
        **{name: getattr(progress, name) for name in _OF_WORKERS if progress.workers > 1},
        **progress.skew._asdict(),
        **progress.counts(),
        **({"passes": progress.passes} if progress.passes else {}),
        "quarantined": sum(progress.quarantined.values()),
        "event_ts_us": progress.event_ts_us,
        "quarantined_by_reason": dict(progress.quarantined),
        "recipe": progress.recipe,
        "windows": _per_window_metrics(windows, metrics),
        "freshness": None if freshness is None else freshness.to_dict(),
        "freshness_verdict": describe_freshness(freshness),
        "frozen_check": frozen_check_results(metrics),
        "latest_half": None if latest is None else latest.to_dict(),
        "groups": {
            column: {value: found.to_dict() for value, found in metrics.groups(column).items()}
            for column in metrics.spec.group_by
        },
    }
    if not metrics.spec.has_labels:
        del found["freshness"], found["freshness_verdict"], found["frozen_check"]
    if retrieval is not None and (half := retrieval.second_half_summary()) is not None:
        found["latest_half"] = (found["latest_half"] or {}) | half.to_dict(coverage=False)
    if metrics.served:
        found |= {
            "examples_served": metrics.served,
            "served_notice": served_predictions_note(metrics),
        }
    labels = per_label_quality(metrics)
    if labels:
        found["labels"] = labels
    if digest is not None:
        found["digest"] = digest
    return found


def _per_window_metrics(
    windows: list[WindowSummary], metrics: ProgressiveMetrics
) -> list[dict[str, Any]]:
    """Return each window's metrics. A window without sampled requests has no top-k metrics."""
    found: dict[int, dict[str, Any]] = {
        window.begin_us: {
            "begin_us": window.begin_us,
            "end_us": window.end_us,
            **window.metrics.to_dict(),
            **({} if window.ranking is None else window.ranking.to_dict()),
        }
        for window in windows
    }
    for begin_us, end_us, summary in metrics.retrieval.windows() if metrics.retrieval else ():
        if not metrics.spec.has_labels:
            found[begin_us] = {"begin_us": begin_us, "end_us": end_us}
        if begin_us in found:
            found[begin_us] |= summary.to_dict(coverage=False)
    return list(found.values())
