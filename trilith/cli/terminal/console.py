"""A rich console that prints text from the stream verbatim."""

from __future__ import annotations

import os

from rich.console import Console

from trilith.base.formatting import LINE_COLUMNS

# A pipe has no width; tables wrapped to rich's 80 columns are unreadable in a log.
_PIPE_COLUMNS = 160


def make_console(*, stderr: bool = False, quiet: bool = False) -> Console:
    """Return a console for stdout or stderr. Markup is off, so data such as `[/]` prints as it is."""
    console = Console(stderr=stderr, quiet=quiet, highlight=False, markup=False, emoji=False)
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console.width = _PIPE_COLUMNS
    return console


def line_width(console: Console) -> int:
    """Return the most characters in a progress line: 100, or fewer on a narrower terminal."""
    return min(LINE_COLUMNS, console.width) if console.is_terminal else LINE_COLUMNS
