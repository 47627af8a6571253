"""Default event times: a record without a time gets its arrival time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.ingest.arrow import arrow_array
from trilith.model.columns.arrow import to_simplest_type
from trilith.model.columns.numbers import parse_numbers

if TYPE_CHECKING:
    from trilith.ingest.arrow import ArrowArray

EVENT_TIME = "event_ts_us"


def fill_missing_times(records: pa.RecordBatch, now_us: int) -> pa.RecordBatch:
    """Return the records with each missing event time set to `now_us`."""
    names = records.schema.names
    if EVENT_TIME not in names:
        return records.append_column(EVENT_TIME, arrow_array(np.full(records.num_rows, now_us)))
    if names.count(EVENT_TIME) > 1:  # the log rejects duplicate column names
        return records

    index = names.index(EVENT_TIME)
    column: Any = records.column(index)
    if pt.is_integer(column.type) and not column.null_count:
        return records
    filled = _fill_time_column(to_simplest_type(column), now_us)
    return records if filled is None else records.set_column(index, EVENT_TIME, filled)


def _fill_time_column(column: ArrowArray, now_us: int) -> ArrowArray | None:
    """Fill in missing times. Return None if none is missing or the column's type cannot hold times."""
    kind = column.type
    if pt.is_nested(kind) or pt.is_boolean(kind) or pt.is_duration(kind) or pt.is_time(kind):
        return None
    missing = parse_numbers(column).missing_mask
    if not missing.any():
        return None

    # Choose a type that holds both the existing values and a time in microseconds.
    now: Any = pa.scalar(now_us, pa.int64())
    if pt.is_timestamp(kind):
        kind = pa.timestamp("us", kind.tz)
    elif pt.is_date(kind):
        kind = pa.timestamp("us")
    elif pt.is_integer(kind) or pt.is_null(kind):
        kind = pa.int64()
    elif pt.is_floating(kind) or pt.is_decimal(kind):
        kind = pa.float64()
    else:
        kind = pa.string()

    values: Any = column
    filled: ArrowArray = pc.if_else(arrow_array(missing), now.cast(kind), values.cast(kind))
    return filled
