"""Write checkpoint files without some rows (docs/design/state.md#erasure).

`keys` are sorted, and apply to all tables. A rewritten file keeps its name and its header, so every manifest stays valid.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.block.codec import iter_encoded_chunks
from trilith.ps.store.changes.reset_filter import ResetFilter
from trilith.ps.store.formats.base_reader import BaseReader
from trilith.ps.store.formats.block_file import read_block, read_in_pieces
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.merging.compaction import single_source_header
from trilith.ps.store.merging.rebase import RebaseSource, write_merged_snapshot
from trilith.ps.store.names import block_name
from trilith.ps.store.reading.checkpoint_reader import ChainReader
from trilith.ps.store.reading.deleted_rows import without_keys
from trilith.ps.store.settings import CompactSection

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.base.arrays import U64
    from trilith.ps.block.block import Cursor, TableDelta
    from trilith.ps.store.location import Location


class RowFile(NamedTuple):
    """A base snapshot or a block of one shard. Methods raise the errors of BaseReader and read_block()."""

    shard: int
    at: Cursor
    is_base: bool

    def read(self, location: Location) -> Iterator[tuple[str, TableDelta]]:
        """Yield a table's name with each piece of its rows. A piece is valid until the next one is read."""
        if self.is_base:
            yield from BaseReader(location, self.shard, self.at).read_rows()
        else:
            _, pieces = read_in_pieces(location, self.shard, self.at, on_read=lambda _: None)
            yield from pieces

    def erase(self, location: Location, keys: U64, on_progress: Callable[[], None]) -> None:
        """Atomically replace the file with one that lacks these rows, if it has any of them."""
        if all(without_keys(rows, keys) is rows for _, rows in self.read(location)):
            return

        if self.is_base:
            chain = ShardChain(self.shard, base=self.at, blocks=())
            write_base_without(location, chain, location, keys, on_progress)
        else:
            block = read_block(location, self.shard, self.at)
            tables = {name: without_keys(rows, keys) for name, rows in block.tables.items()}
            chunks = iter_encoded_chunks(replace(block, tables=tables))
            location.write(block_name(self.shard, self.at), chunks)


def row_files(chains: Iterable[ShardChain]) -> set[RowFile]:
    """Return the files that these chains consist of."""
    files: set[RowFile] = set()
    for chain in chains:
        if chain.base is not None:
            files.add(RowFile(chain.shard, chain.base, is_base=True))
        files.update(RowFile(chain.shard, at, is_base=False) for at in chain.blocks)
    return files


def write_base_without(
    source: Location,
    chain: ShardChain,
    destination: Location,
    keys: U64,
    on_progress: Callable[[], None],
) -> int:
    """Merge a chain into a base snapshot of its last version that lacks these rows, and return the file's size."""
    return write_merged_snapshot(
        destination,
        [RebaseSource(ChainReader(source, chain))],
        chain.shard,
        chain.cursor,
        single_source_header,
        memory_bytes=CompactSection().memory_bytes,
        reset_filter=_KeyFilter(keys),
        on_section=lambda _: on_progress(),
    )


class _KeyFilter(ResetFilter):
    """A checkpoint filter that only drops the rows with some keys."""

    def __init__(self, keys: U64) -> None:
        super().__init__()
        self._keys = keys

    def convert(self, table: str, rows: TableDelta) -> TableDelta:
        del table
        return without_keys(rows, self._keys)
