"""The interface and value conversions shared by the Avro and Protobuf decoders.

Decoders return the same values as a JSON parser, so a value maps to the same ID in all three formats. The
exceptions are non-UTF-8 bytes and timestamps, which as strings would be read in event_time.zone.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import pyarrow as pa

from trilith.base.errors import DataError
from trilith.ingest.errors import WorkerError
from trilith.model.columns.canonical import as_string

if TYPE_CHECKING:
    from collections.abc import Sequence

# The limit on nested records. Decoders recurse, one of them on the C stack.
MOST_DEPTH = 32
# The limit on values per message. Two bytes of Protobuf expand to a record with all its defaults.
MOST_VALUES = 1_000_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY_US = 86_400_000_000
# Converting bytes to digits takes quadratic time. No database has longer decimals.
_MOST_DECIMAL_BYTES = 512
_MOST_SCALE = 1_000
# From this many floats on, Arrow formats them faster than NumPy.
_LEAST_ARROW_FLOATS = 16


class UndecodableError(WorkerError, DataError):
    """A Kafka message cannot be decoded. The error text is used as the record's quarantine reason."""


class BadSchemaError(WorkerError, DataError):
    """A schema is invalid, so none of its messages can be decoded."""


class NotCompiledError(BadSchemaError):
    """A registry returned the text of a .proto file instead of the requested compiled form."""


@dataclass(slots=True)
class ValueBudget:
    """A count of the values decoded from one message."""

    taken: int = 0

    def spend(self, values: int) -> None:
        """Count decoded values. Raises UndecodableError above MOST_VALUES."""
        self.taken += values
        if self.taken > MOST_VALUES:
            raise UndecodableError(f"a message of more than {MOST_VALUES:,} values")


@dataclass(slots=True, eq=False)
class SchemaShape:
    """The member names that a schema declares for a value. If `is_open`, any name may occur, as in a map."""

    members: dict[str, SchemaShape] = field(default_factory=dict)
    is_open: bool = False
    # Further shapes that the same value may have. A column is allowed if any of them has it.
    others: Sequence[SchemaShape] = ()

    def has_column(self, name: str) -> bool:
        """Return whether the schema allows a nested column such as "user.id", in any of its variants."""
        first, dot, rest = name.partition(".")
        inner = self.members.get(first)
        if self.is_open:
            return True
        if inner is not None and (not dot or inner.has_column(rest)):
            return True
        return any(other.has_column(name) for other in self.others)


class Decoder(Protocol):
    """A thread-safe decoder for the messages of one schema."""

    def decode(self, message: bytes, at: int, budget: ValueBudget) -> dict[str, Any]:
        """Decode the record at byte `at`. Unrequested members may be omitted. Raises UndecodableError."""
        ...

    def has_column(self, column: str) -> bool:
        """Return whether the schema's records can have this column."""
        ...


def to_datetime(since_epoch_us: int) -> datetime | str:
    """Convert microseconds since the Unix epoch to a UTC datetime, or to a string if they are out of range."""
    try:
        return _EPOCH + timedelta(0, 0, since_epoch_us)
    except OverflowError:
        return f"{since_epoch_us} microseconds after 1970"


def datetime_to_us(at: datetime) -> int:
    """Convert a datetime to microseconds since the Unix epoch."""
    return (at - _EPOCH) // timedelta(microseconds=1)


def format_naive_timestamp(since_epoch_us: int) -> str | None:
    """Format a timestamp without a time zone."""
    return as_string(to_datetime(since_epoch_us))


def format_epoch_days(since_epoch_days: int) -> str | None:
    """Format days since the Unix epoch as a date."""
    return format_naive_timestamp(since_epoch_days * _DAY_US)


def format_date(year: int, month: int, day_of_month: int) -> str:
    """Format a date as YYYY-MM-DD, even if the year, month or day is 0 (unspecified)."""
    try:
        return date(year, month, day_of_month).isoformat()
    except ValueError:
        return f"{year:04}-{month:02}-{day_of_month:02}"


def format_time_of_day(since_midnight_us: int) -> str:
    """Format microseconds since midnight as a time of day, such as 10:11:12.5."""
    seconds, fraction = divmod(since_midnight_us, 1_000_000)
    whole = f"{seconds // 3_600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    return f"{whole}.{fraction:06}".rstrip("0") if fraction else whole


def decode_decimal(unscaled: bytes, scale: int) -> int | float:
    """Decode a signed big-endian decimal as a JSON parser would read it. Raises UndecodableError."""
    if len(unscaled) > _MOST_DECIMAL_BYTES or abs(scale) > _MOST_SCALE:
        raise UndecodableError("a number of too many digits")

    # The value is digits / 10^scale.
    digits = int.from_bytes(unscaled, "big", signed=True)
    if scale < 0:
        return int(digits * 10**-scale)
    whole, rest = divmod(digits, 10**scale)
    return float(Decimal(f"{digits}e{-scale}")) if rest else int(whole)


def shorten_float32(value: float) -> float:
    """Round a 32-bit float to its shortest decimal form, such as 0.1 instead of 0.10000000149."""
    return float(str(np.float32(value)))


def shorten_float32_list(values: Sequence[float]) -> list[Any]:
    """Apply shorten_float32() to each value."""
    if len(values) < _LEAST_ARROW_FLOATS:
        return list(map(shorten_float32, values))
    return pa.array(list(values), pa.float32()).cast(pa.string()).cast(pa.float64()).to_pylist()


def decode_if_utf8(value: bytes) -> str | bytes:
    """Decode bytes as UTF-8, or return them unchanged if that fails."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value
