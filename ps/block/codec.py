"""Serialize model updates (blocks) as a msgpack header, raw little-endian arrays and a checksum.

    magic 4 | version u16 | flags u16 | header bytes u32 | body bytes u64 | header | body | xxh3-128

The *prelude* is the part before the header. The header is a list of the block's fields, in the order of
_header_and_arrays(). Four of its fields list one entry per name, sorted by name. The body has the entries' arrays, in
the same order:

    tables    [name, rows, width, state width, removals]    fids, last_seen_s, weights, state, removed
    dense     [name, shape, state size, has indexes]        weights, state, and indexes if it has them
    filters   [name, six settings and clock values, lines]  lines, cells
    counters  [name, four counts]                           no arrays

A dense entry has its last field only if the block has the flag _PARTIAL.

The header gives the number and width of the rows, and the version fixes the dtypes and array order. Arrays
are aligned to 8 bytes. Equal blocks serialize to equal bytes. Decoding uses no pickle, and verifies the
checksum and sizes before it creates an array.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
import xxhash

from trilith.base.errors import CorruptBlockError, CorruptFileError, ForeignBlockError, ShapeError
from trilith.ps.block.block import Block, DenseDelta, FilterDelta, TableDelta
from trilith.ps.block.fields import FieldReader
from trilith.ps.status import TableCounter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import numpy.typing as npt

    # Returns the bytes at an offset and size.
    Read = Callable[[int, int], bytes | memoryview]
    # A block's rows and removals in small parts, each with the name of its table.
    Pieces = Iterator[tuple[str, TableDelta]]

MAGIC = b"TLBK"
VERSION = 2
# Larger blocks are read from a store, and written to it, in pieces of this size.
PIECE_BYTES = 16 << 20

_PRELUDE = struct.Struct("<4sHHIQ")
# The flags of a block. Releases reject unknown flags.
_PARTIAL = 1  # a dense variable has only a part of its optimizer state
_HAS_EXAMPLE_COUNT = 2  # the header ends with a count of examples
_LACKS_LAYERS = 4  # see Block.lacks_layers
_ALL_FLAGS = _PARTIAL | _HAS_EXAMPLE_COUNT | _LACKS_LAYERS
# The number of fields that _header_and_arrays() writes, without the count of examples.
_HEADER_FIELDS = 17
_CHECKSUM_BYTES = 16
_ALIGNMENT = 8
_U64 = np.dtype("<u8")
_U32 = np.dtype("<u4")
_F32 = np.dtype("<f4")
_BYTE = np.dtype("u1")
# Limits on header values. They are far above any real block, and their products fit in int64.
_MAX_ROWS = 1 << 40
_MAX_WIDTH = 1 << 20
_MAX_RANK = 32
_FILTER_LINE_BYTES = 64


def encode_block(block: Block) -> bytes:
    """Serialize a model update deterministically. Raises ShapeError if its arrays are inconsistent."""
    return b"".join(iter_encoded_chunks(block))


def iter_encoded_chunks(block: Block) -> Iterator[bytes | memoryview]:
    """Yield the bytes of encode_block() in pieces, without copying the arrays.

    Any ShapeError is raised before the first piece.
    """
    header, arrays = _header_and_arrays(block)
    body_bytes = sum(padded_size(array.nbytes) for array in arrays)
    checksum = xxhash.xxh3_128()
    head = b"".join(
        (
            _PRELUDE.pack(MAGIC, VERSION, _block_flags(block), len(header), body_bytes),
            header,
            padding_bytes(_PRELUDE.size + len(header)),
        )
    )
    checksum.update(head)
    yield head

    for array in arrays:
        for part in (byte_view(array), padding_bytes(array.nbytes)):
            if len(part) > 0:
                checksum.update(part)
                yield part
    yield checksum.digest()


def _block_flags(block: Block) -> int:
    is_partial = any(delta.indexes is not None for delta in block.dense.values())
    return (
        (_PARTIAL if is_partial else 0)
        | (_HAS_EXAMPLE_COUNT if block.examples else 0)
        | (_LACKS_LAYERS if block.lacks_layers else 0)
    )


def _header_and_arrays(block: Block) -> tuple[bytes, list[npt.NDArray[Any]]]:
    """Return a block's packed header, and the arrays of its body in order. _read_block() is the inverse."""
    arrays: list[npt.NDArray[Any]] = []
    tables = []
    for name, delta in sorted(block.tables.items()):
        tables.append([name, *_table_shape(name, delta)])
        arrays += [
            _to_little_endian(delta.fids, _U64),
            _to_little_endian(delta.last_seen_s, _U32),
            _to_little_endian(delta.weights, _F32),
            _to_little_endian(delta.state, _F32),
            _to_little_endian(delta.removed, _U64),
        ]

    dense = []
    flags = _block_flags(block)
    for name, variable in sorted(block.dense.items()):
        entry = [name, list(variable.weights.shape), variable.state.size]
        dense.append([*entry, variable.indexes is not None] if flags & _PARTIAL else entry)
        arrays += [
            _to_little_endian(variable.weights, _F32),
            _to_little_endian(variable.state, _F32),
        ]
        if variable.indexes is not None:
            arrays.append(_to_little_endian(variable.indexes, _U32))

    filters = []
    for name, change in sorted(block.filters.items()):
        filters.append(
            [
                name,
                change.wide,
                change.total_lines,
                change.period,
                change.keys,
                change.period_start_s,
                change.now_s,
                _filter_line_count(name, change),
            ]
        )
        arrays += [_to_little_endian(change.lines, _U32), _to_little_endian(change.cells, _BYTE)]

    counters = [
        [name, t.rows_admitted, t.rows_expired, t.rows_evicted, t.occurrences_refused]
        for name, t in sorted(block.counters.items())
    ]
    header = msgpack.packb(
        [
            block.model,
            block.shard,
            block.generation,
            block.epoch,
            block.base,
            block.event_ts_us,
            block.sealed_us,
            # The format stores this flag as an optional time.
            block.sealed_us if block.has_new_examples else None,
            sorted(block.positions.items()),
            tables,
            dense,
            filters,
            None if block.after is None else list(block.after),
            sorted(block.owners.items()),
            counters,
            block.pushes_applied,
            block.pushes_repeated,
            *([block.examples] if flags & _HAS_EXAMPLE_COUNT else []),
        ]
    )
    return header, arrays


