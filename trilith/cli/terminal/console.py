"""A rich console that prints text from the stream verbatim."""

from __future__ import annotations

import os

from rich.console import Console

# A pipe has no width; tables wrapped to rich's 80 columns are unreadable in a log.
_PIPE_COLUMNS = 160


def make_console(*, stderr: bool = False, quiet: bool = False) -> Console:
    """Return a console for stdout or stderr. Markup is off, so data such as `[/]` prints as it is."""
    found = Console(stderr=stderr, quiet=quiet, highlight=False, markup=False, emoji=False)
    if not found.is_terminal and "COLUMNS" not in os.environ:
        found.width = _PIPE_COLUMNS
    return found
