"""AdminTarget, the interface for inspecting and operating a running job."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.reports import (
        Checkpoint,
        FailoverReport,
        JobStatus,
        Operation,
        Pausable,
        PruneReport,
        ReshardReport,
        RollbackReport,
        ServedModel,
    )
    from trilith.ps.row_order import RowOrder
    from trilith.ps.status import (
        InspectedRow,
        InspectedSlot,
        TableStatus,
    )
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.serving_record import ModelSource


class AdminTarget(Protocol):
    """The admin interface of a running job. Thread-safe.

    Calls that must run between two batches block until then. Calls raise JobBusyError if they wait too long,
    NoStoreError if the job has no store, NoCheckpointError if a checkpoint is missing, and SpecError for an
    invalid request.
    """

    def status(self) -> JobStatus:
        """Return the job's status without waiting for training."""
        ...

    def tables(self) -> list[TableStatus]:
        """Return the status of every embedding table."""
        ...

    def inspect_fid(
        self, fid: int, table: str | None, feature: str | None = None
    ) -> list[InspectedRow]:
        """Return a feature ID's rows in `table`, or in all tables. `feature` is the name of its feature."""
        ...

    def inspect_slot(
        self, slot: int | str, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        """Summarize a feature's embeddings, with up to `rows` per table. `slot` is its number or name."""
        ...

    def checkpoints(self) -> list[Checkpoint]:
        """Return the checkpoints in the store, oldest first."""
        ...

    def create_snapshot(self, name: str) -> Checkpoint:
        """Write a checkpoint with all shards at the same stream offsets, and keep it as a named snapshot."""
        ...

    def prune(self, *, dry_run: bool) -> PruneReport:
        """Delete the checkpoints and files that exceed the retention limits."""
        ...

    def rollback(self, epoch: int, skips: Skips, *, dry_run: bool) -> RollbackReport:
        """Restore a checkpoint and replay the stream from there, leaving out the ranges in `skips`."""
        ...

    def reshard(self, shards: int, *, dry_run: bool) -> ReshardReport:
        """Change the number of shards."""
        ...

    def failover(self, shard: int) -> FailoverReport:
        """Promote the shard's standby, or restore the shard from the store."""
        ...

    def pause(self, what: Pausable) -> None:
        """Pause training, or publishing to replicas. Serving continues. Idempotent."""
        ...

    def resume(self, what: Pausable) -> None:
        """Resume training or publishing, whether an operator or the anomaly guard paused it. Idempotent."""
        ...

    def expire(self, *, dry_run: bool = False) -> Mapping[str, int]:
        """Free all expired rows now, and return their number per table."""
        ...

    def cancel(self, name: str | None = None) -> Operation:
        """Cancel a waiting operation by name, or the only running operation if `name` is None.

        Returns once the operation has ended. Raises JobBusyError if it has already begun to change the job.
        """
        ...

    def models(self) -> list[ServedModel]:
        """Return the served models, with the live model first."""
        ...

    def add_model(
        self, source: ModelSource, share: float, *, new_columns: bool
    ) -> list[ServedModel]:
        """Serve another job's model as a challenger, with a share of the requests.

        new_columns: Allow the model to read columns that requests do not contain yet.
        """
        ...

    def share_model(self, name: str, share: float) -> list[ServedModel]:
        """Change a challenger's share of the requests."""
        ...

    def remove_model(self, name: str) -> list[ServedModel]:
        """Stop serving a challenger."""
        ...

    def promote(self, name: str, *, max_behind_s: float) -> list[ServedModel]:
        """Make a challenger the live model, and return once every server has switched."""
        ...
