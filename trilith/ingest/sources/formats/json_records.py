"""Parsing of JSON and msgpack objects into columns, with one record per object."""

from __future__ import annotations

import json
import re
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import numpy as np
import pyarrow as pa

from trilith.ingest.sources.formats.fast_json import LEAST_BYTES, supports_fast_path, try_fast_parse
from trilith.ingest.sources.formats.json_types import find_type_errors
from trilith.ingest.sources.nested.json_columns import (
    all_member_names,
    get_member,
    json_column,
    objects_as_columns,
)
from trilith.ingest.sources.text.records import printable_text
from trilith.ingest.stream.events import EventChunk, RejectedRecord, reject_rows

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.ingest.sources.formats.json_types import JsonType
    from trilith.ps.stream import Span

    Encoding = Literal["json", "msgpack"]

# The errors that msgspec raises for invalid input.
_REJECTIONS = (msgspec.MsgspecError, UnicodeError, RecursionError)
# null in JSON and in msgpack.
_NOTHING = (b"null", b"\xc0")


class ObjectParser:
    """A parser of objects into columns. A missing member is null, and a repeated one has its last value.

    Column types follow json_columns. Nulls and change-stream deletes are skipped, and other non-objects are
    rejected.

    select: The members to read, in order, such as "user.id" for a nested one. None reads all.
    types: The required types of members. Records with other values are rejected.
    """

    def __init__(
        self,
        select: Sequence[str] | None = None,
        types: Mapping[str, JsonType] | None = None,
        encoding: Encoding = "json",
    ) -> None:
        self._members = (
            _AllMembersDecoder(encoding)
            if select is None
            else _SelectedMembersDecoder(select, encoding)
        )
        self._types = types or {}
        self._passes_deletes = (
            select is not None and encoding == "json" and not should_keep_deletes(select)
        )
        # The top-level members that are used, or None for all.
        self.members: Collection[str] | None = None
        if select is not None:
            self.members = {name[:i] for name in select for i in _dotted_prefix_ends(name)} | {
                *_OF_CHANGES
            }
        self._parse_object = parse_object_leniently if encoding == "json" else _parse_msgpack_object
        # This is only a hint, so any thread may set it.
        self._last_schema: pa.Schema | None = None

    def parse(
        self,
        span: Span,
        offsets: I64,
        objects: Sequence[bytes],
        rejected: Sequence[RejectedRecord] = (),
    ) -> EventChunk:
        """Parse JSON objects into columns. `rejected` lists the invalid records in the offset range `span`."""
        count = len(offsets) + len(rejected)
        if self._passes_deletes and are_cdc_records(objects):
            kept = [i for i, record in enumerate(objects) if not is_cdc_delete(record)]
            objects = [objects[i] for i in kept]
            offsets = offsets[kept]
        try:
            found = list(map(self._members.decode, objects))
        except _REJECTIONS:
            found, offsets, rejected = self._parse_individually(
                span.partition, offsets, objects, rejected
            )
        columns = self._members.columns(found)
        skipped = count - len(offsets) - len(rejected)
        return self._reject_wrong_types(EventChunk(span, offsets, columns, rejected, skipped))

    def parse_lines(
        self, span: Span, offsets: I64, data: bytes, rejected: Sequence[RejectedRecord]
    ) -> EventChunk:
        """Parse newline-terminated JSON objects, with a fast path if they match the previous schema."""
        schema = self._last_schema
        if schema is not None and len(data) >= LEAST_BYTES and not self._has_cdc_records(data):
            columns = try_fast_parse(data, schema)
            if columns is not None:
                return self._reject_wrong_types(EventChunk(span, offsets, columns, rejected))
        chunk = self.parse(span, offsets, data.split(b"\n")[:-1], rejected)
        is_next_plain = self.members is not None and supports_fast_path(chunk.columns.schema)
        self._last_schema = chunk.columns.schema if is_next_plain else None
        return chunk

    def _has_cdc_records(self, data: bytes) -> bool:
        end = 0
        for _ in range(_LOOKED_AT):
            end = data.find(b"\n", end) + 1 or len(data)
        return self._passes_deletes and _SIGN.search(data, 0, end) is not None

    def _reject_wrong_types(self, chunk: EventChunk) -> EventChunk:
        return (
            reject_rows(chunk, find_type_errors(chunk.columns, self._types))
            if self._types
            else chunk
        )

    def from_objects(
        self,
        span: Span,
        offsets: I64,
        objects: Sequence[dict[str, Any]],
        rejected: Sequence[RejectedRecord],
    ) -> EventChunk:
        """Build a chunk from decoded objects. Offsets in `span` that are not listed count as skipped."""
        if self._passes_deletes:
            kept = [i for i, record in enumerate(objects) if not _is_delete_object(record)]
            if len(kept) < len(objects):
                objects = [objects[i] for i in kept]
                offsets = offsets[kept]
        columns = self._members.columns(list(map(self._members.select_from, objects)))
        skipped = span.end - span.begin - len(offsets) - len(rejected)
        return EventChunk(span, offsets, columns, rejected, skipped)

    def _parse_individually(
        self,
        partition: str,
        offsets: I64,
        objects: Sequence[bytes],
        rejected: Sequence[RejectedRecord],
    ) -> tuple[list[Any], I64, Sequence[RejectedRecord]]:
        found = []
        more = list(rejected)
        good = np.ones(len(objects), np.bool_)
        for i, record in enumerate(objects):
            if record.strip() in _NOTHING:
                good[i] = False
                continue
            value = self._decode_record(record)
            if isinstance(value, str):
                good[i] = False
                more.append(
                    RejectedRecord(partition, int(offsets[i]), value, printable_text(record))
                )
            else:
                found.append(value)
        return found, offsets[good], sorted(more, key=attrgetter("offset"))

    def _decode_record(self, record: bytes) -> Any:
        try:
            return self._members.decode(record)
        except _REJECTIONS:
            value = self._parse_object(record)
            return value if isinstance(value, str) else self._members.select_from(value)


