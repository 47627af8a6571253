"""Negative downsampling, decided by a hash of each example's position in the stream.

A record that is read again therefore gets the same decision, whichever batch it is in.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.ingest.stream.hashing import hash_uniform, salted_hash

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.model.calibration import NegativeSampling
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch


def downsample(prepared: PreparedBatch, sampling: NegativeSampling) -> PreparedBatch:
    """Downsample negative examples and keep all positives. Dropped records still count as consumed."""
    labels = prepared.batch.labels
    if labels is None or not prepared.batch.size:
        return replace(prepared, batch=replace(prepared.batch, sampling=sampling))
    keys = row_position_hashes(prepared.records)
    rows = np.flatnonzero((labels > 0) | (hash_uniform(keys, 0) < sampling.rate))
    kept = prepared.select_examples(rows)
    weights = kept.batch.weights
    if sampling.correction == "weight":
        counts = sampling.sampling_weights(labels[rows])
        weights = counts if weights is None else weights * counts
    return replace(kept, batch=replace(kept.batch, weights=weights, sampling=sampling))


def row_position_hashes(records: MicroBatch) -> U64:
    """Return a hash of each row's partition, offset and index within its record, uint64[n]."""
    at = records.places - records.begin
    names = np.array([xxh3_64_intdigest(name.encode()) for name in records.partitions], np.uint64)
    salts, offsets = names[records.origins_at(at)], records.offsets_at(at)
    within = np.arange(len(at)) - np.searchsorted(at, at)
    return salted_hash(salted_hash(salts, offsets.view(np.uint64)), within.view(np.uint64))
