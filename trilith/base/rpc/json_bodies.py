"""Decode JSON request bodies in the forms that common serializers write by default (docs/design/rpc.md#http)."""

from __future__ import annotations

import codecs
import json
from contextlib import suppress
from functools import cache
from typing import Any

import msgspec
import numpy as np
from msgspec import inspect

# An empty object takes 2 bytes in a body and about 70 in memory, so the size limit of a body does not bound memory.
MOST_CONTAINERS = 1_000_000
# A large body is scanned in parts of this many bytes, which bounds the temporary arrays.
_COUNTED_AT_ONCE = 1 << 20
_LEGACY_CHARSETS = frozenset({"iso-8859-1", "latin1", "windows-1252"})
# A float64 represents all integers below this exactly.
_EXACT = 1 << 53


def as_utf8(body: bytes, charset: str | None) -> bytes:
    """Return a body as UTF-8 without a byte order mark.

    UTF-16 and UTF-32 are detected. `charset`, from the Content-Type header, applies only if the body is not valid
    UTF-8, because some clients declare ISO-8859-1 whatever they send. Raises ValueError.
    """
    encoding = json.detect_encoding(body)
    if not encoding.startswith("utf-8"):
        return body.decode(encoding).encode()

    body = body.removeprefix(codecs.BOM_UTF8)
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError:
            if charset is None or charset.lower() not in _LEGACY_CHARSETS:
                raise
            return body.decode(charset).encode()
    return body


def check_container_count(body: bytes) -> None:
    """Raise ValueError if JSON has too many objects or arrays, without decoding it."""
    for opening, name in ((b"{", "objects"), (b"[", "arrays")):
        # One more is allowed for the container of all the others. The cheap checks come first: each container
        # takes at least two bytes, and count() gives an upper bound, because it includes brackets in strings.
        if len(body) > 2 * MOST_CONTAINERS and body.count(opening) > MOST_CONTAINERS + 1:
            count = _count_outside_strings(body, opening)
            if count > MOST_CONTAINERS + 1:
                raise ValueError(
                    f"the request has {count:,} JSON {name}, but the limit is {MOST_CONTAINERS:,}; "
                    "split the request"
                )


def _count_outside_strings(body: bytes, character: bytes) -> int:
    # Without the escaped backslashes and quotes, each quote opens or closes a string.
    characters = np.frombuffer(body.replace(b"\\\\", b"").replace(b'\\"', b""), np.uint8)
    count = 0
    in_string = False
    for start in range(0, len(characters), _COUNTED_AT_ONCE):
        part = characters[start : start + _COUNTED_AT_ONCE]
        # A character is inside a string after an odd number of quotes. `in_string` carries that between parts.
        inside = np.logical_xor.accumulate(part == ord('"')) ^ in_string
        count += int(np.count_nonzero((part == ord(character)) & ~inside))
        in_string = bool(inside[-1])
    return count


def parse_json(body: bytes) -> Any:
    """Parse JSON, including the NaN and Infinity that Python writes. Raises ValueError and RecursionError."""
    try:
        return msgspec.json.decode(body)
    except msgspec.DecodeError:
        if b"NaN" not in body and b"Infinity" not in body:
            raise
    value = json.loads(body.decode())
    json.dumps(value, ensure_ascii=False).encode()  # rejects unpaired surrogates, as msgspec does
    return value


def decode_request[Request](decoder: msgspec.json.Decoder[Request], body: bytes) -> Request:
    """Decode a request. Raises ValueError and RecursionError.

    A body that does not match the type exactly is converted: null members are dropped, member names match in any case
    and without underscores, and numbers may be strings. Keys of mappings, such as feature names, stay as they are.
    """
    check_container_count(body)
    with suppress(msgspec.DecodeError):
        return decoder.decode(body)

    kind: Any = decoder.type
    value = _normalize(parse_json(body), _type_info(kind))
    request: Request = msgspec.convert(value, kind, strict=False)
    return request


def normalize_field_name(name: str) -> str:
    """Return the form that snake_case, camelCase, PascalCase and kebab-case spellings of a name share."""
    return name.replace("_", "").replace("-", "").strip().casefold()


@cache
def _type_info(kind: Any) -> inspect.Type:
    return inspect.type_info(kind)


def _union_variants(kind: inspect.Type) -> list[inspect.Type]:
    """Return the members of a union, or else the type itself, without any annotations."""
    if isinstance(kind, inspect.Metadata):
        return _union_variants(kind.type)
    if isinstance(kind, inspect.UnionType):
        return [option for member in kind.types for option in _union_variants(member)]
    return [kind]


def _normalize(value: Any, kind: inspect.Type) -> Any:
    """Apply the conversions of decode_request() to all structs within a JSON value."""
    for option in _union_variants(kind):
        match option, value:
            case inspect.StructType(), dict():
                return _normalize_struct(value, option)
            case inspect.DictType(value_type=inner), dict() if _has_concrete_type(inner):
                return {
                    key: _normalize(item, inner) for key, item in value.items() if item is not None
                }
            case inspect.ListType(item_type=inner), list() if _has_concrete_type(inner):
                return [_normalize(item, inner) for item in value]
    return value


def _has_concrete_type(kind: inspect.Type) -> bool:
    return not isinstance(_union_variants(kind)[0], inspect.AnyType)


def _normalize_struct(sent: dict[str, Any], struct: inspect.StructType) -> dict[str, Any]:
    fields = {normalize_field_name(field.name): field for field in struct.fields}
    members: dict[str, Any] = {}
    for name, value in sent.items():
        field = fields.get(normalize_field_name(name))
        if value is None:
            continue
        if field is None:
            raise ValueError(
                f"unknown field `{name}`; the fields are {', '.join(field.name for field in struct.fields)}"
            )
        if field.name in members:
            raise ValueError(f"field `{field.name}` is given in two spellings; send one")
        members[field.name] = _normalize_field(value, field)
    return members


def _normalize_field(value: Any, field: inspect.Field) -> Any:
    """Normalize a member. A float for an integer is rounded if it counts microseconds, and rejected if it is inexact."""
    kinds = {type(option) for option in _union_variants(field.type)}
    expects_integer = inspect.IntType in kinds and inspect.FloatType not in kinds
    if not (expects_integer and isinstance(value, float)):
        return _normalize(value, field.type)

    if field.name.endswith("_us") and abs(value) < 1 << 63:
        return round(value)  # time.time() * 1e6 has a fraction
    if abs(value) >= _EXACT:
        raise ValueError(
            f"the number {value} in field `{field.name}` is too large to be exact and has lost digits; "
            "send it as a string"
        )
    return value
