"""Parsing of JSON and msgpack objects into columns, with one record per object."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import numpy as np
import pyarrow as pa

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.sources.formats.change_records import DeleteFilter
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
# msgspec cannot decode a member into a struct if JSON escapes a character of its name.
_ESCAPED = re.compile(r'["\\\x00-\x1f]')


class ObjectParser:
    """A parser of objects into columns. A missing member is null, and a repeated one has its last value.

    Column types follow json_columns. Nulls and change-stream deletes are skipped, and other non-objects are
    rejected.

    select: The members to read, in order, such as "user.id" for a nested one. None reads all.
    types: The required types of members. Records with other values are rejected.
    deletes: The job's rule for deletes. None stands for a job that has no envelope and uses only `select`.
    expects_rows: Whether to try decoding each chunk as valid rows, before searching its text for deletes. With few
        selected members, that search takes longer than the decoding.
    """

    def __init__(
        self,
        select: Sequence[str] | None = None,
        types: Mapping[str, JsonType] | None = None,
        encoding: Encoding = "json",
        deletes: DeleteFilter | None = None,
        *,
        expects_rows: bool = False,
    ) -> None:
        self._members = (
            _AllMembersDecoder(encoding)
            if select is None
            else _SelectedMembersDecoder(select, encoding)
        )
        self._types = types or {}
        self._deletes = deletes or DeleteFilter(columns=frozenset(select or ()))
        # The encoded names of which a skipped record has at least one. A reader of all members skips no deletes.
        encode = msgspec.json.encode if encoding == "json" else msgspec.msgpack.encode
        self._delete_markers = [] if select is None else [*map(encode, self._deletes.markers())]
        self._decode_row = None
        if expects_rows and isinstance(self._members, _SelectedMembersDecoder):
            self._decode_row = self._members.decoder_rejecting(self._deletes.marker_members())

        # The top-level members that are used, or None for all.
        self.members: Collection[str] | None = None
        if select is not None:
            prefixes = {name[:end] for name in select for end in _dotted_prefix_ends(name)}
            self.members = prefixes | self._deletes.members()

        self._decode_whole = parse_json_object if encoding == "json" else _parse_msgpack_object
        self._parse_object = parse_object_leniently if encoding == "json" else _parse_msgpack_object
        # The schema of the last chunk if the fast path supports it. This is only a hint, so any thread may set it.
        self._last_schema: pa.Schema | None = None

    def parse(
        self,
        span: Span,
        offsets: I64,
        objects: Sequence[bytes],
        rejected: Sequence[RejectedRecord] = (),
    ) -> EventChunk:
        """Parse JSON objects into columns. `rejected` lists the invalid records in the offset range `span`."""
        if self._decode_row is not None:
            with suppress(*_REJECTIONS):
                columns = self._members.columns(list(map(self._decode_row, objects)))
                return self._reject_wrong_types(EventChunk(span, offsets, columns, rejected))

        count = len(offsets) + len(rejected)
        if self._may_have_deletes(b"".join(objects)):
            kept = self._deletes.kept_indices(map(self._decode_whole, objects))
            objects = [objects[i] for i in kept]
            offsets = offsets[kept]

        try:
            decoded = list(map(self._members.decode, objects))
        except _REJECTIONS:
            decoded, offsets, rejected = self._parse_individually(
                span.partition, offsets, objects, rejected
            )
        columns = self._members.columns(decoded)
        skipped = count - len(offsets) - len(rejected)
        return self._reject_wrong_types(EventChunk(span, offsets, columns, rejected, skipped))

    def parse_lines(
        self, span: Span, offsets: I64, data: bytes, rejected: Sequence[RejectedRecord]
    ) -> EventChunk:
        """Parse newline-terminated JSON objects, with a fast path if they match the previous schema."""
        schema = self._last_schema
        if schema is not None and len(data) >= LEAST_BYTES and not self._may_have_deletes(data):
            columns = try_fast_parse(data, schema)
            if columns is not None:
                return self._reject_wrong_types(EventChunk(span, offsets, columns, rejected))

        chunk = self.parse(span, offsets, data.split(b"\n")[:-1], rejected)
        may_use_fast_path = self.members is not None and supports_fast_path(chunk.columns.schema)
        self._last_schema = chunk.columns.schema if may_use_fast_path else None
        return chunk

    def _may_have_deletes(self, data: bytes) -> bool:
        return any(marker in data for marker in self._delete_markers)

    def _reject_wrong_types(self, chunk: EventChunk) -> EventChunk:
        if not self._types:
            return chunk
        return reject_rows(chunk, find_type_errors(chunk.columns, self._types))

    def from_objects(
        self,
        span: Span,
        offsets: I64,
        objects: Sequence[dict[str, Any]],
        rejected: Sequence[RejectedRecord],
    ) -> EventChunk:
        """Build a chunk from decoded objects. Offsets in `span` that are not listed count as skipped."""
        if self._delete_markers:
            kept = self._deletes.kept_indices(objects)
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
        """Decode records one by one. Return the valid ones, their offsets, and all rejected records in order."""
        decoded = []
        all_rejected = list(rejected)
        is_row = np.ones(len(objects), np.bool_)
        for i, record in enumerate(objects):
            if record.strip() in _NOTHING:
                is_row[i] = False
                continue
            value = self._decode_record(record)
            if isinstance(value, str):
                is_row[i] = False
                all_rejected.append(
                    RejectedRecord(partition, int(offsets[i]), value, printable_text(record))
                )
            else:
                decoded.append(value)
        return decoded, offsets[is_row], sorted(all_rejected, key=attrgetter("offset"))

    def _decode_record(self, record: bytes) -> Any:
        """Return a record's decoded members, or a string with the reason for rejecting it."""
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

    def columns(self, decoded: list[Any]) -> pa.RecordBatch:
        names = dict.fromkeys(all_member_names(decoded))
        return pa.RecordBatch.from_pydict(
            {name: json_column(values) for name, values in objects_as_columns(decoded, names)}
        )


