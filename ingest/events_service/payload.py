"""The records of an append request as columns, whatever carries them."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any

import msgspec
import pyarrow as pa
import pyarrow.types as pt

from trilith.base.rpc.json_bodies import check_containers
from trilith.ingest.arrow import one_batch
from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.arrival import with_times
from trilith.ingest.events_service.arrow_sizes import MOST_CELLS, check_batch, check_buffers
from trilith.ingest.log.records import MOST_COLUMNS
from trilith.ingest.sources.json_columns import all_members, json_column, objects_as_columns
from trilith.ingest.sources.json_records import parsed_object

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest import events_pb2 as pb


# Objects of one request. Half a second of work, in which nobody else's request is read.
_MOST_OBJECTS = 1_000_000
# Each record has a value, if only a missing one, for each field that any record of the request has. So many of them
# are taken in any case, and so many for each value that was sent: a few bytes must not stand for gigabytes.
_CELLS, _CELLS_A_VALUE = 1_000_000, 100

_REFUSALS = (msgspec.MsgspecError, UnicodeError, RecursionError)
_ARROW_ERRORS = (pa.ArrowException, struct.error, OSError, ValueError, TypeError)
_OBJECTS = msgspec.json.Decoder(dict[str, Any])
_MAPS = msgspec.msgpack.Decoder(list[dict[str, Any]])


def read_records(request: pb.AppendRequest, now_us: int) -> pa.RecordBatch:
    """The records of a request; one without a time in event_ts_us gets one that says now.

    Objects have the columns that they would have in a file of JSON lines. Raises RecordsError, which names
    the field.
    """
    match request.WhichOneof("records"):
        case "json_lines":
            _check_count(request.json_lines.count(b"\n"))
            try:
                check_containers(request.json_lines)
            except ValueError as error:
                raise RecordsError(f"json_lines: {error}") from error
            records = columns_of(_objects(request.json_lines))
        case "msgpack":
            try:
                _check_count(_array_size(request.msgpack))
                records = columns_of(_MAPS.decode(request.msgpack))
            except _REFUSALS as error:
                raise RecordsError(
                    f"msgpack: no array of maps with text as keys: {error}"
                ) from error
        case "arrow":
            records = _arrow(request.arrow)
        case _:
            raise RecordsError("records: missing; set json_lines, msgpack or arrow")
    return with_times(records, now_us) if records.num_columns else records


def columns_of(objects: Sequence[dict[str, Any]]) -> pa.RecordBatch:
    """Objects as columns, one for each member of any of them. Raises RecordsError, which names the field."""
    try:
        members = all_members(objects)
        names = dict.fromkeys(members)
        if len(names) > MOST_COLUMNS:
            raise RecordsError(f"the records have {len(names):,} fields; at most {MOST_COLUMNS:,}")
        cells = len(names) * len(objects)
        if cells > min(MOST_CELLS, max(_CELLS, _CELLS_A_VALUE * len(members))):
            raise RecordsError(
                f"{len(objects):,} records have {len(names):,} different fields together, most of them missing in "
                "most records; append records with other fields apart"
            )
        return pa.RecordBatch.from_pydict(
            {name: _column(name, values) for name, values in objects_as_columns(objects, names)}
        )
    except RecursionError as error:
        raise RecordsError("a record is nested too deeply") from error


def _check_count(objects: int) -> None:
    if objects > _MOST_OBJECTS:
        raise RecordsError(f"{objects:,} records at once; at most {_MOST_OBJECTS:,}")


def _array_size(data: bytes) -> int:
    """How many elements msgpack says that it has; 0 if it is no large array."""
    return int.from_bytes(data[1:5], "big") if data[:1] == b"\xdd" else 0


def _column(name: str, values: list[Any]) -> Any:
    try:
        column: Any = json_column(values)
    except (pa.ArrowException, ValueError, TypeError, OverflowError) as error:
        raise RecordsError(f"field {name!r} holds what no column can: {error}") from error
    kind = column.type
    while pt.is_list(kind):
        kind = kind.value_type
    if not (pt.is_null(kind) or pt.is_boolean(kind) or pt.is_string(kind) or _is_number(kind)):
        raise RecordsError(f"field {name!r} holds {kind}; send text, numbers, booleans or lists")
    return column


def _is_number(kind: pa.DataType) -> bool:
    return pt.is_integer(kind) or pt.is_floating(kind)


def _objects(data: bytes) -> list[dict[str, Any]]:
    try:
        return _OBJECTS.decode_lines(data)
    except _REFUSALS:
        found = []
        for number, line in enumerate(data.split(b"\n"), start=1):
            if line.strip():
                value = _object(line)
                if isinstance(value, str):
                    raise RecordsError(f"json_lines, line {number}: {value}") from None
                found.append(value)
        return found


def _object(line: bytes) -> dict[str, Any] | str:
    """The object on a line; or why there is none."""
    try:
        value: dict[str, Any] = _OBJECTS.decode(line)
    except _REFUSALS:
        return parsed_object(line)
    return value


def _arrow(data: bytes) -> pa.RecordBatch:
    try:
        check_buffers(data)
        with pa.ipc.open_stream(data) as stream:
            batches = []
            cells = 0
            for batch in stream:
                batch.validate(full=True)  # before anything looks into it
                check_batch(batch)
                cells += batch.num_rows * batch.num_columns
                if cells > MOST_CELLS:
                    raise RecordsError("arrow: too many records at once; append them in parts")
                batches.append(batch)
            return one_batch(pa.Table.from_batches(batches, stream.schema))
    except _ARROW_ERRORS as error:
        raise RecordsError(f"arrow: no whole Arrow IPC stream: {error}") from error
