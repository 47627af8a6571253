"""Conversion of Python records to values that a stream can store."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from uuid import UUID

import numpy as np

from trilith.base.units import timestamp_us
from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.arrival import EVENT_TIME
from trilith.ingest.sources.nested.json_columns import json_column
from trilith.model.columns.canonical import as_string

if TYPE_CHECKING:
    from trilith.ingest.arrow import ArrowArray


def to_plain_record(record: Any) -> dict[str, Any]:
    """Return a copy of a record with only strings, numbers, booleans, None, lists and mappings.

    Dates, times, decimals, UUIDs and UTF-8 bytes become their canonical ID strings (model.columns.canonical). A
    datetime in event_ts_us becomes microseconds. Raises RecordsError.
    """
    if not isinstance(record, Mapping):
        raise RecordsError(
            f"a record must be a mapping such as {{'user': 7}}; found {type(record).__name__}"
        )
    if not record:
        raise RecordsError("a record has no fields; send a mapping with at least one field")

    plain = {}
    for name, value in record.items():
        # Most values need no conversion or check. The exact type leaves out subclasses, such as NumPy's.
        kind = type(value)
        is_plain = kind is int or kind is float or (kind is str and value.isascii())
        if is_plain and type(name) is str and name.isascii():
            plain[name] = value
            continue
        try:
            # NaT of pandas is a datetime that does not equal itself.
            is_time = name == EVENT_TIME and isinstance(value, datetime) and value == value
            plain[_validate_string(name)] = (
                timestamp_us(value) if is_time else _to_plain_value(value)
            )
        except (TypeError, UnicodeError, RecursionError) as error:
            raise RecordsError(
                f"field {name!r} holds {type(value).__name__}: {error}; send strings, numbers, "
                "booleans, dates, lists or mappings of these"
            ) from error
    return plain


def values_to_column(name: str, values: list[Any]) -> ArrowArray:
    """Convert Python values of any types to a column. Raises RecordsError for an unsupported value."""
    is_plain = set(map(type, values)) <= {int, float, bool, str, type(None)}
    try:
        return json_column(values if is_plain else to_plain_record({name: values})[name])
    except UnicodeEncodeError as error:
        raise RecordsError(
            f"{name} has a string with an unpaired surrogate, such as half of an emoji; remove or replace that character"
        ) from error


def _to_plain_value(value: object) -> Any:
    match value:
        case str():
            return _validate_string(value)
        case None | bool() | int() | float():
            return value
        case np.generic() | np.ndarray():
            return _to_plain_value(value.tolist())
        case Mapping():
            return {_validate_string(name): _to_plain_value(inner) for name, inner in value.items()}
        case list() | tuple():
            return [_to_plain_value(inner) for inner in value]
        case date() | Decimal() | UUID() | bytes():
            return as_string(value)
    raise TypeError("this type is not supported in a record")


def _validate_string(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError("field names must be strings")
    if not value.isascii():
        value.encode()  # raises UnicodeError for a lone surrogate
    return value
