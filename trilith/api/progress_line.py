"""A one-line progress display on stderr, which works in terminals and notebooks."""

from __future__ import annotations

import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.jit.compilation import on_first_compile, set_default_display

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# The delay before the example count is first shown, and the interval between its updates.
_FIRST_S = 2.0
_EVERY_S = 0.5


@contextmanager
def progress_line(examples: Callable[[], int] = lambda: 0) -> Iterator[Callable[[], None]]:
    """Show the first compilation, and yield a function that shows the example count after two seconds.

    The line is erased at the end. Nothing is shown if stderr goes to a file.
    """
    clock = SystemClock()
    width = 0
    due_s = clock.monotonic_s() + _FIRST_S
    is_watched = False
    with suppress(AttributeError, ValueError):  # stderr may be None, closed, or a logger's adapter
        is_watched = sys.stderr.isatty() or "ipykernel" in sys.modules

    def write_line(text: str) -> None:
        """Overwrite the previous text, which is `width` characters long."""
        nonlocal width
        if is_watched and (text or width):
            sys.stderr.write(f"\r{text:{width}}\r")
            sys.stderr.flush()
            width = len(text)

    def show_progress() -> None:
        nonlocal due_s
        if (now_s := clock.monotonic_s()) >= due_s:
            due_s = now_s + _EVERY_S
            write_line(f"training: {examples():,} examples")

    try:
        with on_first_compile(write_line):
            yield show_progress
    finally:
        write_line("")


# Any call of the Python API can be the first that needs a kernel.
set_default_display(progress_line)
