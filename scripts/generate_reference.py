# ruff: noqa: INP001, T201  # a command, not a package
"""Writes docs/reference/job-file.md from the schema of job files, or checks that it is current (--check)."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.job import job_schema
from trilith.job.reference import reference

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.job.reference import Key, Part

PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "job-file.md"
_INTRODUCTION = """\
# The job file

<!-- Written by `make reference` from the schema (job/). Change descriptions there, not here. -->

Every key of a job file, from its schema. In a terminal: `trilith job reference train.metrics`, or any other
key. [examples/](../../examples/) has whole files; `trilith job validate FILE` checks one, and
`trilith job schema` gives the schema to an editor.

- Keys without a default are required. An unknown key is an error that names the nearest known one.
- **duration**: `250ms`, `30s`, `1h30m`, `7d`, `2w`, or a number of seconds. **size**: `500MB`, `20GiB`, or a
  number of bytes.
- `null` means off, or what the description says.
- `${NAME}` and `${NAME:-default}` stand for environment variables. Scalars follow YAML 1.2: `no` and `off` are
  texts.
- Relative paths start from the folder of the job file.
"""


def page(parts: Sequence[Part]) -> str:
    """The whole page."""
    lines = [_INTRODUCTION]
    for part in parts:
        lines += _part(part)
    return "\n".join(lines).rstrip("\n") + "\n"


def _part(part: Part) -> Iterator[str]:
    depth = 2 if "." not in part.place else 3
    yield f"{'#' * depth} {part.place or 'At the top'}"
    yield ""
    yield part.description
    yield ""
    if part.tag is not None:
        yield f"| `{part.tag}` | |"
        yield "|---|---|"
        for kind, what in part.kinds.items():
            yield f"| `{kind}` | {_cell(what)} |"
        yield ""
    for kinds, keys in part.keys.items():
        if kinds:
            yield f"**{_heading(kinds, part)}**"
            yield ""
        yield "| key | | type | default | example |"
        yield "|---|---|---|---|---|"
        for key in keys:
            yield _row(key)
        yield ""


def _heading(kinds: Sequence[str], part: Part) -> str:
    """The kinds that have some keys; if it is most of them, those that do not."""
    others = [kind for kind in part.kinds if kind not in kinds]
    if not others:
        return f"Every {part.tag}"
    if len(others) < len(kinds) / 2:
        return f"Every {part.tag} but {', '.join(others)}"
    return ", ".join(kinds)


def _row(key: Key) -> str:
    default = "required" if key.default is None else f"`{_cell(key.default)}`"
    kind = key.type if key.keys_at is None else f"[{key.type}](#{_anchor(key.keys_at)})"
    return (
        f"| `{key.name}` | {_cell(key.description)} | {kind} | {default} | "
        f"`{_cell(f'{key.name}: {key.example}')}` |"
    )


def _anchor(place: str) -> str:
    """As GitHub makes it of a heading."""
    return "".join(sign for sign in place.lower() if sign.isalnum() or sign in "_-")


def _cell(text: str) -> str:
    return text.replace("|", r"\|")


def main() -> int:
    """Write or check the page; 1 where a check fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compare only, write nothing")
    text = page(reference(job_schema()))
    if not parser.parse_args().check:
        PAGE.write_text(text, encoding="utf-8")
        print(f"wrote {PAGE.relative_to(Path.cwd())}")
        return 0
    if PAGE.is_file() and PAGE.read_text(encoding="utf-8") == text:
        return 0
    print(f"{PAGE.name} is not current: run `make reference` and commit it", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
