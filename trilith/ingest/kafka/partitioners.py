"""The hash functions by which Kafka producers map a message key to a partition."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import pyarrow as pa

from trilith.model.columns.arrow import dictionary_encode, empty_text_mask
from trilith.model.columns.values import as_strings

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, U32

Partitioner = Literal["murmur2", "crc32"]
# The values of librdkafka's setting `partitioner`.
LIBRDKAFKA_NAMES: dict[Partitioner, str] = {
    "murmur2": "murmur2_random",
    "crc32": "consistent_random",
}
NO_KEY = -1

# The constants of org.apache.kafka.common.utils.Utils.murmur2.
_SEED = 0x9747B28C
_FACTOR = np.uint32(0x5BD1E995)


def key_hashes(records: pa.RecordBatch, column: str, partitioner: Partitioner) -> I64:
    """Hash a column as UTF-8 message keys: int64[n], NO_KEY for a missing or empty value.

    A producer sends a message to the partition `hash % partitions`.
    """
    if column not in records.schema.names:
        return np.full(records.num_rows, NO_KEY, np.int64)

    values, _ = as_strings(records[column])
    distinct, numbers = dictionary_encode(values)
    keys: list[Any] = distinct.cast(pa.binary()).to_pylist()
    # Hash each distinct key once. A null value has the number -1, which selects the extra last element, NO_KEY.
    hashes = np.full(len(keys) + 1, NO_KEY, np.int64)
    if partitioner == "crc32":
        hashes[:-1] = [zlib.crc32(key) for key in keys]
    else:
        # Keys of one length are hashed together, as a matrix. The mask clears the sign bit, as Kafka does.
        by_length: dict[int, list[int]] = {}
        for number, key in enumerate(keys):
            by_length.setdefault(len(key), []).append(number)
        for same_length in by_length.values():
            hashes[same_length] = _murmur2([keys[number] for number in same_length]) & 0x7FFFFFFF
    return np.where(empty_text_mask(values), NO_KEY, hashes[numbers])


def _murmur2(keys: Sequence[bytes]) -> U32:
    """Compute Kafka's MurmurHash2 of keys that all have the same length."""
    length = len(keys[0])
    # Each row of `words` is one key as 32-bit words. Zeros fill up a partial last word, which is mixed in separately.
    padding = bytes(-length % 4)
    words = np.frombuffer(padding.join(keys) + padding, "<u4").reshape(len(keys), (length + 3) // 4)

    mixed: Any = words[:, : length // 4] * _FACTOR
    mixed = (mixed ^ (mixed >> 24)) * _FACTOR
    hashes: Any = np.full(len(keys), _SEED ^ length, np.uint32)
    for word in mixed.T:
        hashes = (hashes * _FACTOR) ^ word
    if padding:
        hashes = (hashes ^ words[:, -1]) * _FACTOR
    hashes = (hashes ^ (hashes >> 13)) * _FACTOR
    result: U32 = hashes ^ (hashes >> 15)
    return result
