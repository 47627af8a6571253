"""Detection of event times in the wrong unit, such as seconds in a column declared as milliseconds.

Such times fall in January 1970. The opposite mistake gives no valid time at all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.reasons import Reason, ReasonCode

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import I64
    from trilith.model.assembly.event_time import EventTimeSpec

# Each unit is a thousandth of the one before.
_UNITS = ("s", "ms", "us", "ns")
_YEAR_US = 31_556_952_000_000
# From 2002 to 2040.
_FIRST_LIKELY_US = 32 * _YEAR_US
_LAST_LIKELY_US = 70 * _YEAR_US


def find_wrong_time_units(
    times: I64, spec: EventTimeSpec, first_times: Callable[[], I64]
) -> dict[int, str]:
    """Return a rejection reason for each row whose event time is plausible only in another unit.

    `times` is in microseconds, parsed by `spec`. `first_times` returns the source's earliest records' times.
    If these show that the source counts time from zero, dates in 1970 are valid and no row is rejected.
    """
    if spec.format not in _UNITS or times.min(initial=_YEAR_US) >= _YEAR_US:
        return {}
    units = _likely_units(times, spec.format)
    if not units:
        return {}

    first = first_times()
    # The source counts from zero if one of its first times is in 1970, and no other unit explains it.
    in_1970 = first[(first > 0) & (first < _YEAR_US)]
    counts_from_zero = len(in_1970) > len(_likely_units(in_1970, spec.format))
    if counts_from_zero:
        return {}
    return {
        row: Reason(
            f"event time {spec.column!r} is in {unit}, but event_time.unit is {spec.format}, which puts it in 1970",
            ReasonCode.INVALID_TIME,
        )
        for row, unit in units.items()
    }


def _likely_units(times: I64, declared: str) -> dict[int, str]:
    """Return, by row, the larger unit in which a time would fall between 2002 and 2040."""
    units: dict[int, str] = {}
    larger_units = _UNITS[: _UNITS.index(declared)]
    for steps, unit in enumerate(reversed(larger_units), start=1):
        factor = 1_000**steps
        fits = (times >= _FIRST_LIKELY_US // factor) & (times < _LAST_LIKELY_US // factor)
        units |= dict.fromkeys(np.flatnonzero(fits).tolist(), unit)
    return units
