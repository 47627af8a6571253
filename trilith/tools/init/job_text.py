"""Write a drafted job as a short, commented job file."""

from __future__ import annotations

import json
import os
import re
from dataclasses import replace
from itertools import count, groupby
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

from trilith.base.redaction import redact_url
from trilith.job.data_notes.condense import shown_comments
from trilith.job.schema.document import escape_variables
from trilith.tools.init.closed_loop import example_commands
from trilith.tools.init.features import Feature

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.tools.init.drafter import Draft

# The strings that need no quotes in YAML, unless they are keywords: names, paths and durations.
_PLAIN = re.compile(r"[A-Za-z_/][\w./-]*|\.\./[\w./-]*|\d+[dhms]", re.ASCII)
_KEYWORDS = frozenset({"true", "false", "null"})
# Splits a name such as C12 into its stem and its final number, which has no leading zeros.
_NUMBERED = re.compile(r"(.*?)([1-9]\d*|0)")
# The sections of a job file in their order, with one tuple for each paragraph.
_ORDER = (
    ("source", "stages", "event_time", "explode", "label", "weight", "missing"),
    ("features",),
    ("statistics", "model", "bandit", "train"),
    ("pairs",),
    ("serve", "events", "join"),
    ("store",),
)
# Lines are padded to this many characters, so that their comments line up.
_COMMENT_AT = 48
# A section stays on one line if it is shorter than this, together with its comment.
_WIDTH = 110

# The job's name also names its store's folder, so a long file name is shortened.
_NAME_CHARS = 60
# Fewer numbered features are easier to read one by one than as a range.
_SHORTEST_RANGE = 3


def job_name(data: str, folder: Path, *, online: bool) -> str:
    """Derive a job name from the path of its data. The name has no store in `folder` yet."""
    # The stem is the last part of the path that has letters or digits, without its extensions.
    parts = [part.partition(".")[0] for part in PurePosixPath(redact_url(data)).parts]
    words = (
        re.sub(r"[^A-Za-z0-9]+", "-", part).strip("-")[:_NAME_CHARS] for part in reversed(parts)
    )
    stem = next(filter(None, words), "model") + ("-online" if online else "")
    names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
    return next(name for name in names if not (folder / store_path(name)).exists())


def store_path(name: str) -> str:
    """Return the path of a job's store, relative to the job file."""
    return f"runs/{name}/store"


def add_paths(draft: Draft, data: str, folder: Path, name: str) -> Draft:
    """Add the paths of the data and of the store, for a job file in `folder`."""
    data = draft.data or data
    path = _relative_path(data, folder)
    # The job file and its store must not be read as data.
    if draft.sample.pattern and folder.resolve().is_relative_to(Path(data).resolve()):
        path = str(PurePosixPath(path, draft.sample.pattern))

    source = draft.sections["source"]
    sections: dict[str, Any] = draft.sections | {
        "source": {"format": source["format"], "path": path} | source,
        "store": {"url": store_path(name)},
    }
    if items := sections.get("stages", {}).get("items"):
        items = items | {"path": _relative_path(items["path"], folder)}
        sections["stages"] = sections["stages"] | {"items": items}
    reason = "checkpoints; a later run resumes from them"
    return replace(draft, sections=sections, reasons=draft.reasons | {"store": reason})


def _relative_path(data: str, folder: Path) -> str:
    if "://" in data or Path(data).is_absolute():
        return data
    return os.path.relpath(Path(data).absolute(), folder.resolve())


def render_job_file(draft: Draft, name: str, file: str) -> str:
    """Return the job file of a result of add_paths(). `file` is its name, for the first comment."""
    command = "serve" if "events" in draft.sections else "train"
    lines = [
        f"# Written by `trilith init`. Check the guesses, then run: trilith {command} {_one_line(file)}"
    ]
    for keyword, description, call in example_commands(draft):
        lines.append(f"# {description}: {_one_line(call)}")
        if keyword == "request" and draft.label is not None:
            lines.append(
                "# Set `places` to the number of items that you show, and show the response's `choices` in order."
            )

    lines.append(f"job: {_to_yaml(name)}")
    for group in _ORDER:
        paragraph: list[str] = []
        for key in group:
            if key == "features":
                paragraph += _feature_lines(draft)
            elif draft.sections.get(key):
                paragraph += _section_lines(key, draft.sections[key], draft.reasons)
        if paragraph:
            lines += ["", *paragraph]
    if shown := shown_comments(draft.notes):
        lines += [
            "",
            "# Training does not repeat these warnings, unless you remove their lines.",
            *shown,
        ]
    return "\n".join(lines) + "\n"


