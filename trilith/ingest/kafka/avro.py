"""Decoding of Avro messages into records with fastavro.

fastavro trusts its input, so a huge count of zero-byte items or a recursive record can exhaust memory or the
stack. It is therefore given an equivalent schema that rules these out. That schema has no logical types, so a
date that Python cannot represent rejects a record only if the job needs that date.
"""

from __future__ import annotations

import json
from functools import partial
from io import BytesIO
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

import fastavro

from trilith.ingest.kafka import decoding
from trilith.ingest.kafka.decoding import MOST_DEPTH, BadSchemaError, SchemaShape, UndecodableError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from trilith.ingest.kafka.decoding import ValueBudget
    from trilith.ingest.kafka.registry import Schema

    Convert = Callable[[Any], Any]

_INVALID_RECORD = "not Avro of the schema that it names"
_PRIMITIVES = frozenset(["null", "boolean", "int", "long", "float", "double", "bytes", "string"])
# A type that no message is long enough to contain.
_NEVER = {"type": "fixed", "name": "never", "size": (1 << 31) - 1}
# Records of nulls and nested records could otherwise expand without limit from a few bytes.
_MOST_VALUES_A_BYTE = 256
_UUID_BYTES = 16
_DURATION_BYTES = 12
_TIMES: Mapping[tuple[str, str], Convert] = {
    ("int", "date"): decoding.format_epoch_days,
    ("int", "time-millis"): lambda ms: decoding.format_time_of_day(ms * 1_000),
    ("long", "time-micros"): decoding.format_time_of_day,
    ("long", "timestamp-millis"): lambda ms: decoding.to_datetime(ms * 1_000),
    ("long", "timestamp-micros"): decoding.to_datetime,
    ("long", "timestamp-nanos"): lambda ns: decoding.to_datetime(ns // 1_000),
    ("long", "local-timestamp-millis"): lambda ms: decoding.format_naive_timestamp(ms * 1_000),
    ("long", "local-timestamp-micros"): decoding.format_naive_timestamp,
    ("long", "local-timestamp-nanos"): lambda ns: decoding.format_naive_timestamp(ns // 1_000),
}


class AvroDecoder:
    """A Decoder for the messages of one Avro schema."""

    def __init__(self, schema: Schema, members: Collection[str] | None) -> None:
        """Compile the schema. `members` lists the fields to convert (None for all). Raises BadSchemaError."""
        try:
            types = _TypeRewriter(schema.references, members)
            root = types.to_safe_type(json.loads(schema.text), "", 0)
            self._schema = fastavro.parse_schema(types.to_schema(root.schema))
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise BadSchemaError(f"{type(error).__name__}: {error}") from error
        except fastavro.schema.SchemaParseException as error:
            raise BadSchemaError(str(error)) from error
        self._convert = root.convert
        self._shape = root.shape

    def decode(self, message: bytes, at: int, budget: ValueBudget) -> dict[str, Any]:
        del budget  # every value takes at least a fraction of a byte
        stream = BytesIO(message)
        stream.seek(at)
        try:
            record: Any = fastavro.schemaless_reader(stream, self._schema, None)
        except (EOFError, ValueError, IndexError, OverflowError, RecursionError) as error:
            raise UndecodableError(_INVALID_RECORD) from error
        if stream.tell() != len(message):
            raise UndecodableError(_INVALID_RECORD)

        if self._convert is not None:
            record = self._convert(record)
        if not isinstance(record, dict):
            raise UndecodableError("not a record of Avro")
        return record

    def has_column(self, column: str) -> bool:
        return self._shape.has_column(column)


class _AvroType(NamedTuple):
    """A schema for fastavro, with the conversion of its values, if any.

    shape: The member names that its values can have.
    least_bytes: A lower bound of a value's encoded size. It is 0 only if a value can take no bytes.
    values: The number of values in it, which counts a record and its fields, and any other type as one.
    """

    schema: Any
    convert: Convert | None
    shape: SchemaShape
    least_bytes: int = 1
    values: int = 1


class _TypeRewriter:
    """A rewriter of Avro types into forms that are safe to decode. It unrolls recursion to a fixed depth."""

    def __init__(self, references: Mapping[str, str], members: Collection[str] | None) -> None:
        self._members = members
        self._named_types: dict[str, tuple[Any, str]] = {}
        self._type_cache: dict[tuple[str, int], _AvroType] = {}
        self._count = 0
        self._written_names: set[str] = set()
        for text in references.values():
            self._register_types(json.loads(text), "")

    def to_safe_type(self, schema: Any, namespace: str, depth: int) -> _AvroType:
        """Rewrite an Avro type into a form that is safe to decode. `depth` is its nesting level in records."""
        if depth == 0:
            self._register_types(schema, namespace)
        if isinstance(schema, list):
            return self._rewrite_union(
                [self.to_safe_type(branch, namespace, depth) for branch in schema]
            )
        if isinstance(schema, str):
            if schema not in _PRIMITIVES:
                return self.to_safe_type(*self._look_up_type(schema, namespace), depth)
            schema = {"type": schema}

        kind = schema["type"]
        if kind in ("record", "error"):
            name = _full_name(schema, namespace)
            if (name, depth) not in self._type_cache:
                self._type_cache[name, depth] = self._rewrite_record(
                    schema, name.rpartition(".")[0], depth
                )
            return self._type_cache[name, depth]
        if kind == "array":
            return _rewrite_array(self.to_safe_type(schema["items"], namespace, depth))
        if kind == "map":
            return _rewrite_map(self.to_safe_type(schema["values"], namespace, depth))
        if kind == "enum":
            return _AvroType(
                self._unique_name(type=kind, symbols=schema["symbols"]),
                convert=None,
                shape=SchemaShape(),
            )
        if kind == "fixed":
            size = max(0, schema["size"])
            # A duration is converted to an object.
            shape = SchemaShape(is_open=schema.get("logicalType") == "duration")
            return _AvroType(
                self._unique_name(type=kind, size=size), _primitive_converter(schema), shape, size
            )
        if isinstance(kind, str) and kind in _PRIMITIVES:
            # A string may contain a JSON object.
            shape = SchemaShape(is_open=kind == "string")
            least_bytes = 0 if kind == "null" else 1
            return _AvroType(kind, _primitive_converter(schema), shape, least_bytes)
        # The member "type" holds a nested definition, or the name of a type.
        return self.to_safe_type(kind, namespace, depth)

    def to_schema(self, schema: Any) -> Any:
        """Return the schema as Avro requires it, with each named type defined once and then referenced."""
        if isinstance(schema, list):
            return list(map(self.to_schema, schema))
        if isinstance(schema, str):
            return schema
        if "name" in schema:
            if schema["name"] in self._written_names:
                return schema["name"]
            self._written_names.add(schema["name"])
        if "fields" in schema:
            fields = [
                {**field, "type": self.to_schema(field["type"])} for field in schema["fields"]
            ]
            return {**schema, "fields": fields}
        inner = {key: self.to_schema(schema[key]) for key in ("items", "values") if key in schema}
        return {**schema, **inner}

    def _register_types(self, schema: Any, namespace: str) -> None:
        """Record the definition and the enclosing namespace of each named type in a schema."""
        if isinstance(schema, list):
            for branch in schema:
                self._register_types(branch, namespace)
        elif isinstance(schema, dict):
            if schema["type"] in ("record", "error", "enum", "fixed"):
                name = _full_name(schema, namespace)
                self._named_types[name] = schema, namespace
                namespace = name.rpartition(".")[0]
            field_types = [field["type"] for field in schema.get("fields", ())]
            inner_types = [schema.get(key) for key in ("type", "items", "values")]
            self._register_types([*field_types, *inner_types], namespace)

    def _look_up_type(self, name: str, namespace: str) -> tuple[Any, str]:
        definition = self._named_types.get(f"{namespace}.{name}") or self._named_types.get(name)
        if definition is None:
            raise BadSchemaError(f"type {name} is not defined in the schema or its references")
        return definition

    def _unique_name(self, **schema: Any) -> dict[str, Any]:
        """Return a type with a new name, because unrolling defines the same type once for each depth."""
        self._count += 1
        return {**schema, "name": f"t{self._count}"}

    def _rewrite_record(self, schema: Any, namespace: str, depth: int) -> _AvroType:
        """Rewrite a record. At MOST_DEPTH it becomes _NEVER, so that deeper messages fail to decode."""
        if depth == MOST_DEPTH:
            return _AvroType(_NEVER, convert=None, shape=SchemaShape())
        fields = {
            field["name"]: self.to_safe_type(field["type"], namespace, depth + 1)
            for field in schema["fields"]
        }
        least_bytes = sum(field.least_bytes for field in fields.values())
        values = 1 + sum(field.values for field in fields.values())
        if values > _MOST_VALUES_A_BYTE * (least_bytes + 1):
            raise BadSchemaError(
                f"Avro record {schema['name']} would expand {least_bytes} bytes to {values:,} values, "
                "which exceeds the limit"
            )

        # `members` selects only among the fields of the top-level record.
        wanted = self._members if depth == 0 and self._members is not None else fields
        converters = [
            (name, field.convert)
            for name, field in fields.items()
            if field.convert and name in wanted
        ]

        def convert(record: dict[str, Any]) -> dict[str, Any]:
            for name, convert_field in converters:
                record[name] = convert_field(record[name])
            return record

        field_schemas = [{"name": name, "type": field.schema} for name, field in fields.items()]
        return _AvroType(
            self._unique_name(type="record", fields=field_schemas),
            convert if converters else None,
            SchemaShape({name: field.shape for name, field in fields.items()}),
            least_bytes,
            values,
        )

    def _rewrite_union(self, branches: list[_AvroType]) -> _AvroType:
        shape = SchemaShape(others=[branch.shape for branch in branches])
        schemas = [branch.schema for branch in branches]
        non_null = [branch for branch in branches if branch.schema != "null"]
        if not any(branch.convert for branch in non_null):
            return _AvroType(schemas, convert=None, shape=shape)
        if len(non_null) == 1:
            convert_value: Any = non_null[0].convert
            return _AvroType(
                schemas, lambda value: None if value is None else convert_value(value), shape
            )

        # A value does not reveal its union branch. A wrapper record does, and takes no bytes.
        converters = {f"b{i}": branch.convert for i, branch in enumerate(branches)}
        boxes = [
            self._unique_name(type="record", fields=[{"name": name, "type": schema}])
            for name, schema in zip(converters, schemas, strict=True)
        ]

        def convert(box: dict[str, Any]) -> Any:
            name, value = box.popitem()
            convert_branch = converters[name]
            return value if convert_branch is None else convert_branch(value)

        return _AvroType(boxes, convert, shape)


def _rewrite_array(item: _AvroType) -> _AvroType:
    # If the items take no bytes, _NEVER makes every non-empty array fail to decode.
    schema = {"type": "array", "items": item.schema if item.least_bytes else _NEVER}
    convert_item = item.convert
    # The items may be the key-value entries of a map.
    shape = SchemaShape(is_open="value" in item.shape.members, others=[item.shape])
    if convert_item is decoding.shorten_float32:
        return _AvroType(schema, decoding.shorten_float32_list, shape)
    return _AvroType(
        schema,
        None if convert_item is None else lambda items: list(map(convert_item, items)),
        shape,
    )


def _rewrite_map(value: _AvroType) -> _AvroType:
    schema = {"type": "map", "values": value.schema}
    convert_value = value.convert
    if convert_value is None:
        return _AvroType(schema, convert=None, shape=SchemaShape(is_open=True))
    return _AvroType(
        schema,
        lambda entries: {key: convert_value(value) for key, value in entries.items()},
        SchemaShape(is_open=True),
    )


def _primitive_converter(schema: Mapping[str, Any]) -> Convert | None:
    """Return the conversion of a primitive or fixed type. Invalid logical types are ignored, per spec."""
    kind = schema["type"]
    logical = schema.get("logicalType", "")
    if kind == "float":
        return decoding.shorten_float32
    if kind not in ("bytes", "fixed"):
        return _TIMES.get((kind, logical))

    scale = schema.get("scale", 0)
    if logical == "decimal" and isinstance(scale, int):
        return partial(decoding.decode_decimal, scale=scale)
    if (logical, schema.get("size")) == ("uuid", _UUID_BYTES):
        return lambda value: str(UUID(bytes=value))
    if (logical, schema.get("size")) == ("duration", _DURATION_BYTES):
        return _decode_duration
    return decoding.decode_if_utf8


def _decode_duration(value: bytes) -> dict[str, int]:
    parts = (int.from_bytes(value[at : at + 4], "little") for at in (0, 4, 8))
    return dict(zip(("months", "days", "milliseconds"), parts, strict=True))


def _full_name(schema: Mapping[str, Any], namespace: str) -> str:
    name: str = schema["name"]
    own_namespace = schema.get("namespace", namespace)
    return f"{own_namespace}.{name}" if own_namespace and "." not in name else name
