"""Track a shard's incremental model updates (blocks) that are not yet in a checkpoint.

A save calls take() to get the blocks, and drop_through() frees them once the checkpoint is committed. Each save starts
where a committed one ended, so merging must keep the boundaries at which recent saves ended (`_saves`). A *run* is a
series of blocks between two such boundaries.

Large dense variables (layers) are part of only some blocks. A block that `lacks_layers` has offsets that are ahead of
the layers before it, so a checkpoint cannot end there.

For example, if the versions 1 to 6 are merged while a save that ended at 2 is uncommitted, they become the blocks 1-2
and 3-6. The next save can then start either before 1 or after 2, depending on whether that commit succeeds.
"""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from trilith.base.errors import BlockGapError
from trilith.ps.block.header import block_header
from trilith.ps.block.log import block_bytes, table_bytes
from trilith.ps.block.merge import ChangeSet, changed_row_bytes, merge_blocks

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.block.block import Block, Cursor

# The newest blocks are never merged, because another process may have saved up to any of them.
_KEPT_APART = 8
# A commit can succeed although its response is lost. The store's cursor may therefore be the end of any of
# the last few saves.
_SAVES_REMEMBERED = 8


@dataclass(frozen=True, slots=True)
class SealedBlock:
    """An incremental model update, with each table's row count after the update is applied.

    merging: The changed rows by table, while later updates can still be merged into this one in place. `block` then has
        no rows, and finish() supplies them. It is empty for any other update.
    finished_bytes: The memory of the `merging` that finish() has turned into `block`, or None. It exceeds the block's
        size, because a removed ID keeps the space of a row.
    """

    block: Block
    rows: Mapping[str, int]
    merging: dict[str, ChangeSet] = field(default_factory=dict)
    finished_bytes: int | None = None

    def finish(self) -> SealedBlock:
        """Return the update with all rows in its block. They share their memory with `merging`."""
        if not self.merging:
            return self
        tables = {name: changes.to_delta() for name, changes in self.merging.items()}
        block = replace(self.block, tables=tables)
        return SealedBlock(block, self.rows, finished_bytes=self.rows_bytes)

    @property
    def rows_bytes(self) -> int:
        """The memory that the update's rows and removed IDs occupy."""
        if self.finished_bytes is not None:
            return self.finished_bytes
        return table_bytes(self.block) + sum(
            len(changes) * changed_row_bytes(changes.width, changes.state_width)
            for changes in self.merging.values()
        )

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
        self._lock = threading.Lock()  # held to change `_begin`, `_blocks` or `_saves`
        # Merging changes an update in place, so none may be taken or dropped meanwhile. Taken before _lock.
        self._merge_lock = threading.Lock()
        # `_begin` has only the metadata of the last saved version. Each of `_blocks` builds on the one before it.
        self._begin = SealedBlock(begin.head, begin.rows)
        self._blocks: list[SealedBlock] = []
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
        """Append an empty update that ends at model version `to`, unless the newest update already ends there."""
        with self._lock:
            newest = self._blocks[-1] if self._blocks else self._begin
            at = newest.block.cursor
            if to != at:
                head = replace(newest.head, epoch=to.epoch, generation=to.generation, after=at)
                self._blocks.append(SealedBlock(replace(head, has_new_examples=False), newest.rows))

    def drop_through(self, after: Cursor) -> bool:
        """Drop the updates up to model version `after`, now saved. Return False if none ends there."""
        with self._merge_lock, self._lock:
            self._split_at(after)
            saved_count = self._count_blocks_up_to(after)
            if saved_count is None:
                return False
            if saved_count > 0:
                last_saved = self._blocks[saved_count - 1]
                self._begin = SealedBlock(last_saved.head, last_saved.rows)
                del self._blocks[:saved_count]
            return True

    def take(
        self, after: Cursor, upto: int | None = None
    ) -> tuple[SealedBlock, Sequence[SealedBlock]]:
        """Return the metadata of model version `after` and the later updates, to be saved together.

        upto: The last version to include. If it is None or no update ends there, all updates are included.
            The updates after the last one with layers are always left out.
        Raises BlockGapError if the updates are no longer in memory.
        """
        with self._merge_lock:
            with self._lock:
                saved_count = self._count_blocks_up_to(after)
                if saved_count is None:
                    raise BlockGapError(
                        self._begin.block.shard, after.epoch + 1, self._begin.block.epoch + 1
                    )

                before = self._blocks[saved_count - 1] if saved_count else self._begin
                epochs = [entry.block.epoch for entry in self._blocks]
                requested_count = epochs.index(upto) + 1 if upto in epochs else len(epochs)
                resumable_count = _count_resumable(self._blocks[:requested_count])
                blocks = self._blocks[saved_count:resumable_count]
                if blocks:
                    self._saves.append(blocks[-1].block.cursor)

            # Finish the merged updates, so that their blocks hold the rows and no later merge changes them in place.
            taken = []
            for run in self._runs_between_saves(blocks):
                if any(entry.merging for entry in run):
                    taken.append(self._replace_run(run, self._merge_run(run).finish()))
                else:
                    taken += run
            return before, taken

    def rows_bytes(self) -> int:
        """Return the memory of the updates' rows. It includes those of a save that is in flight or has failed."""
        with self._lock:
            entries = self._blocks.copy()
        return sum(entry.rows_bytes for entry in entries)

    def needs_merge(self) -> bool:
        """Return whether the unmerged model updates are numerous or large enough to need merging."""
        with self._lock:
            size = sum(block_bytes(sealed.block) for sealed in self._blocks)
            count = len(self._blocks)
        are_too_many = count > max(self._max_blocks, 2 * _KEPT_APART)
        can_merge = count - _KEPT_APART >= 2  # a merge needs two blocks that are not kept apart
        return are_too_many or (size > self._max_bytes and can_merge)

    def merge(self) -> None:
        """Merge consecutive older model updates to save memory, but never across a checkpoint boundary."""
        if not self._merge_lock.acquire(blocking=False):
            return  # publishing must not wait for a save
        try:
            # These copies need no lock. Only add() and fill_gap() can change the list meanwhile, and they only append.
            older = self._blocks[:-_KEPT_APART]
            resumable_count = _count_resumable(self._blocks.copy())

            # The next save may have to end at the last update with layers, so no run may cross that either.
            runs = self._runs_between_saves(older[:resumable_count])
            runs += self._runs_between_saves(older[resumable_count:])
            for run in runs:
                if len(run) > 1:
                    self._replace_run(run, self._merge_run(run))
        finally:
            self._merge_lock.release()

    def _runs_between_saves(self, blocks: list[SealedBlock]) -> list[list[SealedBlock]]:
        """Split the blocks after each one at which a save ended, and where the leader changes. A run may be empty."""
        runs: list[list[SealedBlock]] = [[]]
        for sealed in blocks:
            # Any block of the previous leader may end a save, which _split_at() finds only within one generation.
            if sealed.block.generation != sealed.block.previous_cursor.generation:
                runs.append([])
            runs[-1].append(sealed)
            if sealed.block.cursor in self._saves:
                runs.append([])
        return runs

    def _merge_run(self, run: list[SealedBlock]) -> SealedBlock:
        """Merge updates into the first one, without copying the rows that it has already merged."""
        header = merge_blocks([block_header(entry.block) for entry in run])
        # The first entry's rows are either in `merging` already, or in its block. finish() puts those of each later
        # entry into its block.
        merging = dict(run[0].merging)
        for entry in (run[0], *map(SealedBlock.finish, run[1:])):
            for name, rows in entry.block.tables.items():
                if name not in merging:
                    width = rows.weights.shape[1]
                    state_width = rows.state.shape[1]
                    expected_rows = 2 * self._max_bytes // changed_row_bytes(width, state_width)
                    merging[name] = ChangeSet(width, state_width, expected=expected_rows)
                merging[name].merge_newer(rows)
        return SealedBlock(header, run[-1].rows, merging)

    def _replace_run(self, run: list[SealedBlock], merged: SealedBlock) -> SealedBlock:
        with self._lock:
            first = next(i for i, entry in enumerate(self._blocks) if entry is run[0])
            self._blocks[first : first + len(run)] = [merged]
        return merged

    def _split_at(self, saved: Cursor) -> None:
        """Split a merged update in two if the version `saved` lies within it.

        A standby needs this, because it may merge versions before it learns where the leader's save has ended. For
        example, with `saved` at 4, the update 3-6 becomes an empty update 3-4, and an update 5-6 with all the rows.
        That is correct, because an update holds full values, and so applies to any version that it covers.
        """
        for i, entry in enumerate(self._blocks):
            block = entry.block
            is_within = block.previous_cursor.epoch < saved.epoch < block.epoch
            if entry.merging and is_within and saved.generation == block.generation:
                # The offsets at that version are unknown. Empty ones look like a change, so no save is skipped.
                head = replace(entry.head, epoch=saved.epoch, positions={})
                rest = replace(entry, block=replace(block, after=saved))
                self._blocks[i : i + 1] = [SealedBlock(head, entry.rows), rest]
                # The update must stop growing, so that the next checkpoint can free it.
                self._saves.append(block.cursor)
                return

    def _count_blocks_up_to(self, after: Cursor) -> int | None:
        """Count the updates up to model version `after`, or return None if no update ends there."""
        if after == self.saved_cursor:
            return 0
        ends = (i for i, entry in enumerate(self._blocks, start=1) if entry.block.cursor == after)
        return next(ends, None)


def _count_resumable(blocks: Sequence[SealedBlock]) -> int:
    """Count the updates up to the last one that has its layers, from which training can resume."""
    return max((n for n, entry in enumerate(blocks, 1) if not entry.block.lacks_layers), default=0)
