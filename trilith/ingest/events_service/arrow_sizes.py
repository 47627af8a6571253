"""Limits on the decoded size of a client's Arrow stream, checked before the stream is expanded.

A few bytes can expand to gigabytes through compressed buffers, dictionaries or views that repeat a long
string, run-end encoding, and null columns, which take no bytes at all.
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
    from trilith.model.columns.arrow import Column

# The largest append that a log accepts.
MOST_BYTES = 256 << 20
# The limit on values across all columns, including nulls.
MOST_CELLS = 20_000_000

# Field numbers in the tables of Arrow's Message.fbs.
_HEADER = 2  # of Message
_DICTIONARY_DATA = 1  # of DictionaryBatch
_BUFFERS = 2  # of RecordBatch
_COMPRESSION = 3  # of RecordBatch


def check_buffers(data: bytes) -> None:
    """Raise RecordsError if an IPC stream's buffers declare more than MOST_BYTES uncompressed.

    Raises ArrowException if the data is not an IPC stream.
    """
    size = 0
    reader: Any = pa.ipc.MessageReader.open_stream(data)
    for message in reader:
        if message.type in ("record batch", "dictionary"):
            size += _declared_bytes(message)
            if size > MOST_BYTES:
                raise RecordsError(
                    f"arrow: the data expands to over {MOST_BYTES:,} bytes; send smaller batches"
                )


def check_batch(batch: pa.RecordBatch) -> None:
    """Raise RecordsError if a valid batch has too many values or expands to too many bytes."""
    if batch.num_rows * batch.num_columns > MOST_CELLS:
        raise RecordsError(
            f"arrow: too many values ({batch.num_rows:,} records of {batch.num_columns} fields); send "
            "smaller batches"
        )
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        size = _text_bytes(column)
        if size > MOST_BYTES:
            raise RecordsError(
                f"the strings in field {name!r} expand to {size:,} bytes; send smaller batches"
            )


def _text_bytes(column: Any) -> int:
    """Return the decoded size of the values whose encoding can repeat them, including nested ones."""
    kind = column.type
    if isinstance(kind, pa.BaseExtensionType):
        return _text_bytes(column.storage)
    if pt.is_string_view(kind) or pt.is_binary_view(kind):
        # Each view is 16 bytes and starts with its length.
        views = np.frombuffer(column.buffers()[1] or b"", np.int32)[::4]
        return int(views[column.offset : column.offset + len(column)].sum(dtype=np.int64))
    if pt.is_dictionary(kind):
        lengths = _value_lengths(column.dictionary)
        return int(lengths[column.indices.drop_null().to_numpy()].sum())
    if pt.is_run_end_encoded(kind):
        runs = np.diff(column.run_ends.to_numpy().astype(np.int64), prepend=0)
        return int((runs * _value_lengths(column.values)).sum())
    if pt.is_struct(kind) or pt.is_union(kind):
        return sum(_text_bytes(column.field(index)) for index in range(kind.num_fields))
    if pt.is_nested(kind):  # a list or a map
        return _text_bytes(column.values)
    return 0


def _value_lengths(values: Column) -> np.ndarray[Any, np.dtype[np.int64]]:
    """Return the size in bytes of each value. A number or a value of the null type counts as 8."""
    kind = values.type
    if pt.is_nested(kind) or pt.is_dictionary(kind) or pt.is_run_end_encoded(kind):
        raise RecordsError(f"arrow: cannot read dictionary- or run-encoded {kind}; decode it first")
    if pt.is_string_view(kind) or pt.is_binary_view(kind):
        return np.frombuffer(values.buffers()[1] or b"", np.int32)[::4].astype(np.int64)
    if pt.is_primitive(kind) or pt.is_null(kind):
        return np.full(len(values), 8, np.int64)
    lengths: Any = pc.call_function("binary_length", [values])
    sizes: np.ndarray[Any, np.dtype[np.int64]] = (
        lengths.fill_null(0).to_numpy().astype(np.int64, copy=False)
    )
    return sizes


def _declared_bytes(message: Any) -> int:
    """Return the uncompressed size of a message's buffers, or 0 if they are not compressed.

    Arrow does not expose this size, so it is read from the flatbuffer metadata, which Arrow has verified.
    """
    data = memoryview(message.metadata)
    body = memoryview(message.body or b"")
    (root,) = struct.unpack_from("<I", data)
    batch = _flatbuffer_table(data, root, _HEADER)
    if message.type == "dictionary":
        batch = _flatbuffer_table(data, batch, _DICTIONARY_DATA)

    is_compressed = _flatbuffer_field(data, batch, _COMPRESSION) != 0
    if not is_compressed or not _flatbuffer_field(data, batch, _BUFFERS):
        return 0

    # The list of buffers is a 4-byte count, followed by each buffer's 8-byte position and length.
    buffers = _flatbuffer_table(data, batch, _BUFFERS)
    (count,) = struct.unpack_from("<I", data, buffers)
    first_entry = buffers + 4
    entries = data[first_entry : first_entry + 16 * count]
    size = 0
    for position, length in struct.iter_unpack("<qq", entries):
        if length >= 8:
            # A compressed buffer starts with its size. -1 means that the buffer is not compressed.
            size += max(struct.unpack_from("<q", body, position)[0], 0)
    return size


def _flatbuffer_field(data: memoryview, table: int, number: int) -> int:
    """Return the position of a table's field, or 0 if it is absent.

    A table starts with the distance back to its vtable. The vtable has 2-byte numbers: its own size, the table's
    size, and each field's offset in the table.
    """
    (back,) = struct.unpack_from("<i", data, table)
    vtable = table - back
    (size,) = struct.unpack_from("<H", data, vtable)
    entry = 4 + 2 * number  # the field's entry follows the two sizes
    if entry >= size:
        return 0
    (offset,) = struct.unpack_from("<H", data, vtable + entry)
    return table + int(offset) if offset else 0


def _flatbuffer_table(data: memoryview, table: int, number: int) -> int:
    """Return the position of the table or list to which a field points."""
    position = _flatbuffer_field(data, table, number)
    (offset,) = struct.unpack_from("<I", data, position)
    return position + int(offset)
