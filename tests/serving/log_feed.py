"""A feed of shards in this process: their block logs, and bases of how they stand."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.block import Cursor
from trilith.ps.block.log import BlockLog

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.block.block import Block
    from trilith.ps.shard.shard import Shard


class LogFeed:
    """A BlockReceiver; whoever seals a shard appends its block."""

    def __init__(self, shards: Sequence[Shard], max_blocks: int = 600) -> None:
        self._shards = shards
        self._logs = [BlockLog(max_blocks=max_blocks) for _ in shards]

    def append(self, block: Block) -> None:
        self._logs[block.shard].append(block)

    def read(self, shard: int, after_epoch: int, *, generation: int) -> list[Block]:
        return self._logs[shard].read(Cursor(after_epoch, generation))

    def base(self, shard: int) -> list[Block]:
        return [self._shards[shard].export(sealed_us=0)]
