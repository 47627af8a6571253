"""What can stand in a job file, key by key, as its schema tells it: for docs/reference/job-file.md and terminals."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import yaml

from trilith.base.units import DURATION_PATTERN, SIZE_PATTERN, format_duration, format_size

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

# A bound beyond this keeps slips of the pen out; nobody needs to know it.
_LARGEST_BOUND = 100_000
_SMALLEST_BOUND = 1e-3
_TYPES = {
    "string": "text",
    "integer": "whole number",
    "number": "number",
    "boolean": "true or false",
    "null": "null",
}
_PATTERNS = {DURATION_PATTERN: "duration", SIZE_PATTERN: "size"}


@dataclass(frozen=True, slots=True)
class Key:
    """A key of a job file.

    type: in words. default, example: as they are written there; default None: the key is required.
    keys_at: the place of the part that holds the keys of its value; None: it has none.
    """

    name: str
    type: str
    default: str | None
    description: str
    example: str
    keys_at: str | None


@dataclass(frozen=True, slots=True)
class Part:
    """Keys that stand together in a job file.

    place: where, such as train.metrics, features[NAME] or tables.NAME; empty: at the top. tag: the key that
    says which kind it is, if there are kinds; kinds: each with what it is. keys: by the kinds that have them
    and mean the same by them; all under () if there are no kinds.
    """

    place: str
    description: str
    tag: str | None
    kinds: Mapping[str, str]
    keys: Mapping[tuple[str, ...], tuple[Key, ...]]


def reference(schema: Mapping[str, Any]) -> list[Part]:
    """All parts of a job file, from the top. schema: that of job_schema().

    A part that stands at several places is told at the first.
    """
    walk = _Walk(schema)
    walk.visit("", schema, "")
    return walk.parts


class _Walk:
    """One walk through a JSON schema, which remembers what it has told."""

    def __init__(self, schema: Mapping[str, Any]) -> None:
        self.parts: list[Part] = []
        self._definitions = schema["$defs"]
        self._places: dict[str, str] = {}

    def visit(self, place: str, schema: Mapping[str, Any], description: str) -> None:
        """Tell the part at a place, then those within it."""
        options = self._sections(schema)
        tag = next((key for key, one in options[0]["properties"].items() if "const" in one), None)
        if tag is None:
            description = options[0].get("description", description)
        part = Part(
            place,
            description,
            tag,
            {} if tag is None else {_kind(one, tag): _summary(one) for one in options},
            {},
        )
        self.parts.append(part)
        kinds_of: dict[Key, list[str]] = {}
        within: dict[str, tuple[Mapping[str, Any], str]] = {}
        for option in options:
            for name, one in option["properties"].items():
                if name == tag:
                    continue
                key = self._key(place, name, one, option)
                kinds_of.setdefault(key, []).extend([] if tag is None else [_kind(option, tag)])
                if key.keys_at is not None and key.keys_at not in {
                    each.place for each in self.parts
                }:
                    within[key.keys_at] = (one, key.description)
        groups: dict[tuple[str, ...], tuple[Key, ...]] = {}
        for key, kinds in kinds_of.items():
            groups[tuple(kinds)] = (*groups.get(tuple(kinds), ()), key)
        self.parts[self.parts.index(part)] = replace(part, keys=groups)
        for where, (one, of_key) in within.items():
            self.visit(where, one, of_key)

    def _key(
        self, place: str, name: str, schema: Mapping[str, Any], section: Mapping[str, Any]
    ) -> Key:
        options = self._options(schema)
        required = name in section.get("required", ())
        # Of a section that may be left out, or a list.
        nothing: Any = [] if {one.get("type") for one in options} == {"array"} else {}
        return Key(
            name,
            _either(word for option in options for word in self._words(option)),
            None if required else self._default(schema.get("default", nothing), options),
            schema.get("description", ""),
            written(schema.get("examples", [None])[0]),
            self._place_of(f"{place}.{name}".strip("."), schema),
        )

    def _place_of(self, place: str, schema: Mapping[str, Any]) -> str | None:
        """Where the keys of a value are told: at its own place, or where the same ones were before."""
        sections = self._sections(schema)
        if not sections:
            return None
        kinds = [
            option.get("type") for option in self._options(schema) if "properties" not in option
        ]
        end = "[NAME]" if "array" in kinds else ".NAME" if "object" in kinds else ""
        return self._places.setdefault(json.dumps(sections, sort_keys=True), place + end)

    def _default(self, value: Any, options: Sequence[Mapping[str, Any]]) -> str:
        """A default as a person writes it: 1h, not 3600.0; of a section, what differs from its keys' own."""
        types = {word for option in options for word in self._words(option)}
        if isinstance(value, dict):
            known: Mapping[str, Any] = next(
                (one["properties"] for one in options if "properties" in one), {}
            )
            return written(
                {
                    key: each
                    for key, each in value.items()
                    if each != known[key].get("default", each)
                }
            )
        if value is not None and "duration" in types:
            return format_duration(value)
        if value is not None and "size" in types:
            return format_size(value)
        return written(value)

    def _words(self, schema: Mapping[str, Any]) -> list[str]:
        """What a value may be: the values themselves, if they can be listed."""
        return [*map(str, schema["enum"])] if "enum" in schema else [self._type(schema)]

    def _type(self, schema: Mapping[str, Any]) -> str:
        kind = schema.get("type")
        if schema.get("pattern") in _PATTERNS:
            return _PATTERNS[schema["pattern"]]
        if kind == "object":
            return "mapping"
        if kind != "array":
            return _TYPES[str(kind)] + _bounds(schema)
        items = {_TYPES.get(str(item.get("type"))) for item in self._options(schema["items"])}
        return f"list of {items.pop()}s" if len(items) == 1 and None not in items else "list"

    def _sections(self, schema: Mapping[str, Any]) -> list[dict[str, Any]]:
        """The mappings with keys of their own that a value may be, hold or list."""
        found = []
        for option in self._options(schema):
            if "properties" in option:
                found.append(option)
            for inner in (option.get("items"), option.get("additionalProperties")):
                found += self._sections(inner) if isinstance(inner, dict) else []
        return found

    def _options(self, schema: Mapping[str, Any]) -> list[dict[str, Any]]:
        """What a value may be, without references; a duration, which is text or a number, is one."""
        reference = schema.get("$ref")
        if reference is not None:
            return self._options(self._definitions[reference.rpartition("/")[2]])
        several = schema.get("anyOf") or schema.get("oneOf")
        if several is None:
            return [dict(schema)]
        if several[0].get("pattern") in _PATTERNS:
            return [several[0]]
        return [found for one in several for found in self._options(one)]


