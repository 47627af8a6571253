"""Check a job's keys against the compatibility table."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from trilith.job.errors import JobFileError
from trilith.job.schema.compatibility_table import IGNORED, LIMITED, REJECTED, TRAITS, USES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.job.schema.document import Document, KeyPath


def require_compatible(
    job: Document, use: str = "", error: Callable[[str], Exception] | None = None, at: KeyPath = ()
) -> None:
    """Raise JobFileError if the job's settings cannot be combined.

    use: Check only the rules that name this term. error, at: Replace the error's type, or its location.
    """
    for path, text in _violated_rules(REJECTED, job, [use], only=use):
        text = text if "; " in text else f"{text}; leave {path[-1]} out"
        found = job.redact(job.value_at(at or path))
        prefix = f"found {found}; " if type(found) in (str, int, float) else ""
        problem = job.make_problem(
            at or path, ("is missing; " if job.value_at(path) is None else prefix) + text
        )
        raise JobFileError([problem]) if error is None else error(f"{problem.key}: {text}")


def setting_warnings(job: Document, *uses: str) -> list[str]:
    """Return a warning for each setting that is ignored or limited in these uses."""
    return [
        f"{job.format_path(path)}{verdict}: {text}"
        for table, verdict in ((IGNORED, " is ignored"), (LIMITED, ""))
        for path, text in _violated_rules(table, job, uses)
    ]


def has_traits(job: Document, condition: str) -> bool:
    """Return whether a job meets a condition in the notation of the compatibility table."""
    return bool(_matching_keys(condition, job, ()))


def _violated_rules(
    table: Mapping[str, Mapping[str, str]], job: Document, uses: Sequence[str], only: str = ""
) -> Iterator[tuple[KeyPath, str]]:
    """Yield the key and the text of each rule that matches. A use is reported at its condition's key."""
    for condition, rules in table.items():
        for settings, text in rules.items():
            rule = f"{settings} and {condition}"
            if not only or only in re.split(", | and ", rule):
                for path in _matching_keys(rule, job, uses):
                    yield path or _matching_keys(condition, job, uses)[0], text


def _matching_keys(term: str, job: Document, uses: Sequence[str]) -> list[KeyPath]:
    """Return the keys that make a term true. A use has the empty key."""
    if " and " in term:
        first, others = term.split(" and ", 1)
        return _matching_keys(first, job, uses) if _matching_keys(others, job, uses) else []
    if ", " in term:
        return [path for part in term.split(", ") for path in _matching_keys(part, job, uses)]
    if term in USES:
        return [()] if term in uses else []
    if (absent := term.removeprefix("no ")) != term:
        first_key = str(TRAITS.get(absent, absent)).split(", ")[0]
        return [] if _matching_keys(absent, job, uses) else [tuple(first_key.split("."))]
    trait = TRAITS.get(term) or _parse_comparison(term)
    if isinstance(trait, str):
        return _matching_keys(trait, job, uses)
    pattern, test = trait
    return [path for path, value in _values_at(job.root, pattern.split(".")) if test(value)]


def _parse_comparison(term: str) -> tuple[str, Callable[[Any], object]]:
    key, _, bound = term.partition(" > ")
    if bound:
        return key, lambda value: value > int(bound)
    key, _, choices = term.partition(": ")
    return key, lambda value: not choices or value in choices.split("|")


def _values_at(
    value: Any, keys: Sequence[str], path: KeyPath = ()
) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the values at a key pattern, except null, false and empty lists."""
    if not keys:
        if value is not False and value not in (None, []):
            yield path, value
    elif isinstance(value, dict | list):
        names = keys[0].lstrip("!").split("|")
        is_negated = keys[0].startswith(("!", "*"))
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if (key in names) != is_negated:
                yield from _values_at(item, keys[1:], (*path, key))
