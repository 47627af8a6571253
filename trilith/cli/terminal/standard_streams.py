"""Standard output and error streams whose failures never crash a command, and whose text never controls the terminal.

A closed pipe (`| head -1`), a full disk or a closed terminal only loses the text. A character that the
stream cannot encode becomes "?" on a terminal, and a backslash escape elsewhere.

All text that a command prints passes through these streams, which escape its control characters. Only rich's consoles
may move the cursor and set colors, and cli.terminal.console escapes the text that they are given.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
import re
import select
import sys
from typing import TYPE_CHECKING, TextIO, cast

from trilith.base.redaction import HIDDEN, redact_url
from trilith.base.terminal_text import escape_controls

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from _typeshed import ReadableBuffer

# These errors mean that the pipe or terminal was closed, which is not a failure.
_CLOSED_ERRNOS = {errno.EPIPE, errno.EIO}
# Libraries and tracebacks set colors, which would be unreadable if they were escaped.
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
_TOKEN = "--token"  # noqa: S105  # the option's name


def run_command(app: Callable[[], object]) -> None:
    """Run a command with fail-safe standard streams and no secrets in its command line, then raise SystemExit.

    A failed write to stdout turns exit code 0 into 1, unless the reader closed the stream.
    """
    # Every user of the machine can read the command line, and Ray shows it on its dashboard.
    if (masked := mask_secrets(sys.argv)) != sys.argv:
        from setproctitle import setproctitle

        setproctitle(" ".join(masked))
    # gRPC logs every failed handshake, which any client can cause. Trilith reports call errors itself.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")

    _open_missing_descriptors()
    out = _FailSafeOutput(1)
    err = _FailSafeOutput(2)
    sys.stdout = _wrap_text_stream(sys.stdout, out)
    sys.stderr = _wrap_text_stream(sys.stderr, err)

    code: str | int | None = 0
    try:
        app()
    except SystemExit as ended:
        code = ended.code
    finally:
        sys.stdout.flush()
        if out.failure is not None:
            sys.stderr.write(f"cannot write to standard output: {out.failure}\n")
        sys.stderr.flush()

    if not code:
        code = 0 if out.failure is None else 1
    sys.exit(code)


def mask_secrets(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with tokens and URL credentials masked."""
    masked = []
    previous = ""
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if previous == _TOKEN:
            masked.append(HIDDEN)
        elif name == _TOKEN and equals:
            masked.append(f"{name}={HIDDEN}")
        elif name.startswith("-") and equals:
            masked.append(f"{name}={redact_url(value)}")
        else:
            masked.append(redact_url(argument))
        previous = argument
    return masked


class _FailSafeOutput(io.RawIOBase):
    """A file descriptor that drops all output after the first write error.

    `failure` describes that error. It stays None if the reader only closed the stream.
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
            except BlockingIOError:  # another process made the pipe non-blocking
                select.select([], [self._descriptor], [])
            except OSError as error:
                self._has_ended = True
                if error.errno not in _CLOSED_ERRNOS:
                    self.failure = error.strerror
        return size


class _AsciiText(io.TextIOWrapper):
    """A text stream for an ASCII-only terminal.

    It reports Latin-1, because typer treats an ASCII stream as misconfigured and writes UTF-8.
    """

    def write(self, text: str, /) -> int:
        super().write(text.encode("ascii", self.errors or "strict").decode("ascii"))
        return len(text)


class _EscapingText:
    """A text stream that escapes control characters, and otherwise behaves like the stream that it wraps."""

    def __init__(self, stream: io.TextIOWrapper) -> None:
        # A rich console writes to this attribute of its file, if there is one. See also unescaped().
        self.rich_proxied_file = stream

    def __getattr__(self, name: str) -> object:
        return getattr(self.rich_proxied_file, name)

    def write(self, text: str, /) -> int:
        plain = _COLOR.sub("", text)
        # A progress line starts or ends with a carriage return. Only one within a text can overwrite part of it.
        inner = plain.strip("\r")
        before, _, after = plain.partition(inner) if inner else (plain, "", "")
        self.rich_proxied_file.write(before + escape_controls(inner) + after)
        return len(text)

    def writelines(self, lines: Iterable[str], /) -> None:
        for line in lines:
            self.write(line)


def _wrap_text_stream(original: TextIO, output: _FailSafeOutput) -> TextIO:
    original.flush()
    is_ascii = codecs.lookup(original.encoding).name == "ascii"
    wrapper = _AsciiText if is_ascii else io.TextIOWrapper
    text = wrapper(
        io.BufferedWriter(output),
        encoding="latin-1" if is_ascii else original.encoding,
        # One "?" per character keeps a terminal's columns aligned. A program that reads a pipe must not lose an ID.
        errors="replace" if output.isatty() else "backslashreplace",
        # Like Python, buffer by line on a terminal, for stderr, and with PYTHONUNBUFFERED.
        line_buffering=bool(original.line_buffering or getattr(original, "write_through", False)),
    )
    return cast("TextIO", _EscapingText(text))


def _open_missing_descriptors() -> None:
    """Point closed descriptors 0, 1 and 2 at the null device.

    Otherwise the next opened file would get such a descriptor and receive what libraries print.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            # open() returns the lowest free descriptor, which is this one.
            os.open(os.devnull, os.O_RDWR)
    # Python creates no stream for a descriptor that was closed at startup.
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115, PTH123
