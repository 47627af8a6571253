"""Write a job's messages to the standard error of its coordinator, which Ray keeps as the actor's log."""

from __future__ import annotations

import sys
from contextlib import suppress
from datetime import UTC, datetime

from trilith.base.clock import SystemClock
from trilith.base.log_format import format_json_line, is_json_logging
from trilith.base.units import WarningLevel, warning_level

_US_PER_S = 1_000_000


def log_message(job: str, message: str) -> None:
    """Write a message with its time and the job's name, because Ray adds neither and names a log by its process."""
    at_s = SystemClock().now_us() / _US_PER_S
    if is_json_logging():
        level = "warning" if warning_level(message) is WarningLevel.JOB else "info"
        line = format_json_line(level, message, at_s=at_s, job=job)
    else:
        at = datetime.fromtimestamp(at_s, UTC).isoformat(timespec="milliseconds")
        line = f"{at} {job}: {message}"

    # A full disk must not fail the operation that sent the message.
    with suppress(OSError):
        sys.stderr.write(f"{line}\n")
        sys.stderr.flush()
