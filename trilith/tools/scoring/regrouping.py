"""Bring the records of each slate together, and put their predictions back in the order of the file.

Both steps go through temporary files, so a file in any order needs memory for only a small share of its records.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.cluster.errors import RunError
from trilith.ingest.arrow import arrow_array, concat_batches, serialize
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk
from trilith.model.columns.arrow import to_simplest_type
from trilith.model.features.slates import equal_run_bounds
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from trilith.base.arrays import I64, U64

# Slates are spread over this many files by key. It is prime, because integer keys are often multiples of a round number.
_FILES = 61
# A column name that no source has.
_OFFSET = "\0offset"


class Spill:
    """Temporary on-disk storage that partitions rows into numbered files. The caller deletes the folder."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._folder = folder

    def add(self, rows: pa.RecordBatch, numbers: I64) -> None:
        """Append row i to the file numbered `numbers[i]`. Raises RunError if the disk is full."""
        if not len(numbers):
            return
        order = np.argsort(numbers, kind="stable")
        for begin, end in pairwise(equal_run_bounds(numbers[order]).tolist()):
            data = serialize(rows.take(arrow_array(order[begin:end])))
            try:
                with (self._folder / str(numbers[order[begin]])).open("ab") as file:
                    file.write(data)
            except OSError as error:
                raise RunError(
                    f"a temporary file in {self._folder} could not be written: {error.strerror or error}; set TMPDIR to a "
                    "folder with more free space"
                ) from error

    def drain(self) -> Iterator[pa.RecordBatch]:
        """Yield each file's rows in order of file number, deleting the files as they are read."""
        for path in sorted(self._folder.iterdir(), key=lambda file: int(file.name)):
            data = pa.BufferReader(path.read_bytes())
            batches = list[pa.RecordBatch]()
            path.unlink()
            while data.tell() < data.size():
                batches += pa.ipc.open_stream(data)
            yield concat_batches(batches)


def regroup_by_slate(
    chunks: Iterable[EventChunk], slate_keys: Callable[[pa.RecordBatch], U64], spill: Spill
) -> Iterator[EventChunk]:
    """Regroup records into chunks that contain only complete slates. Input order is not preserved."""
    no_span = Span("", 0, 0)
    for chunk in chunks:
        columns = chunk.columns
        rows = pa.RecordBatch.from_arrays(
            [*map(to_simplest_type, columns.columns), arrow_array(chunk.offsets)],
            names=[*columns.schema.names, _OFFSET],
        )
        spill.add(rows, (slate_keys(columns) % np.uint64(_FILES)).astype(np.int64))
        # Unreadable records belong to no slate, so pass them on at once, in a chunk without rows.
        yield replace(chunk, span=no_span, offsets=chunk.offsets[:0], columns=columns.slice(0, 0))

    # Each file has whole slates. Cut it at the first slate after every DEFAULT_CHUNK_ROWS rows.
    for rows in spill.drain():
        keys = slate_keys(rows)
        order = np.argsort(keys, kind="stable")
        # equal_run_bounds() returns the start of each run of equal values, followed by the length.
        slate_starts = equal_run_bounds(keys[order])[:-1]
        chunk_of_slate = slate_starts // DEFAULT_CHUNK_ROWS
        first_slates = equal_run_bounds(chunk_of_slate)[:-1]
        cuts = slate_starts[first_slates[1:]]
        for part in np.split(order, cuts):
            records = rows.take(arrow_array(np.sort(part)))
            yield EventChunk(
                no_span, records.column(_OFFSET).to_numpy(), records.drop_columns([_OFFSET])
            )
