"""Progress of a run, as it is told."""

from __future__ import annotations

from trilith.worker.metrics.progress import RunProgress


def progress_at(elapsed_s: float) -> RunProgress:
    return RunProgress(
        elapsed_s=elapsed_s,
        examples=1,
        examples_per_s=None,
        event_ts_us=0,
        auc=None,
        log_loss=None,
        normalized_entropy=None,
        calibration=None,
        window_auc=None,
        window_log_loss=None,
        rows=0,
        rows_admitted=0,
        rows_expired=0,
        epoch=0,
        staleness_p50_s=None,
        staleness_p99_s=None,
    )
