"""Values within JSON values by dotted name: members, entries of lists of key and value, objects kept as text."""

from __future__ import annotations

import ast
import json
import re
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

# How programs write a map as a list of objects, one for each entry.
ENTRY_MEMBERS = (
    ("key", "value"),
    ("name", "value"),
    ("Key", "Value"),
    ("Name", "Value"),
    ("k", "v"),
)
# The members of an entry's value that has one for each type, as Google Analytics and OpenTelemetry write it.
TYPED_VALUE = re.compile(
    r"(string|int|integer|long|float|double|number|decimal|bool|boolean)_?value", re.IGNORECASE
)
_VALUE_MEMBERS = frozenset(value for _, value in ENTRY_MEMBERS)
_NOT_A_NUMBER = re.compile(r"\bnan\b")


def member(value: Any, name: str) -> Any:
    """The value of "user.id" in an object: a member of that name, or one of a nested object.

    Of a list of objects, the list of their values; of a list of entries, each a key and a value, the value
    of that key. A text that is an object, or a list of such, counts as what it is. None if there is none.
    """
    if isinstance(value, str):
        value = opened(value)
    if isinstance(value, list):
        if not value:
            return None
        if isinstance(value[0], str):
            value = [opened(item) if isinstance(item, str) else item for item in value]
        pair = entry_members(value)
        if pair is not None and name.partition(".")[0] not in value[0]:
            return _entry(value, *pair, name)
        return [member(item, name) for item in value]
    if not isinstance(value, dict):
        return None
    if name in value:
        return value[name]
    for i, sign in enumerate(name):
        if sign == "." and name[:i] in value:
            found = member(value[name[:i]], name[i + 1 :])
            if found is not None:
                return found
    return None


def opened(text: str) -> Any:
    """The object or list that a text is, as JSON or Python writes it; None: it is neither."""
    if not text.lstrip().startswith(("{", "[")):
        return None
    try:
        return msgspec.json.decode(text)
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        pass
    try:
        return json.loads(text)  # takes NaN as well
    except (ValueError, RecursionError):
        pass
    try:
        return ast.literal_eval(_NOT_A_NUMBER.sub("None", text.strip()))
    except (ValueError, SyntaxError, RecursionError, MemoryError):
        return None


def entry_members(items: Sequence[Any]) -> tuple[str, str] | None:
    """What the members of the entries of a map are called; None: these are no entries."""
    first = items[0] if items else None
    if not isinstance(first, dict) or _VALUE_MEMBERS.isdisjoint(first):
        return None
    for key, value in ENTRY_MEMBERS:
        if key in first and all(isinstance(item, dict) and key in item for item in items):
            return key, value
    return None


def names_within(value: Any, prefix: str) -> Iterator[str]:
    """The names by which member() finds something within a value, each after the prefix and a dot."""
    if isinstance(value, str):
        value = opened(value)
    if isinstance(value, list):
        if value and isinstance(value[0], str):
            value = [opened(item) if isinstance(item, str) else item for item in value]
        pair = entry_members(value)
        if pair is not None:
            yield from (f"{prefix}.{item[pair[0]]}" for item in value)
            return
        for item in value:
            if isinstance(item, dict):
                yield from names_within(item, prefix)
            elif isinstance(item, tuple):  # an entry of a map, as Arrow gives it
                yield f"{prefix}.{item[0]}"
    elif isinstance(value, dict):
        for name, inner in value.items():
            if not isinstance(inner, dict):
                yield f"{prefix}.{name}"
            yield from names_within(inner, f"{prefix}.{name}")


def _entry(entries: Sequence[Any], key: str, value: str, name: str) -> Any:
    """The value of the last entry with this key, or what lies within that of a shorter one."""
    for entry in reversed(entries):
        if entry[key] == name:
            return _plain(entry.get(value))
    for i, sign in enumerate(name):
        if sign == ".":
            for entry in reversed(entries):
                if entry[key] == name[:i]:
                    return member(entry.get(value), name[i + 1 :])
    return None


def _plain(value: Any) -> Any:
    """The one that is there, of a value with a member for each type."""
    if not isinstance(value, dict):
        return value
    typed = [inner for name, inner in value.items() if TYPED_VALUE.fullmatch(name)]
    if not typed:
        return value
    return next((inner for inner in typed if inner is not None), None)
