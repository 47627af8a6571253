"""Compare a closed loop's impressions with the inputs that training extracts from its examples."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.arrow import filter_rows
from trilith.ingest.joiner.keys import compute_join_keys
from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.stream.joiner_marks import tally_kinds
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.columns.packed import unpack_column
from trilith.model.record_kinds import Effect, has_effect

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.arrays import F32


class Checksum(NamedTuple):
    """A stream's number of records, and a hash of their keys and statistics that ignores their order."""

    records: int
    value: int


def audit(job: Path) -> tuple[Checksum, Checksum]:
    """Return the checksums of the impressions and of the examples of a job that has stopped."""
    # Resolve the job beside an empty stream, as it began, because `statistics: auto` depends on the records.
    began = job.parent / "began" / job.name
    began.parent.mkdir()
    began.write_bytes(job.read_bytes())
    spec = resolve_plan(load_job(began), follow=True).examples.features
    statistics = spec.statistics
    if statistics is None:
        raise ValueError("the job has no statistics")

    def served(records: pa.RecordBatch) -> F32:
        return unpack_column(records.column(statistics.column), len(statistics.inputs))[0]

    def trained(records: pa.RecordBatch) -> F32:
        return statistics.dense_input_slice(
            spec.extract(records, np.zeros(len(records), np.int64)).dense
        )

    streams = job.parent / "events"
    return _checksum(streams / "impressions", served), _checksum(streams / "examples", trained)


def _checksum(stream: Path, inputs_of: Callable[[pa.RecordBatch], F32]) -> Checksum:
    source, count, total = LogSource(stream, follow=False), 0, 0
    for chunk in (chunk for name in source.partitions() for chunk in source.read(name, 0)):
        is_example = has_effect(tally_kinds(chunk.columns), Effect.IS_EXAMPLE)
        records = filter_rows(chunk.columns, is_example)
        if records.num_rows:
            bits = inputs_of(records).view(np.uint32)
            factors = np.random.default_rng(0).integers(1 << 63, size=bits.shape[1], dtype="u8")
            hashes = (np.einsum("ij,j->i", bits, factors * 2 + 1) + 1) * (
                compute_join_keys(records)[0][:, 0] | 1
            )
            count, total = count + records.num_rows, total + int(hashes.sum())
    return Checksum(count, total % (1 << 64))