def decode_block(data: bytes | bytearray | memoryview) -> Block:
    """Deserialize a block. Its arrays are read-only views of `data`, which must not be modified.

    Raises only CorruptBlockError for invalid bytes, or ForeignBlockError for another format version.
    """
    view = memoryview(data).cast("B").toreadonly()
    return _decode_verified_block(lambda at, size: view[at : at + size], len(view), skipped=None)


def decode_in_pieces(read: Read, size: int) -> tuple[Block, Pieces]:
    """Verify a block, and return it without its tables, together with an iterator over the tables' pieces.

    The iterator reads the bytes a second time. It yields each table's removals before its rows.
    """
    skipped: list[Iterator[TableDelta]] = []
    block = _decode_verified_block(read, size, skipped)
    tables = zip(block.tables, skipped, strict=True)
    return replace(block, tables={}), ((name, rows) for name, pieces in tables for rows in pieces)


def _decode_verified_block(
    read: Read, size: int, skipped: list[Iterator[TableDelta]] | None
) -> Block:
    """Verify and decode a block. If `skipped` is a list, the tables stay empty, and it gets an iterator for each."""
    header, body_at, flags = _verify_envelope(read, size)
    body = _BodyReader(read, body_at, size - _CHECKSUM_BYTES - body_at, skipped)
    try:
        return _read_block(_unpack_header(header, flags), body, flags)
    except CorruptFileError as error:
        raise _header_error(error.fault) from error


def _header_error(how: str) -> CorruptBlockError:
    """Return the error for a header that passed its checksum and is still invalid."""
    return CorruptBlockError(f"block header is malformed: {how}")


@dataclass(slots=True)
class _BodyReader:
    """A bounds-checked reader for the consecutive arrays in a block's body."""

    read: Read
    begin: int  # the body's offset in the block
    size: int
    # If this is a list, tables are not read. It receives an iterator over the pieces of each.
    skipped: list[Iterator[TableDelta]] | None
    at: int = 0  # the next array's offset in the body

    def read_array(self, dtype: np.dtype[Any], *shape: int) -> npt.NDArray[Any]:
        size = math.prod(shape)
        read_elements = self.column(dtype, size)
        return read_elements(0, size).reshape(shape)

    def column(
        self, dtype: np.dtype[Any], n: int, *shape: int
    ) -> Callable[[int, int], npt.NDArray[Any]]:
        """Skip an array of n rows, and return a function that reads up to `count` rows from row `first`."""
        offset = self.begin + self.at
        row_bytes = math.prod(shape) * dtype.itemsize
        size = n * row_bytes
        if size > self.size - self.at:
            raise _header_error(
                f"an array of {size} bytes at offset {self.at} overruns the body of {self.size} bytes"
            )
        self.at += padded_size(size)

        def read_rows(first: int, count: int) -> npt.NDArray[Any]:
            count = min(count, n - first)
            size_bytes = count * row_bytes
            data = self.read(offset + first * row_bytes, size_bytes) if size_bytes else b""
            return np.frombuffer(data, dtype).reshape(count, *shape)

        return read_rows

    def finish(self) -> None:
        if self.at != self.size:
            raise _header_error(
                f"the arrays end at offset {self.at}, but the body ends at {self.size}"
            )


