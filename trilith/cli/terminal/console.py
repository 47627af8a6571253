"""A rich console that never interprets text from the stream, as markup or as control characters."""

from __future__ import annotations

import os
from typing import IO, TYPE_CHECKING, Any, TextIO, cast

from rich.console import Console

from trilith.base.formatting import LINE_COLUMNS
from trilith.base.terminal_text import escape_controls, unescaped

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rich.console import ConsoleOptions, RenderableType
    from rich.segment import Segment
    from rich.text import Text

# A pipe has no width; tables wrapped to rich's 80 columns are unreadable in a log.
_PIPE_COLUMNS = 160


class _EscapingConsole(Console):
    """A console that escapes the control characters in all text, and writes only its own unchanged."""

    @property  # type: ignore[misc]  # no command sets it
    def file(self) -> IO[str]:
        # During a live display, rich has wrapped the standard stream once more.
        return unescaped(cast("TextIO", super().file))

    def render_str(self, text: str, **options: Any) -> Text:
        # Strings are escaped before they are measured, so that a table has room for the escapes.
        return super().render_str(escape_controls(text), **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            is_text = not segment.control
            yield segment._replace(text=escape_controls(segment.text)) if is_text else segment


def make_console(*, stderr: bool = False, quiet: bool = False) -> Console:
    """Return a console for stdout or stderr. Markup is off, so data such as `[/]` prints as it is."""
    console = _EscapingConsole(
        stderr=stderr, quiet=quiet, highlight=False, markup=False, emoji=False
    )
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console.width = _PIPE_COLUMNS
    return console


def line_width(console: Console) -> int:
    """Return the most characters in a progress line: 100, or fewer on a narrower terminal."""
    return min(LINE_COLUMNS, console.width) if console.is_terminal else LINE_COLUMNS
