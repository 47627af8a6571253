"""Read one shard's model updates from its leader process, falling back to the checkpoint store."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from trilith.base.errors import BlockGapError, ForeignBlockError, PsError, ShardUnavailableError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.net.selection import Selection
    from trilith.ps.net.stored_blocks import StoredBlocks


class BlockSource(Protocol):
    """A thread-safe source of one shard's model updates and snapshots, such as ps.net.remote.RemoteShard."""

    def read(self, after: Cursor, wait_s: float, selection: Selection | None = None) -> list[Block]:
        """Return the shard's model updates after version `after`, or [] if none arrives within `wait_s`.

        selection: The rows and columns to return, or None for all.

        Raises ShardUnavailableError or NotLeadingError. After BlockGapError or ForeignBlockError, reload a
        full snapshot with base().
        """
        ...

    def base(self, selection: Selection | None = None) -> Iterator[Block]:
        """Yield the shard's full snapshot, or its selected part, in pieces. Raises as read() does."""
        ...

    def close(self) -> None:
        """Close the connection. In-flight calls fail."""
        ...


@dataclass
class SourceCounts:
    """Counts of the model updates and snapshots that were read from shard leaders and from checkpoints."""

    blocks_from_leader: int = 0
    blocks_from_store: int = 0
    bases_from_leader: int = 0
    bases_from_store: int = 0


class FallbackSource:
    """A source of one shard's updates that reads from its leader or the checkpoint store. Either may be None.

    Incremental blocks come from the leader, or from the store if the leader is unavailable or has dropped
    them. Full snapshots come from the store if possible, to reduce the load on the leader.

    selection: The rows and columns to request from the leader. Blocks from the store are not filtered.

    If the store fails partway through a snapshot, the pieces start again from the leader.
    """

    def __init__(
        self,
        shard: int,
        shards: int,
        leader: BlockSource | None,
        store: StoredBlocks | None,
        counts: SourceCounts | None = None,
        selection: Selection | None = None,
    ) -> None:
        self.counts = SourceCounts() if counts is None else counts
        self.leader = leader
        self._shard = shard
        self._shards = shards
        self._store = store
        self._selection = selection
        # The last version from which neither source could continue. Only a newer stored snapshot helps the reader.
        self._lost_cursor: Cursor | None = None
        self._closed = threading.Event()

    def read(self, after: Cursor, wait_s: float) -> list[Block]:
        """Return the model updates after version `after`, from the shard's leader or a checkpoint.

        Raises the leader's error if the leader fails and the store has no such updates.
        """
        leader_error: PsError | None = None
        if self.leader is not None:
            try:
                blocks = self.leader.read(after, wait_s, self._selection)
            except PsError as failure:
                leader_error = failure
            else:
                self.counts.blocks_from_leader += len(blocks)
                return blocks

        stored = self._read_from_store(after)
        if stored:
            self.counts.blocks_from_store += len(stored)
            return stored

        # There is no leader, so wait as a long poll would.
        if leader_error is None:
            self._closed.wait(wait_s)
            return []
        if isinstance(leader_error, BlockGapError | ForeignBlockError):
            self._lost_cursor = after
        raise leader_error

    def base(self, *, beyond: Cursor | None = None) -> Iterator[Block]:
        """Yield a full snapshot in pieces, from the checkpoint store if possible, else from the leader.

        A stored snapshot must be newer than version `beyond`, by default the one at which read() found a gap.
        """
        if self._store is not None and not self._closed.is_set():
            try:
                stored = self._store.base(
                    self._shard, self._shards, beyond=beyond or self._lost_cursor
                )
                if stored is not None:
                    yield from stored
                    self.counts.bases_from_store += 1
                    return
            except PsError:
                if self.leader is None:
                    raise
        yield from self.leader_snapshot()

    def leader_snapshot(self) -> Iterator[Block]:
        """Yield a full snapshot from the shard's leader, bypassing the store. Raises ShardUnavailableError."""
        if self.leader is None:
            raise ShardUnavailableError(
                f"the leader of shard {self._shard}",
                "no leader is known for the shard, and the checkpoint store has no usable checkpoint",
            )
        yield from self.leader.base(self._selection)
        self.counts.bases_from_leader += 1

    def close(self) -> None:
        """Wake waiting readers and close the connection to the leader."""
        self._closed.set()
        if self.leader is not None:
            self.leader.close()

    def _read_from_store(self, after: Cursor) -> list[Block]:
        if self._store is None or self._closed.is_set():
            return []
        try:
            return self._store.read(self._shard, self._shards, after)
        except PsError:
            if self.leader is None:
                raise
            return []  # the leader's error is more informative
