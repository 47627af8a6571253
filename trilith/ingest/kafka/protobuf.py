"""Decoding of Protobuf messages into records, with the field names of the .proto file.

An unset field is missing if it tracks presence (optional, oneof or a message). Other unset fields get their
default, because a producer has no other way to send a 0.
"""

from __future__ import annotations

import base64
import importlib
import re
import threading
from typing import TYPE_CHECKING, Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError

from trilith.ingest.kafka import decoding
from trilith.ingest.kafka.decoding import (
    MOST_DEPTH,
    BadSchemaError,
    NotCompiledError,
    SchemaShape,
    UndecodableError,
)
from trilith.model.columns.canonical import as_string

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from trilith.ingest.kafka.decoding import ValueBudget
    from trilith.ingest.kafka.registry import Schema

    # Converts a value, given its message's value count and its nesting depth.
    Convert = Callable[[Any, ValueBudget, int], Any]

_INVALID_RECORD = "not Protobuf of the schema that it names"
_NO_SUCH_TYPE = "of a type of message that its schema does not have"
# Files that registries do not store, because every client has them.
_BUILT_IN = re.compile(r"(google/protobuf|google/type|confluent(?:/types?)?)/(\w+)\.proto")
# The location of Confluent's own files differs between releases of its client.
_CONFLUENT = [f"confluent_kafka.schema_registry.confluent{end}" for end in ("", ".type", ".types")]
_WRAPPER = re.compile(r"google\.protobuf\.(Double|Float|U?Int(32|64)|Bool|String|Bytes)Value")
_FREE_FORM = ("google.protobuf.Struct", "google.protobuf.Value", "google.protobuf.ListValue")
_US = 1_000_000
_WELL_KNOWN: Mapping[str, Callable[[Any], Any]] = {
    "google.protobuf.Timestamp": lambda time: decoding.to_datetime(
        time.seconds * _US + time.nanos // 1_000
    ),
    "google.protobuf.Duration": lambda span: (span.seconds * 10**9 + span.nanos) / 10**9,
    "google.type.Date": lambda day: decoding.format_date(day.year, day.month, day.day),
    "google.type.TimeOfDay": lambda time: decoding.format_time_of_day(
        (time.hours * 3_600 + time.minutes * 60 + time.seconds) * _US + time.nanos // 1_000
    ),
    "google.type.Decimal": lambda number: _strip_trailing_zeros(number.value),
    "confluent.type.Decimal": lambda number: decoding.decode_decimal(number.value, number.scale),
}
# A decimal whose nonzero fraction ends in zeros. The group is the number without them.
_ZEROS = re.compile(r"(-?[0-9]{1,400}\.[0-9]{0,400}[1-9])0{1,400}")
# Message indexes are varints with 7 bits per byte. Three bytes suffice for any schema.
_MORE = 0x80
_MOST_SHIFT = 21


