"""Read one shard of a checkpoint as a single full snapshot, without building its hash tables."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.block.block import TableDelta
from trilith.ps.block.header import fold_onto_base
from trilith.ps.block.merge import ChangeSet
from trilith.ps.store.checkpoint_reader import ChainReader
from trilith.ps.store.rows import ALL_BUCKETS, BucketRange

if TYPE_CHECKING:
    from trilith.base.arrays import U64, Bool
    from trilith.ps.block.block import Block
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain


def read_whole_shard(
    location: Location,
    manifest: Manifest,
    chain: ShardChain,
    *,
    with_state: bool,
    buckets: BucketRange = ALL_BUCKETS,
) -> Block:
    """Merge a shard's checkpoint files into one full snapshot, limited to the given hash buckets.

    Peak memory is the returned rows, plus the rows changed since the base snapshot, plus two file sections.
    Raises CorruptFileError, FileMissingError, ForeignFileError or StoreUnavailableError.
    """
    reader = ChainReader(location, chain, {manifest.at.generation: manifest.model})
    head = None if reader.base is None else reader.base.header
    changes: dict[str, ChangeSet] = {}
    for block in reader.blocks():
        head = fold_onto_base(head, block)
        for name, change in block.tables.items():
            if name not in changes:
                widths = change.weights.shape[1], change.state.shape[1]
                changes[name] = ChangeSet(*widths, *buckets)
            changes[name].absorb(change)
    assert head is not None  # noqa: S101  # a chain that leads somewhere has a file
    tables = {
        name: _rows(reader, name, changes.pop(name, None), buckets, with_state=with_state)
        for name in sorted({*changes, *(() if reader.base is None else reader.base.tables)})
    }
    return replace(head, tables=tables)


def _rows(
    reader: ChainReader,
    table: str,
    changes: ChangeSet | None,
    buckets: BucketRange,
    *,
    with_state: bool,
) -> TableDelta:
    """Return a table's unchanged rows from the base snapshot, followed by its changed rows."""
    later = None if changes is None else changes.merged()
    base = None if reader.base is None else reader.base.tables.get(table)
    nothing = np.empty(0, dtype=np.uint64)
    if base is None or reader.base is None:
        assert later is not None  # noqa: S101  # it is in one of the two
        state = later.state if with_state else later.state[:, :0]
        return TableDelta(later.fids, later.last_seen_s, later.weights, state, nothing)
    n = 0 if later is None else later.fids.size
    for section in base.sections:
        if buckets.touches(BucketRange(section.first_bucket, section.end_bucket)):
            n += section.rows
    state_width = base.state_width if with_state else 0
    fids = np.empty(n, dtype=np.uint64)
    seen = np.empty(n, dtype=np.uint32)
    weights = np.empty((n, base.width), dtype=np.float32)
    state = np.empty((n, state_width), dtype=np.float32)
    changed = None if later is None else np.sort(np.concatenate([later.fids, later.removed]))
    at = 0

    def put(rows: TableDelta, kept: slice | Bool) -> None:
        nonlocal at
        taken = rows.fids[kept]
        here = slice(at, at + taken.size)
        fids[here] = taken
        seen[here] = rows.last_seen_s[kept]
        weights[here] = rows.weights[kept]
        if state_width:
            state[here] = rows.state[kept]
        at += taken.size

    for _, rows in reader.base.rows(*buckets, tables=[table]):
        put(rows, slice(None) if changed is None else ~_among(rows.fids, changed))
    if later is not None:
        put(later, slice(None))
    return TableDelta(fids[:at], seen[:at], weights[:at], state[:at], nothing)


def _among(fids: U64, ordered: U64) -> Bool:
    if not ordered.size:
        return np.zeros(fids.size, dtype=np.bool_)
    places = np.minimum(np.searchsorted(ordered, fids), ordered.size - 1)
    found: Bool = ordered[places] == fids
    return found
