"""The `trilith job reference` command: print the documentation of job file keys.

A section's `place` is its path, such as "features[NAME]", and is empty at the top level. Some sections come in
several kinds, which the key named `tag` selects. `section.keys` groups the keys by the kinds that have them.
"""

from __future__ import annotations

import re
import shutil
import textwrap
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.job.schema.reference import ReferenceKey, ReferenceSection

# Placeholders in key paths, and patterns for the optional names that users may type instead.
_PLACEHOLDERS = {"[NAME]": r"(\[[^\]]*\])?", ".NAME": r"(\.[^.]+)?"}
_MAX_COLUMNS = 100


def reference(
    key: Annotated[
        str | None,
        typer.Argument(
            metavar="KEY",
            help="A key (train.batch_size) or a section (train.metrics). The last component alone also "
            "works.",
        ),
    ] = None,
) -> None:
    """Print the description, type, default and an example of a job file key.

    Without KEY, the command lists the top-level keys. docs/reference/job-file.md has the full reference.

    \b
    Examples:
      trilith job reference
      trilith job reference train.metrics
      trilith job reference ttl
    """
    from trilith.job import job_schema
    from trilith.job.schema.problems import did_you_mean
    from trilith.job.schema.reference import build_reference

    sections = build_reference(job_schema())
    lines = [*_matching_reference_lines(sections, key or "")]
    if not lines:
        names = {entry.key.name for entry in _all_keys(sections)}
        hint = did_you_mean(str(key).rpartition(".")[2], names)
        raise typer.BadParameter(f"job files have no key {key}{hint}")
    typer.echo("\n".join(lines))


def _matching_reference_lines(sections: Sequence[ReferenceSection], query: str) -> Iterator[str]:
    """Describe the section at a path, or else the keys at that path, or else the keys of that name."""
    for section in sections:
        if _matches_path(section.place, query):
            yield from _section_lines(section)
            return

    entries = list(_all_keys(sections))
    matches = [entry for entry in entries if _matches_path(entry.path, query)]
    if not matches:
        matches = [entry for entry in entries if entry.key.name == query]

    for index, entry in enumerate(matches):
        if index > 0:
            yield ""
        yield from _key_lines(entry.section, entry.kinds, entry.key, _display_path(entry.path))


class _KeyEntry(NamedTuple):
    """A key, with its section and the kinds of that section that have the key."""

    section: ReferenceSection
    kinds: Sequence[str]
    key: ReferenceKey

    @property
    def path(self) -> str:
        return f"{self.section.place}.{self.key.name}".lstrip(".")


def _all_keys(sections: Sequence[ReferenceSection]) -> Iterator[_KeyEntry]:
    for section in sections:
        for kinds, keys in section.keys.items():
            for key in keys:
                yield _KeyEntry(section, kinds, key)


def _section_lines(section: ReferenceSection) -> Iterator[str]:
    if section.place:
        yield _display_path(section.place)
    yield from _wrap_text(section.description)
    for kind, description in section.kinds.items():
        yield from _wrap_text(f"{section.tag}: {kind} - {description}", "  ")
    for kinds, keys in section.keys.items():
        for key in keys:
            yield ""
            yield from _key_lines(section, kinds, key, key.name)


def _key_lines(
    section: ReferenceSection, kinds: Sequence[str], key: ReferenceKey, name: str
) -> Iterator[str]:
    default = "required" if key.default is None else f"default {key.default}"
    yield f"{name}  ({key.type}; {default})"
    yield from _wrap_text(key.description, "  ")
    if len(kinds) < len(section.kinds):
        yield from _wrap_text(f"Only with {section.tag}: {', '.join(kinds)}.", "  ")
    yield f"  Example: {key.name}: {key.example}"
    if key.keys_at is not None:
        yield f"  Its keys: trilith job reference {_display_path(key.keys_at)}"


def _matches_path(place: str, query: str) -> bool:
    """Return whether user input, such as features[user].ttl or features.ttl, matches a key path."""
    pattern = re.escape(place)
    for name, name_pattern in _PLACEHOLDERS.items():
        pattern = pattern.replace(re.escape(name), name_pattern)
    return re.fullmatch(pattern, query) is not None


def _display_path(place: str) -> str:
    for name in _PLACEHOLDERS:
        place = place.replace(name, "")
    return place


def _wrap_text(text: str, indent: str = "") -> Iterator[str]:
    width = min(shutil.get_terminal_size((_MAX_COLUMNS, 24)).columns, _MAX_COLUMNS)
    for paragraph in text.split("\n\n"):
        yield from textwrap.wrap(paragraph, width, initial_indent=indent, subsequent_indent=indent)
