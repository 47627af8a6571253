"""Summarize a demo run as a flat dict of numbers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.demo.earnings import RANKINGS
from trilith.serving.replica.replica import SyncTotals
from trilith.worker.metrics.progress import RunProgress

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.demo.run import DemoResult, Sync

Number = int | float | None


def summarize(result: DemoResult) -> dict[str, Number]:
    """Return the metrics of a run. A value is None if there was nothing to measure.

    Quality and staleness cover the live traffic. The counts of examples and rows include the history.
    """
    final = result.progress[-1] if result.progress else RunProgress()
    totals = result.comparison.totals()
    model = totals.model.totals()
    oracle = totals.oracle.totals()
    quarter = result.comparison.last_quarter_metrics()
    late = quarter.model.totals()
    late_oracle = quarter.oracle.totals()
    gap = None if late_oracle.auc is None or late.auc is None else late_oracle.auc - late.auc
    latencies = [response.latency_ms for response in result.answers]
    errors = sum(result.errors.values())

    return {
        "examples": final.examples,
        "shown": result.shown,
        "clicks": result.clicks,
        "examples_per_s": final.examples / max(final.elapsed_s, 1e-9),
        "auc": model.auc,
        "oracle_auc": oracle.auc,
        "last_quarter_auc": late.auc,
        "last_quarter_oracle_auc": late_oracle.auc,
        "last_quarter_auc_gap": gap,
        "log_loss": model.log_loss,
        "oracle_log_loss": oracle.log_loss,
        "normalized_entropy": model.normalized_entropy,
        "calibration": model.calibration,
        "staleness_p50_s": _staleness(result.live_syncs(), 50),
        "staleness_p99_s": _staleness(result.live_syncs(), 99),
        "steady_staleness_p99_s": _staleness(result.live_syncs(with_outage=False), 99),
        "rows": final.rows,
        "rows_admitted": final.rows_admitted,
        "rows_expired": final.rows_expired,
        "predict_requests": len(result.answers) + errors,
        "predict_p50_ms": _percentile(latencies, 50),
        "predict_p99_ms": _percentile(latencies, 99),
        "predict_errors": errors,
        "replicas": result.replicas,
        "epochs": final.epoch,
        "quarantined": sum(final.quarantined.values()),
        "batches_dropped": final.batches_dropped,
        "elapsed_s": final.elapsed_s,
        "history_events": result.history_events,
        "history_s": result.caught_up_s,
        "history_rows": result.history_rows,
        **_earnings_metrics(result),
        "final_gain_over_frozen": _final_gain(result),
        **_sync_metrics(result),
        **_outage_metrics(result),
        **_audit_metrics(result),
    }


def _earnings_metrics(result: DemoResult) -> dict[str, Number]:
    earnings = result.earnings
    metrics: dict[str, Number] = {"frozen_at_s": result.live_s if earnings else None}
    for name in RANKINGS:
        mean_clicks = float(earnings.clicks[name].mean()) if earnings else None
        metrics[f"{name}_clicks_per_request"] = mean_clicks
    return metrics


def _final_gain(result: DemoResult) -> float | None:
    """Return the share of clicks gained over the frozen copy, once the replicas were up to date again."""
    if result.earnings is None or result.outage is None:
        return None
    is_late = result.earnings.at_s > result.outage.synced_s
    if not is_late.any():
        return None

    clicks = result.earnings.clicks
    return float(clicks["live"][is_late].sum() / clicks["frozen"][is_late].sum() - 1)


def _sync_metrics(result: DemoResult) -> dict[str, Number]:
    totals = [SyncTotals(), *(sync.totals for sync in result.syncs)]
    last = totals[-1]
    metrics = dict[str, Number]()
    # The totals are cumulative, and the live syncs come last. Their baseline is the entry just before them.
    before_live = totals[-1 - len(result.live_syncs())]
    for prefix, first in (("", totals[0]), ("live_", before_live)):
        count = last.updates - first.updates
        rows = last.rows - first.rows
        size = last.size_bytes - first.size_bytes
        metrics[f"{prefix}syncs"] = count
        metrics[f"{prefix}rows_per_sync"] = rows / count if count else None
        metrics[f"{prefix}bytes_per_sync"] = size / count if count else None
    return metrics


def _outage_metrics(result: DemoResult) -> dict[str, Number]:
    outage = result.outage
    if outage is None:
        return dict.fromkeys(("outage_s", "outage_requests", "records_replayed"))
    return {
        "outage_s": outage.recovered_s - outage.killed_s,
        "outage_requests": sum(
            outage.killed_s <= response.at_s <= outage.recovered_s for response in result.answers
        ),
        "records_replayed": outage.lost_records,
    }


def _audit_metrics(result: DemoResult) -> dict[str, Number]:
    audit = result.audit
    return {
        "user_ids_seen": None if audit is None else len(audit.user_arrivals),
        "user_rows_admitted": None if audit is None else audit.users_admitted,
        "examples_logged": None if audit is None else audit.examples_logged,
        "examples_applied": None if audit is None else audit.examples_applied,
        "views_miscounted": None if audit is None else audit.views_miscounted,
        "new_items": None if audit is None else audit.new_items,
        "new_item_click_share": None if audit is None else audit.new_item_clicks,
    }


def _staleness(syncs: Sequence[Sync], percent: float) -> float | None:
    return _percentile([s.staleness_s for s in syncs if s.staleness_s is not None], percent)


def _percentile(values: Sequence[float], percent: float) -> float | None:
    return float(np.percentile(values, percent)) if values else None
