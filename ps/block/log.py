"""An in-memory log of a shard's latest model updates, which each reader follows at its own pace.

The writer never waits for readers, and old updates are dropped by size alone. A reader that falls too far
behind gets an error and must reload a full snapshot.
"""

from __future__ import annotations

import threading
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import BlockError, BlockGapError, ForeignBlockError, SpecError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Block, Cursor

# A block's memory apart from its arrays: objects, names and positions.
_BLOCK_OVERHEAD_BYTES = 4096


def block_bytes(block: Block) -> int:
    """Estimate a model update's memory use in bytes."""
    served = {} if block.served is None else block.served.weights
    # A served variable that is also in `dense` is counted only there.
    served_bytes = sum(served[key].nbytes for key in served.keys() - block.dense.keys())
    return _BLOCK_OVERHEAD_BYTES + payload_bytes(block) + served_bytes


def payload_bytes(block: Block) -> int:
    """Return the size of a model update's IDs, weights and other arrays."""
    total = table_bytes(block)
    for variable in block.dense.values():
        total += variable.weights.nbytes + variable.state.nbytes
        total += 0 if variable.indexes is None else variable.indexes.nbytes
    for change in block.filters.values():
        total += change.lines.nbytes + change.cells.nbytes
    return total


def table_bytes(block: Block) -> int:
    """Return the size of a model update's rows and removed IDs."""
    total = 0
    for table in block.tables.values():
        for array in (table.fids, table.last_seen_s, table.weights, table.state, table.removed):
            total += array.nbytes
    return total


class _Entry(NamedTuple):
    block: Block
    size_bytes: int


def _continues(block: Block, newest: Block) -> bool:
    """Return True if `block` directly follows `newest`, or False if a newer leader continues from another version.

    Raises ForeignBlockError for a block of an older leader, and BlockGapError for a gap under the same leader.
    """
    if block.generation < newest.generation:
        raise ForeignBlockError(
            f"shard {block.shard}: rejected an update from leader generation "
            f"{block.generation}, because that leader has been replaced by generation "
            f"{newest.generation}"
        )
    if block.previous_cursor == newest.cursor:
        return True
    if block.generation == newest.generation:
        raise BlockGapError(block.shard, newest.epoch + 1, block.previous_cursor.epoch + 1)
    return False


class BlockLog:
    """A thread-safe log of one shard's latest model updates, in version order.

    The oldest updates are dropped beyond max_bytes or max_blocks. The newest update is always kept, so that a
    reader that keeps up always finds its next update.
    """

    def __init__(self, max_bytes: int = 256 << 20, max_blocks: int = 600) -> None:
        if max_bytes < 1 or max_blocks < 1:
            raise SpecError(
                f"a block log limited to {max_bytes} bytes and {max_blocks} blocks cannot hold "
                "anything; set both to at least 1"
            )
        self._max_bytes = max_bytes
        self._max_blocks = max_blocks
        self._changed = threading.Condition()
        self._blocks: deque[_Entry] = deque()
        # The approximate memory use of the model updates in the log, in bytes.
        self.size_bytes = 0
        self._closed = False

    def append(self, block: Block) -> None:
        """Append an incremental model update, and wake the waiting readers.

        An out-of-sequence update clears the log if it comes from a newer shard leader, and raises
        BlockGapError if from the same leader. An update from an older leader raises ForeignBlockError, and a
        full snapshot raises BlockError.
        """
        if block.base:
            raise BlockError(
                f"shard {block.shard}: model version {block.epoch} is a full snapshot (a base block), "
                "but the update log accepts only incremental blocks"
            )

        with self._changed:
            if self._blocks and not _continues(block, self._blocks[-1].block):
                self._blocks.clear()
                self.size_bytes = 0

            size = block_bytes(block)
            self._blocks.append(_Entry(block, size))
            self.size_bytes += size
            while len(self._blocks) > 1 and (
                self.size_bytes > self._max_bytes or len(self._blocks) > self._max_blocks
            ):
                self.size_bytes -= self._blocks.popleft().size_bytes
            self._changed.notify_all()

    def read(self, after: Cursor, limit: int = 64) -> list[Block]:
        """Return up to `limit` model updates that follow the version `after`, in order. There may be none.

        Raises BlockGapError if the next update was dropped, or ForeignBlockError if a new leader continued
        from another version. In both cases, the reader must reload a full snapshot.
        """
        with self._changed:
            if not self._has_newer_block(after):
                return []
            # Search from the newest block, because readers are seldom far behind.
            for first in range(len(self._blocks) - 1, -1, -1):
                if self._blocks[first].block.previous_cursor == after:
                    return [block for block, _ in islice(self._blocks, first, first + limit)]

            oldest = self._blocks[0].block
            newest = self._blocks[-1].block
            if after.generation != newest.generation:
                raise ForeignBlockError(
                    f"shard {newest.shard} has changed leader (now generation {newest.generation}) and "
                    f"has no updates for a reader at generation {after.generation}; reload from a base "
                    "snapshot"
                )
            raise BlockGapError(newest.shard, after.epoch + 1, oldest.epoch)

    def wait_for(
        self, after: Cursor, timeout_s: float, unless: Callable[[], bool] | None = None
    ) -> bool:
        """Wait until read() would return blocks or raise. Return False on timeout or close().

        unless: A condition that ends the wait early. It is checked after each wake().
        """

        def should_stop_waiting() -> bool:
            return self._closed or (unless is not None and unless())

        with self._changed:
            self._changed.wait_for(
                lambda: should_stop_waiting() or self._has_newer_block(after), timeout_s
            )
            return self._has_newer_block(after)

    def wake(self) -> None:
        """Make all waiting readers recheck their conditions."""
        with self._changed:
            self._changed.notify_all()

    def close(self) -> None:
        """Wake all waiting readers and end future waits. The blocks are kept."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def _has_newer_block(self, after: Cursor) -> bool:
        """Return whether a reader at `after` is behind, or follows another leader. The caller holds the lock."""
        if not self._blocks:
            return False
        newest = self._blocks[-1].block
        return after.generation != newest.generation or after.epoch < newest.epoch
