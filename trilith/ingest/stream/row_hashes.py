"""Hash rows by their values, whatever physical types a writer chose."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt
from xxhash import xxh3_64_intdigest

from trilith.ingest.stream.hashing import salted_hash

if TYPE_CHECKING:
    from trilith.base.arrays import U64


def row_hashes(rows: pa.RecordBatch) -> U64:
    """Hash each row, independently of the physical types that a writer chose. Null columns do not count."""
    return _hash_array(rows.to_struct_array())


def to_canonical_type(array: Any) -> Any:
    """Cast an array to the one type that stands for all types with the same values."""
    kind = array.type
    if isinstance(kind, pa.BaseExtensionType):
        return to_canonical_type(array.storage)
    if pt.is_dictionary(kind):
        return to_canonical_type(array.dictionary_decode())
    if pt.is_timestamp(kind):
        return array.cast(pa.timestamp("us", kind.tz), safe=False)
    if pt.is_integer(kind) or pt.is_boolean(kind):
        return array.cast(pa.int64(), safe=False)
    if pt.is_floating(kind):
        return array.cast(pa.float64())
    if pt.is_decimal(kind):
        return array.cast(pa.decimal256(76, kind.scale))
    if pt.is_string(kind) or pt.is_string_view(kind):
        return array.cast(pa.large_string())
    if pt.is_map(kind):
        entry = pa.struct([("key", kind.key_type), ("value", kind.item_type)])
        return pa.ListArray.from_arrays(array.offsets, array.values.view(entry))
    return array


def _hash_array(array: Any) -> U64:
    """Return a hash of each value, which is 0 for a null."""
    hashes = np.zeros(len(array), np.uint64)
    if array.null_count == len(array):
        return hashes

    valid = array.is_valid().to_numpy(zero_copy_only=False)
    array = to_canonical_type(array)
    kind = array.type
    if pt.is_struct(kind):
        # A sum does not depend on the order of the members, or on those that are null.
        for i, name in enumerate(kind.names):
            member_hashes = _hash_array(array.field(i))
            salt = xxh3_64_intdigest(name.encode()) >> 1
            hashes += salted_hash(member_hashes, salt) * (member_hashes != 0)
    elif pt.is_nested(kind):
        # A list's hash is the sum of its items' hashes, each salted with its position.
        lengths = pc.list_value_length(array).fill_null(0).to_numpy().astype(np.int64)
        ends = np.cumsum(lengths)
        positions = np.arange(ends[-1]) - np.repeat(ends - lengths, lengths)
        sums = np.cumsum(salted_hash(_hash_array(array.flatten()), positions.astype(np.uint64)))
        sums = np.concatenate([np.zeros(1, np.uint64), sums])
        hashes = sums[ends] - sums[ends - lengths]
    elif pt.is_floating(kind):
        hashes = array.fill_null(0).to_numpy().view(np.uint64)
    elif pt.is_integer(kind) or pt.is_temporal(kind):
        numbers = array.view(pa.int32() if kind.bit_width == 32 else pa.int64())
        hashes = numbers.fill_null(0).to_numpy().astype(np.uint64)
    else:
        if pt.is_decimal(kind):
            array = array.cast(pa.large_string())
        encoded = array.cast(pa.large_binary()).dictionary_encode()
        distinct = np.fromiter(map(xxh3_64_intdigest, encoded.dictionary.to_pylist()), np.uint64)
        hashes = distinct[encoded.indices.fill_null(0).to_numpy()]

    return np.where(valid, salted_hash(hashes, 0), np.uint64(0))
