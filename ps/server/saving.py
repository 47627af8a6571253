"""Save a shard's recent changes to the checkpoint store as a single block file."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.ps.block.merge import merge_blocks
from trilith.ps.server.port import SavedBlock
from trilith.ps.server.uncommitted import SealedBlock
from trilith.ps.store.formats.block_file import write_block

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.server.uncommitted import UncommittedBlocks
    from trilith.ps.store.location import Location


def save_blocks(
    location: Location,
    uncommitted: UncommittedBlocks,
    after: Cursor,
    upto: int | None,
    on_progress: Callable[[], None],
) -> SavedBlock:
    """Save a shard's changes between the last checkpoint (`after`) and model version `upto` as one file.

    1. Drop the in-memory updates that the store already has.
    2. Select the later updates, and remember the last one's version, which may become the next `after`.
    3. Merge them.
    4. Write the file, unless only the version numbers have changed.

    Updates stay in memory until a later save_blocks() shows that a checkpoint includes them. Every step is
    idempotent. A crash after step 4 leaves an unreferenced file. Raises StoreError, or BlockGapError for a
    missing update.
    """
    crash_point("save.drop_committed")
    uncommitted.drop_through(after)

    crash_point("save.take")
    before, blocks = uncommitted.take(after, upto)
    if not blocks:
        return SavedBlock(replace(before.head, after=after), 0, before.rows, quiet=True)

    crash_point("save.merge")
    merged = SealedBlock(merge_blocks([entry.block for entry in blocks]), blocks[-1].rows)
    if has_no_data_changes(before.block, [entry.block for entry in blocks]):
        return SavedBlock(merged.head, 0, merged.rows, quiet=True)

    crash_point("save.write")
    n_bytes = write_block(location, merged.block, on_progress)
    return SavedBlock(merged.head, n_bytes, merged.rows)


def has_no_data_changes(before: Block, blocks: Sequence[Block]) -> bool:
    """Return whether the updates in `blocks` change no parameters, offsets, owners or event time since `before`."""
    last = blocks[-1]
    return (
        dict(last.positions) == dict(before.positions)
        and dict(last.owners) == dict(before.owners)
        and last.event_ts_us == before.event_ts_us
        and all(_is_empty(block) for block in blocks)
    )


def _is_empty(block: Block) -> bool:
    return (
        not block.dense
        and all(change.lines.size == 0 for change in block.filters.values())
        and all(change.fids.size == change.removed.size == 0 for change in block.tables.values())
    )