def written(value: Any) -> str:
    """A value as a job file has it, on one line."""
    if isinstance(value, float):
        return f"{value:g}"
    text = yaml.safe_dump(
        value, default_flow_style=True, sort_keys=False, allow_unicode=True, width=10_000
    )
    return text.removesuffix("\n").removesuffix("\n...")


def _either(words: Iterable[str]) -> str:
    """ "a", "a or b", "a, b or c"; each once."""
    *others, last = dict.fromkeys(words)
    return f"{', '.join(others)} or {last}" if others else last


def _kind(option: Mapping[str, Any], tag: str) -> str:
    return str(option["properties"][tag]["const"])


def _summary(option: Mapping[str, Any]) -> str:
    """The first paragraph of a description, on one line."""
    return " ".join(option.get("description", "").partition("\n\n")[0].split())


def _bounds(schema: Mapping[str, Any]) -> str:
    """The bounds of a number that a person might meet."""
    least = schema.get("minimum", schema.get("exclusiveMinimum"))
    most = schema.get("maximum", schema.get("exclusiveMaximum"))
    if least is None or least < -_LARGEST_BOUND:
        return ""
    if 0 < least < _SMALLEST_BOUND:
        lower = "above 0"
    else:
        lower = f"{'above' if 'exclusiveMinimum' in schema else 'from'} {least:,}"
    if most is None or most > _LARGEST_BOUND:
        return f" {lower}"
    return f" {lower} to {'below ' if 'exclusiveMaximum' in schema else ''}{most:,}"
