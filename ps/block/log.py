"""An in-memory log of a shard's latest blocks, which readers follow with cursors.

The writer never waits for readers, and old blocks are dropped by size alone. A reader that falls too far
behind gets an error and must reload a base snapshot.
"""

from __future__ import annotations

import threading
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING

from trilith.base.errors import BlockError, BlockGapError, ForeignBlockError, SpecError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Block, Cursor

# A block's memory apart from its arrays: objects, names and positions.
_BLOCK_OVERHEAD_BYTES = 4096


def block_bytes(block: Block) -> int:
    """Estimate a block's memory use in bytes."""
    total = _BLOCK_OVERHEAD_BYTES
    for table in block.tables.values():
        for array in (table.fids, table.last_seen_s, table.weights, table.state, table.removed):
            total += array.nbytes
    for variable in block.dense.values():
        total += variable.weights.nbytes + variable.state.nbytes
    for change in block.filters.values():
        total += change.lines.nbytes + change.cells.nbytes
    return total


class BlockLog:
    """A thread-safe log of one shard's latest blocks, in epoch order.

    The oldest blocks are dropped beyond max_bytes or max_blocks. The newest block is always kept, so that a
    reader that keeps up always finds its next block.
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
        self._blocks: deque[tuple[Block, int]] = deque()  # each with its size
        self._bytes = 0
        self._closed = False

    @property
    def size_bytes(self) -> int:
        """The approximate memory use of the blocks in the log."""
        return self._bytes

    def append(self, block: Block) -> None:
        """Append a finished block of changes, and wake the waiting readers.

        A block of a later generation that does not follow the newest block clears the log. Raises
        BlockGapError for a gap within a generation, ForeignBlockError for an older generation, and BlockError
        for a full snapshot.
        """
        if block.base:
            raise BlockError(
                f"shard {block.shard}: the block of epoch {block.epoch} is a base block; the log "
                "accepts only incremental blocks"
            )
        with self._changed:
            if self._blocks:
                newest = self._blocks[-1][0]
                if block.generation < newest.generation:
                    raise ForeignBlockError(
                        f"shard {block.shard}: a block of generation {block.generation} arrived after "
                        f"generation {newest.generation}; its writer has been replaced"
                    )
                if block.follows != newest.cursor:
                    if block.generation == newest.generation:
                        raise BlockGapError(block.shard, newest.epoch + 1, block.follows.epoch + 1)
                    self._blocks.clear()
                    self._bytes = 0
            size = block_bytes(block)
            self._blocks.append((block, size))
            self._bytes += size
            while len(self._blocks) > 1 and (
                self._bytes > self._max_bytes or len(self._blocks) > self._max_blocks
            ):
                self._bytes -= self._blocks.popleft()[1]
            self._changed.notify_all()

    def read(self, after: Cursor, limit: int = 64) -> list[Block]:
        """Return up to `limit` blocks of changes after a cursor, in order. The list may be empty.

        Raises BlockGapError if the next block was dropped, or ForeignBlockError if a new leader continued
        from another cursor. In both cases, the reader must reload a base snapshot.
        """
        with self._changed:
            if not self._has_news(after):
                return []
            # Search from the newest block, because readers are seldom far behind.
            for first in range(len(self._blocks) - 1, -1, -1):
                if self._blocks[first][0].follows == after:
                    return [block for block, _ in islice(self._blocks, first, first + limit)]
            oldest, newest = self._blocks[0][0], self._blocks[-1][0]
            if after.generation != newest.generation:
                raise ForeignBlockError(
                    f"shard {newest.shard} is at generation {newest.generation}, but the reader is at "
                    f"generation {after.generation}; reload from a base snapshot"
                )
            raise BlockGapError(newest.shard, after.epoch + 1, oldest.epoch)

    def wait_for(
        self, after: Cursor, timeout_s: float, unless: Callable[[], bool] | None = None
    ) -> bool:
        """Wait until read() would return blocks or raise. Return False on timeout or close().

        unless: A condition that ends the wait early. It is checked after each wake().
        """

        def is_over() -> bool:
            return self._closed or (unless is not None and unless())

        with self._changed:
            self._changed.wait_for(lambda: is_over() or self._has_news(after), timeout_s)
            return self._has_news(after)

    def wake(self) -> None:
        """Make all waiting readers recheck their conditions."""
        with self._changed:
            self._changed.notify_all()

    def close(self) -> None:
        """Wake all waiting readers and end future waits. The blocks are kept."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def _has_news(self, after: Cursor) -> bool:
        """Return whether the log has blocks that a reader at this cursor has not seen."""
        if not self._blocks:
            return False
        newest = self._blocks[-1][0]
        return after.generation != newest.generation or after.epoch < newest.epoch
