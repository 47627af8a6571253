"""Progress of a run, as it is told."""

from __future__ import annotations

from trilith.worker.metrics.progress import RunProgress


def progress_at(elapsed_s: float) -> RunProgress:
    return RunProgress(elapsed_s=elapsed_s, examples=1)
