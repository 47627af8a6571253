"""Log formatting: plain text by default, or JSON lines if TRILITH_LOG=json."""

from __future__ import annotations

import json
import logging
import os
import sys
from datetime import UTC, datetime

from trilith.base.terminal_text import escape_controls

VARIABLE = "TRILITH_LOG"
_FOR_PEOPLE = "%(levelname)s %(name)s: %(message)s"


def is_json_logging() -> bool:
    """Return whether TRILITH_LOG selects JSON logs."""
    return os.environ.get(VARIABLE, "").lower() == "json"


class _PlainFormatter(logging.Formatter):
    """A formatter that escapes control characters, because child processes write straight to the terminal."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_controls(super().format(record))


class JsonFormatter(logging.Formatter):
    """A log formatter that writes JSON objects with at, level, logger, message and optionally exception."""

    def format(self, record: logging.LogRecord) -> str:
        error = self.formatException(record.exc_info) if record.exc_info else None
        return format_json_line(
            record.levelname.lower(),
            record.getMessage(),
            at_s=record.created,
            logger=record.name,
            **({} if error is None else {"exception": error}),
        )


def format_json_line(level: str, message: str, *, at_s: float, **more: object) -> str:
    """Format a log entry as ASCII JSON, which every stream can encode, without a trailing newline. at_s is a Unix timestamp."""
    at = datetime.fromtimestamp(at_s, UTC).isoformat(timespec="milliseconds")
    reported = {"at": at, "level": level, "message": message, **more}
    return json.dumps(reported, default=str)


def configure_logging() -> None:
    """Log warnings and errors to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if is_json_logging() else _PlainFormatter(_FOR_PEOPLE))
    logging.basicConfig(level=logging.WARNING, handlers=[handler])
