"""Read one shard of a checkpoint as a base snapshot in pieces, without building its hash tables."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.header import merge_into_base_header
from trilith.ps.block.pieces import make_closing_block, make_opening_block, make_rows_block
from trilith.ps.store.formats.rows import ALL_BUCKETS, BucketRange
from trilith.ps.store.reading.checkpoint_reader import ChainReader

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.block.block import Block
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain


def read_shard_pieces(
    location: Location, manifest: Manifest, chain: ShardChain, buckets: BucketRange = ALL_BUCKETS
) -> Iterator[Block]:
    """Yield a shard's checkpoint files in pieces (ps.block.pieces). Rows outside `buckets` may be omitted.

    Raises CorruptFileError, FileMissingError, ForeignFileError or StoreUnavailableError.
    """
    reader = ChainReader(location, chain, {manifest.at.generation: manifest.model})
    expected_rows = {name: rows // len(manifest.shards) for name, rows in manifest.rows.items()}
    opening = make_opening_block(manifest.model, chain.shard, expected_rows)
    yield opening

    head = None
    if reader.base is not None:
        head = reader.base.header
        yield from (
            make_rows_block(opening, {name: rows}) for name, rows in reader.base.read_rows(*buckets)
        )
    for block, pieces in reader.iter_pieces():
        head = merge_into_base_header(head, block)
        yield from (make_rows_block(opening, {name: rows}) for name, rows in pieces)

    assert head is not None  # noqa: S101  # callers pass only chains with at least one file
    yield make_closing_block(head)
