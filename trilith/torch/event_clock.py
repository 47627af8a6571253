"""The event time of a table with `ttl_s` (docs/design/library.md#event-time-in-a-loop).

Only a write, such as a step, moves the *trained time* and frees expired rows. Until then, a batch's time is only
*previewed*: the table's own clock shows it, so that expired rows read as missing, and can move back without a loss.
"""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from trilith.ps.table import Table

# The table stores times as uint32.
LAST_SECOND = (1 << 32) - 1
# A table with fewer rows has little to lose, so it follows a gap at once and without a report.
_FEWEST_GUARDED_ROWS = 100
# A stream may pause for weeks. A gap of a year comes from a wrong year, a placeholder date or another origin of time.
_LONGEST_GAP_S = 365 * 86_400


@dataclass(slots=True)
class EventClock:
    """The times of one table, in seconds. A *gap* is an advance by more than the TTL, which expires every row.

    A method's `table` is None for the tables on a job's shards, whose rows cannot be counted.

    trained_s: The latest time of any write.
    earliest_s: The earliest time of any write, if it is known.
    is_gap_pending: Whether the latest write came after a gap. The trained time follows only if the next one does too.
    batch_s: The time of the next lookup in training.
    training_batch_s: The latest time that was set in training.
    """

    ttl_s: int
    trained_s: int | None = None
    earliest_s: int | None = None
    is_gap_pending: bool = False
    batch_s: int | None = None
    training_batch_s: int | None = None

    def set_time(self, now_s: float, *, is_training: bool) -> None:
        if not 0 <= now_s <= LAST_SECOND:
            raise ValueError(f"the time is {now_s}; pass seconds between 0 and {LAST_SECOND:,}")
        self.batch_s = int(now_s)
        if is_training:
            self.training_batch_s = self.batch_s

    def forget_evaluation_time(self) -> None:
        """Return to the time that was set in training, if there is one. Call this at each lookup outside training."""
        if self.training_batch_s is not None:
            self.batch_s = self.training_batch_s

    def clock_at(self, table: Table | None, time_s: int | None) -> int:
        """Return the table's clock for a write at this time. None stands for the trained time."""
        trained_s = self.trained_s or 0
        if time_s is None or time_s <= trained_s:
            return trained_s
        needs_confirmation = not self.is_gap_pending and self._describe_gap_loss(table, time_s)
        return trained_s if needs_confirmation else time_s

    def is_outdated(self, time_s: int | None) -> bool:
        """Return whether a row that was last seen at this time would already have expired."""
        return time_s is not None and time_s + self.ttl_s < (self.trained_s or 0)

    def check(self, table: Table | None, time_s: int | None) -> None:
        """Raise an error unless the table can be written at this time. Warn if a gap then expires its rows."""
        if time_s is None and self.trained_s is None:
            raise RuntimeError(
                "this embedding has ttl_s but no time; call set_time(seconds) before each batch's "
                "forward pass, or use ttl_steps"
            )
        if time_s is None:
            return
        if self.is_outdated(time_s):
            self._check_same_origin(time_s)
        elif self.is_gap_pending:
            self._report_gap(table, time_s)

    def _check_same_origin(self, time_s: int) -> None:
        """Raise SpecError if an outdated time cannot belong to a further pass over the same data."""
        if self.earliest_s is not None and self.earliest_s - time_s >= _LONGEST_GAP_S:
            raise SpecError(
                f"the time {time_s} of a trilith.torch embedding is over a year before its first "
                f"time, {self.earliest_s}, so it would add no IDs; correct the times that you pass "
                "to set_time(), or sort the batches by time"
            )

    def _report_gap(self, table: Table | None, time_s: int) -> None:
        lost_rows = self._describe_gap_loss(table, time_s)
        if self.trained_s is None or not lost_rows:
            return

        jump = f"the time of a trilith.torch embedding has jumped from {self.trained_s} to {time_s}"
        if time_s - self.trained_s >= _LONGEST_GAP_S:
            raise SpecError(
                f"{jump}, which would expire {lost_rows}; correct the times that you "
                "pass to set_time(), or create a new embedding if a year has really passed"
            )
        warnings.warn(
            f"{jump}, which is more than ttl_s, so {lost_rows} expire. If that time is "
            "wrong, load a checkpoint, because batches from before the jump add no IDs",
            stacklevel=2,
        )

    def advance(self, table: Table | None, time_s: int | None) -> None:
        """Adopt the time of a write. Call check() first."""
        self.trained_s = self.clock_at(table, time_s)
        self.is_gap_pending = time_s is not None and time_s > self.trained_s
        if table is not None:
            table.set_clock(self.trained_s)
        if time_s is not None and (self.earliest_s is None or time_s < self.earliest_s):
            self.earliest_s = time_s

    def _describe_gap_loss(self, table: Table | None, time_s: int) -> str | None:
        """Describe the rows that expire by this time if it follows a gap, or return None if they are few."""
        if self.trained_s is None or time_s <= self.trained_s + self.ttl_s:
            return None
        if table is None:
            return "a feature's embeddings"
        lost_rows = table.rows.count_expired(time_s) - table.rows.count_expired(self.trained_s)
        return f"{lost_rows:,} embeddings" if lost_rows >= _FEWEST_GUARDED_ROWS else None
