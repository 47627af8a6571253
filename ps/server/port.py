"""What the coordinator may ask of the process of a shard, wherever that runs."""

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

# empty: holds no shard. following: a standby, kept current from the leader's blocks. leading: learns.
Role = Literal["empty", "following", "leading"]


@dataclass(frozen=True, slots=True)
class ShardServerStatus:
    """One process of a shard at a glance.

    process: drawn anew whenever the process starts. address: of its data service. shard, shards: what
    it holds, of how many; None while it holds nothing. cursor: its newest epoch; where it has just begun
    to lead, that from which it numbers on, at its own generation. status: as an operator sees it.
    fingerprint: of its code. last_error: why a standby cannot follow just now. rolled_back_at: the generation of the
    latest rollback that its state has been through; 0: none.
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
    """What a shard server has written to the store: one block of everything sealed after a cursor.

    head: the block without rows, dense variables and filters; its `follows` is the cursor asked for.
    n_bytes: of the file. rows: alive, by table, as of the head. quiet: nothing happened since the
    cursor, so nothing was written.
    """

    head: Block
    n_bytes: int
    rows: Mapping[str, int]
    quiet: bool = False


@dataclass(frozen=True, slots=True)
class RolledBack:
    """What a rollback changed in one shard: rows that are there, and rows that no longer are."""

    rows_changed: int
    rows_removed: int


class ShardPort(Protocol):
    """A shard's process as the coordinator commands it.

    term: the coordinator's generation when it gave the command. A shard server obeys the highest it has
    seen, and answers a lower one with StaleTermError. Every command may be repeated. A port to
    another process raises ShardUnavailableError where it does not answer in time; the command may
    then still take effect. Safe to call from several threads.
    """

    def hello(self) -> ShardServerStatus:
        """Who is there; never waits for training."""
        ...

    def restore(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None
    ) -> ShardServerStatus:
        """Hold this shard as a checkpoint has it (None: as it begins), and wait to lead or follow:
        its role is following, though it follows nobody yet.

        Whatever the process held before is dropped once the new one stands. Raises StoreError.
        """
        ...

    def follow(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None, leader: str
    ) -> ShardServerStatus:
        """Be the standby of the leader at this address: what is held goes on where it can, and begins
        with a base from the store or the leader where it cannot. Returns before it has caught up.
        """
        ...

    def lead(
        self, term: int, generation: int, *, epoch: int, follows: Cursor | None = None
    ) -> ShardServerStatus:
        """Learn from now on, at a generation of its own, epochs numbered on after `epoch`.

        follows: see Shard.promote. A shard server that leads at that very generation already says so.
        Raises SpecError where it holds no shard, or one that was promoted beyond.
        """
        ...

    def step_down(self, term: int) -> ShardServerStatus:
        """Take no more pushes and pulls; what is held and its blocks can still be read."""
        ...

    def cut(self, term: int, epoch: int, sealed_us: int) -> None:
        """Begin to seal an epoch: what is learned from now on is not in it. seal() does the rest.

        Raises NotLeadingError.
        """
        ...

    def seal(self, term: int, epoch: int, sealed_us: int) -> Cursor:
        """End the current epoch as this one, and hand its block to all who follow.

        If this coordinator has requested this epoch or a later one before: no effect. If the shard has used the
        number by itself, the epoch gets the next one. Returns the newest sealed cursor. Pushes go on
        while rows are gathered. Raises NotLeadingError.
        """
        ...

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        """Have everything sealed after a cursor in the store, as one block, and say what it was.

        `after` is where the store stands; blocks up to there are forgotten. upto: the last epoch to
        save; None: the newest. Raises BlockGapError
        where what follows the cursor is not held any more, StoreError.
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
        """Lead on from an earlier checkpoint, as an ordinary next block for all who follow.

        manifest: where to. present: the newest checkpoint: what this shard stands at, since nothing
        was learned after it. The difference is counted as changed, as in a rollback in one process.
        Raises StoreError, SpecError.
        """
        ...

    def tables(self) -> list[TableStatus]:
        """Its tables; rows_by_shard has this shard's number alone."""
        ...

    def inspect_fid(self, fid: int, table: str | None) -> list[InspectedRow]:
        """A fid it owns, in every table that knows its slot, or in the one named."""
        ...

    def inspect_slot(
        self, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        """A slot in every table that has it, or in the one named."""
        ...

    def expire(self, term: int, *, dry_run: bool = False) -> Mapping[str, int]:
        """Free every row whose time is over, now (dry_run: only count them); how many, by table."""
        ...

    def digest(self) -> str:
        """A hash of the shard's state."""
        ...
