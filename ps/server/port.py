"""The interface through which the coordinator controls a local or remote shard server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Protocol

from trilith.base.errors import ShardUnavailableError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.loop import LoopFence, Position
    from trilith.ps.shard.layer_sync import Layers
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.status import InspectedRow, InspectedSlot, ShardStatus, TableStatus
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions

# "empty" holds no shard, "following" is a standby that replicates the leader, and "leading" accepts pushes.
Role = Literal["empty", "following", "leading"]
# The kinds of work whose duration grows with the shard, so that their timeouts count from the last progress.
Work = Literal["load", "seal", "save"]
# How long loading a shard may go without progress. That time includes the compilation of kernels.
LOAD_S = 600.0


@dataclass(frozen=True, slots=True)
class ShardServerStatus:
    """The status of one shard server process.

    process: A random ID that changes on every start. `fingerprint` identifies the code version.
    shard: The index of the shard that the process holds, out of `shards`, or None if it holds none.
    cursor: The shard's newest model version and its leadership number (fencing token).
    last_error: The reason that a standby cannot replicate its leader.
    rolled_back_at: The leadership number of the latest rollback, or 0.
    idle_s: The time since the process last completed a piece of each kind of work.
    unsaved_bytes: The memory that the changes since the last checkpoint need, in addition to the block log.
    examples: The number of examples that the shard has been trained on.
    waiting_epoch: The newest model version that a standby has received, but cannot apply until its layers arrive, or 0.
    layer_lag: The offsets of the layers in the partitions in which they are behind `positions`.
    """

    process: str
    node: str
    pid: int
    address: str
    role: Role
    fingerprint: str
    shard: int | None = None
    shards: int | None = None
    cursor: Cursor | None = None
    positions: Positions = field(default_factory=dict)
    status: ShardStatus | None = None
    last_error: str | None = None
    rolled_back_at: int = 0
    idle_s: Mapping[Work, float] = field(default_factory=dict, compare=False)
    unsaved_bytes: int = field(default=0, compare=False)
    examples: int = 0
    waiting_epoch: int = 0
    layer_lag: Positions = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class SavedBlock:
    """The result of saving a shard's recent changes to the checkpoint store as one file of `n_bytes` bytes.

    `head` is the file's header, and `rows` is each table's row count. If nothing changed, `quiet` is True and
    no file was written.
    """

    head: Block
    n_bytes: int
    rows: Mapping[str, int]
    quiet: bool = False


@dataclass(frozen=True, slots=True)
class RollbackResult:
    """The numbers of rows that a rollback changes and removes in one shard.

    is_too_large: Whether these changes are too large to publish as one model update.
    """

    rows_changed: int
    rows_removed: int
    is_too_large: bool = False


class ShardPort(Protocol):
    """The thread-safe, idempotent commands that the coordinator sends to a shard server.

    `term` is the coordinator's fencing token. A server raises StaleTermError if it has seen a higher one. A
    remote server raises ShardUnavailableError on a timeout, although the command may still take effect.
    """

    def hello(self) -> ShardServerStatus:
        """Return the server's status, without waiting for training."""
        ...

    def restore(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None
    ) -> ShardServerStatus:
        """Load the shard from a checkpoint, or initialize it if `manifest` is None. Raises StoreError.

        Any shard already in memory is dropped first. The server is not the leader until lead() is called.
        """
        ...

    def follow(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None, leader: str
    ) -> ShardServerStatus:
        """Become a standby of the server at address `leader`, and return before catching up with it.

        The standby reuses the shard in memory if possible, or else loads a checkpoint or the leader's
        snapshot.
        """
        ...

    def lead(self, term: int, generation: int, *, epoch: int) -> ShardServerStatus:
        """Become the leader with fencing token `generation`, and number new model versions after `epoch`.

        See Shard.promote. Raises SpecError if the server holds no shard, or one with a higher fencing token.
        """
        ...

    def step_down(self, term: int) -> ShardServerStatus:
        """Stop being the leader: reject pulls and pushes, but keep snapshots and model updates readable."""
        ...

    def prepare_seal(self, term: int) -> None:
        """Allocate memory for the next model version while training continues. seal() also does this."""
        ...

    def cut(self, term: int, epoch: int, sealed_us: int, layers: Layers | None = None) -> bool:
        """Close the current model version to further pushes; seal() publishes it. Raises NotLeadingError.

        Returns whether the shard's layers lag, in which case the version lacks them.
        """
        ...

    def seal(self, term: int, epoch: int, sealed_us: int, layers: Layers | None = None) -> Cursor:
        """Publish the changes since the last model version as version `epoch`, and return the newest version.

        `layers` decides which readers get the dense variables with this version:
        - With None, all readers get them, because this model's dense variables are part of every version.
        - With Layers.SAVED, checkpoints and standbys get them, and with Layers.SERVED, replicas do. The flags combine.
        - With Layers.OMITTED, they wait for a later version.
        The first version after a start or a rollback always gives them to all readers.

        If this coordinator has already requested `epoch` or a later version, no new version is created. The exception
        is the first request for `epoch` that has SAVED or SERVED. If the shard has already used the number, it takes
        the next one. Pushes continue meanwhile. Raises NotLeadingError.
        """
        ...

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        """Write the shard's published changes since the last checkpoint to the store, as one file.

        after: The model version of the last checkpoint. Older changes are dropped from memory.
        upto: The last model version to save, by default the newest.

        Raises StoreError, or BlockGapError if the changes since `after` are no longer in memory.
        """
        ...

    def drop_saved(self, committed: Cursor) -> None:
        """Free the changes up to a model version that a checkpoint holds. The next save() also does this."""
        ...

    def compare(self, manifest: Manifest) -> RollbackResult:
        """Count the rows that a rollback would change, while training continues. Raises StoreError."""
        ...

    def roll_back(
        self,
        term: int,
        manifest: Manifest,
        present: Manifest,
        generation: int,
        *,
        epoch: int,
    ) -> RollbackResult:
        """Roll back to the checkpoint `manifest`, and publish the difference as a normal model update.

        Nothing changes if the result `is_too_large`.
        manifest: If it lists no shards, only the stream offsets change, to its `positions`.
        present: The newest checkpoint, which must match the shard's state.
        Raises JobBusyError if the shard differs from `present`. Also raises StoreError or SpecError.
        """
        ...

    def tables(self) -> list[TableStatus]:
        """Return the status of this shard's tables. rows_by_shard has a single entry."""
        ...

    def inspect_fid(self, fid: int, table: str | None) -> list[InspectedRow]:
        """Look up a feature ID on this shard, in the named table or in all tables that hold its feature."""
        ...

    def inspect_slot(
        self, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        """Summarize a slot in the named table, or in every table that has it."""
        ...

    def expire(self, term: int, *, dry_run: bool = False) -> Mapping[str, int]:
        """Remove all expired rows now, or only count them with dry_run. Return the counts by table."""
        ...

    def fence_loop(self, term: int, fence: LoopFence, least_step: int = 0) -> Position:
        """Fence a user's own loop, and return its position here. See ps.shard.loop. Raises NotLeadingError."""
        ...

    def forget(self, term: int, fids: U64, spared: Collection[str]) -> None:
        """Keep these keys out of all later model versions, except in the `spared` tables. Raises NotLeadingError."""
        ...

    def remove(self, term: int, tables: Collection[str], fids: U64) -> None:
        """Remove rows from those of the tables that exist. Raises NotLeadingError."""
        ...

    def read_rows(self, table: str, fids: U64) -> F32:
        """Return rows of a state table, with zeros for those that this shard lacks."""
        ...

    def list_fids(self, tables: Collection[str], slot: int | None = None) -> U64:
        """Return the keys in those of the tables that exist. With `slot`, return only that slot's keys."""
        ...

    def digest(self) -> str:
        """Return a hash of the shard's state."""
        ...


def time_until_stall_s(port: ShardPort, work: Work, deadline_s: float) -> float:
    """Return the time until a server's work has made no progress for `deadline_s`. It may be negative.

    The result is 0 if the server is unavailable, or has never made progress on such work.
    """
    try:
        return deadline_s - port.hello().idle_s.get(work, deadline_s)
    except ShardUnavailableError:
        return 0.0