def compute_and_read_checksum(read: Read, size: int) -> tuple[bytes, bytes]:
    """Return the computed and the stored checksum of a block of any format version."""
    checksum = xxhash.xxh3_128()
    end = size - _CHECKSUM_BYTES
    for at in range(0, end, PIECE_BYTES):
        checksum.update(read(at, min(PIECE_BYTES, end - at)))
    return checksum.digest(), bytes(read(end, _CHECKSUM_BYTES))


def _verify_envelope(read: Read, size: int) -> tuple[bytes | memoryview, int, int]:
    """Verify the magic number, version, length and checksum. Return the header, body offset and flags."""
    if size < _PRELUDE.size + _CHECKSUM_BYTES:
        raise CorruptBlockError(f"block is truncated: it has only {size} bytes")
    magic, version, flags, header_bytes, body_bytes = _PRELUDE.unpack(read(0, _PRELUDE.size))
    if magic != MAGIC:
        raise CorruptBlockError(f"block begins with {magic!r}, expected {MAGIC!r}")
    if version != VERSION or flags & ~_ALL_FLAGS:
        raise ForeignBlockError(
            f"block has format version {version} (flags {flags}), but this release reads version "
            f"{VERSION} (flags 0 to {_ALL_FLAGS}); use the release that wrote it"
        )

    body_at = padded_size(_PRELUDE.size + header_bytes)
    expected = body_at + body_bytes + _CHECKSUM_BYTES
    if size != expected:
        raise CorruptBlockError(f"block has {size} bytes, but its header declares {expected}")

    computed, stored = compute_and_read_checksum(read, size)
    if computed != stored:
        raise CorruptBlockError(
            f"block of {size} bytes has checksum {computed.hex()}, expected {stored.hex()}"
        )
    return read(_PRELUDE.size, header_bytes), body_at, flags


def _unpack_header(header: bytes | memoryview, flags: int) -> FieldReader:
    try:
        fields = msgpack.unpackb(header, use_list=True, strict_map_key=True)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise _header_error(f"the header is not msgpack ({error})") from error
    length = _HEADER_FIELDS + 1 if flags & _HAS_EXAMPLE_COUNT else _HEADER_FIELDS
    return FieldReader("block", fields, "header", length)


def _read_block(header: FieldReader, body: _BodyReader, flags: int) -> Block:
    """Read the fields in the order in which _header_and_arrays() writes them.

    Each argument below consumes the next field, so the arguments must stay in this order.
    """
    dense_length = 4 if flags & _PARTIAL else 3
    block = Block(
        model=header.read_str(),
        shard=header.read_int(),
        generation=header.read_int(),
        epoch=header.read_int(),
        base=header.read_bool(),
        event_ts_us=header.read_time_us(),
        sealed_us=header.read_time_us(),
        has_new_examples=header.read_optional_time_us() is not None,
        positions=header.read_ints_by_name("positions"),
        tables={
            name: _read_table(entry, body)
            for name, entry in header.read_named_entries("tables", length=5)
        },
        dense={
            name: _read_dense(entry, body, flags)
            for name, entry in header.read_named_entries("dense", length=dense_length)
        },
        filters={
            name: _read_filter(entry, body)
            for name, entry in header.read_named_entries("filters", length=8)
        },
        after=header.read_optional_cursor(),
        owners=header.read_ints_by_name("owners"),
        counters={
            name: TableCounter(
                rows_admitted=entry.read_int(),
                rows_expired=entry.read_int(),
                rows_evicted=entry.read_int(),
                occurrences_refused=entry.read_int(),
            )
            for name, entry in header.read_named_entries("counters", length=5)
        },
        pushes_applied=header.read_int(),
        pushes_repeated=header.read_int(),
        examples=header.read_int() if flags & _HAS_EXAMPLE_COUNT else 0,
        lacks_layers=bool(flags & _LACKS_LAYERS),
    )
    body.finish()
    return block


