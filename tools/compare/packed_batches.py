"""Prepared batches as few plain arrays, to be sent to other processes: what a message costs goes by their number.

A batch of 39 features has more than a hundred arrays, most of them parts of one another. Packed it has about ten.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array, encoded
from trilith.model.batch import FidColumn, Lookup

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import I64, U32, U64
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import Prepared


class PackedLookup(NamedTuple):
    """See model.batch.Lookup. inverse: of its features, one after another."""

    fids: U64
    counts: U32
    features: tuple[str, ...]
    inverse: I64


class PackedBatch(NamedTuple):
    """prepared: without its ids, records and lookups. fids: of all features, one after another. offsets: of those that have any.

    records: an Arrow IPC stream of the columns that metrics are by; None: there are none.
    """

    prepared: Prepared
    fids: U64
    features: tuple[str, ...]
    offsets: Mapping[str, I64]
    records: bytes | None
    lookups: Mapping[str, PackedLookup] | None


_NO_RECORDS: pa.RecordBatch = pa.RecordBatch.from_pylist([], schema=pa.schema([]))


def pack(prepared: Prepared, columns: Sequence[str], optional: Sequence[str] = ()) -> PackedBatch:
    """A batch to be pickled. columns: of its records, that are wanted; all are kept where one of them is missing. optional:
    wanted where they are there.
    """
    records, batch, lookups = prepared.records, prepared.batch, prepared.lookups
    fids = [column.fids for column in batch.columns.values()]
    return PackedBatch(
        replace(
            prepared,
            records=replace(records, columns=_NO_RECORDS),
            batch=replace(batch, columns={}),
            lookups=None,
        ),
        np.concatenate(fids) if fids else np.empty(0, np.uint64),
        (*batch.columns,),
        {name: c.offsets for name, c in batch.columns.items() if c.offsets is not None},
        _wanted(records, [*columns, *(n for n in optional if n in records.columns.schema.names)]),
        None
        if lookups is None
        else {
            table: PackedLookup(one.fids, one.counts, (*one.inverse,), one.places([*one.inverse]))
            for table, one in lookups.items()
        },
    )


def unpack(packed: PackedBatch) -> Prepared:
    """The batch as it was, its arrays views of the packed ones.

    Of its records it has the columns that were wanted, or where they stand in the stream.
    """
    prepared = packed.prepared
    batch, records, lookups = prepared.batch, prepared.records, packed.lookups
    columns: dict[str, FidColumn] = {}
    begin = 0
    for name in packed.features:
        offsets = packed.offsets.get(name)
        end = begin + (batch.size if offsets is None else int(offsets[-1]))
        columns[name] = FidColumn(packed.fids[begin:end], offsets)
        begin = end
    return replace(
        prepared,
        records=replace(records, columns=_records(packed.records, records)),
        batch=replace(batch, columns=columns),
        lookups=None
        if lookups is None
        else {table: _lookup(one, columns) for table, one in lookups.items()},
    )


def _lookup(packed: PackedLookup, columns: Mapping[str, FidColumn]) -> Lookup:
    inverse: dict[str, I64] = {}
    begin = 0
    for name in packed.features:
        end = begin + len(columns[name].fids)
        inverse[name] = packed.inverse[begin:end]
        begin = end
    return Lookup(packed.fids, packed.counts, inverse, packed.inverse)


def _wanted(records: MicroBatch, columns: Sequence[str]) -> bytes | None:
    if not columns:
        return None
    known = set(records.columns.schema.names)
    wanted = records.columns.select([*columns]) if known.issuperset(columns) else records.columns
    return encoded(wanted)


def _records(packed: bytes | None, records: MicroBatch) -> pa.RecordBatch:
    if packed is None:
        return pa.RecordBatch.from_arrays([arrow_array(records.places)], ["place"])
    with pa.ipc.open_stream(packed) as stream:
        return stream.read_next_batch()
