"""Convert pydantic errors to job file messages with the key, the value found and the allowed values.

A tagged union is a section with variants. Its discriminator is the key that selects one, such as `kind`, and the tag is
the value of that key.
"""

from __future__ import annotations

import difflib
import json
from typing import TYPE_CHECKING, Any

from trilith.base.redaction import is_secret_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from pydantic import ValidationError
    from pydantic_core import ErrorDetails

    from trilith.job.errors import JobFileProblem
    from trilith.job.schema.document import Document, KeyPath

# A message shows at most this many characters of the value that was found.
_LONGEST_FOUND = 60
# Pydantic error types. The last one is a custom type that carries a complete message.
_MISSING_KEY = "missing"
_UNKNOWN_KEY = ("extra_forbidden", "unexpected_keyword_argument")
_NO_TAG = "union_tag_not_found"
_WRONG_TAG = "union_tag_invalid"
_WHOLE_MESSAGE = "whole_message"
# Errors about a whole container, which are dropped if there is an error inside it.
_CONTAINER_ERRORS = ("too_short", "dict_type", "tuple_type", "list_type")


def validation_problems(
    document: Document, error: ValidationError, schema: Mapping[str, Any]
) -> list[JobFileProblem]:
    """Return one JobFileProblem per error, in file order. `schema` is the JSON schema of job files.

    Errors about a container are omitted if one of its items is invalid. An entry that expands to several
    features is reported once.
    """
    errors = error.errors()
    paths = [_to_path(document, detail["loc"], keep_last=False) for detail in errors]
    problems: dict[tuple[object, ...], JobFileProblem] = {}
    for detail, path in zip(errors, paths, strict=True):
        is_about_container = detail["type"] in _CONTAINER_ERRORS
        if is_about_container and any(_is_parent_path(path, other) for other in paths):
            continue
        problem = _to_problem(document, detail, _Schema(schema))
        # The features of one entry differ in their names, but share the line and the last part of the key.
        last_key = problem.key.rpartition(".")[2]
        identity = (problem.line, last_key, problem.message)
        problems.setdefault(identity, problem)
    return sorted(problems.values(), key=lambda problem: problem.line or 0)


def _is_parent_path(outer: KeyPath, inner: KeyPath) -> bool:
    return len(inner) > len(outer) and inner[: len(outer)] == outer


def _to_problem(document: Document, error: ErrorDetails, schema: _Schema) -> JobFileProblem:
    kind = error["type"]
    context = error.get("ctx", {})
    path = _to_path(document, error["loc"], keep_last=kind in (_MISSING_KEY, *_UNKNOWN_KEY))
    # Below a secret key, any name or value may be a misplaced secret.
    secret = next((key for key in path[:-1] if isinstance(key, str) and is_secret_name(key)), None)
    last_key = path[-1] if path else ""
    found = format_actual_value(document.redact(error["input"], secret or last_key))

    if kind == _MISSING_KEY:
        return document.make_problem(
            path, _with_note("is missing", schema.missing_key_hint(document, path))
        )

    if kind in _UNKNOWN_KEY:
        known = schema.keys(document, path[:-1])
        if secret is not None:
            return document.make_problem(path[:-1], f"has an unknown key; {_format_allowed(known)}")
        return document.make_problem(
            path, f"unknown key{did_you_mean(str(path[-1]), known)}; " + _format_allowed(known)
        )

    if kind in (_NO_TAG, _WRONG_TAG):
        key = str(context["discriminator"]).strip("'")
        tags = schema.tags(document, path)
        if kind == _NO_TAG:
            return document.make_problem((*path, key), f"is missing; {_format_allowed(tags)}")
        tag = str(document.redact(context["tag"]))
        return document.make_problem(
            (*path, key),
            f"found {format_actual_value(tag)}{did_you_mean(tag, tags)}; {_format_allowed(tags)}",
        )

    if kind == _WHOLE_MESSAGE:
        wrong_key = context.get("key")
        at = path if wrong_key is None else (*path, wrong_key)
        return document.make_problem(at, error["msg"])

    wanted = _reword_message(error["msg"])
    if error["input"] is None:
        return document.make_problem(path, f"has no value; {wanted.removesuffix(_QUOTING_HINT)}")
    return document.make_problem(path, f"found {found}; {wanted}")


_QUOTING_HINT = "; put it in quotes"
_WORDING = (
    ("Input should", "it should"),
    ("String should", "it should"),
    ("Tuple should", "it should"),
    ("a valid string", f"text{_QUOTING_HINT}"),
    ("a valid integer", "an integer"),
    ("a valid number", "a number"),
    ("a valid boolean", "true or false"),
    ("a valid array", "a list"),
    ("an object", "a mapping of keys to values"),
    (" after validation, not 0", ""),
)


def _reword_message(message: str) -> str:
    for theirs, ours in _WORDING:
        message = message.replace(theirs, ours)
    return message


