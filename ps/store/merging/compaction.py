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
        _single_source_header,
        memory_bytes=memory_bytes,
        on_section=on_section,
    )


def group_blocks_to_merge(
    chain: ShardChain, sizes: Sequence[int], most_bytes: int
) -> list[list[Cursor]]:
    """Split a chain's blocks, of these sizes, into runs of one leader and at most `most_bytes`.

    A merged block joins a run only if it grows by half, so a byte is rewritten a logarithmic number of
    times. The last block stays alone, and a merged block ends no run, because its name is taken.
    """
    # The runs are built from the newest block backward.
    runs: list[list[Cursor]] = []
    run_bytes = 0
    for at, size in zip(reversed(chain.blocks), reversed(sizes), strict=True):
        version = block_end_version(at)
        is_merged = at != version
        is_worth_rewriting = not is_merged or size <= 2 * run_bytes
        fits = run_bytes + size <= most_bytes
        # A merged block's cursor equals no leader's generation, so no block joins a run that it would end.
        # runs[0] holds only the last block, and runs[-1][0] is the newest block of the run that is being built.
        is_run_open = len(runs) > 1 and version.generation == runs[-1][0].generation

        if not (is_run_open and fits and is_worth_rewriting):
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
        is_merged = len(run) > 1
        if is_merged:
            block = merge_blocks([read_block(location, shard, cursor) for cursor in run])
            try:  # an earlier writer may have used the name, possibly for another run
                is_merged = read_block(location, shard, at).previous_cursor == block.previous_cursor
            except FileMissingError:
                location.write(block_name(shard, at), iter_encoded_chunks(block))
        # If the existing file covers another run, the chain keeps the unmerged blocks.
        blocks += [at] if is_merged else run
    return tuple(blocks)


def _single_source_header(sources: Sequence[RebaseSource]) -> Block:
    header = sources[0].header
    if header is None:  # compact() has ruled this out
        raise SpecError("the shard has no checkpoint files to compact")
    return header