class ProtobufDecoder:
    """A Decoder for one Protobuf schema. Each message starts with an index that selects its type."""

    def __init__(self, schema: Schema, members: Collection[str] | None) -> None:
        """Compile the schema. `members` lists the fields to convert (None for all). Raises BadSchemaError."""
        self._members = members
        # Use a private pool, because other versions of the schema have the same names.
        self._pool: Any = descriptor_pool.DescriptorPool()
        self._files: dict[str, Any] = {}

        file = _parse_file(schema.text)
        try:
            self._add_file("the schema", file, schema.references)
        except (TypeError, RecursionError) as error:
            raise BadSchemaError(str(error)) from error
        self._file = self._defining_file(file)

        self._build_lock = threading.Lock()
        # The parser and converter of each message index seen so far. `_roots` has the shapes of those types.
        self._readers: dict[tuple[int, ...], tuple[Callable[[bytes], Any], Convert]] = {}
        # Both are keyed by the full name of a message type.
        self._converters: dict[str, Convert] = {}
        self._shapes: dict[str, SchemaShape] = {}
        self._roots: list[SchemaShape] = []

    def decode(self, message: bytes, at: int, budget: ValueBudget) -> dict[str, Any]:
        if message[at : at + 1] == b"\0":  # short for the file's first type
            index: tuple[int, ...] = (0,)
            at += 1
        else:
            index, at = _parse_message_index(message, at)

        parse, convert = self._readers.get(index) or self._message_reader(index)
        try:
            parsed = parse(message[at:])
        except (DecodeError, UnicodeError) as error:
            raise UndecodableError(_INVALID_RECORD) from error
        record: dict[str, Any] = convert(parsed, budget, 0)
        return record

    def has_column(self, column: str) -> bool:
        return any(root.has_column(column) for root in self._roots)

    def _add_file(self, name: str, file: Any, references: Mapping[str, str]) -> None:
        """Add a file to the pool, after the files that it imports."""
        self._files[name] = file
        for other in file.dependency:
            if other not in self._files:
                imported = (
                    _parse_file(references[other]) if other in references else _builtin_file(other)
                )
                self._add_file(other, imported, references)
        file.name = name
        self._pool.Add(file)

    def _defining_file(self, file: Any) -> Any:
        """Return the .proto file that defines the message types, following files that only re-export another."""
        # The pool has rejected cycles of imports.
        while not file.message_type and len(file.public_dependency) == 1:
            if not 0 <= file.public_dependency[0] < len(file.dependency):
                raise BadSchemaError(
                    "the Protobuf schema is invalid: a public import refers to a file that the schema "
                    "does not import"
                )
            file = self._files[file.dependency[file.public_dependency[0]]]
        return file

    def _message_reader(self, index: tuple[int, ...]) -> tuple[Callable[[bytes], Any], Convert]:
        """Build and cache the parser and converter of a message type.

        index: The path to the type. For example, (1, 0) is the first type nested in the file's second type.
        """
        names = [self._file.package]
        types = self._file.message_type
        for place in index:
            if place >= len(types):
                raise UndecodableError(_NO_SUCH_TYPE)
            names.append(types[place].name)
            types = types[place].nested_type

        with self._build_lock:
            kind = self._pool.FindMessageTypeByName(".".join(filter(None, names)))
            parse = message_factory.GetMessageClass(kind).FromString
            self._readers[index] = parse, self._message_converter(kind, self._members)
            self._roots.append(self._message_shape(kind))
        return self._readers[index]

    def _message_converter(self, kind: Any, members: Collection[str] | None) -> Convert:
        """Return a function that converts a message to a dict of the fields `members`, or of all if None."""
        field_readers = [
            (field.name, _is_nullable(field), self._field_converter(field))
            for field in kind.fields
            if members is None or field.name in members
        ]

        def convert(message: Any, budget: ValueBudget, depth: int) -> dict[str, Any]:
            # A nested message counts as its fields plus itself. The top-level message is not counted.
            if depth > 0:
                _check_depth_and_budget(budget, depth, len(field_readers) + 1)
            record: dict[str, Any] = {}
            for name, is_nullable, convert_field in field_readers:
                if is_nullable and not message.HasField(name):
                    record[name] = None
                elif convert_field is None:
                    record[name] = getattr(message, name)
                else:
                    record[name] = convert_field(getattr(message, name), budget, depth + 1)
            return record

        return convert

    def _field_converter(self, field: Any) -> Convert | None:
        """Return the converter of a whole field, which may be a list or map, or None if it needs no conversion."""
        if _is_map(field):
            convert_value = (
                self._value_converter(field.message_type.fields_by_name["value"])
                or _identity_converter
            )
            # Sort the keys, because the library's order differs between processes.
            return lambda entries, budget, depth: {
                as_string(key): convert_value(entries[key], budget, depth)
                for key in sorted(entries, key=str)
            }

        convert_item = self._value_converter(field)
        if not field.is_repeated:
            return convert_item
        if field.type == FieldDescriptor.TYPE_FLOAT:
            return _as_converter(decoding.shorten_float32_list)
        if convert_item is None:
            return _as_converter(list)
        return lambda items, budget, depth: [convert_item(item, budget, depth) for item in items]

    def _value_converter(self, field: Any) -> Convert | None:
        """Return the converter of one element of a field, or None if it needs no conversion."""
        if field.enum_type is not None:
            # If a number has two names, the first wins. An unknown number stays a number.
            names = {
                member.number: member.name for member in reversed(list(field.enum_type.values))
            }
            return lambda number, _budget, _depth: names.get(number, number)
        if field.type == FieldDescriptor.TYPE_FLOAT:
            return _as_converter(decoding.shorten_float32)
        if field.type == FieldDescriptor.TYPE_BYTES:
            return _as_converter(decoding.decode_if_utf8)

        kind = field.message_type
        if kind is None:
            return None
        name = kind.full_name
        if name in _WELL_KNOWN:
            return _as_converter(_WELL_KNOWN[name])
        if name in _FREE_FORM:
            return _convert_struct_value
        if _WRAPPER.fullmatch(name):
            convert_wrapped = (
                self._value_converter(kind.fields_by_name["value"]) or _identity_converter
            )
            return lambda box, budget, depth: convert_wrapped(box.value, budget, depth)

        def convert(message: Any, budget: ValueBudget, depth: int) -> Any:
            # Build this lazily, because a type may be recursive.
            if name not in self._converters:
                self._converters[name] = self._message_converter(kind, None)
            return self._converters[name](message, budget, depth)

        return convert

    def _message_shape(self, kind: Any) -> SchemaShape:
        """Return the member names that the records of a message type can have."""
        if kind.full_name in self._shapes:
            return self._shapes[kind.full_name]

        # Register the shape before its members, because a type may be recursive.
        shape = self._shapes[kind.full_name] = SchemaShape(is_open=kind.full_name in _FREE_FORM)
        if kind.full_name in _WELL_KNOWN:
            return shape

        for field in kind.fields:
            inner = field.message_type
            may_hold_json = field.type == FieldDescriptor.TYPE_STRING
            may_be_map = inner is not None and field.is_repeated and "value" in inner.fields_by_name
            others = [] if inner is None else [self._message_shape(inner)]
            shape.members[field.name] = SchemaShape(
                is_open=may_hold_json or may_be_map, others=others
            )
        return shape


