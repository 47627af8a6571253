"""Represent a base snapshot as a stream of small blocks, so that no process holds a copy of it (docs/design/checkpoints.md#snapshots).

A reader starts with empty tables at every piece that has `base` set, and writes the rows of all pieces in order.
It takes everything else from the last piece. A piece's arrays are valid only until the next piece is requested.
A whole base snapshot is a stream of one piece.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.ps.block.block import Block
from trilith.ps.status import TableCounter

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.block.block import TableDelta


def make_opening_block(model: str, shard: int, rows: Mapping[str, int]) -> Block:
    """Return the piece that starts a stream, and announces about how many rows each table will have."""
    # A block has no field for the announcement, so it travels in the counters. The last piece has the real ones.
    counters = {name: TableCounter(rows_admitted=count) for name, count in rows.items()}
    return Block(
        model,
        shard,
        generation=0,
        epoch=0,
        base=True,
        event_ts_us=0,
        sealed_us=0,
        has_new_examples=False,
        positions={},
        tables={},
        dense={},
        filters={},
        counters=counters,
    )


def expected_row_counts(first: Block) -> dict[str, int]:
    """Return the row counts that a first piece announces, for which a reader can size its indexes."""
    if first.tables:  # a whole snapshot has real counters, and announces nothing
        return {}
    return {name: counters.rows_admitted for name, counters in first.counters.items()}


def make_rows_block(first: Block, tables: Mapping[str, TableDelta]) -> Block:
    """Return a piece with rows and removals for the stream that starts with `first`."""
    return replace(first, base=False, tables=tables, counters={})


def make_closing_block(header: Block) -> Block:
    """Return the piece that ends a stream, given the header of the base snapshot."""
    return replace(header, base=False)
