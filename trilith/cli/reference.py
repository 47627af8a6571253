"""The `trilith job reference` command: print the documentation of job file keys."""

from __future__ import annotations

import re
import shutil
import textwrap
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.job.schema.reference import ReferenceKey, ReferenceSection

# Placeholders in key paths, and patterns for the optional names that users may type instead.
_NAMES = {"[NAME]": r"(\[[^\]]*\])?", ".NAME": r"(\.[^.]+)?"}
_WIDEST = 100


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

    parts = build_reference(job_schema())
    lines = [*_matching_reference_lines(parts, key or "")]
    if not lines:
        names = {key.name for part in parts for keys in part.keys.values() for key in keys}
        hint = did_you_mean(str(key).rpartition(".")[2], names)
        raise typer.BadParameter(f"job files have no key {key}{hint}")
    typer.echo("\n".join(lines))


def _matching_reference_lines(parts: Sequence[ReferenceSection], wanted: str) -> Iterator[str]:
    for part in parts:
        if _matches_path(part.place, wanted):
            yield from _section_lines(part)
            return
    keys = [
        (part, kinds, key)
        for part in parts
        for kinds, several in part.keys.items()
        for key in several
    ]
    present = [entry for entry in keys if _matches_path(_key_path(entry[0], entry[2]), wanted)]
    for place, (part, kinds, key) in enumerate(
        present or [entry for entry in keys if entry[2].name == wanted]
    ):
        yield from [""] if place else []
        yield from _key_lines(part, kinds, key, _display_path(_key_path(part, key)))


def _section_lines(part: ReferenceSection) -> Iterator[str]:
    yield from [_display_path(part.place)] if part.place else []
    yield from _wrap_text(part.description)
    for kind, what in part.kinds.items():
        yield from _wrap_text(f"{part.tag}: {kind} - {what}", "  ")
    for kinds, keys in part.keys.items():
        for key in keys:
            yield ""
            yield from _key_lines(part, kinds, key, key.name)


def _key_lines(
    part: ReferenceSection, kinds: Sequence[str], key: ReferenceKey, name: str
) -> Iterator[str]:
    default = "required" if key.default is None else f"default {key.default}"
    yield f"{name}  ({key.type}; {default})"
    yield from _wrap_text(key.description, "  ")
    if len(kinds) < len(part.kinds):
        yield from _wrap_text(f"Only with {part.tag}: {', '.join(kinds)}.", "  ")
    yield f"  Example: {key.name}: {key.example}"
    if key.keys_at is not None:
        yield f"  Its keys: trilith job reference {_display_path(key.keys_at)}"


def _key_path(part: ReferenceSection, key: ReferenceKey) -> str:
    return f"{part.place}.{key.name}".lstrip(".")


def _matches_path(place: str, wanted: str) -> bool:
    """Return whether user input, such as features[user].ttl or features.ttl, matches a key path."""
    pattern = re.escape(place)
    for name, written in _NAMES.items():
        pattern = pattern.replace(re.escape(name), written)
    return re.fullmatch(pattern, wanted) is not None


def _display_path(place: str) -> str:
    for name in _NAMES:
        place = place.replace(name, "")
    return place


def _wrap_text(text: str, indent: str = "") -> Iterator[str]:
    width = min(shutil.get_terminal_size((_WIDEST, 24)).columns, _WIDEST)
    for paragraph in text.split("\n\n"):
        yield from textwrap.wrap(paragraph, width, initial_indent=indent, subsequent_indent=indent)
