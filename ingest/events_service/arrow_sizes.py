"""What an Arrow stream of a client unpacks to, told before it is unpacked.

A few bytes may stand for gigabytes: in compressed buffers, in a dictionary or a view whose one long text is meant by many
rows, in runs, and in a column of nulls, which has no bytes at all.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.ingest.errors import RecordsError

if TYPE_CHECKING:
    from trilith.model.arrow import Column

# As much as a log takes at once.
MOST_BYTES = 256 << 20
# Values of all columns together; missing ones count.
MOST_CELLS = 20_000_000

# Places of fields in the tables of Arrow's Message.fbs.
_HEADER, _DICTIONARY_DATA, _BUFFERS, _COMPRESSION = 2, 1, 2, 3


def check_buffers(data: bytes) -> None:
    """Raise RecordsError if the buffers of an IPC stream say that they unpack to more than MOST_BYTES.

    Raises ArrowException for what is no such stream.
    """
    size = 0
    reader: Any = pa.ipc.MessageReader.open_stream(data)
    for message in reader:
        if message.type in ("record batch", "dictionary"):
            size += _declared_bytes(message)
            if size > MOST_BYTES:
                raise RecordsError(
                    f"arrow: compressed buffers of more than {MOST_BYTES:,} bytes; append them in parts"
                )


def check_batch(batch: pa.RecordBatch) -> None:
    """Raise RecordsError if a batch, valid and of few bytes, has too many values or stands for too many bytes."""
    if batch.num_rows * batch.num_columns > MOST_CELLS:
        raise RecordsError(
            f"arrow: {batch.num_rows:,} records of {batch.num_columns} fields at once; append them in parts"
        )
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        size = _text_bytes(column)
        if size > MOST_BYTES:
            raise RecordsError(
                f"field {name!r} has texts of {size:,} bytes, each counted where it is meant; append them in parts"
            )


def _text_bytes(column: Any) -> int:
    """How many bytes the texts of a column have once each row has its own."""
    kind = column.type
    if pt.is_string_view(kind) or pt.is_binary_view(kind):
        # Views begin with their lengths, and have 16 bytes each.
        views = np.frombuffer(column.buffers()[1] or b"", np.int32)[::4]
        return int(views[column.offset : column.offset + len(column)].sum(dtype=np.int64))
    if pt.is_dictionary(kind):
        lengths = _lengths(column.dictionary)
        return int(lengths[column.indices.drop_null().to_numpy()].sum())
    if pt.is_run_end_encoded(kind):
        runs = np.diff(column.run_ends.to_numpy().astype(np.int64), prepend=0)
        return int((runs * _lengths(column.values)).sum())
    return 0


def _lengths(values: Column) -> np.ndarray[Any, np.dtype[np.int64]]:
    """The bytes of each of some values that rows share."""
    kind = values.type
    if pt.is_nested(kind) or pt.is_dictionary(kind) or pt.is_run_end_encoded(kind):
        raise RecordsError(f"arrow: {kind} within a dictionary or a run; decode it before")
    if pt.is_string_view(kind) or pt.is_binary_view(kind):
        return np.frombuffer(values.buffers()[1] or b"", np.int32)[::4].astype(np.int64)  # type: ignore[arg-type]
    if pt.is_primitive(kind) or pt.is_null(kind):
        return np.full(len(values), 8, np.int64)
    lengths: Any = pc.call_function("binary_length", [values])
    found: np.ndarray[Any, np.dtype[np.int64]] = (
        lengths.fill_null(0).to_numpy().astype(np.int64, copy=False)
    )
    return found


def _declared_bytes(message: Any) -> int:
    """The bytes that the buffers of a message unpack to; 0 if they are not compressed.

    Arrow has verified the metadata, a flatbuffer, and does not tell of compression otherwise.
    """
    data, body = memoryview(message.metadata), memoryview(message.body or b"")
    (root,) = struct.unpack_from("<I", data)
    batch = _table(data, root, _HEADER)
    if message.type == "dictionary":
        batch = _table(data, batch, _DICTIONARY_DATA)
    if not _field(data, batch, _COMPRESSION) or not _field(data, batch, _BUFFERS):
        return 0
    buffers = _table(data, batch, _BUFFERS)
    (count,) = struct.unpack_from("<I", data, buffers)
    size = 0
    for at, length in struct.iter_unpack("<qq", data[buffers + 4 : buffers + 4 + 16 * count]):
        if length >= 8:
            # A compressed buffer begins with its size; -1: this one is not compressed.
            size += max(struct.unpack_from("<q", body, at)[0], 0)
    return size


def _field(data: memoryview, table: int, number: int) -> int:
    """Where a field of a flatbuffer's table lies; 0 if it is absent."""
    (back,) = struct.unpack_from("<i", data, table)
    vtable = table - back
    (size,) = struct.unpack_from("<H", data, vtable)
    if 4 + 2 * number >= size:
        return 0
    (offset,) = struct.unpack_from("<H", data, vtable + 4 + 2 * number)
    return table + int(offset) if offset else 0


def _table(data: memoryview, table: int, number: int) -> int:
    """Where the table or vector lies to which a field refers."""
    at = _field(data, table, number)
    (offset,) = struct.unpack_from("<I", data, at)
    return at + int(offset)
