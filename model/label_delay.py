"""When the label of a logged example became known (ADR 0096)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.rows import InputRows
from trilith.model.values import shown

if TYPE_CHECKING:
    from collections.abc import Iterable

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.model.event_time import EventTimeSpec

_MISSING = "label.known_at is missing"
_UNREADABLE = "label.known_at is not a time in the format of event_time"
_TOO_EARLY = "label.known_at is before the event time"


@dataclass(frozen=True, slots=True)
class LabelDelay:
    """The column with each label's arrival time, a fixed delay, or both.

    With both, every label waits at least for the delay, as it does for the joiner's window. Positives that were
    trained on sooner than the negatives of their time would bias the model.
    """

    delay_us: int | None = None
    known_at: EventTimeSpec | None = None

    @property
    def columns(self) -> tuple[str, ...]:
        return () if self.known_at is None else (self.known_at.column,)

    def arrivals(self, columns: pa.RecordBatch, event_ts_us: I64) -> tuple[I64, dict[int, str]]:
        """Return each label's arrival time in microseconds, and the reasons for rejecting rows, by row."""
        after_delay = event_ts_us + (self.delay_us or 0)
        if self.known_at is None or not columns.num_rows:
            return after_delay, {}
        rows = InputRows(columns, event_ts_us)
        known_us = self.known_at.extract(rows)
        reasons = dict.fromkeys(np.flatnonzero(known_us < event_ts_us).tolist(), _TOO_EARLY)
        for row, rejection in rows.rejections.items():
            reasons[row] = _MISSING if rejection.is_missing else _UNREADABLE
            if rejection.is_missing and self.delay_us is not None:
                del reasons[row]
        return np.maximum(known_us, after_delay), reasons

    def values(self, columns: pa.RecordBatch, rows: Iterable[int]) -> dict[int, str]:
        """Return the arrival times of rejected rows, formatted for display."""
        return {row: shown(columns[self.columns[0]][row]) for row in rows}
