"""AdminTarget: what an operator can see and do of a running job; and settings of its service."""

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
    """A running job. Safe to call from any thread.

    A call that must run between two batches waits for that. Calls raise errors of base.errors:
    JobBusyError if they waited too long, NoStoreError if the job has no store, NoCheckpointError,
    SpecError for a request that cannot be met.
    """

    def status(self) -> JobStatus:
        """The job's status. Never waits for training."""
        ...

    def tables(self) -> list[TableStatus]:
        """Every table."""
        ...

    def inspect_fid(
        self, fid: int, table: str | None, feature: str | None = None
    ) -> list[InspectedRow]:
        """A fid in every table that has its slot, or in one table. feature: whose slot is meant instead."""
        ...

    def inspect_slot(
        self, slot: int | str, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        """A slot in every table that has it, or in one table, with up to `rows` of its rows, in order.

        slot: its number, or the name of a feature.
        """
        ...

    def checkpoints(self) -> list[Checkpoint]:
        """The checkpoints of the store, oldest first."""
        ...

    def create_snapshot(self, name: str) -> Checkpoint:
        """Seal all shards at the same positions, make a checkpoint, and pin it under a name."""
        ...

    def prune(self, *, dry_run: bool) -> PruneReport:
        """Delete what retention does not keep."""
        ...

    def rollback(self, epoch: int, skips: Skips, *, dry_run: bool) -> RollbackReport:
        """Go back to a checkpoint, and read the stream again from there without `skips`."""
        ...

    def reshard(self, shards: int, *, dry_run: bool) -> ReshardReport:
        """Go on with another number of shards."""
        ...

    def failover(self, shard: int) -> FailoverReport:
        """Promote the shard's standby, or restore the shard from the store."""
        ...

    def pause(self, what: Pausable) -> None:
        """Stop training, or publishing to replicas; serving goes on. Idempotent."""
        ...

    def resume(self, what: Pausable) -> None:
        """Go on with it, whether an operator or the guard has stopped it. Idempotent."""
        ...

    def expire(self, *, dry_run: bool = False) -> Mapping[str, int]:
        """Free every expired row now; return how many, by table."""
        ...

    def cancel(self, name: str | None = None) -> Operation:
        """Cancel an operation that only waits, by its name in the status; None: the only one under way.

        Returns once it has ended, with nothing changed. Raises JobBusyError where it changes the job already.
        """
        ...

    def models(self) -> list[ServedModel]:
        """The models that the job's servers answer with, the live one first."""
        ...

    def add_model(
        self, source: ModelSource, share: float, *, new_columns: bool
    ) -> list[ServedModel]:
        """Have the servers follow another job's model, and give it a share of the requests.

        new_columns: it may read columns that requests do not carry yet.
        """
        ...

    def share_model(self, name: str, share: float) -> list[ServedModel]:
        """Give a candidate another share."""
        ...

    def remove_model(self, name: str) -> list[ServedModel]:
        """Forget a candidate."""
        ...

    def promote(self, name: str, *, max_behind_s: float) -> list[ServedModel]:
        """Make a candidate the live model; returns once every server has switched."""
        ...
