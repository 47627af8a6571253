"""Guess the format of timestamps, and warn if a job reads them in another way or out of order."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.schema.event_source import FilesSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.times import AUTO, EXCEL
from trilith.model.columns.values import format_scalar
from trilith.model.features.rows import InputRows
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from trilith.base.arrays import I64
    from trilith.job.data_notes.preview import DataPreview
    from trilith.model.columns.arrow import Column

_YEAR_US = 31_556_952_000_000
# Numbers count as times only from 1990 to 2050. A reading before 2032 is preferred, because 2024031409 is
# more likely an hour in 2024 than a second in 2034.
EARLIEST_US = (1990 - 1970) * _YEAR_US
_LIKELY_US = (2032 - 1970) * _YEAR_US
_LATEST_US = (2050 - 1970) * _YEAR_US
# A format is tried on all values only if it parses half of about this many.
_PROBES = 20
# A format must fit this share of the values. A few invalid times do not rule it out.
_FITTING_SHARE = 0.9
# The patterns of dates that are written as integers, by their number of digits.
DIGIT_PATTERNS = {
    6: ("%y%m%d",),
    8: ("%y%m%d%H",),
    10: ("%Y%m%d%H", "%y%m%d%H%M"),
    12: ("%Y%m%d%H%M", "%y%m%d%H%M%S"),
}
_DAYS = ("%d/%m/", "%m/%d/", "%d-%m-", "%m-%d-", "%d.%m.")
_DATES = (
    *(day + year for year in ("%Y", "%y") for day in _DAYS),
    *("%d %b %Y", "%d-%b-%Y", "%d-%b-%y", "%b %d, %Y", "%b %d %Y", "%B %d, %Y", "%d %B %Y"),
)
_CLOCKS = ("", " %H:%M", " %H:%M:%S", " %H:%M:%S.%f", " %I:%M %p", " %I:%M:%S %p", ", %H:%M:%S")
DATE_PATTERNS = (*(date + clock for date in _DATES for clock in _CLOCKS), "%d/%b/%Y:%H:%M:%S %z")
# Swapping the day and the month makes the days of one month span about 30 times as long. A reading whose span
# is more than this many times the shortest one is taken for such a swap.
_STRETCHED = 10
# Fewer timestamps are inconclusive.
_LEAST_TIMES = 8
# Logs from several hosts are slightly unordered. Data sorted by another column has many more late records.
_LATE_SHARE = 0.2

# Shuffled times fall about as often as they rise. Times in descending order fall far more often.
_DESCENDING_FALLS_PER_RISE = 4
# Training corrects a few times that are far ahead, which would make all later records seem late.
# The check for late records therefore ignores the times above this quantile.
_TRUSTED_QUANTILE = 0.9


def read_times(column: Column, spec: EventTimeSpec) -> I64:
    """Return a column's times in microseconds since 1970, with -1 for the invalid ones."""
    rows = InputRows(pa.record_batch({spec.column: column}), np.empty(0, np.int64))
    times = spec.extract(rows).copy()
    times[list(rows.rejections)] = -1
    return times


