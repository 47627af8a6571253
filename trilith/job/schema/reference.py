"""Build the job file reference from the JSON schema, for the manual and for `trilith job reference`."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import yaml

from trilith.base.units import DURATION_PATTERN, SIZE_PATTERN, format_duration, format_size

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

# Bounds beyond these only guard against typos, and are not documented.
_LARGEST_BOUND = 100_000
_SMALLEST_BOUND = 1e-3
_TYPES = {
    "string": "text",
    "integer": "integer",
    "number": "number",
    "boolean": "true or false",
    "null": "null",
}
_PATTERNS = {DURATION_PATTERN: "duration", SIZE_PATTERN: "size"}


@dataclass(frozen=True, slots=True)
class ReferenceKey:
    """The documentation of one job file key.

    `default` and `example` are in YAML syntax, and `default` is None for a required key. `keys_at` is the
    path of the section that documents the key's nested keys, if any.
    """

    name: str
    type: str
    default: str | None
    description: str
    example: str
    keys_at: str | None


@dataclass(frozen=True, slots=True)
class ReferenceSection:
    """The documentation of one job file section.

    place: The section's path, such as train.metrics, features[NAME] or tables.NAME. Empty at the top level.
    tag, kinds: The key that selects the section's variant, if any, and each variant's description.
    keys: The keys, grouped by the variants that share them, or under () if there are no variants.
    """

    place: str
    description: str
    tag: str | None
    kinds: Mapping[str, str]
    keys: Mapping[tuple[str, ...], tuple[ReferenceKey, ...]]


def build_reference(schema: Mapping[str, Any]) -> list[ReferenceSection]:
    """Return all sections of job_schema(), top down. A reused section is listed at its first path only."""
    walk = _Walk(schema)
    walk.visit(place="", schema=schema, description="")
    return walk.parts


class _Walk:
    """A traversal of the JSON schema that documents each section once."""

    def __init__(self, schema: Mapping[str, Any]) -> None:
        self.parts: list[ReferenceSection] = []
        self._definitions = schema["$defs"]
        # This maps a section's schema, as JSON, to the first path at which it was found.
        self._places: dict[str, str] = {}

    def visit(self, place: str, schema: Mapping[str, Any], description: str) -> None:
        """Document the section at a path, and then its nested sections."""
        options = self._nested_sections(schema)
        # Each option is one variant of the section. The tag is the key whose constant value selects it, such as `kind`.
        tag = next(
            (key for key, member in options[0]["properties"].items() if "const" in member), None
        )
        variants = {}
        if tag is None:
            description = options[0].get("description", description)
        else:
            variants = {_tag_value(option, tag): _first_paragraph(option) for option in options}

        # Collect the variants that have each key, and the schema and description of each nested section by its path.
        kinds_of: dict[ReferenceKey, list[str]] = {}
        nested: dict[str, tuple[Mapping[str, Any], str]] = {}
        for option in options:
            for name, member in option["properties"].items():
                if name == tag:
                    continue
                key = self._document_key(place, name, member, option)
                kinds = kinds_of.setdefault(key, [])
                if tag is not None:
                    kinds.append(_tag_value(option, tag))
                if key.keys_at is not None:
                    nested[key.keys_at] = (member, key.description)

        # Group the keys that belong to the same variants.
        groups: dict[tuple[str, ...], tuple[ReferenceKey, ...]] = {}
        for key, kinds in kinds_of.items():
            groups[tuple(kinds)] = (*groups.get(tuple(kinds), ()), key)
        self.parts.append(ReferenceSection(place, description, tag, variants, groups))

        for path, (member, key_description) in nested.items():
            if all(section.place != path for section in self.parts):  # a sibling may contain it
                self.visit(path, member, key_description)

    def _document_key(
        self, place: str, name: str, schema: Mapping[str, Any], section: Mapping[str, Any]
    ) -> ReferenceKey:
        options = self._variants(schema)
        required = name in section.get("required", ())
        # If the schema gives no default, an optional list or section is empty.
        empty: Any = [] if {option.get("type") for option in options} == {"array"} else {}
        default = schema.get("default", empty)
        return ReferenceKey(
            name=name,
            type=_join_with_or(
                word for option in options for word in self._type_descriptions(option)
            ),
            default=None if required else self._format_default(default, options),
            description=schema.get("description", ""),
            example=format_value(schema.get("examples", [None])[0]),
            keys_at=self._section_path(f"{place}.{name}".strip("."), schema),
        )

    def _section_path(self, place: str, schema: Mapping[str, Any]) -> str | None:
        """Return the key path under which a nested section is documented. Identical sections share one path."""
        sections = self._nested_sections(schema)
        if not sections:
            return None
        # The sections may be the items of a list, or the values of a mapping with arbitrary names.
        containers = [
            option.get("type") for option in self._variants(schema) if "properties" not in option
        ]
        if "array" in containers:
            place += "[NAME]"
        elif "object" in containers:
            place += ".NAME"
        return self._places.setdefault(json.dumps(sections, sort_keys=True), place)

    def _format_default(self, value: Any, options: Sequence[Mapping[str, Any]]) -> str:
        """Format a default value in job file syntax, such as 1h instead of 3600.0."""
        types = {word for option in options for word in self._type_descriptions(option)}
        if isinstance(value, dict):
            # Show only the entries that differ from the defaults of their own keys.
            known: Mapping[str, Any] = next(
                (option["properties"] for option in options if "properties" in option), {}
            )
            entries = (
                f"{key}: {self._format_default(item, self._variants(known[key]))}"
                for key, item in value.items()
                if item != known[key].get("default", item)
            )
            return f"{{{', '.join(entries)}}}"

        if value is not None and "duration" in types:
            return format_duration(value)
        if value is not None and "size" in types:
            return format_size(value)
        return format_value(value)

    def _type_descriptions(self, schema: Mapping[str, Any]) -> list[str]:
        return [*map(str, schema["enum"])] if "enum" in schema else [self._describe_type(schema)]

    def _describe_type(self, schema: Mapping[str, Any]) -> str:
        kind = schema.get("type")
        if schema.get("pattern") in _PATTERNS:
            return _PATTERNS[schema["pattern"]]
        if kind == "object":
            return "mapping"
        if kind != "array":
            return _TYPES[str(kind)] + _describe_bounds(schema)
        items = {_TYPES.get(str(item.get("type"))) for item in self._variants(schema["items"])}
        return f"list of {items.pop()}s" if len(items) == 1 and None not in items else "list"

    def _nested_sections(self, schema: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the schemas of the sections that a value may be, or may hold in a list or mapping."""
        sections = []
        for option in self._variants(schema):
            if "properties" in option:
                sections.append(option)
            for inner in (option.get("items"), option.get("additionalProperties")):
                if isinstance(inner, dict):
                    sections += self._nested_sections(inner)
        return sections

    def _variants(self, schema: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Return the alternatives (anyOf or oneOf) of a JSON schema, with references resolved."""
        reference = schema.get("$ref")
        if reference is not None:
            return self._variants(self._definitions[reference.rpartition("/")[2]])
        several = schema.get("anyOf") or schema.get("oneOf")
        if several is None:
            return [dict(schema)]
        # A duration or size is documented as one type, although it has several spellings.
        if several[0].get("pattern") in _PATTERNS:
            return [several[0]]
        return [variant for branch in several for variant in self._variants(branch)]


def format_value(value: Any) -> str:
    """Format a value as YAML in flow style, without the end-of-document marker that follows a scalar."""
    if isinstance(value, float):
        return f"{value:g}"
    text = yaml.safe_dump(
        value, default_flow_style=True, sort_keys=False, allow_unicode=True, width=10_000
    )
    return text.removesuffix("\n").removesuffix("\n...")


def _join_with_or(words: Iterable[str]) -> str:
    *others, last = dict.fromkeys(words)
    return f"{', '.join(others)} or {last}" if others else last


def _tag_value(option: Mapping[str, Any], tag: str) -> str:
    return str(option["properties"][tag]["const"])


def _first_paragraph(option: Mapping[str, Any]) -> str:
    return " ".join(option.get("description", "").partition("\n\n")[0].split())


def _describe_bounds(schema: Mapping[str, Any]) -> str:
    """Return a suffix for a type's name, such as " from 1 to 64", or "" if it has no documented lower bound."""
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
