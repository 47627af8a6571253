"""The block log: the latest blocks of a shard in memory, for readers with cursors.

The writer never waits for a reader. Size alone decides what is dropped; a reader that fell behind
gets an error and starts again from a base block.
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

# Memory of a block besides its arrays: objects, names, positions.
_BLOCK_OVERHEAD_BYTES = 4096


def block_bytes(block: Block) -> int:
    """Approximately how much memory the block occupies."""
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
    """The latest blocks of one shard, in order of epoch. Safe to use from many threads.

    max_bytes, max_blocks: beyond either the oldest blocks are dropped. The newest is kept even if it exceeds
    them, so that a reader that keeps up always finds its next block.
    """

    def __init__(self, max_bytes: int = 256 << 20, max_blocks: int = 600) -> None:
        if max_bytes < 1 or max_blocks < 1:
            raise SpecError(
                f"a block log of {max_bytes} bytes and {max_blocks} blocks is always empty; set "
                "both to 1 or more"
            )
        self._max_bytes = max_bytes
        self._max_blocks = max_blocks
        self._changed = threading.Condition()
        self._blocks: deque[tuple[Block, int]] = deque()  # each with its size
        self._bytes = 0
        self._closed = False

    @property
    def size_bytes(self) -> int:
        """Approximately how much memory the blocks occupy."""
        return self._bytes

    def append(self, block: Block) -> None:
        """Add a sealed epoch and wake the readers; never waits for one.

        A block of a later generation that does not follow the newest block replaces all before it.
        Raises BlockGapError if a block of the same generation does not follow, ForeignBlockError if
        the block is of an earlier generation, BlockError for a base block.
        """
        if block.base:
            raise BlockError(
                f"shard {block.shard}: the block of epoch {block.epoch} is a base; append sealed "
                "epochs"
            )
        with self._changed:
            if self._blocks:
                newest = self._blocks[-1][0]
                if block.generation < newest.generation:
                    raise ForeignBlockError(
                        f"shard {block.shard}: block of generation {block.generation} after "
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
        """Up to `limit` blocks that follow a cursor, in order; empty if none is new.

        Raises BlockGapError if the next block was dropped, ForeignBlockError if the shard continued from
        another cursor under another generation. After either, start again from a base.
        """
        with self._changed:
            if not self._has_news(after):
                return []
            # Backwards from the newest: readers are seldom far behind.
            for first in range(len(self._blocks) - 1, -1, -1):
                if self._blocks[first][0].follows == after:
                    return [block for block, _ in islice(self._blocks, first, first + limit)]
            oldest, newest = self._blocks[0][0], self._blocks[-1][0]
            if after.generation != newest.generation:
                raise ForeignBlockError(
                    f"shard {newest.shard} is at generation {newest.generation}, the cursor at "
                    f"{after.generation}; start again from a base block"
                )
            raise BlockGapError(newest.shard, after.epoch + 1, oldest.epoch)

    def wait_for(
        self, after: Cursor, timeout_s: float, unless: Callable[[], bool] | None = None
    ) -> bool:
        """Wait until read() with this cursor has blocks or an error; False on timeout or close().

        unless: why nobody waits any more; looked at on wake().
        """

        def is_over() -> bool:
            return self._closed or (unless is not None and unless())

        with self._changed:
            self._changed.wait_for(lambda: is_over() or self._has_news(after), timeout_s)
            return self._has_news(after)

    def wake(self) -> None:
        """Have everybody who waits look again."""
        with self._changed:
            self._changed.notify_all()

    def close(self) -> None:
        """Wake all waiting readers; nothing is dropped."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def _has_news(self, after: Cursor) -> bool:
        """Whether there is anything after the cursor, which may be ahead of the log if it is a base's."""
        if not self._blocks:
            return False
        newest = self._blocks[-1][0]
        return after.generation != newest.generation or after.epoch < newest.epoch
