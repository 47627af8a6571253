"""Compare rows of a table across files: by hashes of their values, or with column statistics."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt
from xxhash import xxh3_64_intdigest

from trilith.ingest.stream.hashing import salted_hash

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import U64, Bool
    from trilith.ingest.sources.tables.lake_table import Bounds, TableFile

# Writers truncate string statistics. A prefix followed by this character is an upper bound again.
_LAST_CHARACTER = "\U0010ffff"


def row_hashes(rows: pa.RecordBatch) -> U64:
    """Hash each row, independently of the physical types that a writer chose. Null columns do not count."""
    return _hash_array(rows.to_struct_array())


def multiset_match_mask(hashes: U64, pool: U64) -> Bool:
    """Return a mask of the hashes found in `pool`. A value that is in `pool` n times matches at most n times."""
    order = np.argsort(hashes, kind="stable")
    ordered = hashes[order]
    pool = np.sort(pool)

    earlier_copies = np.arange(len(ordered)) - np.searchsorted(ordered, ordered)
    copies_in_pool = np.searchsorted(pool, ordered, "right") - np.searchsorted(pool, ordered)
    is_matched = np.empty(len(hashes), np.bool_)
    is_matched[order] = earlier_copies < copies_in_pool
    return is_matched


def has_bounds(kind: pa.DataType) -> bool:
    """Return whether min/max statistics are reliable for a type. Float statistics are not, as they omit NaN."""
    checks = (pt.is_integer, pt.is_date, pt.is_timestamp, pt.is_string, pt.is_large_string)
    return any(check(kind) for check in checks)


def combined_bounds(files: Sequence[TableFile]) -> Bounds:
    """Return each column's minimum and maximum over all files, if every file has statistics for the column."""
    per_file = [file.bounds() for file in files]
    if not per_file:
        return {}

    combined = {}
    for name in per_file[0]:
        if all(name in bounds for bounds in per_file):
            lows, highs = zip(*(bounds[name] for bounds in per_file), strict=True)
            combined[name] = min(lows), max(highs)
    return combined


def in_bounds(rows: pa.RecordBatch, bounds: Bounds) -> Bool:
    """Return a mask of the rows whose values lie within the given minimum and maximum of each column."""
    inside = np.ones(rows.num_rows, np.bool_)
    for name, (low, high) in bounds.items():
        values = _to_canonical_type(rows[name])
        limits = (low, high + _LAST_CHARACTER if isinstance(high, str) else high)
        with suppress(pa.ArrowException, OverflowError, TypeError):  # the file has another type
            lowest, highest = (pa.scalar(limit, values.type) for limit in limits)
            fits: Any = pc.and_(pc.greater_equal(values, lowest), pc.less_equal(values, highest))
            inside &= fits.fill_null(True).to_numpy(zero_copy_only=False)
    return inside


def _to_canonical_type(array: Any) -> Any:
    kind = array.type
    if isinstance(kind, pa.BaseExtensionType):
        return _to_canonical_type(array.storage)
    if pt.is_dictionary(kind):
        return _to_canonical_type(array.dictionary_decode())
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
    array = _to_canonical_type(array)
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
