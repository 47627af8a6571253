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
from trilith.ingest.kafka.decoding import MOST_DEPTH, BadSchemaError, Shape, UndecodableError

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
_UUID_BYTES, _DURATION_BYTES = 16, 12
_TIMES: Mapping[tuple[str, str], Convert] = {
    ("int", "date"): decoding.day,
    ("int", "time-millis"): lambda ms: decoding.time_of_day(ms * 1_000),
    ("long", "time-micros"): decoding.time_of_day,
    ("long", "timestamp-millis"): lambda ms: decoding.instant(ms * 1_000),
    ("long", "timestamp-micros"): decoding.instant,
    ("long", "timestamp-nanos"): lambda ns: decoding.instant(ns // 1_000),
    ("long", "local-timestamp-millis"): lambda ms: decoding.clock_time(ms * 1_000),
    ("long", "local-timestamp-micros"): decoding.clock_time,
    ("long", "local-timestamp-nanos"): lambda ns: decoding.clock_time(ns // 1_000),
}


class AvroDecoder:
    """A Decoder for the messages of one Avro schema."""

    def __init__(self, schema: Schema, members: Collection[str] | None) -> None:
        """Compile the schema. `members` lists the fields to convert (None for all). Raises BadSchemaError."""
        try:
            types = _Types(schema.references, members)
            root = types.of(json.loads(schema.text), "", 0)
            self._schema = fastavro.parse_schema(types.written(root.schema))
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise BadSchemaError(f"{type(error).__name__}: {error}") from error
        except fastavro.schema.SchemaParseException as error:
            raise BadSchemaError(str(error)) from error
        self._convert = root.convert
        self._shape = root.shape

    def decode(self, message: bytes, at: int, room: ValueBudget) -> dict[str, Any]:
        del room  # every value takes at least a fraction of a byte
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

    def declares(self, column: str) -> bool:
        return self._shape.has(column)


class _Type(NamedTuple):
    """A schema for fastavro, with the conversion of its values, if any.

    least_bytes, values: The encoded size of the shortest value, and how many values it decodes to.
    """

    schema: Any
    convert: Convert | None
    shape: Shape
    least_bytes: int = 1
    values: int = 1


class _Types:
    """A rewriter of Avro types into forms that are safe to decode. It unrolls recursion to a fixed depth."""

    def __init__(self, references: Mapping[str, str], members: Collection[str] | None) -> None:
        self._members = members
        self._named: dict[str, tuple[Any, str]] = {}
        self._made: dict[tuple[str, int], _Type] = {}
        self._count = 0
        self._written: set[str] = set()
        for text in references.values():
            self._observe(json.loads(text), "")

    def of(self, schema: Any, namespace: str, depth: int) -> _Type:
        """Rewrite an Avro type into a form that is safe to decode. `depth` is its nesting level in records."""
        if not depth:
            self._observe(schema, namespace)
        if isinstance(schema, list):
            return self._union([self.of(branch, namespace, depth) for branch in schema])
        if isinstance(schema, str):
            if schema not in _PRIMITIVES:
                return self.of(*self._found(schema, namespace), depth)
            schema = {"type": schema}
        kind = schema["type"]
        if kind in ("record", "error"):
            name = _full_name(schema, namespace)
            if (name, depth) not in self._made:
                self._made[name, depth] = self._record(schema, name.rpartition(".")[0], depth)
            return self._made[name, depth]
        if kind == "array":
            return _array(self.of(schema["items"], namespace, depth))
        if kind == "map":
            return _map(self.of(schema["values"], namespace, depth))
        if kind == "enum":
            return _Type(
                self._name(type=kind, symbols=schema["symbols"]), convert=None, shape=Shape()
            )
        if kind == "fixed":
            size = max(0, schema["size"])
            shape = Shape(is_open=schema.get("logicalType") == "duration")
            return _Type(self._name(type=kind, size=size), _conversion(schema), shape, size)
        if isinstance(kind, str) and kind in _PRIMITIVES:
            # A string may contain a JSON object.
            shape = Shape(is_open=kind == "string")
            return _Type(kind, _conversion(schema), shape, int(kind != "null"))
        return self.of(kind, namespace, depth)

    def written(self, schema: Any) -> Any:
        """Return the schema as Avro requires it, with each named type defined once and then referenced."""
        if isinstance(schema, list):
            return list(map(self.written, schema))
        if isinstance(schema, str):
            return schema
        if "name" in schema:
            if schema["name"] in self._written:
                return schema["name"]
            self._written.add(schema["name"])
        if "fields" in schema:
            fields = [{**field, "type": self.written(field["type"])} for field in schema["fields"]]
            return {**schema, "fields": fields}
        inner = {key: self.written(schema[key]) for key in ("items", "values") if key in schema}
        return {**schema, **inner}

    def _observe(self, schema: Any, namespace: str) -> None:
        if isinstance(schema, list):
            for branch in schema:
                self._observe(branch, namespace)
        elif isinstance(schema, dict):
            if schema["type"] in ("record", "error", "enum", "fixed"):
                name = _full_name(schema, namespace)
                self._named[name] = schema, namespace
                namespace = name.rpartition(".")[0]
            fields = [field["type"] for field in schema.get("fields", ())]
            self._observe([*fields, *map(schema.get, ("type", "items", "values"))], namespace)

    def _found(self, name: str, namespace: str) -> tuple[Any, str]:
        found = self._named.get(f"{namespace}.{name}") or self._named.get(name)
        if found is None:
            raise BadSchemaError(f"type {name} is not defined in the schema or its references")
        return found

    def _name(self, **schema: Any) -> dict[str, Any]:
        self._count += 1
        return {**schema, "name": f"t{self._count}"}

    def _record(self, schema: Any, namespace: str, depth: int) -> _Type:
        if depth == MOST_DEPTH:
            return _Type(_NEVER, convert=None, shape=Shape())
        fields = {
            field["name"]: self.of(field["type"], namespace, depth + 1)
            for field in schema["fields"]
        }
        least_bytes = sum(field.least_bytes for field in fields.values())
        values = 1 + sum(field.values for field in fields.values())
        if values > _MOST_VALUES_A_BYTE * (least_bytes + 1):
            raise BadSchemaError(
                f"Avro record {schema['name']} would expand {least_bytes} bytes to {values:,} values, "
                "which exceeds the limit"
            )
        wanted = fields if depth or self._members is None else self._members
        steps = [
            (name, field.convert)
            for name, field in fields.items()
            if field.convert and name in wanted
        ]

        def convert(record: dict[str, Any]) -> dict[str, Any]:
            for name, step in steps:
                record[name] = step(record[name])
            return record

        own = [{"name": name, "type": field.schema} for name, field in fields.items()]
        return _Type(
            self._name(type="record", fields=own),
            convert if steps else None,
            Shape({name: field.shape for name, field in fields.items()}),
            least_bytes,
            values,
        )

    def _union(self, branches: list[_Type]) -> _Type:
        shape = Shape(others=[branch.shape for branch in branches])
        schemas = [branch.schema for branch in branches]
        present = [branch for branch in branches if branch.schema != "null"]
        if not any(branch.convert for branch in present):
            return _Type(schemas, convert=None, shape=shape)
        if len(present) == 1:
            only: Any = present[0].convert
            return _Type(schemas, lambda value: None if value is None else only(value), shape)
        # A value does not reveal its union branch. A wrapper record does, and takes no bytes.
        steps = {f"b{i}": branch.convert for i, branch in enumerate(branches)}
        boxes = [
            self._name(type="record", fields=[{"name": name, "type": schema}])
            for name, schema in zip(steps, schemas, strict=True)
        ]

        def convert(box: dict[str, Any]) -> Any:
            name, value = box.popitem()
            step = steps[name]
            return value if step is None else step(value)

        return _Type(boxes, convert, shape)


def _array(item: _Type) -> _Type:
    schema = {"type": "array", "items": item.schema if item.least_bytes else _NEVER}
    step = item.convert
    # The items may be the key-value entries of a map.
    shape = Shape(is_open="value" in item.shape.members, others=[item.shape])
    if step is decoding.short_float:
        return _Type(schema, decoding.short_floats, shape)
    return _Type(schema, None if step is None else lambda items: list(map(step, items)), shape)


def _map(value: _Type) -> _Type:
    schema, step = {"type": "map", "values": value.schema}, value.convert
    if step is None:
        return _Type(schema, convert=None, shape=Shape(is_open=True))
    return _Type(
        schema,
        lambda found: {key: step(value) for key, value in found.items()},
        Shape(is_open=True),
    )


def _conversion(schema: Mapping[str, Any]) -> Convert | None:
    """Return the conversion of a primitive or fixed type. Invalid logical types are ignored, per spec."""
    kind, logical = schema["type"], schema.get("logicalType", "")
    if kind == "float":
        return decoding.short_float
    if kind not in ("bytes", "fixed"):
        return _TIMES.get((kind, logical))
    scale = schema.get("scale", 0)
    if logical == "decimal" and isinstance(scale, int):
        return partial(decoding.decimal_number, scale=scale)
    if (logical, schema.get("size")) == ("uuid", _UUID_BYTES):
        return lambda value: str(UUID(bytes=value))
    if (logical, schema.get("size")) == ("duration", _DURATION_BYTES):
        return _duration
    return decoding.text_or_bytes


def _duration(value: bytes) -> dict[str, int]:
    parts = (int.from_bytes(value[at : at + 4], "little") for at in (0, 4, 8))
    return dict(zip(("months", "days", "milliseconds"), parts, strict=True))


def _full_name(schema: Mapping[str, Any], namespace: str) -> str:
    name: str = schema["name"]
    own = schema.get("namespace", namespace)
    return f"{own}.{name}" if own and "." not in name else name
