"""Parse and format durations, times and sizes. Also defines the types of messages that are not plain events."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import Self

DURATION_UNITS_S = {"ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0, "w": 604_800.0}
SIZE_PATTERN = r"^\d+(?:\.\d+)? ?(?:[KMGT]i?)?B$"
_PART = r"(\d+(?:\.\d+)?)(ms|s|m|h|d|w)"
DURATION_PATTERN = rf"^(?:{_PART})+$"

_DURATION = re.compile(DURATION_PATTERN, re.ASCII)
_DURATION_PART = re.compile(_PART, re.ASCII)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class RoutineMessage(str):
    """A routine progress message, which commands omit in quiet mode."""

    __slots__ = ()


class WarningLevel(Enum):
    """The subject of a warning, which decides how the warning is reported. Each value is the prefix of its text."""

    # The model may not be the one that the user expects. The Python API issues this as a Python warning.
    MODEL = ""
    # The running job needs attention. Commands highlight this, and a JSON log gives it the level "warning".
    JOB = "warning: "
    # The guard has acted, or cannot check the data. Commands highlight this.
    GUARD = "guard: "


class WarningMessage(str):
    """A message that needs the user's attention, preceded by the prefix of its level."""

    __slots__ = ("level",)
    level: WarningLevel

    # Unpickling passes the whole message without a level, so the default level must have no prefix.
    def __new__(cls, text: str, level: WarningLevel = WarningLevel.MODEL) -> Self:
        message = super().__new__(cls, level.value + text)
        message.level = level
        return message


def warning_level(message: str) -> WarningLevel | None:
    """Return the level of a message, or None if it is not a warning."""
    return message.level if isinstance(message, WarningMessage) else None


class AddressMessage(str):
    """The address of a service. Commands print it without an event's marker, also in quiet mode."""

    __slots__ = ()


def format_duration(seconds: float) -> str:
    """Format seconds in the largest unit that divides them evenly, such as "90s" or "7d"."""
    for unit, size in reversed(DURATION_UNITS_S.items()):
        if seconds >= size and (seconds / size).is_integer():
            return f"{seconds / size:g}{unit}"
    return f"{seconds:g}s"


def parse_duration(text: str) -> float:
    """Parse a duration such as "250ms", "1h30m" or "2w" into seconds. Raises ValueError if invalid."""
    plain = text.replace(" ", "")
    if not _DURATION.fullmatch(plain):
        raise ValueError(f"{text!r} is not a duration; use a value such as 30s, 1h30m or 7d")
    return sum(
        float(number) * DURATION_UNITS_S[unit] for number, unit in _DURATION_PART.findall(plain)
    )


def timestamp_us(at: datetime) -> int:
    """Return the exact microseconds since the Unix epoch. A naive datetime is taken as UTC."""
    aware = at if at.tzinfo else at.replace(tzinfo=UTC)
    return (aware - _EPOCH) // timedelta(microseconds=1)


def parse_size(text: str) -> int:
    """Parse a size such as "500MB" or "1.5 TiB" into bytes. Raises ValueError if invalid."""
    from pydantic import ByteSize  # workers and --help must not load pydantic

    # ByteSize is too lenient on its own. It reads "1,5GB" as one byte, and truncates "4.1GB" to 4,099,999,999.
    if not re.fullmatch(SIZE_PATTERN, text, re.ASCII):
        raise ValueError(f"{text!r} is not a size; use a value such as 500MB or 20GiB")
    [(number, unit)] = ByteSize.byte_string_re.findall(text)
    return round(float(number) * ByteSize.byte_sizes[unit.lower()])


def format_size(n_bytes: int) -> str:
    """Format bytes in the largest unit that divides them evenly. This is the inverse of parse_size()."""
    for unit in ("TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB", "KB"):
        factor = parse_size(f"1{unit}")
        if n_bytes >= factor and n_bytes % factor == 0:
            return f"{n_bytes // factor}{unit}"
    return f"{n_bytes}B"
