"""Decide whether source.unique would drop all trained records that a new file repeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    import pyarrow as pa

    from trilith.model.assembly.event_time import EventTimeSpec


class RememberedEvents:
    """Follows the event clock through one file.

    has_forgotten: Whether a row may have been trained on, and is too old to be recognized when training reaches it.
    """

    def __init__(
        self, time: EventTimeSpec, within_s: float, trained_until_us: int, *, is_sorted: bool
    ) -> None:
        """is_sorted: Whether training sorts the file by time, so that its later rows expire no earlier ones."""
        self._time = time
        self._within_us = round(within_s * 1e6)
        self._trained_until_us = trained_until_us
        self._is_sorted = is_sorted
        self._clock_us = trained_until_us
        self.has_forgotten = False

    def watch(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the file's rows unchanged, and update `has_forgotten`."""
        for rows in batches:
            if rows.num_rows and self._time.column in rows.schema.names:
                self._add(rows)
            yield rows

    def _add(self, rows: pa.RecordBatch) -> None:
        times_us = self._time.extract(InputRows(rows, np.empty(0, np.int64)))  # 0 if invalid
        clocks_us = np.full_like(times_us, self._clock_us)
        if not self._is_sorted:
            clocks_us = np.maximum(clocks_us, np.maximum.accumulate(times_us))
            self._clock_us = int(clocks_us[-1])

        may_be_trained = (times_us > 0) & (times_us <= self._trained_until_us)
        is_forgotten = times_us < clocks_us - self._within_us
        self.has_forgotten |= bool((may_be_trained & is_forgotten).any())
