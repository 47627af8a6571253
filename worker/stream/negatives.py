"""Negative downsampling, decided by a hash of each example's position in the stream.

A record that is read again therefore gets the same decision, whichever batch it is in.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.ingest.stream.hashing import hash_uniform, salted_hash

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64
    from trilith.worker.stream.micro_batch import MicroBatch


def sampled_rows(records: MicroBatch, labels: F32, rate: float) -> I64:
    """Return the rows of all positive examples, and of about the fraction `rate` of the negative ones."""
    return np.flatnonzero((labels > 0) | (hash_uniform(row_position_hashes(records), 0) < rate))


def row_position_hashes(records: MicroBatch) -> U64:
    """Return a hash of each row's partition, offset and index within its record, uint64[n]."""
    indices = records.places - records.begin
    names = np.array([xxh3_64_intdigest(name.encode()) for name in records.partitions], np.uint64)
    salts = names[records.origins_at(indices)]
    offsets = records.offsets_at(indices)
    within = np.arange(len(indices)) - np.searchsorted(indices, indices)
    return salted_hash(salted_hash(salts, offsets.view(np.uint64)), within.view(np.uint64))
