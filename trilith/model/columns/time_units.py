"""Detect an `event_ts_us` that was sent in a unit other than microseconds."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.columns.times import LIMIT_US

if TYPE_CHECKING:
    from trilith.base.arrays import I64, Bool

# The years 1990 to 2106 in seconds. As microseconds, these numbers and their thousandfold are two short periods in
# early 1970. Other times of 1970 stay valid, for simulations that count from 0.
_FIRST_S, _END_S = 631_152_000, LIMIT_US // 1_000_000


def is_wrong_unit[Times: (int, I64)](times_us: Times) -> bool | Bool:
    """Return whether timestamps meant as microseconds look like seconds or milliseconds, or are out of range."""
    return (
        _is_plausible(times_us, 1)
        | _is_plausible(times_us, 1_000)
        | (times_us < 0)
        | (times_us >= LIMIT_US)
    )


def wrong_unit_message(time_us: int) -> str:
    """Return an error message for an event time that is not in microseconds, with advice on converting it."""
    wanted = "send microseconds since the Unix epoch"
    for per_s, unit, fix in (
        (1, "seconds", "multiply it by 1,000,000"),
        (1_000, "milliseconds", "multiply it by 1,000"),
        (1_000_000_000, "nanoseconds", "divide it by 1,000"),
    ):
        if _is_plausible(time_us, per_s):
            return f"event_ts_us is {time_us}, which looks like {unit}; {wanted}: {fix}"
    return f"event_ts_us is {time_us}, which is not between 1970 and 2106; {wanted}"


def _is_plausible[Times: (int, I64)](times: Times, per_s: int) -> bool | Bool:
    return (times >= _FIRST_S * per_s) & (times < _END_S * per_s)
