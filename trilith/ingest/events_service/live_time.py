"""Detection of impressions whose times are far behind the live feedback (docs/design/joiner.md#wrong-clocks)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.formatting import format_elapsed
from trilith.ingest.events_service.screening import UnusableRecords, missing_mask
from trilith.ingest.joiner.records import AFTER_ALL, BEFORE_ALL, event_times
from trilith.ingest.joiner.spec import REQUEST, TIME

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.ingest.events_service.stream_rules import JoinRules


class LiveTime:
    """The latest time at which feedback arrived with a current event time.

    An old event time alone proves nothing, because a backfill has old times in both streams. Once the feedback has
    reached the present, however, a much older impression would be dropped or, if its clock is wrong, miss its feedback.

    Thread-safe, because a race between appends only leaves a slightly earlier time.
    """

    def __init__(self, rules: JoinRules) -> None:
        self._rules = rules
        self._live_us = BEFORE_ALL

    def observe_append(self, stream: str, records: pa.RecordBatch, now_us: int) -> None:
        if stream != self._rules.actions:
            return
        times_us, has_time = event_times(records, AFTER_ALL)
        is_current = has_time & (times_us >= now_us - self._rules.max_ahead_us)
        if (is_current & ~missing_mask(records, REQUEST)).any():
            self._live_us = now_us

    def find_stale_impressions(self, stream: str, records: pa.RecordBatch) -> list[UnusableRecords]:
        """Find the impressions that are too old to be joined with the feedback."""
        if stream != self._rules.impressions:
            return []
        times_us, has_time = event_times(records, AFTER_ALL)
        is_stale = has_time & (times_us < self._live_us - self._rules.max_behind_us)
        if not is_stale.any():
            return []

        time_us = int(times_us[is_stale.argmax()])
        reason = (
            f"{TIME} {time_us} is {format_elapsed((self._live_us - time_us) / 1e6)} behind the latest "
            "feedback. If the time is wrong, correct the sender's clock or time zone, or omit the time. If the "
            "sender lags, raise join.remember above that delay"
        )
        return [UnusableRecords(is_stale, reason)]
