"""Predict a few examples with a checkpoint, without holding its tables in memory."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import IDENTITY_BITS
from trilith.ps.deletions import is_among
from trilith.ps.dense.slices import join_deltas
from trilith.ps.dense.store import DenseStore
from trilith.ps.shard.weights import FrozenWeights, ShardWeights, create_empty_tables
from trilith.ps.store.formats.rows import merge_newest, select_rows
from trilith.ps.store.reading.whole_shard import read_shard_pieces

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32, U64
    from trilith.model.batch import Batch
    from trilith.model.features import FidField
    from trilith.model.pipeline import Pipeline
    from trilith.ps.block.block import Block, DenseDelta, TableDelta
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

# Examples are predicted in chunks of this size, which needs about as much memory as a large training batch.
_CHUNK_EXAMPLES = 1_024


def read_excerpt(
    location: Location, manifest: Manifest, fids: U64, on_progress: Callable[[int, int], None]
) -> Block:
    """Return one block with all dense variables of a checkpoint, and the rows of the sorted `fids`.

    on_progress: Called with the rows read so far and the total.
    Raises StoreError.
    """
    row_pieces: dict[str, list[TableDelta]] = defaultdict(list)
    dense_slices: dict[str, DenseDelta] = {}
    state_tables = manifest.description.state_tables
    rows_read = 0

    for chain in manifest.shards:
        for piece in read_shard_pieces(location, manifest, chain):
            dense_slices |= piece.dense
            for table, rows in piece.tables.items():
                if table not in state_tables and len(fids):
                    row_pieces[table].append(_select_ids(rows, fids))
                rows_read += len(rows.fids)
            on_progress(rows_read, sum(manifest.rows.values()))

    tables = {table: merge_newest(pieces) for table, pieces in row_pieces.items()}
    # The last piece supplies the remaining fields of the block.
    return replace(piece, tables=tables, dense=join_deltas(dense_slices))


def _select_ids(rows: TableDelta, fids: U64) -> TableDelta:
    return select_rows(rows, is_among(rows.fids, fids), is_among(rows.removed, fids))


def read_stored_ids(
    location: Location, manifest: Manifest, fields: Sequence[FidField], most: int
) -> dict[str, U64]:
    """Return at most `most` distinct IDs that each field has in a checkpoint's files, even if they have since expired.

    Raises StoreError.
    """
    stored_ids = {field.name: np.empty(0, np.uint64) for field in fields}
    for chain in manifest.shards:
        for piece in read_shard_pieces(location, manifest, chain):
            for field in fields:
                rows = piece.tables.get(field.table)
                if rows is None or len(stored_ids[field.name]) == most:
                    continue
                fids = rows.fids[rows.fids >> np.uint64(IDENTITY_BITS) == field.slot]
                stored_ids[field.name] = np.union1d(stored_ids[field.name], fids)[:most]
    return stored_ids


def excerpt_weights(excerpt: Block, shards: Sequence[ShardSpec]) -> FrozenWeights:
    """Return a model's weights. Rows and variables that the excerpt lacks have their initial values."""
    first = shards[0]
    empty_tables = create_empty_tables(first)
    tables: dict[str, tuple[U64, F32]] = {}
    for name, table in empty_tables.items():
        if (rows := excerpt.tables.get(name)) is not None:
            tables[name] = rows.fids, rows.weights
        else:
            no_fids = np.empty(0, np.uint64)
            tables[name] = no_fids, table.pull(no_fids)

    variables = {variable.name: variable for shard in shards for variable in shard.dense}
    missing = [replace(variables[name], held=None) for name in variables.keys() - excerpt.dense]
    values = {**DenseStore(missing, first.seed).export(), **excerpt.dense}
    # A block's arrays are read-only, and would make numba compile each kernel a second time.
    dense = {name: np.require(value.weights, requirements="W") for name, value in values.items()}

    return FrozenWeights([ShardWeights(first, tables, dense)], empty_tables)


def predict_logits(model: Pipeline, weights: FrozenWeights, batch: Batch) -> F32:
    """Return the logits of a batch, float32[size, labels]."""
    builder = LookupBuilder(model.spec.layout.tables)
    logits = []
    for begin in range(0, batch.size, _CHUNK_EXAMPLES):
        chunk = batch.slice(slice(begin, min(begin + _CHUNK_EXAMPLES, batch.size)), ())
        lookups = builder.build(chunk)
        pulled = weights.pull({table: lookup.fids for table, lookup in lookups.items()})

        # The model may reuse the memory of its result.
        result = model.forward(Inputs(chunk, lookups, pulled.rows, pulled.dense))
        logits.append(result.reshape(chunk.size, -1).copy())
    return np.concatenate(logits)