class _AllMembersDecoder:
    def __init__(self, encoding: Encoding) -> None:
        self.decode = _make_decoder(encoding, dict)

    def select_from(self, value: dict[str, Any]) -> Any:
        return value

    def columns(self, found: list[Any]) -> pa.RecordBatch:
        names = dict.fromkeys(all_member_names(found))
        return pa.RecordBatch.from_pydict(
            {name: json_column(values) for name, values in objects_as_columns(found, names)}
        )


class _SelectedMembersDecoder:
    """A decoder of selected members, which creates no Python objects for the others."""

    def __init__(self, select: Sequence[str], encoding: Encoding) -> None:
        # "a.b" is either a member with that name or member b of a.
        outer = dict.fromkeys(name[:i] for name in select for i in _dotted_prefix_ends(name))
        self._fields = {name: f"f{i}" for i, name in enumerate(outer)}
        self._struct = msgspec.defstruct(
            "Members",
            [(field, object, None) for field in self._fields.values()],
            rename={field: name for name, field in self._fields.items()},
            gc=False,
        )
        self._select = select
        self.decode = _make_decoder(encoding, self._struct)

    def select_from(self, value: dict[str, Any]) -> Any:
        return self._struct(*map(value.get, self._fields))

    def columns(self, found: list[Any]) -> pa.RecordBatch:
        columns = [json_column(self._member_values(found, name)) for name in self._select]
        return pa.RecordBatch.from_arrays(columns, names=list(self._select))

    def _member_values(self, found: list[Any], name: str) -> list[Any]:
        values = list(map(attrgetter(self._fields[name]), found))
        for i in _dotted_prefix_ends(name)[1:]:
            inner = map(attrgetter(self._fields[name[:i]]), found)
            values = [
                get_member(outer, name[i + 1 :]) if value is None else value
                for value, outer in zip(values, inner, strict=True)
            ]
        return values


def _make_decoder(encoding: Encoding, kind: type) -> Callable[[bytes], Any]:
    decode: Callable[[bytes], Any] = (
        msgspec.json.Decoder(kind).decode
        if encoding == "json"
        else msgspec.msgpack.Decoder(kind).decode
    )
    return decode


def _dotted_prefix_ends(name: str) -> list[int]:
    return [len(name), *(i for i in range(len(name) - 1, -1, -1) if name[i] == ".")]


