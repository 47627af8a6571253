"""Show a command's progress on standard error once it has run for two seconds."""

from __future__ import annotations

import os
import sys
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.formatting import LINE_COLUMNS, shorten

if TYPE_CHECKING:
    from collections.abc import Iterator

_QUIET_S = 2.0
_SCREEN_INTERVAL_S = 0.5
_LOG_INTERVAL_S = 10.0


class ProgressText:
    """The current progress text of a command. Call it with a string to update the text."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __call__(self, text: str) -> None:
        self.text = text


# Holds the text of the outermost show_progress() call, or is empty outside one. A process runs only one command.
_current: list[ProgressText] = []


@contextmanager
def show_progress(text: str) -> Iterator[ProgressText]:
    """Show a progress text and the elapsed time, on one updating line or as log lines.

    A nested call temporarily replaces the text of the outermost call.
    """
    if _current:
        outer = _current[0]
        outer_text = outer.text
        outer.text = text
        try:
            yield outer
        finally:
            outer.text = outer_text
        return

    step = ProgressText(text)
    done = threading.Event()
    printer = threading.Thread(
        target=_print_progress, args=(step, done), name="progress", daemon=True
    )
    try:
        printer.start()  # it waits for the thread, so Ctrl-C can interrupt it
        _current.append(step)
        yield step
    finally:
        _current.clear()
        done.set()
        if printer.is_alive():
            printer.join()


def _print_progress(step: ProgressText, done: threading.Event) -> None:
    """Print the text until `done` is set. This thread only reads `step`, which the command updates."""
    clock = SystemClock()
    is_terminal = sys.stderr.isatty()
    began_s = clock.monotonic_s()
    wait_s = _QUIET_S
    longest = 0

    while not done.wait(wait_s):
        elapsed = f"{clock.monotonic_s() - began_s:.0f} s"
        # A line that wraps cannot be overwritten. Without Unicode, the ellipsis becomes three dots.
        columns = os.get_terminal_size(sys.stderr.fileno()).columns if is_terminal else 0
        width = min(columns or LINE_COLUMNS, LINE_COLUMNS) - len(f" ... {elapsed}")
        line = f"{shorten(step.text, width).removesuffix('...')} … {elapsed}"

        # Padding overwrites the rest of an earlier, longer line.
        longest = max(longest, len(line))
        sys.stderr.write(f"\r{line:<{longest}}" if is_terminal else f"{line}\n")
        sys.stderr.flush()
        wait_s = _SCREEN_INTERVAL_S if is_terminal else _LOG_INTERVAL_S

    if is_terminal and longest:  # erase the line
        sys.stderr.write(f"\r{'':<{longest}}\r")
        sys.stderr.flush()
