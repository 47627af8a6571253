"""What decoders of Avro and Protobuf share: their contract, and values as JSON would have them.

A decoder gives what a JSON parser does, so that a value is the same id in all three. Only timestamps keep a type, since
as text they would be read in event_time.zone, and bytes that are no text.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import pyarrow as pa

from trilith.ingest.errors import WorkerError
from trilith.model.canonical import text_of

if TYPE_CHECKING:
    from collections.abc import Sequence

# Records within records. Decoders recurse, and one of them on the stack of C.
MOST_DEPTH = 32
# Values that a message may be made into: two bytes of Protobuf are a record with all of its defaults.
MOST_VALUES = 1_000_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY_US = 86_400_000_000
# Turning bytes into digits takes time by the square of their number. No database has longer decimals.
_MOST_DECIMAL_BYTES, _MOST_SCALE = 512, 1_000
# From here on Arrow prints floats faster than NumPy does.
_MANY = 16


class UndecodableError(WorkerError):
    """A message is no record. Its text is the reason: one of few, so that they can be counted."""


class BadSchemaError(WorkerError):
    """No message can be read by a schema; its text says why."""


class NotCompiledError(BadSchemaError):
    """A registry gave the text of a .proto file, though it was asked for the compiled one."""


@dataclass(slots=True)
class Room:
    """Counts the values that one message is made into."""

    taken: int = 0

    def take(self, values: int) -> None:
        """Raises UndecodableError where they are too many."""
        self.taken += values
        if self.taken > MOST_VALUES:
            raise UndecodableError(f"a message of more than {MOST_VALUES:,} values")


@dataclass(slots=True, eq=False)
class Shape:
    """The names within a value, as its schema tells them. is_open: there may be any, as in a map. others: what else it may be."""

    members: dict[str, Shape] = field(default_factory=dict)
    is_open: bool = False
    others: Sequence[Shape] = ()

    def has(self, name: str) -> bool:
        """Whether there may be a column "user.id"."""
        first, dot, rest = name.partition(".")
        inner = self.members.get(first)
        if self.is_open or (inner is not None and (not dot or inner.has(rest))):
            return True
        return any(one.has(name) for one in self.others)


class Decoder(Protocol):
    """Reads the messages of one schema. For any thread."""

    def decode(self, message: bytes, at: int, room: Room) -> dict[str, Any]:
        """The record that begins at a byte; members that nobody asked for may be left out. Raises UndecodableError."""
        ...

    def declares(self, column: str) -> bool:
        """Whether its records may have this column."""
        ...


def instant(since_epoch_us: int) -> datetime | str:
    """A timestamp. One beyond the year 9999 is a text that is no time: it costs its record only where it has to be one."""
    try:
        return _EPOCH + timedelta(0, 0, since_epoch_us)
    except OverflowError:
        return f"{since_epoch_us} microseconds after 1970"


def microseconds(at: datetime) -> int:
    """What instant() makes a timestamp of."""
    return (at - _EPOCH) // timedelta(microseconds=1)


def clock_time(since_epoch_us: int) -> str | None:
    """A date with a time of day, in no zone."""
    return text_of(instant(since_epoch_us))


def day(since_epoch_days: int) -> str | None:
    """A date."""
    return clock_time(since_epoch_days * _DAY_US)


def calendar_day(year: int, month: int, day_of_month: int) -> str:
    """A date, of which parts may be 0."""
    try:
        return date(year, month, day_of_month).isoformat()
    except ValueError:
        return f"{year:04}-{month:02}-{day_of_month:02}"


def time_of_day(since_midnight_us: int) -> str:
    """As model.values has it: 10:11:12.5."""
    seconds, fraction = divmod(since_midnight_us, 1_000_000)
    whole = f"{seconds // 3_600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    return f"{whole}.{fraction:06}".rstrip("0") if fraction else whole


def decimal_number(unscaled: bytes, scale: int) -> int | float:
    """The number that JSON with these digits is. unscaled: big-endian, signed. Raises UndecodableError."""
    if len(unscaled) > _MOST_DECIMAL_BYTES or abs(scale) > _MOST_SCALE:
        raise UndecodableError("a number of too many digits")
    digits = int.from_bytes(unscaled, "big", signed=True)
    whole, rest = divmod(digits, 10**scale) if scale >= 0 else (digits * 10**-scale, 0)
    return float(Decimal(f"{digits}e{-scale}")) if rest else int(whole)


def short_float(value: float) -> float:
    """A float of 32 bits as it is printed: 0.1, and not 0.10000000149."""
    return float(str(np.float32(value)))


def short_floats(values: Sequence[float]) -> list[Any]:
    """short_float() of each."""
    if len(values) < _MANY:
        return list(map(short_float, values))
    return pa.array(list(values), pa.float32()).cast(pa.string()).cast(pa.float64()).to_pylist()


def text_or_bytes(value: bytes) -> str | bytes:
    """The text that bytes are, if they are UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value