def guess_formats(values: Column, formats: Iterable[str], *, are_numbers: bool) -> list[str]:
    """Return the format that best fits values, of which none is missing, or several if they are ambiguous.

    formats: Units and strptime patterns, of which the earlier ones are preferred.
    are_numbers: Whether the values are numbers, which must also give plausible dates.

    The list is empty if no format fits.
    """
    probes = take_rows(values, np.arange(0, len(values), len(values) // _PROBES + 1))
    readings: dict[str, I64] = {}  # the valid times, by format
    for form in formats:
        spec = EventTimeSpec("time", form)
        if (read_times(probes, spec) >= 0).mean() >= 0.5:
            times = read_times(values, spec)
            if (times >= 0).mean() >= _FITTING_SHARE:
                readings[form] = times[times >= 0]
                if form == AUTO and not are_numbers:
                    break  # strings that need no pattern are not ambiguous

    return _first_plausible_format(readings) if are_numbers else _best_patterns(readings)


def _first_plausible_format(readings: Mapping[str, I64]) -> list[str]:
    """Return the first format that turns numbers into plausible dates, or an empty list."""
    for end_us in (_LIKELY_US, _LATEST_US):
        for form, times in readings.items():
            # A unit that is inferred from the digits is rarely plausible by chance, so it needs only a majority.
            needed_share = 0.5 if form == AUTO else _FITTING_SHARE
            if ((times >= EARLIEST_US) & (times < end_us)).mean() > needed_share:
                return [form]
    return []


def _best_patterns(readings: Mapping[str, I64]) -> list[str]:
    """Choose among readings of dates such as 01/02/2024: by valid values, then by order, then by span."""
    # A score is the number of valid values, and then whether they ascend. Only readings with the top score remain.
    scores = {
        form: (len(times), bool((np.diff(times) >= 0).all())) for form, times in readings.items()
    }
    best = {form: times for form, times in readings.items() if scores[form] == max(scores.values())}

    # Patterns that give the same times are not ambiguous, so keep only the first of them.
    distinct: dict[bytes, str] = {}
    for form, times in best.items():
        dates = times.astype("M8[us]")
        # Drop a reading with a much longer span, unless all its dates start a month, as in monthly data.
        is_monthly = (dates == dates.astype("M8[M]")).all()
        if is_monthly or np.ptp(times) <= _STRETCHED * min(np.ptp(us) for us in best.values()):
            distinct.setdefault(times.tobytes(), form)
    return [*distinct.values()]


def check_timestamps(preview: DataPreview) -> Iterable[Note]:
    """Return a warning if timestamps are implausible or cannot be parsed."""
    spec = preview.examples.event_time
    if preview.job.settings.event_time is None or not isinstance(spec, EventTimeSpec):
        return ()
    warnings = [_timestamp_warning(spec, chunk) for chunk in preview.chunks]
    notes = [Note(NoteKind.TIME_FORMAT, warning, spec.column) for warning in warnings if warning]
    return notes[:1]


def _timestamp_warning(spec: EventTimeSpec, records: pa.RecordBatch) -> str | None:
    """Return a warning that proposes a better unit or format, or None if the times are plausible or none is better."""
    column = InputRows(records, np.empty(0, np.int64)).scalar_column("event_time", spec.column)
    times = read_times(column, spec)
    # A few bad timestamps do not indicate a wrong setting.
    is_plausible = (times >= EARLIEST_US) & (times < _LIKELY_US)
    if is_plausible.sum() >= len(times) / 2:
        return None

    numbers = parse_numbers(column)
    present = np.flatnonzero(~numbers.missing_mask)
    if not len(present):
        return None
    column = take_rows(column, present)
    times = times[present]

    is_mostly_parsed = (times >= 0).mean() >= 0.5
    reading = (
        f"read as {_format_time(times[times >= 0][0])}"
        if is_mostly_parsed
        else "which is not read as a time"
    )
    problem = f"{spec.column} holds {format_scalar(column[0])}, {reading}"
    removal_advice = "" if spec.format == AUTO else "; remove the present unit or format"

    are_strings = np.isnan(numbers.values[present]).mean() > 0.5
    if are_strings:
        if is_mostly_parsed:
            return None
        patterns = " or ".join(
            f'"{form}"' for form in guess_formats(column, DATE_PATTERNS, are_numbers=False)
        )
        return f"{problem}: set event_time.format: {patterns or 'a matching strptime pattern'}{removal_advice}"

    # The values are numbers, so look for a unit or pattern that makes them plausible dates.
    digits = len(f"{np.nanmedian(numbers.values):.0f}")
    formats = [spec.format, *DIGIT_PATTERNS.get(digits, ()), "s", "ms", "us", "ns"]
    if spec.format == AUTO:  # small numbers with a given unit count from the start of the log
        formats += [EXCEL, "d", "min"]
    form = next(iter(guess_formats(column, formats, are_numbers=True)), None)
    if form is None and spec.format == AUTO and is_mostly_parsed:
        return (
            f"{problem}: set event_time.unit to the unit that it counts since 1970, or to s if it "
            "counts seconds from another starting point"
        )
    if form is None or form == spec.format:
        return None

    key = f'format: "{form}"' if "%" in form else f"unit: {form}"
    corrected_us = read_times(column, replace(spec, format=form))[0]
    return f"{problem}; with event_time.{key} it is {_format_time(corrected_us)}{removal_advice}"


def _format_time(time_us: int) -> str:
    return f"{datetime.fromtimestamp(int(time_us) / 1e6, UTC):%Y-%m-%d %H:%M} UTC"


def check_time_order(preview: DataPreview) -> Iterator[Note]:
    """Yield a warning if a file is in reverse time order, or is sorted by something else."""
    event_time = preview.examples.event_time
    section = preview.job.settings.source
    if not isinstance(section, FilesSource) or not isinstance(event_time, EventTimeSpec):
        return  # only files with timestamps can be sorted
    if section.order_by is not None or section.follow:
        return

    for head, records in zip(preview.heads, preview.chunks, strict=True):
        times = read_times(records[event_time.column], event_time)
        how = _describe_disorder(times[times >= 0], section.lateness)
        if how is not None:
            yield Note(
                NoteKind.TIME_ORDER,
                f"{display_name(head.span.partition)} {how}: set source.order_by: {event_time.column} to train in "
                "time order",
                event_time.column,
            )
            return


def _describe_disorder(times: I64, lateness_s: float | None) -> str | None:
    """Return a phrase for how times in microseconds are out of order, or None if their order is acceptable."""
    if len(times) < _LEAST_TIMES:
        return None
    steps = np.diff(times)
    falls = int((steps < 0).sum())
    rises = int((steps > 0).sum())
    is_mostly_descending = falls > 1 + _DESCENDING_FALLS_PER_RISE * rises
    if is_mostly_descending:
        return "has its newest record first"
    if lateness_s is None:
        return None

    times = times[times <= np.quantile(times, _TRUSTED_QUANTILE)]
    is_late = np.maximum.accumulate(times) - times > lateness_s * 1e6
    return "is not in time order" if is_late.mean() > _LATE_SHARE else None