def format_actual_value(value: object) -> str:
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= _LONGEST_FOUND else text[: _LONGEST_FOUND - 1] + "…"


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return ", did you mean WORD?" for the closest known word, ignoring case, or "" if none is close.

    A word with leading or trailing spaces, as in some CSV headers, is quoted to make the spaces visible.
    """
    # The words are reversed so that the first one wins if several differ only in case or surrounding spaces.
    by_normalized = {known_word.strip().casefold(): known_word for known_word in reversed([*known])}
    nearest = difflib.get_close_matches(word.strip().casefold(), by_normalized, 1)
    if not nearest:
        return ""
    suggestion = by_normalized[nearest[0]]
    return f", did you mean {suggestion if suggestion == suggestion.strip() else repr(suggestion)}?"


def _format_allowed(words: Iterable[str]) -> str:
    return f"allowed: {', '.join(words)}"


def _first_sentence(text: str) -> str:
    """Return the first sentence without its period, and with a lowercase start unless it begins with an acronym."""
    sentence = text.partition("\n\n")[0].partition(". ")[0].rstrip(".")
    return sentence if sentence[1:2].isupper() else sentence[:1].lower() + sentence[1:]


def _with_note(message: str, note: str) -> str:
    return f"{message}; {note}" if note else message


def _to_path(document: Document, location: tuple[int | str, ...], *, keep_last: bool) -> KeyPath:
    """Convert a pydantic error location to a key path, dropping the names of union members.

    A name that the document lacks is taken to be a union member.
    keep_last: Keep the last name in any case, because the error is about that key, which may be missing.
    """
    path: KeyPath = ()
    for place, key in enumerate(location):
        here = document.value_at(path)
        is_in_document = key in here if isinstance(here, dict) else isinstance(key, int)
        if is_in_document or (keep_last and place == len(location) - 1):
            path = (*path, key)
    return path


class _Schema:
    """Looks up the JSON schema for a key path in a document."""

    def __init__(self, schema: Mapping[str, Any]) -> None:
        self._root_schema = schema

    def keys(self, document: Document, path: KeyPath) -> list[str]:
        """Return the keys that the section at a path allows."""
        for option in self._variants(self._schema_at(document, path)):
            if "properties" in option:
                return [*option["properties"]]
        return []

    def tags(self, document: Document, path: KeyPath) -> list[str]:
        """Return the values of the key, such as `kind`, that selects a variant of the section at a path."""
        mapping = (
            self._schema_at(document, path, choose=False)
            .get("discriminator", {})
            .get("mapping", {})
        )
        return [*mapping]

    def missing_key_hint(self, document: Document, path: KeyPath) -> str:
        """Return a hint for a missing key: its allowed values, or its description and an example."""
        from trilith.job.schema.reference import format_value

        schema = self._schema_at(document, path, choose=False)
        for option in self._variants(schema):
            if "enum" in option:
                return _format_allowed(map(str, option["enum"]))
            if "discriminator" in option:
                key = option["discriminator"]["propertyName"]
                return f"a mapping with {key}: {' | '.join(option['discriminator']['mapping'])}"
            if "description" in option:
                meaning = _first_sentence(option["description"])
                examples = [
                    f"{path[-1]}: {format_value(example)}"
                    for example in option.get("examples", ())[:1]
                ]
                return ". For instance ".join([meaning, *examples])
        kinds = [option["type"] for option in self._variants(schema) if "type" in option]
        return f"give it as {' or '.join(kinds)}" if kinds else ""

    def _schema_at(
        self, document: Document, path: KeyPath, *, choose: bool = True
    ) -> dict[str, Any]:
        """Return the schema at a path. With `choose`, narrow a tagged union there to the document's variant."""
        schema: dict[str, Any] = dict(self._root_schema)
        for end, key in enumerate(path):
            parent = self._select_variant(schema, document.value_at(path[:end]))
            schema = self._child_schema(parent, key)
        if choose:
            return self._select_variant(schema, document.value_at(path))
        return self._resolve_ref(schema)

    def _child_schema(self, schema: dict[str, Any], key: str | int) -> dict[str, Any]:
        """Return the schema of a mapping's key or a list's item, or {} if there is none."""
        for option in self._variants(schema):
            if isinstance(key, str):
                below = option.get("properties", {}).get(key) or option.get("additionalProperties")
            else:
                below = option.get("items")
            if isinstance(below, dict):
                return below
        return {}

    def _select_variant(self, schema: dict[str, Any], value: Any) -> dict[str, Any]:
        """Return the variant that the value's tag selects, or the whole schema if it selects none."""
        schema = self._resolve_ref(schema)
        discriminator = schema.get("discriminator")
        if discriminator is None or not isinstance(value, dict):
            return schema
        tag = value.get(discriminator["propertyName"])
        reference = discriminator["mapping"].get(tag) if isinstance(tag, str) else None
        return self._resolve_ref({"$ref": reference}) if reference else schema

    def _variants(self, schema: dict[str, Any]) -> list[dict[str, Any]]:
        """Return the schema itself, followed by its `anyOf` alternatives."""
        schema = self._resolve_ref(schema)
        return [schema, *(self._resolve_ref(option) for option in schema.get("anyOf", ()))]

    def _resolve_ref(self, schema: dict[str, Any]) -> dict[str, Any]:
        """Replace a `$ref` with its definition. The schema's own keys override those of the definition."""
        reference = schema.get("$ref")
        if reference is None:
            return schema
        target: dict[str, Any] = self._root_schema["$defs"][reference.rpartition("/")[2]]
        return {**target, **{key: value for key, value in schema.items() if key != "$ref"}}
