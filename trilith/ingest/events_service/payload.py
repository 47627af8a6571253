"""Decoding of an append request's JSON, msgpack or Arrow payload into columns."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any

import msgspec
import pyarrow as pa
import pyarrow.types as pt
from xxhash import xxh3_64_intdigest

from trilith.base.rpc.json_bodies import check_container_count
from trilith.ingest.arrow import table_to_batch
from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.arrival import fill_missing_times
from trilith.ingest.events_service.arrow_sizes import MOST_CELLS, check_batch, check_buffers
from trilith.ingest.log.producers import NO_FINGERPRINT
from trilith.ingest.log.records import MOST_COLUMNS
from trilith.ingest.sources.formats.json_records import parse_object_leniently
from trilith.ingest.sources.nested.json_columns import (
    all_member_names,
    json_column,
    objects_as_columns,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest import events_pb2 as pb


# The limit per request. Decoding this many objects blocks other requests for half a second.
_MOST_OBJECTS = 1_000_000
# Sparse records expand to one cell per record and field. To keep a few bytes from expanding to gigabytes, a
# request may have a fixed number of cells, or a multiple of the values that it sent.
_CELLS = 1_000_000
_CELLS_A_VALUE = 100

_REJECTIONS = (msgspec.MsgspecError, UnicodeError, RecursionError)
_ARROW_ERRORS = (pa.ArrowException, struct.error, OSError, ValueError, TypeError)
_OBJECTS = msgspec.json.Decoder(dict[str, Any])
_MAPS = msgspec.msgpack.Decoder(list[dict[str, Any]])


def read_records(request: pb.AppendRequest, now_us: int) -> pa.RecordBatch:
    """Decode a request's records. Records without event_ts_us get `now_us`.

    Objects get the same columns as in a JSON lines file. Raises RecordsError, which names the field.
    """
    match request.WhichOneof("records"):
        case "json_lines":
            records = dicts_to_batch(read_json_lines(request.json_lines))
        case "msgpack":
            try:
                _check_record_count(_msgpack_array_length(request.msgpack))
                records = dicts_to_batch(_MAPS.decode(request.msgpack))
            except _REJECTIONS as error:
                raise RecordsError(
                    f"msgpack: expected an array of maps with string keys: {error}"
                ) from error
        case "arrow":
            records = _decode_arrow(request.arrow)
        case _:
            raise RecordsError("the request has no records; set json_lines, msgpack or arrow")
    return fill_missing_times(records, now_us) if records.num_columns else records


def request_fingerprint(request: pb.AppendRequest) -> int:
    """Return a hash that only a retry of this request shares, or NO_FINGERPRINT if it names no producer."""
    encoding = request.WhichOneof("records")
    if not request.producer or encoding is None:
        return NO_FINGERPRINT
    seed = xxh3_64_intdigest(request.producer.encode(), seed=request.sequence)
    return xxh3_64_intdigest(getattr(request, encoding), seed=seed)


def dicts_to_batch(objects: Sequence[dict[str, Any]]) -> pa.RecordBatch:
    """Convert dicts to a record batch with one column per distinct key. Raises RecordsError."""
    try:
        members = all_member_names(objects)
        names = dict.fromkeys(members)
        _check_field_count(len(names))
        cells = len(names) * len(objects)
        sent_values = len(members)  # `members` repeats a name for each record that has it
        allowed_cells = min(MOST_CELLS, max(_CELLS, _CELLS_A_VALUE * sent_values))
        if cells > allowed_cells:
            raise RecordsError(
                f"{len(objects):,} records have {len(names):,} different fields, most of them missing "
                "in most records; append records with different fields separately"
            )

        return pa.RecordBatch.from_pydict(
            {
                name: _build_column(name, values)
                for name, values in objects_as_columns(objects, names)
            }
        )
    except RecursionError as error:
        raise RecordsError(
            "a record is nested too deeply to decode; flatten its lists and objects"
        ) from error


def _check_field_count(fields: int) -> None:
    if fields > MOST_COLUMNS:
        raise RecordsError(f"too many fields ({fields:,}); the limit is {MOST_COLUMNS:,}")


def _check_record_count(objects: int) -> None:
    if objects > _MOST_OBJECTS:
        raise RecordsError(f"too many records ({objects:,}); the limit is {_MOST_OBJECTS:,}")


def _msgpack_array_length(data: bytes) -> int:
    """Return the declared length of a msgpack array32, or 0 for any other value."""
    # An array32 starts with the byte 0xdd and a 4-byte length.
    # The shorter array formats hold at most 65,535 elements, which is below the limit on records.
    return int.from_bytes(data[1:5], "big") if data[:1] == b"\xdd" else 0


def _build_column(name: str, values: list[Any]) -> Any:
    try:
        column: Any = json_column(values)
    except (pa.ArrowException, ValueError, TypeError, OverflowError) as error:
        raise RecordsError(f"field {name!r} has unsupported values: {error}") from error
    kind = column.type
    while pt.is_list(kind):
        kind = kind.value_type
    if not (pt.is_null(kind) or pt.is_boolean(kind) or pt.is_string(kind) or _is_number(kind)):
        raise RecordsError(f"field {name!r} is {kind}; send strings, numbers, booleans or lists")
    return column


def _is_number(kind: pa.DataType) -> bool:
    return pt.is_integer(kind) or pt.is_floating(kind)


def read_json_lines(data: bytes) -> list[dict[str, Any]]:
    """Decode one object per line. Raises RecordsError."""
    _check_record_count(data.count(b"\n"))
    try:
        check_container_count(data)
    except ValueError as error:
        raise RecordsError(f"json_lines: {error}") from error

    try:
        return _OBJECTS.decode_lines(data)
    except _REJECTIONS:
        # Decode line by line, to accept NaN and to name an invalid line.
        objects = []
        for number, line in enumerate(data.split(b"\n"), start=1):
            if line.strip():
                value = _decode_json_line(line)
                if isinstance(value, str):
                    raise RecordsError(f"json_lines, line {number}: {value}") from None
                objects.append(value)
        return objects


def _decode_json_line(line: bytes) -> dict[str, Any] | str:
    """Return the line's object, or a string that explains why the line is invalid."""
    try:
        value: dict[str, Any] = _OBJECTS.decode(line)
    except _REJECTIONS:
        return parse_object_leniently(line)
    return value


def _decode_arrow(data: bytes) -> pa.RecordBatch:
    try:
        check_buffers(data)
        with pa.ipc.open_stream(data) as stream:
            _check_field_count(len(stream.schema))
            batches = []
            cells = 0
            for batch in stream:
                batch.validate(full=True)  # before any access to the data
                check_batch(batch)
                cells += batch.num_rows * batch.num_columns
                if cells > MOST_CELLS:
                    raise RecordsError(
                        "the Arrow payload has too many records; send smaller batches"
                    )
                batches.append(batch)
            return table_to_batch(pa.Table.from_batches(batches, stream.schema))
    except _ARROW_ERRORS as error:
        raise RecordsError(f"arrow: not a complete Arrow IPC stream: {error}") from error
