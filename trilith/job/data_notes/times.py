"""Warn about implausible or unparsable timestamps, and suggest a unit or format."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from itertools import product
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import filter_rows
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.times import AUTO, EXCEL
from trilith.model.columns.values import format_scalar
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.job.data_notes.preview import DataPreview

_YEAR_US = 31_556_952_000_000
# Few logs predate the oldest MovieLens ratings, and none is from the future.
_FIRST_LIKELY_US, _LAST_LIKELY_US = 25 * _YEAR_US, 62 * _YEAR_US
# Candidate formats, most likely first. The _SMALL units never override a unit that the job sets.
_WRITTEN = ("%Y%m%d%H%M", "%Y%m%d%H", "%y%m%d%H%M%S", "%y%m%d%H%M", "%y%m%d%H", "%y%m%d")
_LARGE, _SMALL = ("s", "ms", "us", "ns"), (EXCEL, "d", "min")
_DAYS = (
    *(
        "%d/%m/%Y",
        "%m/%d/%Y",
        "%d.%m.%Y",
        "%d-%m-%Y",
        "%m-%d-%Y",
        "%d/%m/%y",
        "%m/%d/%y",
        "%d.%m.%y",
    ),
    *("%d %b %Y", "%d-%b-%Y", "%d-%b-%y", "%b %d, %Y", "%b %d %Y"),
)
_CLOCKS = ("", " %H:%M", " %H:%M:%S", " %H:%M:%S.%f", " %I:%M %p", " %I:%M:%S %p", ", %H:%M:%S")


def check_timestamps(poll: DataPreview) -> Iterator[str]:
    """Yield a warning if timestamps are implausible or cannot be parsed."""
    spec = poll.examples.event_time
    if poll.job.settings.event_time is None or not isinstance(spec, EventTimeSpec):
        return
    for head in poll.heads:
        note = _timestamp_warning(spec, head.columns)
        if note is not None:
            yield note
            return


def _timestamp_warning(spec: EventTimeSpec, columns: pa.RecordBatch) -> str | None:
    numbers = parse_numbers(_as_input_rows(columns).scalar_column("event_time", spec.column))
    columns = filter_rows(columns, ~numbers.missing_mask)
    if not columns.num_rows:
        return None
    values, times = numbers.values[~numbers.missing_mask], _parse_times(spec, columns)
    # A few bad timestamps do not indicate a wrong setting.
    if len(times) == len(values) and _are_plausible(np.sort(times)[len(times) // 2 :][:1], 1):
        return None
    found = f"{spec.column} holds {format_scalar(columns[spec.column][0])}"
    if np.isnan(values).any():
        if len(times):
            return None
        fitting = _matching_formats(spec, columns, map("".join, product(_DAYS, _CLOCKS)))
        way = (
            " or ".join(f'"{time_format}"' for time_format in fitting[:2])
            or "a matching strptime pattern"
        )
        return f"{found}, which is not read as a time: set event_time.format: {way}"
    written = [
        time_format
        for time_format in _WRITTEN
        if values.min() >= 10 ** (_pattern_digit_count(time_format) - 1)
    ]
    others = (*written, *_LARGE, *(_SMALL if spec.format == AUTO else ()))
    fitting = _matching_formats(spec, columns, others)
    read = f"read as {_format_time(times[0])}" if len(times) else "which is not read as a time"
    if fitting:
        key = f'format: "{fitting[0]}"' if "%" in fitting[0] else f"unit: {fitting[0]}"
        other = _parse_times(replace(spec, format=fitting[0]), columns)[0]
        return f"{found}, {read}; with event_time.{key} it is {_format_time(other)}"
    if spec.format != AUTO or not len(times):
        return None
    return (
        f"{found}, {read}: set event_time.unit to the unit that it counts since 1970, or to s if it "
        "counts seconds from another starting point"
    )


def _matching_formats(
    spec: EventTimeSpec, columns: pa.RecordBatch, formats: Iterable[str]
) -> Sequence[str]:
    return [
        time_format
        for time_format in formats
        if _are_plausible(
            _parse_times(replace(spec, format=time_format), columns), columns.num_rows
        )
    ]


def _are_plausible(times: I64, count: int) -> bool:
    """Return whether there are `count` times and all of them are plausible."""
    return len(times) == count and bool(
        ((times >= _FIRST_LIKELY_US) & (times < _LAST_LIKELY_US)).all()
    )


def _parse_times(spec: EventTimeSpec, columns: pa.RecordBatch) -> I64:
    rows = _as_input_rows(columns)
    times = spec.extract(rows)
    return np.delete(times, list(rows.rejections))


def _as_input_rows(columns: pa.RecordBatch) -> InputRows:
    return InputRows(columns, np.empty(0, np.int64))


def _pattern_digit_count(pattern: str) -> int:
    """Return the number of digits in a pattern: two per directive, and four for %Y."""
    return len(pattern) + 2 * pattern.count("%Y")


def _format_time(time_us: int) -> str:
    return f"{datetime.fromtimestamp(int(time_us) / 1e6, UTC):%Y-%m-%d %H:%M} UTC"