def _read_table(entry: FieldReader, body: _BodyReader) -> TableDelta:
    rows = entry.read_int(most=_MAX_ROWS)
    width = entry.read_int(most=_MAX_WIDTH)
    state_width = entry.read_int(most=_MAX_WIDTH)
    removed = entry.read_int(most=_MAX_ROWS)

    # Each of these functions reads a range of one column, given its first row and a count.
    fids = body.column(_U64, rows)
    seen_s = body.column(_U32, rows)
    weights = body.column(_F32, rows, width)
    state = body.column(_F32, rows, state_width)
    removed_fids = body.column(_U64, removed)

    def read_piece(first: int, row_count: int, removal_count: int) -> TableDelta:
        """Read rows and removals from index `first`. A part with a count of 0 ignores `first`, which may exceed it."""
        removals = removed_fids(first if removal_count else 0, removal_count)
        row_range = (first if row_count else 0, row_count)
        return TableDelta(
            fids(*row_range), seen_s(*row_range), weights(*row_range), state(*row_range), removals
        )

    def iter_pieces() -> Iterator[TableDelta]:
        row_bytes = _U64.itemsize + _U32.itemsize + _F32.itemsize * (width + state_width)
        step = PIECE_BYTES // row_bytes + 1  # the rows or removals per piece, at least 1
        # Even an unchanged table yields one piece, which shows its row shape.
        for first in range(0, max(removed, 1), step):
            yield read_piece(first, row_count=0, removal_count=step)
        for first in range(0, rows, step):
            yield read_piece(first, row_count=step, removal_count=0)

    if body.skipped is None:
        return read_piece(0, row_count=rows, removal_count=removed)
    body.skipped.append(iter_pieces())
    return read_piece(0, row_count=0, removal_count=0)


def _read_dense(entry: FieldReader, body: _BodyReader, flags: int) -> DenseDelta:
    extents = entry.read_nested("shape")
    shape = [extents.read_int(least=1) for _ in range(extents.length)]
    if len(shape) > _MAX_RANK:
        raise _header_error(f"a dense variable has too many dimensions ({len(shape)})")

    weights = body.read_array(_F32, *shape)
    state_size = entry.read_int(most=_MAX_ROWS)
    state = body.read_array(_F32, state_size)
    has_indexes = flags & _PARTIAL and entry.read_bool()
    indexes = body.read_array(_U32, state_size) if has_indexes else None
    return DenseDelta(weights, state, indexes)


def _read_filter(entry: FieldReader, body: _BodyReader) -> FilterDelta:
    wide = entry.read_bool()
    total_lines = entry.read_int()
    period = entry.read_signed()
    keys = entry.read_signed()
    period_start_s = entry.read_signed()
    now_s = entry.read_signed()
    line_count = entry.read_int(most=_MAX_ROWS)

    lines = body.read_array(_U32, line_count)
    cells = body.read_array(_BYTE, line_count, _FILTER_LINE_BYTES)
    return FilterDelta(wide, total_lines, period, keys, period_start_s, now_s, lines, cells)


def _table_shape(name: str, delta: TableDelta) -> tuple[int, int, int, int]:
    """Return a delta's row count, width, state width and number of removed feature IDs."""
    # -1 matches no shape, so IDs of the wrong rank fail the check.
    rows = delta.fids.shape[0] if delta.fids.ndim == 1 else -1
    lengths_agree = (
        delta.last_seen_s.shape == delta.weights.shape[:1] == delta.state.shape[:1] == (rows,)
    )
    ranks_are_valid = delta.weights.ndim == delta.state.ndim == 2 and delta.removed.ndim == 1
    if not (lengths_agree and ranks_are_valid):
        raise ShapeError(
            f"table {name!r} has inconsistent shapes: fids {list(delta.fids.shape)}, last_seen_s "
            f"{list(delta.last_seen_s.shape)}, weights {list(delta.weights.shape)}, state "
            f"{list(delta.state.shape)}, removed {list(delta.removed.shape)}"
        )
    return rows, delta.weights.shape[1], delta.state.shape[1], delta.removed.shape[0]


def _filter_line_count(name: str, change: FilterDelta) -> int:
    n = change.lines.shape[0] if change.lines.ndim == 1 else -1
    if change.cells.shape != (n, _FILTER_LINE_BYTES):
        raise ShapeError(
            f"the filter of table {name!r} has inconsistent shapes: lines {list(change.lines.shape)}, "
            f"cells {list(change.cells.shape)}"
        )
    return n


def _to_little_endian(array: npt.NDArray[Any], dtype: np.dtype[Any]) -> npt.NDArray[Any]:
    if array.dtype != dtype:
        raise ShapeError(
            f"cannot serialize a block: an array must be {dtype.name}, not {array.dtype.name}"
        )
    return np.ascontiguousarray(array, dtype=dtype)


def byte_view(array: npt.NDArray[Any]) -> memoryview:
    return array.reshape(-1).view(_BYTE).data


def padded_size(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def padding_bytes(size: int) -> bytes:
    return bytes(padded_size(size) - size)
