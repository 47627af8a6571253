"""Negative downsampling, decided by a hash of each example's position in the stream.

A record that is read again therefore gets the same decision, whichever batch it is in.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.ingest.stream.hashing import hash_uniform, salted_hash
from trilith.model.assembly.assemble import select_rows_with_names

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64
    from trilith.model.batch import Batch
    from trilith.model.calibration import NegativeSampling
    from trilith.worker.stream.micro_batch import MicroBatch


def downsample(
    records: MicroBatch, batch: Batch, sampling: NegativeSampling
) -> tuple[MicroBatch, Batch, I64 | None]:
    """Downsample negative examples and keep all positives. Dropped records still count as consumed.

    Returns the kept records, the matching batch, and the kept row indices, or None if all were kept.
    """
    labels = batch.labels
    if labels is None or not batch.size:
        return records, replace(batch, sampling=sampling), None
    keys = row_position_hashes(records)
    rows = np.flatnonzero((labels > 0) | (hash_uniform(keys, 0) < sampling.rate))
    kept = select_rows_with_names(batch, rows)
    if sampling.correction == "weight":
        counts = sampling.sampling_weights(labels[rows])
        kept = replace(kept, weights=counts if kept.weights is None else kept.weights * counts)
    return records.select_rows(rows), replace(kept, sampling=sampling), rows


def row_position_hashes(records: MicroBatch) -> U64:
    """Return a hash of each row's partition, offset and index within its record, uint64[n]."""
    at = records.places - records.begin
    names = np.array([xxh3_64_intdigest(name.encode()) for name in records.partitions], np.uint64)
    salts, offsets = names[records.origins_at(at)], records.offsets_at(at)
    within = np.arange(len(at)) - np.searchsorted(at, at)
    return salted_hash(salted_hash(salts, offsets.view(np.uint64)), within.view(np.uint64))
