"""The final metrics of a run as JSON-compatible values."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.diagnosis import explain_missing_gain, explain_other_labels
from trilith.worker.metrics.loop_diagnosis import diagnose_closed_loop
from trilith.worker.metrics.quality_report import (
    describe_freshness,
    frozen_check_results,
    group_results,
    per_label_quality,
    served_predictions_note,
    user_auc_results,
)
from trilith.worker.metrics.verdict import Verdict, recent_metrics

if TYPE_CHECKING:
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.summary import WindowSummary

# The results that only a job with labels has, and those that only a job with several workers has.
_OF_LABELS = (
    "click_rate",
    "auc",
    "log_loss",
    "base_rate_log_loss",
    "normalized_entropy",
    "calibration",
)
_OF_WORKERS = ("workers", "active_workers", "idle_workers_reason")
_OF_TABLES = (
    *("steps", "examples", "elapsed_s", "event_ts_us"),
    *("rows", "rows_admitted", "rows_expired", "saved_epoch"),
)
_ONLY_KNOWN_RECORDS = (
    "The model cannot be evaluated, because the model that it builds on had already trained on all of these "
    "records, or on later events. Train it on newer records to get a verdict."
)


def run_results(
    name: str, progress: RunProgress, metrics: ProgressiveMetrics, digest: str | None
) -> dict[str, Any]:
    """Return a run's results as JSON-compatible values, with whole-run metrics at the top level."""
    results: dict[str, Any] = {"job": name}
    if progress.steps is not None:
        return results | _tables_results(progress, digest)
    if metrics.earnings is not None:
        problem = diagnose_closed_loop(metrics.earnings)
        results |= metrics.earnings.metrics()
        results["loop_problem"] = None if problem is None else str(problem)

    verdict = run_verdict(progress, metrics)
    new_examples = progress.examples - progress.examples_before
    results |= {
        "verdict": verdict.text,
        "verdict_good": verdict.good,
        "likely_cause": likely_cause(progress, metrics),
        "elapsed_s": progress.elapsed_s,
        "examples": progress.examples,
        "examples_before": progress.examples_before,
        "examples_per_s": new_examples / max(progress.elapsed_s, 1e-9),
    }
    results |= _overall_metrics(metrics)
    results |= _progress_counts(progress)
    results |= _metrics_over_time(metrics)
    results["groups"] = group_results(metrics)

    if metrics.served:
        results["examples_served"] = metrics.served
        results["served_notice"] = served_predictions_note(metrics)
    if labels := per_label_quality(metrics):
        other_causes = explain_other_labels(metrics, progress.rows_admitted)
        for label, quality in labels.items():
            quality["likely_cause"] = other_causes.get(label, results["likely_cause"])
            if has_only_known_records(progress, metrics):
                quality["verdict"] = verdict.text
        results["labels"] = labels
    if digest is not None:
        results["digest"] = digest
    return results


def _tables_results(progress: RunProgress, digest: str | None) -> dict[str, Any]:
    """Return the results of a job of tables alone, which has no metrics."""
    results: dict[str, Any] = {name: getattr(progress, name) for name in _OF_TABLES}
    return results if digest is None else results | {"digest": digest}


def has_only_known_records(progress: RunProgress, metrics: ProgressiveMetrics) -> bool:
    """Return whether a run has no metrics because an earlier or base model had trained on its records."""
    return progress.already_trained > 0 and metrics.is_empty


def run_verdict(progress: RunProgress, metrics: ProgressiveMetrics) -> Verdict:
    """Assess a run's model, or explain why the run has no metrics."""
    if has_only_known_records(progress, metrics):
        return Verdict(None, _ONLY_KNOWN_RECORDS)
    return assess_job_quality(metrics, progress.drifting_columns)


def likely_cause(progress: RunProgress, metrics: ProgressiveMetrics) -> str | None:
    """Return why a run's model is no better than a constant, and what to change. Return None for a better model."""
    if progress.underperformance is not None:
        return progress.underperformance.cause
    return explain_missing_gain(metrics, progress.rows_admitted)


def _overall_metrics(metrics: ProgressiveMetrics) -> dict[str, Any]:
    """Return the whole-run metrics that apply to this kind of job."""
    results: dict[str, Any] = {}
    totals = metrics.totals()
    if metrics.spec.has_labels:
        results |= {name: getattr(totals, name) for name in _OF_LABELS}
    if totals.errors is not None:  # the label is numeric
        results |= totals.to_dict()
    results |= user_auc_results(metrics)

    ranking = metrics.ranking()
    if ranking is not None:
        results |= ranking.to_dict()
    baseline = metrics.plain_order()  # ranks the items by their popularity
    if baseline is not None:
        results |= {**baseline.metrics(), "recent_clicks": baseline.rule}
    if metrics.retrieval is not None:
        results |= {"top_k": metrics.retrieval.k, **metrics.retrieval.total().to_dict()}
    return results


def _progress_counts(progress: RunProgress) -> dict[str, Any]:
    results: dict[str, Any] = {
        "rows": progress.rows,
        "rows_admitted": progress.rows_admitted,
        "rows_expired": progress.rows_expired,
        "state_rows": progress.state_rows,
        "total_rows": progress.rows + progress.state_rows,
    }
    if progress.expiry_gap:
        results["expiry_notice"] = f"{progress.expiry_gap}."
    if progress.workers > 1:
        results |= {name: getattr(progress, name) for name in _OF_WORKERS}
    results |= progress.skew._asdict()
    results |= progress.counts()
    if progress.passes:
        results["passes"] = progress.passes

    return results | {
        "quarantined": sum(progress.quarantined.values()),
        "event_ts_us": progress.event_ts_us,
        "quarantined_by_reason": dict(progress.quarantined),
        "recipe": progress.recipe,
    }


def _metrics_over_time(metrics: ProgressiveMetrics) -> dict[str, Any]:
    """Return the metrics of each window, of a frozen model, and of the latest half of the stream."""
    windows = metrics.windows()
    results: dict[str, Any] = {"windows": _per_window_metrics(windows, metrics)}
    if metrics.spec.has_labels:
        freshness = metrics.freshness()
        results["freshness"] = None if freshness is None else freshness.to_dict()
        results["freshness_verdict"] = describe_freshness(freshness)
        results["frozen_check"] = frozen_check_results(metrics)

    latest = recent_metrics(windows)
    results["latest_half"] = None if latest is None else latest.to_dict()
    top_k = None if metrics.retrieval is None else metrics.retrieval.second_half_summary()
    if top_k is not None:
        results["latest_half"] = (results["latest_half"] or {}) | top_k.to_dict(coverage=False)
    return results


def _per_window_metrics(
    windows: list[WindowSummary], metrics: ProgressiveMetrics
) -> list[dict[str, Any]]:
    """Return each window's metrics. A window without sampled requests has no top-k metrics."""
    by_begin: dict[int, dict[str, Any]] = {
        window.begin_us: {
            "begin_us": window.begin_us,
            "end_us": window.end_us,
            **window.metrics.to_dict(),
            **({} if window.ranking is None else window.ranking.to_dict()),
        }
        for window in windows
    }
    if metrics.retrieval is None:
        return list(by_begin.values())

    for begin_us, end_us, summary in metrics.retrieval.windows():
        if not metrics.spec.has_labels:
            by_begin[begin_us] = {"begin_us": begin_us, "end_us": end_us}
        if begin_us in by_begin:
            by_begin[begin_us] |= summary.to_dict(coverage=False)
    return list(by_begin.values())
