"""Lookup by dotted name in JSON objects, key-value lists, and strings that contain JSON."""

from __future__ import annotations

import ast
import json
import re
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

# Common member names in a map that is written as a list of key-value objects.
ENTRY_MEMBERS = (
    ("key", "value"),
    ("name", "value"),
    ("Key", "Value"),
    ("Name", "Value"),
    ("k", "v"),
)
# The members of a value with one field per type, as Google Analytics and OpenTelemetry write it.
TYPED_VALUE = re.compile(
    r"(string|int|integer|long|float|double|number|decimal|bool|boolean)_?value", re.IGNORECASE
)
_VALUE_MEMBERS = frozenset(value for _, value in ENTRY_MEMBERS)
_NOT_A_NUMBER = re.compile(r"\bnan\b")


def get_member(value: Any, name: str) -> Any:
    """Return the value of a name such as "user.id", which may be a literal or a nested member, or None.

    A list of objects gives the list of their values, and a key-value list gives the value of that key.
    Strings that contain objects or lists are parsed first.
    """
    if isinstance(value, str):
        value = parse_embedded_json(value)

    if isinstance(value, list):
        if not value:
            return None
        if isinstance(value[0], str):
            value = _parse_string_items(value)
        entry_members = key_value_member_names(value)
        # A name such as "key" selects that member of every entry, instead of one entry's value.
        if entry_members is not None and name.partition(".")[0] not in value[0]:
            return _look_up_entry(value, *entry_members, name)
        return [get_member(item, name) for item in value]

    if not isinstance(value, dict):
        return None
    if name in value:
        return value[name]

    # Member names may contain dots themselves, so try to split the name at each dot.
    for dot, character in enumerate(name):
        if character == "." and name[:dot] in value:
            member = get_member(value[name[:dot]], name[dot + 1 :])
            if member is not None:
                return member
    return None


def parse_embedded_json(text: str) -> Any:
    """Parse a string as a JSON or Python object or list. Return None if it is neither."""
    if not text.lstrip().startswith(("{", "[")):
        return None
    try:
        return msgspec.json.decode(text)
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        pass
    try:
        return json.loads(text)  # also accepts NaN
    except ValueError, RecursionError:
        pass
    try:
        return ast.literal_eval(_NOT_A_NUMBER.sub("None", text.strip()))
    except ValueError, SyntaxError, RecursionError, MemoryError:
        return None


def _parse_string_items(items: list[Any]) -> list[Any]:
    return [parse_embedded_json(item) if isinstance(item, str) else item for item in items]


def key_value_member_names(items: Sequence[Any]) -> tuple[str, str] | None:
    """Return the key and value member names of a key-value list, or None for any other list."""
    first = items[0] if items else None
    if not isinstance(first, dict) or _VALUE_MEMBERS.isdisjoint(first):
        return None
    for key, value in ENTRY_MEMBERS:
        if key in first and all(isinstance(item, dict) and key in item for item in items):
            return key, value
    return None


def nested_field_names(value: Any, prefix: str) -> Iterator[str]:
    """Yield the dotted names of the fields nested in a JSON value, such as "user.id" for the prefix "user"."""
    if isinstance(value, str):
        value = parse_embedded_json(value)

    if isinstance(value, list):
        if value and isinstance(value[0], str):
            value = _parse_string_items(value)
        entry_members = key_value_member_names(value)
        if entry_members is not None:
            key_member, _ = entry_members
            yield from (f"{prefix}.{item[key_member]}" for item in value)
            return
        for item in value:
            if isinstance(item, dict):
                yield from nested_field_names(item, prefix)
            elif isinstance(item, tuple):  # a map entry from Arrow
                yield f"{prefix}.{item[0]}"
    elif isinstance(value, dict):
        for name, inner in value.items():
            if not isinstance(inner, dict):
                yield f"{prefix}.{name}"
            yield from nested_field_names(inner, f"{prefix}.{name}")


def _look_up_entry(entries: Sequence[Any], key_member: str, value_member: str, name: str) -> Any:
    """Look up `name` in a list of key-value objects. The last match wins, and dotted names may be nested."""
    for entry in reversed(entries):
        if entry[key_member] == name:
            return _unwrap_typed_value(entry.get(value_member))
    for dot, character in enumerate(name):
        if character == ".":
            for entry in reversed(entries):
                if entry[key_member] == name[:dot]:
                    return get_member(entry.get(value_member), name[dot + 1 :])
    return None


def _unwrap_typed_value(value: Any) -> Any:
    """Unwrap a typed value such as {"string_value": "a", "int_value": null} to the field that is set."""
    if not isinstance(value, dict):
        return value
    typed = [inner for name, inner in value.items() if TYPED_VALUE.fullmatch(name)]
    if not typed:
        return value
    return next((inner for inner in typed if inner is not None), None)
