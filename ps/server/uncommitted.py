"""Track a shard's incremental model updates (blocks) that are not yet in a checkpoint."""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import BlockGapError
from trilith.ps.block.log import block_bytes
from trilith.ps.block.merge import merge_blocks

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.block.block import Block, Cursor

# The newest blocks are never merged, because another process may have saved up to any of them.
_KEPT_APART = 8
# A commit can succeed without its writer hearing so. The store's cursor may therefore be the end of any of
# the last few saves.
_SAVES_REMEMBERED = 8


@dataclass(frozen=True, slots=True)
class SealedBlock:
    """An incremental model update, with each table's row count after the update is applied."""

    block: Block
    rows: Mapping[str, int]

    @property
    def head(self) -> Block:
        """This model update's metadata, without its embeddings, dense variables and admission filters."""
        return replace(self.block, tables={}, dense={}, filters={})


class UncommittedBlocks:
    """A thread-safe, ordered list of a shard's incremental model updates that are not yet in a checkpoint.

    `begin` is the last saved update. Once the list exceeds max_bytes or max_blocks, call merge() to shrink
    it.
    """

    def __init__(
        self, begin: SealedBlock, max_bytes: int = 256 << 20, max_blocks: int = 64
    ) -> None:
        self._max_bytes = max_bytes
        self._max_blocks = max_blocks
        self._lock = threading.Lock()
        self._merge_lock = threading.Lock()
        self._begin = SealedBlock(begin.head, begin.rows)
        self._blocks: list[SealedBlock] = []
        self._merged_bytes = 0
        self._saves: deque[Cursor] = deque(maxlen=_SAVES_REMEMBERED)

    @property
    def saved_cursor(self) -> Cursor:
        """The newest model version that is known to be in a checkpoint."""
        return self._begin.block.cursor

    @property
    def newest_cursor(self) -> Cursor:
        """The model version of the newest update, or of the last checkpoint if all updates are saved."""
        with self._lock:
            return (self._blocks[-1] if self._blocks else self._begin).block.cursor

    def __len__(self) -> int:
        return len(self._blocks)

    def add(self, block: Block, rows: Mapping[str, int]) -> None:
        """Append a model update. Raises BlockGapError if it does not directly follow the newest one."""
        with self._lock:
            newest = self._blocks[-1] if self._blocks else self._begin
            if block.previous_cursor != newest.block.cursor:
                raise BlockGapError(block.shard, newest.block.epoch + 1, block.epoch)
            self._blocks.append(SealedBlock(block, rows))

    def fill_gap(self, to: Cursor) -> None:
        """Append an empty update that ends at model version `to`, so that the versions have no gap."""
        with self._lock:
            newest = self._blocks[-1] if self._blocks else self._begin
            at = newest.block.cursor
            if to != at:
                head = replace(newest.head, epoch=to.epoch, generation=to.generation, after=at)
                self._blocks.append(SealedBlock(replace(head, ingest_us=None), newest.rows))

    def drop_through(self, after: Cursor) -> bool:
        """Drop the updates up to model version `after`, now saved. Return False if none ends there."""
        with self._lock:
            number = self._count_blocks_up_to(after)
            if number:
                self._begin = SealedBlock(
                    self._blocks[number - 1].head, self._blocks[number - 1].rows
                )
                del self._blocks[:number]
            return number is not None

    def take(
        self, after: Cursor, upto: int | None = None
    ) -> tuple[SealedBlock, Sequence[SealedBlock]]:
        """Return the metadata of model version `after` and the later updates, to be saved together.

        upto: The last version to include. If it is None or no update ends there, all updates are included.
        Raises BlockGapError if the updates are no longer in memory.
        """
        with self._lock:
            number = self._count_blocks_up_to(after)
            if number is None:
                raise BlockGapError(
                    self._begin.block.shard, after.epoch + 1, self._begin.block.epoch + 1
                )
            ends = [entry.block.epoch for entry in self._blocks]
            last = ends.index(upto) + 1 if upto in ends else None
            blocks = self._blocks[number:last]
            if blocks:
                self._saves.append(blocks[-1].block.cursor)
            return (self._blocks[number - 1] if number else self._begin), blocks

    def needs_merge(self) -> bool:
        """Return whether the unsaved model updates are numerous or large enough to need merging."""
        with self._lock:
            size = sum(block_bytes(sealed.block) for sealed in self._blocks)
            # Merge only if it can help: the size has doubled since the last merge, or there are too many.
            limit = max(self._max_bytes, 2 * self._merged_bytes)
            return len(self._blocks) > max(self._max_blocks, 2 * _KEPT_APART) or (
                size > limit and len(self._blocks) > _KEPT_APART + 1
            )

    def merge(self) -> None:
        """Merge consecutive older model updates to save memory, but never across a checkpoint boundary."""
        with self._merge_lock:
            with self._lock:
                runs = self._mergeable_runs()
            for run in runs:
                merged = SealedBlock(merge_blocks([entry.block for entry in run]), run[-1].rows)
                with self._lock:
                    self._replace_run(run, merged)

    def _mergeable_runs(self) -> list[list[SealedBlock]]:
        runs: list[list[SealedBlock]] = [[]]
        for sealed in self._blocks[:-_KEPT_APART]:
            runs[-1].append(sealed)
            if sealed.block.cursor in self._saves:
                runs.append([])
        return [run for run in runs if len(run) > 1]

    def _replace_run(self, run: list[SealedBlock], merged: SealedBlock) -> None:
        first = next((i for i, entry in enumerate(self._blocks) if entry is run[0]), None)
        if first is None or any(entry.block.cursor in self._saves for entry in run[:-1]):
            return  # the store's cursor has moved into this run, or is about to
        self._blocks[first : first + len(run)] = [merged]
        self._merged_bytes = block_bytes(merged.block)

    def _count_blocks_up_to(self, after: Cursor) -> int | None:
        """Count the updates up to model version `after`, or return None if no update ends there."""
        if after == self.saved_cursor:
            return 0
        ends = (i for i, entry in enumerate(self._blocks, start=1) if entry.block.cursor == after)
        return next(ends, None)