def parse_json_object(text: bytes) -> dict[str, Any] | str:
    """Parse a JSON text. Return the object as a dict, or a string that explains why it is invalid."""
    try:
        return msgspec.json.decode(text, type=dict)
    except _REJECTIONS:
        return parse_object_leniently(text)


def parse_object_leniently(line: bytes) -> dict[str, Any] | str:
    """Parse a line with Python's parser, which accepts NaN. Return the object or a rejection reason."""
    try:
        value = json.loads(line.decode())
        json.dumps(value, ensure_ascii=False).encode()
    except UnicodeDecodeError:
        return "not UTF-8 text"
    except UnicodeEncodeError:
        return "half of a surrogate pair, which is no text"
    except RecursionError:
        return "JSON that is nested too deeply"
    except json.JSONDecodeError:
        return "not JSON"
    except ValueError:
        return "a number of too many digits"
    return value if isinstance(value, dict) else "not a JSON object"


def _parse_msgpack_object(record: bytes) -> dict[str, Any] | str:
    try:
        value = msgspec.msgpack.decode(record)
    except _REJECTIONS:
        return "not msgpack"
    return value if isinstance(value, dict) else "not a msgpack map"


# Every record of a change stream has an operation member, so checking a few per chunk suffices.
_LOOKED_AT = 4


class _CdcEnvelope(msgspec.Struct, gc=False):
    """The envelope fields of change records from Debezium, MongoDB, DynamoDB, Maxwell and Canal."""

    op: Any = None
    source: Any = None
    after: Any = None
    payload: Any = None
    flattened: Any = msgspec.field(default=None, name="__deleted")
    operation_type: Any = msgspec.field(default=None, name="operationType")
    full_document: Any = msgspec.field(default=None, name="fullDocument")
    event_name: Any = msgspec.field(default=None, name="eventName")
    dynamodb: Any = None
    type: Any = None
    database: Any = None
    table: Any = None


_decode = msgspec.json.Decoder(_CdcEnvelope).decode
# The members that hold the operation. A job that reads one of them also trains on deletes.
_VERBS = {"op", "payload.op", "__deleted", "operationType", "eventName", "type"}
_SIGN = re.compile(rb'"(op|__deleted|operationType|eventName|database)"')
# Debezium's operations without a row: delete, truncate and message.
_OF_NO_ROW = ("d", "t", "m")
_OF_CHANGES = tuple(field.encode_name for field in msgspec.structs.fields(_CdcEnvelope))
_SIGNS = frozenset(["op", "payload", "__deleted", "operationType", "eventName", "database"])


def should_keep_deletes(columns: Sequence[str]) -> bool:
    """Return whether the columns refer to change-data-capture metadata, in which case deletes are kept."""
    return any(name in _VERBS or "before" in name.split(".")[:2] for name in columns)


def are_cdc_records(objects: Sequence[bytes]) -> bool:
    """Return whether the first few JSON texts look like change-data-capture records, such as Debezium's."""
    return any(map(_SIGN.search, objects[:_LOOKED_AT]))


def is_cdc_delete(text: bytes) -> bool:
    """Return whether a JSON text is a change-data-capture record for a deleted row."""
    try:
        change = _decode(text)
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        return False
    return _is_delete_envelope(change)


def _is_delete_object(value: dict[str, Any]) -> bool:
    if value.keys().isdisjoint(_SIGNS):
        return False
    return _is_delete_envelope(_CdcEnvelope(*map(value.get, _OF_CHANGES)))


def _is_delete_envelope(change: _CdcEnvelope) -> bool:
    if isinstance(change.payload, dict) and "op" in change.payload:
        inner = change.payload
        return inner["op"] in _OF_NO_ROW and inner.get("after") is None
    if change.source is not None and change.op in _OF_NO_ROW:
        return change.after is None
    return (
        change.flattened in (True, "true")
        or (change.operation_type == "delete" and change.full_document is None)
        or (change.event_name == "REMOVE" and change.dynamodb is not None)
        or (
            change.type in ("delete", "DELETE")
            and change.database is not None
            and change.table is not None
        )
    )
