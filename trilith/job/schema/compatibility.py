"""Check a job's keys against the compatibility table.

Each table maps a condition to {settings: message}, and a rule applies if both the condition and the settings hold. Both
are terms in the notation of _matching_keys(). A trait is a named test of the job's keys. A use is a fact that the keys
do not show, so the caller states it.

For example, {"bandit": {"labels": "a bandit has one label"}} is the rule "labels and bandit". It applies to a job that
sets both keys, and is reported at `labels`.
"""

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

    use: A term, which is taken to hold if it is a use. Only the rules that name it are checked, or all if it is empty.
    error: The type of error to raise instead.
    at: The key at which to report the error, instead of the rule's own.
    """
    violation = next(_violated_rules(REJECTED, job, [use], only=use), None)
    if violation is None:
        return

    path, text = violation
    # The table writes a rule as "reason; remedy", and may omit the usual remedy.
    if "; " not in text:
        text = f"{text}; leave {path[-1]} out"

    value = job.redact(job.value_at(at or path))
    if job.value_at(path) is None:
        prefix = "is missing; "
    elif type(value) in (str, int, float):
        prefix = f"found {value}; "
    else:
        prefix = ""

    problem = job.make_problem(at or path, prefix + text)
    if error is not None:
        raise error(f"{problem.key}: {text}")
    raise JobFileError([problem])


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
    """Yield the key and the text of each rule that matches.

    uses: The uses that hold.
    only: A term that a rule must name, or "" for all rules.
    """
    for condition, rules in table.items():
        for settings, text in rules.items():
            rule = f"{settings} and {condition}"
            if only and only not in re.split(", | and ", rule):
                continue
            for path in _matching_keys(rule, job, uses):
                # A use has the empty key, so it is reported at the first key of its condition.
                yield (path or _matching_keys(condition, job, uses)[0]), text


def _matching_keys(term: str, job: Document, uses: Sequence[str]) -> list[KeyPath]:
    """Return the keys that make a term true, or an empty list if it is false.

    "a and b" gives the keys of a if b holds too, and "a, b" gives the keys of either. "no a" gives the key that is
    absent. A use gives the empty key. Any other term is a trait, or a comparison of a key.

    "no" binds most tightly, and "and" least, so "no a, b and c" means ((not a) or b) and c.
    """
    if " and " in term:
        first, others = term.split(" and ", 1)
        return _matching_keys(first, job, uses) if _matching_keys(others, job, uses) else []
    if ", " in term:
        return [path for part in term.split(", ") for path in _matching_keys(part, job, uses)]

    if term in USES:
        return [()] if term in uses else []
    if term.startswith("no "):
        absent = term.removeprefix("no ")
        # An absent trait is reported at the first of its alternatives, such as `event_time` for "event time".
        first_key = str(TRAITS.get(absent, absent)).split(", ")[0]
        return [] if _matching_keys(absent, job, uses) else [tuple(first_key.split("."))]

    # A trait is either another term, or a key pattern with a test of its values.
    trait = TRAITS.get(term) or _parse_comparison(term)
    if isinstance(trait, str):
        return _matching_keys(trait, job, uses)
    pattern, test = trait
    return [path for path, value in _values_at(job.root, pattern.split(".")) if test(value)]


def _parse_comparison(term: str) -> tuple[str, Callable[[Any], object]]:
    """Parse "key > 1", "key: a|b" or "key" into a key pattern and a test of its value."""
    key, _, bound = term.partition(" > ")
    if bound:
        return key, lambda value: value > int(bound)
    key, _, choices = term.partition(": ")
    return key, lambda value: not choices or value in choices.split("|")


def _values_at(
    value: Any, keys: Sequence[str], path: KeyPath = ()
) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the values at a key pattern, except null, false and empty lists.

    Each of `keys` matches one level: "a|b" matches either name, "!a|b" all other names, and "*" every name.
    """
    if not keys:
        if value is not False and value not in (None, []):
            yield path, value
    elif isinstance(value, dict | list):
        names = keys[0].lstrip("!").split("|")
        # "*" is treated as all names other than "*".
        is_negated = keys[0].startswith(("!", "*"))
        children = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in children:
            if (key in names) != is_negated:
                yield from _values_at(item, keys[1:], (*path, key))
