"""The console that a person reads: whatever is in the stream, it is printed as it is."""

from __future__ import annotations

import os

from rich.console import Console

# A pipe has no width; tables wrapped to rich's 80 columns are unreadable in a log.
_PIPE_COLUMNS = 160


def console(*, stderr: bool = False, quiet: bool = False) -> Console:
    """Standard output, or error. Names and values of the stream are not markup: [/] is a text like any other."""
    found = Console(stderr=stderr, quiet=quiet, highlight=False, markup=False, emoji=False)
    if not found.is_terminal and "COLUMNS" not in os.environ:
        found.width = _PIPE_COLUMNS
    return found
