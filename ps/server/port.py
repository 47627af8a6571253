"""The interface through which the coordinator controls a local or remote shard server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.row_order import RowOrder
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.status import InspectedRow, InspectedSlot, ShardStatus, TableStatus
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions

# "empty" holds no shard, "following" is a standby that replicates the leader, and "leading" accepts pushes.
Role = Literal["empty", "following", "leading"]


@dataclass(frozen=True, slots=True)
class ShardServerStatus:
    """The status of one shard server process.

    process: A random ID for each start. address: Its data service. fingerprint: Its code version.
    shard, shards: The shard that it holds and the total number, or None if it holds none.
    cursor: Its newest sync epoch and its generation.
    last_error: Why a standby cannot replicate. rolled_back_at: The latest rollback's generation, or 0.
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


@dataclass(frozen=True, slots=True)
class SavedBlock:
    """The result of saving a shard's recent changes to the checkpoint store as one block file.

    head: The block's header, without parameters. n_bytes: The file size.
    rows: The row count of each table. quiet: Whether nothing changed, so that no file was written.
    """

    head: Block
    n_bytes: int
    rows: Mapping[str, int]
    quiet: bool = False


@dataclass(frozen=True, slots=True)
class RolledBack:
    """The number of rows that a rollback changed and removed in one shard."""

    rows_changed: int
    rows_removed: int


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

        The previous shard is dropped once the new one is loaded. The role is "following" until lead() is
        called.
        """
        ...

    def follow(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None, leader: str
    ) -> ShardServerStatus:
        """Become a standby of the leader at this address, and return before catching up.

        The standby reuses its current shard if possible, or else loads a checkpoint or a snapshot from the
        leader.
        """
        ...

    def lead(
        self, term: int, generation: int, *, epoch: int, follows: Cursor | None = None
    ) -> ShardServerStatus:
        """Become the leader at a new generation, numbering epochs after `epoch`. See Shard.promote.

        Raises SpecError if the server holds no shard, or holds one at a later generation.
        """
        ...

    def step_down(self, term: int) -> ShardServerStatus:
        """Stop accepting pulls and pushes. The shard and its blocks remain readable."""
        ...

    def cut(self, term: int, epoch: int, sealed_us: int) -> None:
        """End the current sync epoch, so that later pushes belong to the next. Call seal() to publish it.

        Raises NotLeadingError.
        """
        ...

    def seal(self, term: int, epoch: int, sealed_us: int) -> Cursor:
        """End the current sync epoch as number `epoch`, publish its changes, and return the newest cursor.

        This has no effect if this coordinator has already requested that epoch or a later one. If the shard
        has already used the number, it takes the next one. Pushes continue meanwhile. Raises NotLeadingError.
        """
        ...

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        """Write the changes of all finished sync epochs after a cursor to the checkpoint store, as one block.

        after: The cursor of the last checkpoint. Older blocks are dropped from memory.
        upto: The last epoch to save, by default the newest.
        Raises StoreError, or BlockGapError if the blocks after the cursor are no longer held.
        """
        ...

    def roll_back(
        self,
        term: int,
        manifest: Manifest,
        present: Manifest,
        generation: int,
        *,
        epoch: int,
    ) -> RolledBack:
        """Roll back to the checkpoint `manifest`, and publish the difference as an ordinary block.

        present: The newest checkpoint, which must match the shard's state. Raises StoreError or SpecError.
        """
        ...

    def tables(self) -> list[TableStatus]:
        """Return the status of this shard's tables. rows_by_shard has a single entry."""
        ...

    def inspect_fid(self, fid: int, table: str | None) -> list[InspectedRow]:
        """Look up one of this shard's feature IDs in the named table, or in every table that has its slot."""
        ...

    def inspect_slot(
        self, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        """Summarize a slot in the named table, or in every table that has it."""
        ...

    def expire(self, term: int, *, dry_run: bool = False) -> Mapping[str, int]:
        """Remove all expired rows now, or only count them with dry_run. Return the counts by table."""
        ...

    def digest(self) -> str:
        """Return a hash of the shard's state."""
        ...