def group_numbered_features(features: Sequence[Feature]) -> Iterator[Feature]:
    """Yield the features. Three or more that differ only in a rising number become one, such as C{1..26}."""

    def run_key(indexed: tuple[int, Feature]) -> object:
        index, feature = indexed
        match = _NUMBERED.fullmatch(feature.entry["name"])
        if match is None:
            return index  # a run of its own
        stem, number = match.groups()
        # Consecutive numbers keep the same distance from their indexes.
        return stem, int(number) - index, feature.entry | {"name": ""}

    for _, group in groupby(enumerate(features), run_key):
        run = [feature for _, feature in group]
        if len(run) < _SHORTEST_RANGE:
            yield from run
            continue
        stem, first = re.split(r"([1-9]\d*|0)$", run[0].entry["name"])[:2]
        last = int(first) + len(run) - 1
        name = stem + "{" + f"{first}..{last}" + "}"
        yield Feature(run[0].entry | {"name": name}, f"{len(run)} columns")


def excluded_column_lines(draft: Draft) -> list[str]:
    """Return one line for each reason to leave out columns, with the leaks first."""
    names: dict[tuple[bool, str], list[str]] = {}
    for entry in sorted(draft.left_out, key=lambda entry: not entry.is_leak):
        names.setdefault((entry.is_leak, entry.reason), []).append(entry.column)
    return [
        f"{', '.join(columns)}: {'leaks the label; ' if is_leak else ''}{reason}"
        for (is_leak, reason), columns in names.items()
    ]


def _feature_lines(draft: Draft) -> list[str]:
    runs = group_numbered_features(draft.features)
    return [
        "features:",
        *(_append_comment(f"  - {_to_yaml(run.entry)}", run.reason) for run in runs),
        *(f"  # Left out {_one_line(line)}" for line in excluded_column_lines(draft)),
    ]


def _section_lines(key: str, value: Any, reasons: Mapping[str, str], indent: str = "") -> list[str]:
    """Format a section. `reasons` has its comment by `key`, and those of its members by `key.member`."""
    reason = reasons.get(key)
    member_reasons = {
        path.partition(".")[2]: member_reason
        for path, member_reason in reasons.items()
        if path.startswith(f"{key}.")
    }

    line = f"{indent}{key}: {_to_yaml(value)}"
    is_short = len(line) <= _COMMENT_AT or len(line) + len(reason or "") < _WIDTH
    if key == "of" and not is_short:  # the list of `pairs`, with three on each line
        # Each row is a short list without its brackets.
        rows = (_to_yaml(value[start : start + 3])[1:-1] for start in range(0, len(value), 3))
        return [f"{indent}of: [", *(f"{indent}  {row}," for row in rows), f"{indent}  ]"]
    if (is_short and not member_reasons) or not isinstance(value, dict):
        return [_append_comment(line, reason)]

    lines = [_append_comment(f"{indent}{key}:", reason)]
    for name, item in value.items():
        lines += _section_lines(_yaml_string(name), item, member_reasons, f"{indent}  ")
    return lines


def _append_comment(line: str, reason: str | None) -> str:
    return line if reason is None else f"{line:{_COMMENT_AT}}  # {_one_line(reason)}"


def _one_line(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text)


def _to_yaml(value: Any) -> str:
    """Format a value in YAML's flow style."""
    if isinstance(value, dict):
        members = (f"{_yaml_string(key)}: {_to_yaml(item)}" for key, item in value.items())
        return "{" + ", ".join(members) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_to_yaml, value)) + "]"
    return _yaml_string(escape_variables(value)) if isinstance(value, str) else json.dumps(value)


def _yaml_string(value: str) -> str:
    if _PLAIN.fullmatch(value) and value.lower() not in _KEYWORDS:
        return value
    if value.isprintable():
        return "'" + value.replace("'", "''") + "'"
    # Use JSON's escapes, without its quotes. An emoji stays as it is, because JSON would escape it as two surrogates,
    # which YAML does not join.
    escaped = (json.dumps(char, ensure_ascii=ord(char) <= 0xFFFF)[1:-1] for char in value)
    return f'"{"".join(escaped)}"'
