"""Compute when the label of a logged example became known (docs/design/joiner.md#replay)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.reasons import Reason, ReasonCode
from trilith.model.columns.missing import USUAL_MISSING, MissingStrings
from trilith.model.columns.values import format_scalar
from trilith.model.columns.zones import load_zone
from trilith.model.features.rows import MISSING, InputRows

if TYPE_CHECKING:
    from collections.abc import Iterable

    import pyarrow as pa

    from trilith.base.arrays import I64, Bool
    from trilith.model.assembly.event_time import EventTimeSpec

_MISSING = Reason("label.known_at is missing", ReasonCode.LABEL_TIME)
_UNREADABLE = Reason(
    "label.known_at is not a time in the format of event_time", ReasonCode.LABEL_TIME
)
_TOO_EARLY = Reason("label.known_at is before the event time", ReasonCode.LABEL_TIME)
_DAY_US = 86_400_000_000
# A log may round its times down to the second, the minute or the day.
_ROUNDED_TO_US = (1_000_000, 60_000_000, _DAY_US)


@dataclass(frozen=True, slots=True)
class LabelDelay:
    """The column with each label's arrival time, a fixed delay, or both.

    With both, every label waits at least for the delay, as it does for the joiner's window. Positives that were
    trained on sooner than the negatives of their time would bias the model.
    """

    delay_us: int | None = None
    known_at: EventTimeSpec | None = None
    missing: MissingStrings = USUAL_MISSING

    @property
    def columns(self) -> tuple[str, ...]:
        return () if self.known_at is None else (self.known_at.column,)

    def arrival_times(
        self, columns: pa.RecordBatch, event_ts_us: I64
    ) -> tuple[I64, dict[int, str]]:
        """Return each label's arrival time in microseconds, and the reasons for rejecting rows, by row.

        A row is rejected if its time in the column is unreadable or before its event. A missing time is rejected
        only if there is no fixed delay to use instead.
        """
        after_delay = event_ts_us + (self.delay_us or 0)
        if self.known_at is None or not columns.num_rows:
            return after_delay, {}

        rows = InputRows(columns, event_ts_us, self.missing)
        name = self.known_at.column
        # A missing or unreadable time becomes 0, and extract() records the failure in `rows.rejections`.
        known_us = self.known_at.extract(rows)
        if self.missing != USUAL_MISSING:  # a marker such as 0 is also a valid time
            is_missing = rows.numeric_column("label", name).missing_mask
            rows.reject(is_missing, "label", name, MISSING)
            known_us = np.where(is_missing, 0, known_us)
        if (known_us < event_ts_us).any():
            known_us = _undo_rounding(known_us, event_ts_us, self.known_at.zone)
            known_us[list(rows.rejections)] = 0  # these zeros are not rounded times

        # The zeros of missing and unreadable times look too early here. The loop corrects those reasons.
        reasons: dict[int, str] = dict.fromkeys(
            np.flatnonzero(known_us < event_ts_us).tolist(), _TOO_EARLY
        )
        for row, rejection in rows.rejections.items():
            if not rejection.is_missing:
                reasons[row] = _UNREADABLE
            elif self.delay_us is None:
                reasons[row] = _MISSING
            else:
                reasons.pop(row, None)  # the fixed delay applies
        return np.maximum(known_us, after_delay), reasons

    def format_times(self, columns: pa.RecordBatch, rows: Iterable[int]) -> dict[int, str]:
        """Return the arrival times of rejected rows, formatted for display."""
        return {row: format_scalar(columns[self.columns[0]][row]) for row in rows}


def _undo_rounding(known_us: I64, event_ts_us: I64, zone: str | None) -> I64:
    """Move each time that was rounded down to the second, minute or day of its event to the end of that period.

    For example, an event at 10:15:42 may have its label logged at 10:15:00, which becomes 10:16:00.
    """
    for unit_us in _ROUNDED_TO_US:
        if zone is not None and unit_us == _DAY_US:
            is_period_start = _is_local_midnight(known_us, zone)
            end_us = _next_local_midnight(known_us, zone)
        else:
            is_period_start = known_us % unit_us == 0
            end_us = known_us + unit_us

        contains_event = (known_us < event_ts_us) & (event_ts_us < end_us)
        known_us = np.where(is_period_start & contains_event, end_us, known_us)
    return known_us


def _next_local_midnight(times_us: I64, zone: str) -> I64:
    """Return the end of each time's day in the zone. A day on which the clocks change does not have 24 hours."""
    local_date_us = load_zone(zone).to_local_us(times_us) // _DAY_US * _DAY_US
    return load_zone(zone).to_utc_us(local_date_us + _DAY_US)


def _is_local_midnight(times_us: I64, zone: str) -> Bool:
    """Return a mask of the times at which a day starts in the zone.

    That day has the time's UTC date or the next one. For example, March 2 starts at 05:00 UTC on March 2 at UTC-5, but
    at 15:00 UTC on March 1 at UTC+9.
    """
    to_utc_us = load_zone(zone).to_utc_us
    date_us = times_us // _DAY_US * _DAY_US
    mask: Bool = (to_utc_us(date_us) == times_us) | (to_utc_us(date_us + _DAY_US) == times_us)
    return mask