def _parse_message_index(message: bytes, at: int) -> tuple[tuple[int, ...], int]:
    """Parse a message index, which is the path to a nested type. Return it and the next position."""
    count, at = _parse_zigzag_varint(message, at)
    if count > MOST_DEPTH:
        raise UndecodableError(_NO_SUCH_TYPE)
    places = []
    for _ in range(count):
        place, at = _parse_zigzag_varint(message, at)
        places.append(place)
    index = tuple(places) or (0,)  # an empty path means the file's first type
    return index, at


def _parse_zigzag_varint(message: bytes, at: int) -> tuple[int, int]:
    """Parse a non-negative zigzag varint. Return it and the next position."""
    zigzag = 0
    for shift, byte in zip(range(0, _MOST_SHIFT, 7), message[at : at + 3], strict=False):
        zigzag |= (byte & ~_MORE) << shift
        at += 1
        is_last_byte = not byte & _MORE
        is_negative = zigzag & 1
        if is_last_byte and not is_negative:
            return zigzag >> 1, at
    raise UndecodableError(_NO_SUCH_TYPE)


def _parse_file(text: str) -> Any:
    try:
        return descriptor_pb2.FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
    except ValueError as error:
        raise NotCompiledError("the schema is uncompiled .proto text") from error
    except DecodeError as error:
        raise BadSchemaError(str(error)) from error


def _builtin_file(name: str) -> Any:
    """Return the descriptor of a .proto file that ships with the installed libraries."""
    match = _BUILT_IN.fullmatch(name)
    modules = []
    if match is not None:
        is_googles = name.startswith("google/")
        folders = [match[1].replace("/", ".")] if is_googles else _CONFLUENT
        modules = [f"{folder}.{match[2]}_pb2" for folder in folders]

    for module in modules:
        try:
            file = importlib.import_module(module).DESCRIPTOR
        except ImportError:
            continue
        if file.name != name:
            # The file has two names, and a schema may import it by both.
            return descriptor_pb2.FileDescriptorProto(dependency=[file.name], public_dependency=[0])
        return descriptor_pb2.FileDescriptorProto.FromString(file.serialized_pb)
    raise BadSchemaError(f"the schema imports {name}, which is not among its references")


def _convert_struct_value(message: Any, budget: ValueBudget, depth: int) -> Any:
    """Convert a Struct, ListValue or Value, which are Protobuf's form of JSON."""
    _check_depth_and_budget(budget, depth, values=1)
    name = message.DESCRIPTOR.name
    if name == "Struct":
        fields = message.fields
        return {
            key: _convert_struct_value(fields[key], budget, depth + 1) for key in sorted(fields)
        }
    if name == "ListValue":
        return [_convert_struct_value(item, budget, depth + 1) for item in message.values]
    chosen = message.WhichOneof("kind")
    if chosen in ("struct_value", "list_value"):
        return _convert_struct_value(getattr(message, chosen), budget, depth)
    return None if chosen in (None, "null_value") else getattr(message, chosen)


def _check_depth_and_budget(budget: ValueBudget, depth: int, values: int) -> None:
    if depth >= MOST_DEPTH:
        raise UndecodableError("Protobuf that is nested too deeply")
    budget.spend(values)


def _is_nullable(field: Any) -> bool:
    """Return whether a Protobuf field is read as null when it is unset, instead of as its default value."""
    return bool(field.containing_oneof or (field.has_presence and not field.has_default_value))


def _is_map(field: Any) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def _strip_trailing_zeros(number: str) -> str:
    """Strip trailing zeros, as in 12.50 to 12.5, so that the string gives the same ID as the number."""
    match = _ZEROS.fullmatch(number)
    return number if match is None else match[1]


def _as_converter(convert: Callable[[Any], Any]) -> Convert:
    return lambda value, _budget, _depth: convert(value)


def _identity_converter(value: Any, _budget: ValueBudget, _depth: int) -> Any:
    return value
