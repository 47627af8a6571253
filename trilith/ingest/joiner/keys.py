"""The 128-bit keys that match actions to impressions.

Request IDs are hashed with XXH3, so the chance of any collision among 10^12 requests is below 10^-14. Items
are compared by feature ID, so a click on the string "12" matches an impression of the integer 12.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from xxhash import xxh3_128_digest

from trilith.ingest.joiner.spec import ITEM, REQUEST
from trilith.model.columns.arrow import dictionary_encode, empty_text_mask
from trilith.model.columns.values import as_strings, to_identifiers
from trilith.model.fids import column_fids

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64, Bool

# An odd multiplier keeps the keys of a request's items distinct.
_SPREAD = np.uint64(0x9E3779B97F4A7C15)


def compute_join_keys(records: pa.RecordBatch) -> tuple[U64, Bool]:
    """Return each record's join key (uint64[n, 2]) and a mask of the records that have a request ID.

    The key's first half depends on the request ID and the item, if any. The second depends only on the
    request ID.
    """
    keys, has_request = hash_column(records, REQUEST)
    if ITEM in records.schema.names and records.num_rows:
        items = column_fids(np.uint64(0), to_identifiers(records[ITEM])[0])
        keys[:, 0] += items * _SPREAD
    return keys, has_request


def time_offsets(times_us: I64) -> U64:
    """Return what to add to the first half of a key, so that it also depends on an event time. None is 0."""
    mixed = (2 * times_us + 1).view(np.uint64) * _SPREAD
    offsets: U64 = (mixed ^ (mixed >> np.uint64(32))) * _SPREAD
    return offsets


def request_keys(keys: U64) -> U64:
    """Return keys that stand for the whole requests of these keys. Their halves are equal."""
    return np.repeat(keys[:, 1:], 2, axis=1)


def request_key_mask(keys: U64) -> Bool:
    """Return a mask of the keys that request_keys() made. The halves of any other key are equal only by chance."""
    return np.equal(keys[:, 0], keys[:, 1])


def hash_column(records: pa.RecordBatch, column: str) -> tuple[U64, Bool]:
    """Hash a column's values as strings. Return uint64[n, 2], and bool[n], whether each record has a value."""
    n = records.num_rows
    if column not in records.schema.names or n == 0:
        return np.zeros((n, 2), np.uint64), np.zeros(n, np.bool_)

    values, _ = as_strings(records[column])
    distinct, codes = dictionary_encode(values)
    names: list[Any] = distinct.cast(pa.binary()).to_pylist()
    # A null has the code -1, which selects the extra digest of zeros.
    digests = b"".join([xxh3_128_digest(name) for name in names]) + bytes(16)
    hashes = np.frombuffer(digests, np.uint64).reshape(-1, 2).take(codes, axis=0)
    return hashes, (codes >= 0) & ~empty_text_mask(values)


def joiner_key_mask(keys: U64, part: int, parts: int) -> Bool:
    """Return a mask of the keys assigned to joiner `part` of `parts`. Keys are assigned by request ID."""
    is_assigned: Bool = keys[:, 1] % np.uint64(parts) == np.uint64(part)
    return is_assigned
