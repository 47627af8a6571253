"""Keep records in temporary files while they wait (docs/design/sources.md#memory).

The files have no names, so they vanish with the process, even if it is killed.
"""

from __future__ import annotations

import errno
import io
import os
import pickle
import tempfile
import threading
import weakref
from dataclasses import dataclass, replace
from typing import IO, TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array, concat_batches, decode_columns, filter_rows
from trilith.ingest.record_sizes import (
    CHUNK_BYTES,
    is_fixed_size,
    memory_bytes,
    record_sizes,
    size_bounds,
)
from trilith.ingest.stream.events import INTERNAL

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.ingest.stream.events import EventChunk

# Read-ahead records take at most this much disk space for each reader.
MOST_SPILLED_BYTES = 4 << 30
# A file is freed only as a whole, so a Spill starts a new one at this size.
_FILE_BYTES = 128 << 20
# Compression has a fixed cost for each column, so it pays only for rows of at least this size.
_COMPRESSED_ROW_BYTES = 4 << 10
# Each record that is set aside costs a write and a read of its own, which is cheap only in relation to a long one.
_LONG_RECORD_BYTES = 16 << 10
# For a record that is set aside, these columns have its position and its size in the file, and its decoded size.
_POSITION = INTERNAL + "spilled_position"
_STORED_BYTES = INTERNAL + "spilled_bytes"
_SIZE = INTERNAL + "spilled_size"


class _File:
    """An append-only temporary file, which is created by the first write. Thread-safe. Methods raise OSError."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()

    def append(self, data: bytes) -> int:
        """Write data, and return its position."""
        with self._lock:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115  # it lives as long as this object
                weakref.finalize(self, self._file.close)
            position = self.size_bytes
            if os.pwrite(self._file.fileno(), data, position) < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self.size_bytes += len(data)
        return position

    def read(self, position: int, size_bytes: int) -> bytes:
        assert self._file is not None  # noqa: S101  # append() has returned the position
        return os.pread(self._file.fileno(), size_bytes, position)


@dataclass(frozen=True, slots=True)
class Spilled[T]:
    """A value in a temporary file. The file is freed together with the last of its values."""

    file: _File
    position: int
    size_bytes: int

    def load(self) -> T:
        value: T = pickle.loads(self.file.read(self.position, self.size_bytes))  # noqa: S301  # no other process can open the file
        return value


class Spill:
    """Temporary storage for records that were read ahead, and that the caller can do without. Not thread-safe."""

    def __init__(self) -> None:
        self._current = _File()
        self._files = weakref.WeakSet([self._current])

    def put[T](self, value: T) -> Spilled[T] | None:
        """Store a value, which may contain record batches. Return None if there is no space for it."""
        if self._current.size_bytes >= _FILE_BYTES:
            self._current = _File()
            self._files.add(self._current)
        if sum(file.size_bytes for file in self._files) >= MOST_SPILLED_BYTES:
            return None

        buffer = io.BytesIO()
        try:
            _Pickler(buffer, pickle.HIGHEST_PROTOCOL).dump(value)
            position = self._current.append(buffer.getvalue())
        except OSError, pa.ArrowInvalid:
            return None
        return Spilled(self._current, position, buffer.tell())


class _Pickler(pickle.Pickler):
    """A pickler that writes only the rows of a sliced record batch, whereas Arrow would pickle its whole buffers."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, pa.RecordBatch):
            return _decode_rows, (_encode_rows(value),)
        return NotImplemented


class LongRecords:
    """Replaces long records by small stand-ins while they are sorted or shuffled. Thread-safe. Methods raise OSError."""

    def __init__(self) -> None:
        self._file = _File()
        self._seen_bytes = 0

    def set_aside(self, rows: pa.RecordBatch, kept: Collection[str] = ()) -> pa.RecordBatch:
        """Return the rows with nulls for the strings and lists of the long ones, except in the columns `kept`.

        The first CHUNK_BYTES of long records stay as they are, so that small data needs no file.
        """
        sizes = record_sizes(rows)
        is_long = sizes > _LONG_RECORD_BYTES
        self._seen_bytes += int(sizes[is_long].sum())
        if self._seen_bytes <= CHUNK_BYTES or not is_long.any():
            return rows

        rows = decode_columns(rows)
        positions = np.zeros_like(sizes)
        stored_bytes = np.zeros_like(sizes)
        for row in np.flatnonzero(is_long).tolist():
            data = _encode_rows(rows.slice(row, 1))
            positions[row] = self._file.append(data)
            stored_bytes[row] = len(data)

        short_rows: Any = pa.array(np.arange(rows.num_rows), mask=is_long)
        columns = [
            column if name in kept or is_fixed_size(column.type) else column.take(short_rows)
            for name, column in zip(rows.schema.names, rows.columns, strict=True)
        ]
        marks = [pa.array(values, mask=~is_long) for values in (positions, stored_bytes, sizes)]
        names = [*rows.schema.names, _POSITION, _STORED_BYTES, _SIZE]
        return pa.RecordBatch.from_arrays([*columns, *marks], names=names)

    def restore(self, chunk: EventChunk) -> Iterator[EventChunk]:
        """Yield a chunk with the records in place of their stand-ins, in parts of about CHUNK_BYTES."""
        if _POSITION not in chunk.columns.schema.names:
            yield chunk
            return

        span = chunk.span
        sizes = np.zeros(span.end - span.begin, np.int64)
        spilled_sizes = chunk.columns[_SIZE].fill_null(pa.scalar(0)).to_numpy()
        sizes[chunk.offsets - span.begin] = spilled_sizes + record_sizes(chunk.columns)
        for begin, end in size_bounds(sizes, CHUNK_BYTES):
            part = chunk.slice_offsets(span.begin + begin, span.begin + end)
            keys = None if chunk.keys is None else chunk.keys[begin:end]
            yield replace(part, columns=self._load_rows(part.columns), keys=keys)

    def _load_rows(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        is_long = np.asarray(rows[_POSITION].is_valid())
        positions: list[Any] = rows[_POSITION].drop_null().to_pylist()
        stored_bytes: list[Any] = rows[_STORED_BYTES].drop_null().to_pylist()
        rows = rows.drop_columns([_POSITION, _STORED_BYTES, _SIZE])
        if not positions:
            return rows

        long_rows = map(_decode_rows, map(self._file.read, positions, stored_bytes, strict=True))
        whole = concat_batches([filter_rows(rows, ~is_long), *long_rows])
        if is_long.all():
            return whole
        # The inner argsort gives the original row of each row of `whole`, and the outer one inverts that.
        return whole.take(arrow_array(np.argsort(np.argsort(is_long, kind="stable"))))


def _encode_rows(rows: pa.RecordBatch) -> bytes:
    is_compressed = memory_bytes(rows) >= _COMPRESSED_ROW_BYTES * rows.num_rows
    options = pa.ipc.IpcWriteOptions(
        compression="lz4" if is_compressed else None, use_threads=False
    )
    out = pa.BufferOutputStream()
    with pa.ipc.new_stream(out, rows.schema, options=options) as stream:
        stream.write_batch(rows)
    return out.getvalue().to_pybytes()


def _decode_rows(data: bytes) -> pa.RecordBatch:
    options = pa.ipc.IpcReadOptions(use_threads=False)
    return pa.ipc.open_stream(data, options=options).read_next_batch()
