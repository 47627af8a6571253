"""Write one line to the job's log for every admin operation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.store.removals.ranges import format_ranges

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.reports import (
        Checkpoint,
        FailoverReport,
        PruneReport,
        ReshardReport,
        RollbackReport,
        ServedModel,
    )


class OperationLog:
    """Logs each operation with its result and duration. Thread-safe."""

    def __init__(self, notify: Callable[[str], None], clock: Clock) -> None:
        self._notify = notify
        self._clock = clock

    def record[T](self, what: str, do: Callable[[], T], line_of: Callable[[T], str]) -> T:
        """Run an operation and log its result or error. `line_of` formats the result as one line."""
        began_s = self._clock.monotonic_s()
        try:
            result = do()
        except Exception as error:
            self._log(what, f"failed: {error}", began_s)
            raise
        self._log(what, line_of(result), began_s)
        return result

    def _log(self, what: str, result: str, began_s: float) -> None:
        seconds = self._clock.monotonic_s() - began_s
        self._notify(f"operator: {what}: {result} ({seconds:.2f} s)")


def summarize_rollback(report: RollbackReport) -> str:
    again = format_ranges(report.learned_again, {})
    return (
        f"went back from epoch {report.from_epoch} to {report.to_epoch}, continues as epoch "
        f"{report.epoch}, generation {report.generation}; {report.rows_changed:,} rows changed, "
        f"{report.rows_removed:,} removed; skips {format_ranges(report.skips, {}) or 'nothing'}"
        + (f", no longer skips {again}" if again else "")
    )


def summarize_reshard(report: ReshardReport) -> str:
    return (
        f"from {report.shards_before} to {report.shards_after} shards with {report.rows:,} rows, "
        f"continues as epoch {report.epoch}, generation {report.generation}"
    )


def summarize_failover(report: FailoverReport) -> str:
    how = "replaced by its standby" if report.source == "standby" else "restored from the store"
    return f"{how} at epoch {report.epoch}, generation {report.generation}"


def summarize_snapshot(checkpoint: Checkpoint) -> str:
    return f"epoch {checkpoint.epoch}, {checkpoint.rows:,} rows"


def summarize_pruning(report: PruneReport) -> str:
    return (
        f"{len(report.checkpoints):,} checkpoints and {report.files:,} files deleted, "
        f"{report.bytes:,} bytes"
    )


def summarize_expiry(freed: Mapping[str, int]) -> str:
    return "freed " + (", ".join(f"{n:,} rows of {table}" for table, n in freed.items()) or "none")


def summarize_models(models: Iterable[ServedModel]) -> str:
    return ", ".join(f"{model.name} {model.share:.4g} ({model.label})" for model in models)
