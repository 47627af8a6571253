"""Merge a shard's full snapshot and its later incremental files into a new snapshot during training."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.ps.store.checkpoint_reader import ChainReader
from trilith.ps.store.rebase import RebaseSource, rebase

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ps.block.block import Block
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

    memory_bytes: The memory budget for the changed rows (ps.store.rebase).
    on_progress: Called with the bytes written so far and the estimated total.
    """
    if not chain.blocks:
        if chain.base is None:
            raise SpecError(
                f"shard {chain.shard} has no checkpoint files, so there is nothing to compact"
            )
        return 0
    source = ChainReader(location, chain)
    about_bytes = source.block_bytes() if source.base is None else source.base.size_bytes

    def on_section(written: int) -> None:
        if on_progress is not None:
            on_progress(written, max(written, about_bytes))

    return rebase(
        location,
        [RebaseSource(source)],
        chain.shard,
        chain.cursor,
        _only_header,
        memory_bytes=memory_bytes,
        on_section=on_section,
    )


def _only_header(sources: Sequence[RebaseSource]) -> Block:
    header = sources[0].header
    if header is None:
        raise SpecError(
            "the shard has no checkpoint files to compact"
        )  # compact() has ruled this out
    return header