class _Forbidden:
    """The type of a member that must be absent. msgspec can decode no value as this class."""


class _SelectedMembersDecoder:
    """A decoder of selected members, which creates no Python objects for the others."""

    def __init__(self, select: Sequence[str], encoding: Encoding) -> None:
        # "a.b" is either a member with that name or member b of a.
        outer = dict.fromkeys(name[:i] for name in select for i in _dotted_prefix_ends(name))
        # Member names need not be identifiers, so the struct's fields are called f0, f1 and so on.
        self._fields = {name: f"f{i}" for i, name in enumerate(outer)}
        has_plain_names = not any(map(_ESCAPED.search, outer))
        self._struct = msgspec.defstruct(
            "Members",
            [(field, object, None) for field in self._fields.values()],
            rename=dict(zip(self._fields.values(), outer, strict=True))
            if has_plain_names
            else None,
            gc=False,
        )
        self._select = select
        self._encoding = encoding
        self._decode_all = _make_decoder(encoding, dict)
        self.decode = _make_decoder(encoding, self._struct) if has_plain_names else self._via_dict

    def decoder_rejecting(self, names: Sequence[str]) -> Callable[[bytes], Any] | None:
        """Return a function like decode() that also rejects objects with any of these members.

        The result is None if one of them is selected, or if a selected name has a character that JSON escapes.
        """
        if any(name in names or _ESCAPED.search(name) for name in self._fields):
            return None
        fields = {f"forbidden{i}": name for i, name in enumerate(names)}
        struct = msgspec.defstruct(
            "Row",
            [(field, _Forbidden, None) for field in fields],
            bases=(self._struct,),
            rename=fields,
        )
        return _make_decoder(self._encoding, struct)

    def _via_dict(self, record: bytes) -> Any:
        return self.select_from(self._decode_all(record))

    def select_from(self, value: dict[str, Any]) -> Any:
        return self._struct(*map(value.get, self._fields))

    def columns(self, decoded: list[Any]) -> pa.RecordBatch:
        columns = [json_column(self._member_values(decoded, name)) for name in self._select]
        return pa.RecordBatch.from_arrays(columns, names=list(self._select))

    def _member_values(self, decoded: list[Any], name: str) -> list[Any]:
        """Return each record's first non-null value among member "a.b.c", "c" in "a.b", and "b.c" in "a"."""
        values = list(map(attrgetter(self._fields[name]), decoded))
        for dot in _dotted_prefix_ends(name)[1:]:
            parents = map(attrgetter(self._fields[name[:dot]]), decoded)
            inner_name = name[dot + 1 :]
            values = [
                get_member(parent, inner_name) if value is None else value
                for value, parent in zip(values, parents, strict=True)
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
    """Return the lengths of "a.b.c", "a.b" and "a" for the name "a.b.c"."""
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
        # Encoding the value raises UnicodeEncodeError if a string has a lone surrogate.
        json.dumps(value, ensure_ascii=False).encode()
    except UnicodeDecodeError:
        return Reason("not UTF-8 text", ReasonCode.ENCODING)
    except UnicodeEncodeError:
        return "half of a surrogate pair, which is no text"
    except RecursionError:
        # The limit is Python's, which depends on its version. Every version parses at least this depth.
        return "JSON that is nested too deeply (over 500 levels)"
    except json.JSONDecodeError:
        return Reason("not JSON", ReasonCode.NOT_JSON)
    except ValueError:
        return "a number of too many digits"
    return value if isinstance(value, dict) else "not a JSON object"


def _parse_msgpack_object(record: bytes) -> dict[str, Any] | str:
    try:
        value = msgspec.msgpack.decode(record)
    except _REJECTIONS:
        return "not msgpack"
    return value if isinstance(value, dict) else "not a msgpack map"
