"""Merge a shard's incremental files into a new base snapshot, or into fewer files, during training.

A chain lists each block by its cursor. A merged block has the cursor of its last version with the generation negated,
which gives its file another name. block_end_version() undoes the negation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, SpecError
from trilith.ps.block.codec import iter_encoded_chunks
from trilith.ps.block.merge import merge_blocks
from trilith.ps.store.formats.block_file import read_block
from trilith.ps.store.merging.rebase import RebaseSource, write_merged_snapshot
from trilith.ps.store.names import block_end_version, block_name, merged_block_cursor
from trilith.ps.store.reading.checkpoint_reader import ChainReader

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import ShardChain


def compact(
    location: Location,
    chain: ShardChain,
    *,
    memory_bytes: int,
    on_progress: Callable[[int, int], None] | None = None,
) -> int:
    """Merge a shard's checkpoint files into a new base snapshot. Return its size, or 0 if none was needed.

    The file appears atomically, and nothing else is written or deleted. Raises the errors of ChainReader,
    ShapeError if a table changed shape, and SpecError if the shard has no files.

    memory_bytes: The memory budget for the changed rows (ps.store.merging.rebase).
    on_progress: Called with the bytes written so far and the estimated total.
    """
    if not chain.blocks:
        if chain.base is None:
            raise SpecError(
                f"shard {chain.shard} has no checkpoint files, so there is nothing to compact"
            )
        return 0
    source = ChainReader(location, chain)
    estimated_bytes = source.block_bytes() if source.base is None else source.base.size_bytes

    def on_section(written: int) -> None:
        if on_progress is not None:
            on_progress(written, max(written, estimated_bytes))

    return write_merged_snapshot(
        location,
        [RebaseSource(source)],
        chain.shard,
        chain.cursor,
        single_source_header,
        memory_bytes=memory_bytes,
        on_section=on_section,
    )


def group_blocks_to_merge(
    chain: ShardChain, sizes: Sequence[int], most_bytes: int
) -> list[list[Cursor]]:
    """Split a chain's blocks, of these sizes, into runs of one leader and at most `most_bytes`.

    The runs, and the blocks in each, are returned oldest first. Three more rules apply:

    - The chain's last block stays alone.
    - A merged block joins a run only if the run's newer blocks have at least half of its size. It then grows by half, so
      a byte is rewritten a logarithmic number of times.
    - A merged block is never the newest of several in a run, because the result would get that block's file name.
    """
    # The runs are built from the newest block backward, so both levels are newest first here.
    runs: list[list[Cursor]] = []
    run_bytes = 0

    def can_join_current_run(at: Cursor, size: int) -> bool:
        if len(runs) <= 1:  # runs[0] is reserved for the chain's last block
            return False
        version = block_end_version(at)
        newest_of_run = runs[-1][0]
        # This is also false if the newest is a merged block, because its generation is negative.
        has_same_leader = version.generation == newest_of_run.generation
        is_merged = at != version
        is_worth_rewriting = not is_merged or size <= 2 * run_bytes
        return has_same_leader and is_worth_rewriting and run_bytes + size <= most_bytes

    for at, size in zip(reversed(chain.blocks), reversed(sizes), strict=True):
        if not can_join_current_run(at, size):
            runs.append([])
            run_bytes = 0
        runs[-1].append(at)
        run_bytes += size
    return [run[::-1] for run in reversed(runs)]


def merge_runs(
    location: Location, shard: int, runs: Sequence[Sequence[Cursor]]
) -> tuple[Cursor, ...]:
    """Write each run of blocks as one file, and return the chain's new blocks. Raises as read_block() does."""
    blocks: list[Cursor] = []
    for run in runs:
        at = merged_block_cursor(run[-1])
        if len(run) > 1 and _write_merged_block(location, shard, run, at):
            blocks.append(at)
        else:
            blocks += run
    return tuple(blocks)


def _write_merged_block(location: Location, shard: int, run: Sequence[Cursor], at: Cursor) -> bool:
    """Merge a run into the block file `at`, unless that exists. Return whether the file now covers this run.

    An earlier writer may have used the name for a run that ends at the same version, but starts at another.
    """
    merged = merge_blocks([read_block(location, shard, cursor) for cursor in run])
    try:
        return read_block(location, shard, at).previous_cursor == merged.previous_cursor
    except FileMissingError:
        location.write(block_name(shard, at), iter_encoded_chunks(merged))
        return True


def single_source_header(sources: Sequence[RebaseSource]) -> Block:
    header = sources[0].header
    if header is None:  # compact() has ruled this out
        raise SpecError("the shard has no checkpoint files to compact")
    return header
