"""The training loop of TorchRec and TFRA: read batches from Parquet, train on each, and report."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.parquet as pq

from benchmarks.peers import BATCH, COUNT_MEAN, COUNTS, IDS

if TYPE_CHECKING:
    from collections.abc import Callable


def distinct_ids(file: str) -> list[int]:
    """Return the number of distinct IDs in each column of a log."""
    sizes: list[int] = json.loads((pq.read_schema(file).metadata or {})[b"sizes"])
    return sizes


def train(file: str, step: Callable[[Any, Any, Any], float]) -> None:
    """Train on a log of whole batches, and print the result.

    step: Takes IDs int[26, BATCH], inputs float32[BATCH, 13] and labels float32[BATCH], and returns the summed log loss.
    """
    marks, examples, loss = [], 0, 0.0
    reader = pq.ParquetFile(file)
    for chunk in reader.iter_batches(
        16 * BATCH, columns=[*IDS, *COUNTS, "click"], use_threads=False
    ):
        ids = np.stack([chunk[name].to_numpy().reshape(-1, BATCH) for name in IDS], axis=1)
        counts = np.stack([chunk[name].to_numpy().reshape(-1, BATCH) for name in COUNTS], axis=2)
        inputs = np.log1p(counts, dtype=np.float32) - np.float32(COUNT_MEAN)
        labels = chunk["click"].to_numpy().astype(np.float32).reshape(-1, BATCH)
        for batch in zip(ids, inputs, labels, strict=True):
            loss += step(*batch)
            examples += BATCH
            marks.append((examples, time.process_time()))
    print(json.dumps({"log_loss": loss / examples, "marks": marks}))
