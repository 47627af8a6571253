"""Pack training batches into a few large arrays, which are cheaper to send to other processes.

A batch of 39 features has over a hundred arrays, most of them views. A packed batch has about ten.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array, serialize
from trilith.model.batch import FidColumn, Lookup

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import I64, U32, U64
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch


class PackedLookup(NamedTuple):
    """A packed model.batch.Lookup. `inverse` concatenates the inverse indexes of its features."""

    fids: U64
    counts: U32
    features: tuple[str, ...]
    inverse: I64


class PackedBatch(NamedTuple):
    """A prepared batch with its feature IDs, records and lookups packed separately.

    fids: The IDs of all features, concatenated. offsets: For the features that have offsets.
    features: The order of the features in `fids`. One without offsets has one ID for each example.
    records: An Arrow IPC stream of the columns that the metrics need, if any.
    """

    prepared: PreparedBatch
    fids: U64
    features: tuple[str, ...]
    offsets: Mapping[str, I64]
    records: bytes | None
    lookups: Mapping[str, PackedLookup] | None


_NO_RECORDS: pa.RecordBatch = pa.RecordBatch.from_pylist([], schema=pa.schema([]))


def pack_batch(
    prepared: PreparedBatch, columns: Sequence[str], optional: Sequence[str] = ()
) -> PackedBatch:
    """Pack a batch for pickling.

    Keeps the record `columns` (all columns if one is missing), and those of `optional` that exist.
    """
    records = prepared.records
    batch = prepared.batch
    lookups = prepared.lookups
    fids = [column.fids for column in batch.columns.values()]
    # Features with weights stay in the batch as they are.
    weighted = {name: c for name, c in batch.columns.items() if c.weights is not None}
    present_optional = [name for name in optional if name in records.columns.schema.names]

    return PackedBatch(
        prepared=replace(
            prepared,
            records=replace(records, columns=_NO_RECORDS),
            batch=replace(batch, columns=weighted),
            lookups=None,
            raw=None,
        ),
        fids=np.concatenate(fids) if fids else np.empty(0, np.uint64),
        features=(*batch.columns,),
        offsets={name: c.offsets for name, c in batch.columns.items() if c.offsets is not None},
        records=_pack_columns(records, [*columns, *present_optional]),
        lookups=None
        if lookups is None
        else {table: _pack_lookup(lookup) for table, lookup in lookups.items()},
    )


def _pack_lookup(lookup: Lookup) -> PackedLookup:
    features = list(lookup.inverse)
    return PackedLookup(lookup.fids, lookup.counts, tuple(features), lookup.inverse_index(features))


def unpack_batch(packed: PackedBatch) -> PreparedBatch:
    """Rebuild a training batch from its packed form, without copying the arrays.

    The batch's records have only the columns that pack_batch() kept, or their stream positions if it kept none.
    """
    prepared = packed.prepared
    batch = prepared.batch
    records = prepared.records
    lookups = packed.lookups

    columns: dict[str, FidColumn] = {}
    begin = 0
    for name in packed.features:
        offsets = packed.offsets.get(name)
        end = begin + (batch.size if offsets is None else int(offsets[-1]))
        # A feature with weights has stayed in the batch, although its IDs are in `fids` too.
        columns[name] = batch.columns.get(name) or FidColumn(packed.fids[begin:end], offsets)
        begin = end

    return replace(
        prepared,
        records=replace(records, columns=_unpack_records(packed.records, records)),
        batch=replace(batch, columns=columns),
        lookups=None
        if lookups is None
        else {table: _unpack_lookup(lookup, columns) for table, lookup in lookups.items()},
    )


def _unpack_lookup(packed: PackedLookup, columns: Mapping[str, FidColumn]) -> Lookup:
    inverse: dict[str, I64] = {}
    begin = 0
    for name in packed.features:
        end = begin + len(columns[name].fids)
        inverse[name] = packed.inverse[begin:end]
        begin = end
    return Lookup(packed.fids, packed.counts, inverse, packed.inverse)


def _pack_columns(records: MicroBatch, columns: Sequence[str]) -> bytes | None:
    if not columns:
        return None
    known = set(records.columns.schema.names)
    wanted = records.columns.select([*columns]) if known.issuperset(columns) else records.columns
    return serialize(wanted)


def _unpack_records(packed: bytes | None, records: MicroBatch) -> pa.RecordBatch:
    if packed is None:
        return pa.RecordBatch.from_arrays([arrow_array(records.places)], ["place"])
    with pa.ipc.open_stream(packed) as stream:
        return stream.read_next_batch()
