"""Standard output and error of a command: whatever is behind them, they never end it.

A reader that goes away (`| head -1`), a full disk and a closed terminal cost the text alone; the
command goes on and ends in order. Signs that the terminal does not know are printed as ones it does.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
import select
import sys
from typing import TYPE_CHECKING, TextIO, cast

from trilith.cli.terminal.command_line import hide_secrets

if TYPE_CHECKING:
    from collections.abc import Callable

    from _typeshed import ReadableBuffer

_ERRORS = "trilith.plain"
# The signs that our own texts have beyond ASCII; any other is printed as its code.
_PLAIN = {
    "–": "-", "—": "-", "·": "-", "…": "...", "×": "x", "→": "->", "≥": ">=", "≤": "<=", "±": "+-",
    "‘": "'", "’": "'", "“": '"', "”": '"', "•": "*", "µ": "u", "\u00a0": " ", "█": "#", "░": ".",
    "━": "-", "─": "-", "│": "|", "╸": "-", "╺": "-",
}  # fmt: skip
# Whoever read the text has gone, which is their right: a pipe, or a terminal.
_GONE = {errno.EPIPE, errno.EIO}


def run_command(app: Callable[[], object]) -> None:
    """Run a command of this process to its end, over streams that never fail. Raises SystemExit.

    What could not be printed ends a command that was otherwise fine with exit code 1, unless nobody
    wanted to read it.
    """
    hide_secrets()
    # gRPC writes a line of its own for every handshake that fails, and who makes them fail may be anybody. What a
    # call's error means, we say.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    _open_missing_descriptors()
    codecs.register_error(_ERRORS, _in_plain_signs)
    out, err = _Output(1), _Output(2)
    sys.stdout, sys.stderr = _text(sys.stdout, out), _text(sys.stderr, err)
    code: str | int | None = 0
    try:
        app()
    except SystemExit as ended:
        code = ended.code
    finally:
        sys.stdout.flush()
        if out.failure is not None:
            sys.stderr.write(f"standard output could not be written: {out.failure}\n")
        sys.stderr.flush()
    sys.exit(code or (1 if out.failure is not None else 0))


class _Output(io.RawIOBase):
    """A descriptor that is written to as long as that works; the rest is dropped.

    failure: why, in words; None if all was written, or nobody reads it any more.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._has_ended = False
        self.failure: str | None = None

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        size = memoryview(data).nbytes
        while not self._has_ended:
            try:
                return os.write(self._descriptor, data)
            except BlockingIOError:  # a pipe that another process has set so
                select.select([], [self._descriptor], [])
            except OSError as error:
                self._has_ended = True
                if error.errno not in _GONE:
                    self.failure = error.strerror
        return size


class _AsciiText(io.TextIOWrapper):
    """A text stream for a terminal that knows ASCII only.

    It calls itself Latin-1: typer takes a stream that says ASCII for misconfigured, and writes UTF-8.
    """

    def write(self, text: str, /) -> int:
        super().write(text.encode("ascii", _ERRORS).decode("ascii"))
        return len(text)


def _text(before: TextIO, output: _Output) -> TextIO:
    before.flush()
    is_ascii = codecs.lookup(before.encoding).name == "ascii"
    text = (_AsciiText if is_ascii else io.TextIOWrapper)(
        io.BufferedWriter(output),
        encoding="latin-1" if is_ascii else before.encoding,
        errors=_ERRORS,
        # As Python has it: by line on a terminal and for errors, and if PYTHONUNBUFFERED says so.
        line_buffering=bool(before.line_buffering or getattr(before, "write_through", False)),
    )
    return cast("TextIO", text)


def _in_plain_signs(error: UnicodeError) -> tuple[str | bytes, int]:
    """An error handler of codecs: see _PLAIN."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    found = error.object[error.start : error.end]
    plain = "".join(_PLAIN.get(sign) or _code_of(sign) for sign in found)
    return plain, error.end


def _code_of(sign: str) -> str:
    return sign.encode("ascii", "backslashreplace").decode("ascii")


def _open_missing_descriptors() -> None:
    """Let 0, 1 and 2 lead nowhere if they are closed.

    The next file that is opened would have such a number, and get what libraries print.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)
    # Python has no stream for a descriptor that was closed at its start.
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115, PTH123
